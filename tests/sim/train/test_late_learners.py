"""Learners that join a simulated run late, time budgets, and pauses."""

from __future__ import annotations

from dataclasses import replace
from statistics import mean

import pytest

from geo_diloco.config import Fault, FaultPlan
from geo_diloco.manifest import CodecSpec, StopSpec
from geo_diloco.protocol.messages import Commit
from geo_diloco.sim.train.arms import Arm, ArmKind
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.run import RunOutcome, Simulation
from tests.support.simulated_training import TOKENS_PER_STEP, fleet, small_manifest

STEPS = 90
JOIN_AT = 30 * TOKENS_PER_STEP


def run_and_check(simulation: Simulation) -> tuple[RunOutcome, list[Commit]]:
    outcome = simulation.run()
    assert outcome.tokens.balances
    return outcome, [stored.entry for stored in outcome.syncer.chain if isinstance(stored.entry, Commit)]


def first_step_at(simulation: Simulation, index: int) -> int:
    """Return when a late learner's core saw its first inner step."""
    records = simulation.world.tapes[simulation.learners[index].peer][0].events
    return next(record.at for record in records if type(record.event).__name__ == "StepDone")


def test_a_late_learner_takes_part_after_it_joins() -> None:
    late = fleet(100, 100, 100, joins=(JOIN_AT,))
    simulation = Simulation(small_manifest(tokens=STEPS * TOKENS_PER_STEP, interval_steps=4), late, 3, num_points=4)
    assert len(simulation.learners) == 2
    outcome, commits = run_and_check(simulation)
    newcomer = simulation.learners[2]
    parts = [any(each.peer == newcomer.peer for each in commit.participants) for commit in commits]
    assert not any(parts[:4]) and mean(parts[-6:]) > 0.6
    assert newcomer.num_steps == pytest.approx(20, abs=4), "a third of the tokens that were left"
    assert outcome.tokens.trained == STEPS * TOKENS_PER_STEP
    assert simulation.learners[0].num_steps > 30


def test_a_slow_downlink_delays_a_late_learners_first_step() -> None:
    manifest = small_manifest(tokens=STEPS * TOKENS_PER_STEP, interval_steps=4)
    began = []
    for mbit in (100.0, 0.4):
        simulation = Simulation(manifest, fleet(100, 100, 100, joins=(JOIN_AT,), down_mbit=mbit), 3, num_points=1)
        run_and_check(simulation)
        began.append(first_step_at(simulation, 2))
    snapshot_bytes = 4 * sum(simulation.world.layout.num_elements)
    assert began[1] - began[0] == pytest.approx(8 * snapshot_bytes / 400, abs=400)


def test_a_late_learner_survives_faults_before_and_after_it_joins() -> None:
    faults = (
        Fault(learner=3, kind="freeze", from_s=0.2, until_s=0.4),
        Fault(learner=3, kind="cut", from_s=0.2, until_s=0.5),
        Fault(learner=3, kind="crash", from_s=0.2, until_s=0.4),
        Fault(learner=3, kind="crash", from_s=4.0, until_s=4.5),
    )
    late = fleet(100, 100, 100, joins=(JOIN_AT,), faults=faults)
    simulation = Simulation(small_manifest(tokens=2 * STEPS * TOKENS_PER_STEP, interval_steps=4), late, 3, num_points=1)
    run_and_check(simulation)
    assert len(simulation.world.tapes[simulation.learners[2].peer]) == 2
    assert simulation.learners[2].num_steps > 10


@pytest.mark.parametrize("kind", ["diloco", "data-parallel", "elastic-data-parallel"])
def test_baselines_include_a_late_learner(kind: ArmKind) -> None:
    manifest = small_manifest(tokens=STEPS * TOKENS_PER_STEP, interval_steps=5)
    arm = Arm(text=kind, kind=kind, manifest=manifest)
    late = run_arm(arm, fleet(100, 100, 100, joins=(JOIN_AT,)), 3)
    assert late.tokens_trained == STEPS * TOKENS_PER_STEP
    assert 2.0 < late.participants_mean < 3.0
    assert late.heldout < late.curve[0][2] - 0.2  # type: ignore[operator]


# ---- time budgets and pauses


def test_a_time_budget_ends_the_run() -> None:
    manifest = replace(small_manifest(tokens=1, interval_steps=4), stop=StopSpec(minutes=6 / 60))
    outcome, _ = run_and_check(Simulation(manifest, fleet(100, 200), 3, num_points=4))
    assert outcome.tokens.trained / TOKENS_PER_STEP == pytest.approx(60 + 30, abs=4)
    assert [point.virtual_ms for point in outcome.curve[:4]] == pytest.approx([0, 1500, 3000, 4500], abs=210)
    assert 5_800 <= outcome.curve[-1].virtual_ms <= 7_000
    assert outcome.curve[-1].heldout < outcome.curve[0].heldout - 0.2  # type: ignore[operator]


def test_a_time_budget_ends_a_run_without_learners() -> None:
    manifest = replace(small_manifest(tokens=1), stop=StopSpec(minutes=0.5))
    gone = fleet(100, faults=(Fault(learner=1, kind="crash", from_s=2.0),))
    outcome, _ = run_and_check(Simulation(manifest, gone, 3, num_points=2))
    assert outcome.tokens.trained / TOKENS_PER_STEP == pytest.approx(20, abs=3)


def test_freezes_shorter_than_a_step_cost_their_full_time() -> None:
    """Twelve freezes of a quarter of a step each cost about three steps."""
    manifest = replace(small_manifest(tokens=1), stop=StopSpec(minutes=20 / 60))
    short = tuple(Fault(learner=1, kind="freeze", from_s=1.5 * i + 1, until_s=1.5 * i + 1.25) for i in range(12))
    calm, frozen = (Simulation(manifest, fleet(1000, faults=faults), 3, num_points=1) for faults in ((), short))
    run_and_check(calm)
    run_and_check(frozen)
    assert calm.learners[0].num_steps - frozen.learners[0].num_steps in (2, 3, 4)


@pytest.mark.slow
def test_a_multi_slice_learner_pauses_while_it_reshapes() -> None:
    slices = tuple(
        Fault(learner=1, kind="slice", slice=i + 1, from_s=2.0 * i + 1, until_s=2.0 * i + 2.0) for i in range(5)
    )
    plan = FaultPlan(faults=slices, slices=50, downscale_s=0.5, upscale_s=0.5, repeat_s=10.0)
    manifest = replace(small_manifest(tokens=1, interval_steps=4), stop=StopSpec(minutes=20 / 60))
    simulation = Simulation(manifest, fleet(100, 100, plan=plan), 3, num_points=1)
    outcome, _ = run_and_check(simulation)
    hit, other = (learner.num_steps for learner in simulation.learners)
    assert other == pytest.approx(200, abs=5)
    assert hit == pytest.approx(100, abs=8), "half of its time, in both repetitions of the plan"
    assert outcome.tokens.merged > 0.5 * outcome.tokens.trained


def test_the_end_of_a_reshape_does_not_thaw_a_frozen_learner() -> None:
    faults = (
        Fault(learner=1, kind="freeze", from_s=2.0, until_s=12.0),
        Fault(learner=1, kind="slice", slice=1, from_s=3.0, until_s=3.5),
    )
    plan = FaultPlan(faults=faults, slices=9, downscale_s=1.0, upscale_s=1.0)
    manifest = replace(small_manifest(tokens=1), stop=StopSpec(minutes=15 / 60), codec_up=CodecSpec(name="none"))
    simulation = Simulation(manifest, fleet(100, 100, plan=plan), 3, num_points=1)
    run_and_check(simulation)
    assert simulation.learners[0].num_steps == pytest.approx(50, abs=4)
