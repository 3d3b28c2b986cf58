"""Simulated training matches DiLoCo, is deterministic, and accounts for every token."""

from __future__ import annotations

import json
from dataclasses import replace
from functools import cache
from itertools import pairwise
from statistics import mean

import pytest
from torch import Tensor

from geo_diloco.common.wording import text_of
from geo_diloco.config import Fault, manifest_from_toml
from geo_diloco.data.tokens import heldout_batches
from geo_diloco.errors import ConfigError
from geo_diloco.learner.evaluation.heldout import heldout_loss
from geo_diloco.manifest import CodecSpec, OuterSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.numerics.fragments import gather, layout_from_module, named_trainable
from geo_diloco.protocol.events import FragmentReplaced
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Why
from geo_diloco.sim.train.baselines import synchronous_diloco
from geo_diloco.sim.train.fleet import TrainingFleet
from geo_diloco.sim.train.run import RunOutcome, Simulation
from geo_diloco.tape.figures import chain_figures
from tests.support.hash_seeds import printed_under_another_hash_seed
from tests.support.simulated_training import TOKENS_PER_STEP, fleet, lockstep_manifest, small_manifest, transformer

SPEEDS_MS = (70, 100, 130, 90)


def commits_of(outcome: RunOutcome) -> list[Commit]:
    return [stored.entry for stored in outcome.syncer.chain if isinstance(stored.entry, Commit)]


def largest_loss_increase(outcome: RunOutcome) -> float:
    """Return the largest increase in held-out loss between two consecutive points of the curve."""
    losses = [point.heldout for point in outcome.curve]
    return max(after - before for before, after in pairwise(loss for loss in losses if loss is not None))


@pytest.mark.costly
def test_a_momentum_limit_prevents_divergence_with_high_momentum_and_a_short_interval() -> None:
    plain = replace(
        small_manifest(tokens=4 * 120 * TOKENS_PER_STEP), model=transformer(), outer=OuterSpec(eta=0.7, mu=0.9)
    )
    limited = replace(plain, outer=replace(plain.outer, gain_max=2.0))
    unlimited_run, limited_run = (
        Simulation(each, fleet(*[100] * 4), seed=3, num_points=6).run() for each in (plain, limited)
    )
    assert largest_loss_increase(unlimited_run) > 0.3
    assert largest_loss_increase(limited_run) < 0.1
    assert (unlimited_run.curve[-1].heldout or 9.9) > (limited_run.curve[-1].heldout or 9.9) + 0.15
    last: dict[int, Commit] = {}
    for commit in commits_of(limited_run):
        before = last.get(commit.fragment)
        if before is not None:
            gain_limit = 0.5 / before.rho if before.rho is not None and before.rho > 0 else 1.0
            assert commit.mu == min(0.9, before.mu + 0.05, gain_limit)
        last[commit.fragment] = commit
    figures = chain_figures(stored.entry for stored in limited_run.syncer.chain)
    assert figures.mu_mean < 0.8 and figures.rho_mean == pytest.approx(
        mean(commit.rho for commit in commits_of(limited_run) if commit.rho is not None)
    )


def test_a_learner_may_have_its_own_batch_size() -> None:
    machines = fleet(*SPEEDS_MS[:2]).machines
    small = replace(machines[1], batch_size=1)
    simulation = Simulation(
        small_manifest(tokens=64 * TOKENS_PER_STEP), TrainingFleet(machines=(machines[0], small)), seed=3
    )
    outcome = simulation.run()
    assert outcome.tokens.balances
    steps = [learner.num_steps for learner in simulation.learners]
    assert outcome.tokens.trained == pytest.approx(TOKENS_PER_STEP * (steps[0] + steps[1] / 2))


# ---- equivalence with DiLoCo


def reference(manifest: RunManifest, num_learners: int, num_steps: int) -> list[Tensor]:
    """Return Theta after each outer step of the independent synchronous DiLoCo baseline."""
    thetas: list[Tensor] = []

    def watch(num_tokens: int, model: object) -> None:
        layout = layout_from_module(model, num_fragments=1)  # type: ignore[arg-type]
        thetas.append(gather(named_trainable(model), layout, 0))  # type: ignore[arg-type]

    synchronous_diloco(manifest, [num_steps] * num_learners, watch=watch)
    return thetas


def distance(got: Tensor, wanted: Tensor) -> float:
    return float((got - wanted).double().norm() / wanted.double().norm())


@pytest.mark.parametrize("num_learners", [1, 2, 4])
def test_lockstep_without_encoding_is_synchronous_diloco(num_learners: int) -> None:
    num_steps = 48
    manifest = lockstep_manifest(num_learners=num_learners, num_steps=num_steps)
    simulation = Simulation(manifest, fleet(*SPEEDS_MS[:num_learners]), seed=3, num_points=2)
    outcome = simulation.run()
    thetas = reference(manifest, num_learners, num_steps)
    assert len(commits_of(outcome)) == len(thetas) == 6
    assert distance(thetas[-1], thetas[0]) > 0.1, "the reference must have learnt something"
    assert distance(simulation.theta()[0], thetas[-1]) < 1e-5
    assert outcome.tokens.merged == outcome.tokens.trained == manifest.stop.tokens


@pytest.mark.parametrize("other", ["mu", "rda", "codec"])
def test_the_comparison_with_diloco_detects_changed_rules(other: str) -> None:
    manifest = lockstep_manifest(num_learners=2, num_steps=24)
    changed = {
        "mu": replace(manifest, outer=OuterSpec(eta=0.7, mu=0.4)),
        "rda": replace(manifest, sync=replace(manifest.sync, merge="rda")),
        "codec": replace(manifest, codec_up=CodecSpec(name="int8")),
    }[other]
    simulation = Simulation(changed, fleet(100, 100), seed=3, num_points=2)
    simulation.run()
    assert distance(simulation.theta()[0], reference(manifest, 2, 24)[-1]) > 5e-5


def test_lockstep_works_with_fragments_overlap_and_carry() -> None:
    manifest = lockstep_manifest(num_learners=3, num_steps=20, num_fragments=4, overlap_steps=3, kappa=1.0)
    outcome = Simulation(manifest, fleet(50, 100, 200), seed=3, num_points=2).run()
    assert [commit.fragment for commit in commits_of(outcome)].count(1) == 3
    assert all(len(commit.participants) == 3 for commit in commits_of(outcome))
    assert outcome.tokens.balances


# ---- determinism


@cache
def faulty_run(seed: int) -> tuple[str, list[list[float | None]]]:
    """Return the effects digest and loss curve of a run with a crash, a cut and a freeze."""
    faults = (
        Fault(learner=1, kind="crash", from_s=12.0, until_s=14.0),
        Fault(learner=2, kind="cut", from_s=3.0, until_s=8.0),
        Fault(learner=3, kind="freeze", from_s=5.0, until_s=7.0),
    )
    manifest = small_manifest(tokens=200 * TOKENS_PER_STEP, quorum=2)
    outcome = Simulation(manifest, fleet(200, 250, 300, faults=faults), seed=seed, num_points=5).run()
    return outcome.effects_digest, [[point.tokens, point.virtual_ms, point.heldout] for point in outcome.curve]


def faulty_run_under_another_hash_seed() -> tuple[str, list[list[float | None]]]:
    code = f"import json; from {__name__} import faulty_run; print(json.dumps(faulty_run(1)))"
    digest, curve = json.loads(printed_under_another_hash_seed(code))
    return digest, curve


@pytest.mark.costly
def test_the_same_seed_gives_the_same_run_under_any_hash_seed() -> None:
    here = faulty_run(1)
    assert faulty_run_under_another_hash_seed() == here
    assert len(here[1]) == 6
    assert here[1][-1][2] < here[1][0][2] - 0.5, "something must have been learnt"  # type: ignore[operator]


def test_another_seed_gives_another_run() -> None:
    assert faulty_run(1)[0] != faulty_run(2)[0]


# ---- slow learners


def ms_per_round(*step_ms: int) -> float:
    """Return the mean virtual time between the commits of a fragment."""
    manifest = small_manifest(tokens=40 * TOKENS_PER_STEP * 3, interval_steps=4)
    outcome = Simulation(manifest, fleet(*step_ms), seed=2, num_points=1).run()
    return outcome.syncer.last_commit_at / max(commit.version for commit in commits_of(outcome))


@pytest.mark.slow
def test_a_learner_five_times_slower_does_not_slow_the_rounds_of_the_others() -> None:
    alone = ms_per_round(100, 100, 100)
    assert ms_per_round(100, 100, 100, 500) <= 1.1 * alone
    assert ms_per_round(500, 500, 500) > 3 * alone, "the measure must detect slow rounds"


# ---- tokens


@pytest.mark.parametrize(
    "rules",
    [
        {},
        {"kappa": 0.0},
        {"quorum": 3, "grace": False},
        {"late_form": "paper", "merge": "mean"},
        {"overlap_steps": 7, "num_fragments": 4, "rounds_in_flight_max": 1},
    ],
    ids=lambda rules: " ".join(rules) or "defaults",
)
def test_tokens_balance_and_theta_learns_whatever_the_rules(rules: dict[str, object]) -> None:
    manifest = replace(small_manifest(tokens=45 * 3 * TOKENS_PER_STEP, **rules), model=transformer())
    outcome = Simulation(manifest, fleet(80, 100, 250, delay_ms=40), seed=4, num_points=2).run()
    tokens = outcome.tokens
    assert tokens.balances
    assert tokens.trained == manifest.stop.tokens
    assert tokens.merged > 0.3 * tokens.trained
    assert outcome.curve[-1].heldout < outcome.curve[0].heldout - 0.3  # type: ignore[operator]
    assert (tokens.dropped.get("shrunk", 0) > 0.02 * tokens.trained) == (rules.get("kappa") == 0.0)


def crashed(until_s: float | None) -> tuple[Simulation, RunOutcome]:
    fault = Fault(learner=1, kind="crash", from_s=15.0, until_s=until_s)
    manifest = small_manifest(tokens=3 * 90 * TOKENS_PER_STEP)
    simulation = Simulation(manifest, fleet(300, 300, 300, faults=(fault,)), seed=6, num_points=1)
    return simulation, simulation.run()


def test_a_crash_loses_only_the_steps_after_the_checkpoint() -> None:
    simulation, outcome = crashed(until_s=18.0)
    learner = simulation.learners[0].peer
    tapes = simulation.world.tapes[learner]
    assert len(tapes) == 2, "one process that dies, one that resumes"
    assert outcome.tokens.balances
    lost = next(each for each in outcome.tokens.learners if each.peer == learner).fragments[0].dropped["crashed"]
    assert 0 < lost <= 20 * TOKENS_PER_STEP, "about five seconds of steps of 300 ms"
    last_step = {
        each.last_step for commit in commits_of(outcome) for each in commit.participants if each.peer == learner
    }
    assert max(last_step) > 60, "it submits work again"
    assert simulation.learners[0].num_steps > 60


def test_lost_tokens_count_once_if_a_learner_crashes_again_before_its_first_step() -> None:
    away_s = ((15.0, 17.0), (17.2, 18.0))
    faults = tuple(Fault(learner=1, kind="crash", from_s=begin, until_s=end) for begin, end in away_s)
    manifest = small_manifest(tokens=3 * 90 * TOKENS_PER_STEP)
    simulation = Simulation(manifest, fleet(300, 300, 300, faults=faults), seed=6, num_points=1)
    outcome = simulation.run()
    assert len(simulation.world.tapes[simulation.learners[0].peer]) == 3
    assert outcome.tokens.balances


def test_rounds_continue_without_a_permanently_lost_learner() -> None:
    simulation, outcome = crashed(until_s=None)
    learner = simulation.learners[0].peer
    late = commits_of(outcome)[-4:]
    assert all(each.peer != learner for commit in late for each in commit.participants)
    assert mean(len(commit.participants) for commit in late) == 2
    assert outcome.tokens.balances
    assert outcome.tokens.trained == simulation.manifest.stop.tokens


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["freeze", "cut"])
def test_a_learner_that_was_frozen_or_cut_off_takes_part_again(kind: str) -> None:
    """The learner misses more than 32 versions, so it downloads whole fragments instead of updates."""
    fault = Fault.model_validate({"learner": 1, "kind": kind, "from_s": 2.0, "until_s": 13.0})
    manifest = small_manifest(tokens=3 * 150 * TOKENS_PER_STEP, interval_steps=2, num_fragments=1, overlap_steps=1)
    simulation = Simulation(manifest, fleet(100, 100, 100, faults=(fault,)), seed=6, num_points=1)
    outcome = simulation.run()
    learner = simulation.learners[0].peer
    took_part = [any(each.peer == learner for each in commit.participants) for commit in commits_of(outcome)]
    longest_absence = max(len(run) for run in "".join("x" if here else "." for here in took_part).split("x"))
    assert longest_absence > 32
    tape = simulation.world.tapes[learner][0]
    assert any(isinstance(record.event, FragmentReplaced) for record in tape.events)
    assert any(took_part[-5:])
    assert outcome.tokens.balances


def test_a_stalled_run_reports_the_syncers_reason() -> None:
    fault = Fault(learner=1, kind="crash", from_s=1.0)
    manifest = small_manifest(tokens=100 * TOKENS_PER_STEP)
    simulation = Simulation(manifest, fleet(100, faults=(fault,)), seed=0, num_points=1)
    with pytest.raises(ConfigError, match=r"stalled after \d+ of 6400 tokens") as caught:
        simulation.run()
    reason = simulation.syncer.core.status(simulation.syncer.local_time()).waiting[0].reason
    assert reason == Why.BELOW_QUORUM(0, 1, 0)
    assert text_of(reason) in str(caught.value)


# ---- links and figures


def test_a_slow_uplink_delays_rounds_and_its_bytes_are_counted() -> None:
    """A contribution is delayed by its size divided by the link's rate."""
    manifest = small_manifest(tokens=2 * 30 * TOKENS_PER_STEP, num_fragments=1, grace=False, quorum=1)
    manifest = replace(manifest, codec_up=CodecSpec(name="bf16"))
    quick = Simulation(manifest, fleet(100, 100, delay_ms=5), seed=1, num_points=1).run()
    thin = Simulation(manifest, fleet(100, 100, delay_ms=5, up_mbit=1.0), seed=1, num_points=1).run()
    sizes = [each.contribution.size for commit in commits_of(thin) for each in commit.participants]
    waits = [mean(commit.quorum_wait_ms for commit in commits_of(outcome)) for outcome in (quick, thin)]
    assert waits[1] - waits[0] == pytest.approx(8 * mean(sizes) / 1000, rel=0.3)
    assert chain_figures(stored.entry for stored in thin.syncer.chain).bytes_up == sum(sizes)


def test_the_curve_goes_from_theta_0_to_the_end_in_equal_steps() -> None:
    manifest = small_manifest(tokens=2 * 20 * TOKENS_PER_STEP)
    curve = Simulation(manifest, fleet(100, 100), seed=1, num_points=4).run().curve
    assert [point.tokens for point in curve] == [0, 640, 1280, 1920, 2560]
    assert [point.virtual_ms for point in curve] == sorted(point.virtual_ms for point in curve)
    batches = heldout_batches(manifest.data, manifest.evaluation.sequences)  # they differ between Python's versions
    assert curve[0].heldout == pytest.approx(heldout_loss(build_model(manifest.model), batches))


@pytest.mark.slow
def test_distant_learners_join_most_rounds_beside_one_on_the_syncers_machine() -> None:
    """With an overlap, the near learner's quorum starts a window of one step, which ends before the others answer."""
    near = fleet(160).machines[0]
    machines = TrainingFleet(machines=tuple(replace(near, delay_ms=ms) for ms in (0, 100, 100, 200)))
    default = manifest_from_toml('model.factory = "a:b"').sync

    def participants(overlap_steps: int) -> float:
        sync = {"interval_steps": 24, "overlap_steps": overlap_steps, "grace_gamma": default.grace_gamma}
        manifest = small_manifest(tokens=4 * 120 * TOKENS_PER_STEP, **sync)
        outcome = Simulation(manifest, machines, 0, num_points=1).run()
        return mean(len(commit.participants) for commit in commits_of(outcome))

    assert participants(2) < 3.0
    assert participants(default.overlap_steps) > 3.6
