"""Slow, paused and leaving learners in simulated time, with all invariants checked."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import StopSpec, SyncSpec
from geo_diloco.protocol.effects import TokensDropped
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Text, Why
from geo_diloco.sim.protocol.plans import FOUNDER, FaultKind, HostPlan, Odds, Plan, PlannedFault
from geo_diloco.sim.protocol.training import tokens_in_step
from tests.support.tiers import weekly

FAST, SLOW = HostPlan(step_ms=100), HostPlan(step_ms=20_000)
SYNC = SyncSpec(interval_steps=8, num_fragments=2)


def run_for(seconds: int, *learners: HostPlan, faults: tuple[PlannedFault, ...] = (), sync: SyncSpec = SYNC) -> Run:
    run = Run(Plan(hosts=(FOUNDER, *learners), sync=sync, faults=faults, faults_until_ms=10**8))
    run.world.begin()
    run.world.clock.run(1000 * seconds)
    return run


def fault(kind: FaultKind, host: int, at_s: int, for_s: int = 1000) -> PlannedFault:
    return PlannedFault(kind=kind, host=host, at_ms=1000 * at_s, for_ms=1000 * for_s)


def commits(run: Run) -> list[Commit]:
    return [each.entry for each in run.chain.chain if isinstance(each.entry, Commit)]


def merged_tokens(run: Run, host: int) -> float:
    peer = run.world.hosts[host].peer
    return sum(each.tokens_unmerged for commit in commits(run) for each in commit.participants if each.peer == peer) / 2


def activities(run: Run) -> Counter[Text]:
    """Count what the syncer reports its learners to be doing. An uploading learner counts as training."""
    syncer = run.world.syncer()
    assert syncer is not None
    learners = syncer.core.status(syncer.local_time()).learners
    return Counter(Why.TRAINING() if Why.UPLOADING.matches(each.doing) else each.doing for each in learners)


@pytest.mark.parametrize("num_slow", [1, 5])
def test_a_fast_learner_keeps_its_commit_rate_and_weight_and_slow_work_is_merged(num_slow: int) -> None:
    run = run_for(75, FAST, *[SLOW] * num_slow)
    assert len(commits(run)) >= 0.95 * 75 / 0.4, "the fast learner alone has a round every 0.4 s"
    fast = run.world.hosts[1].peer
    weights = sorted(sum(each.weight for each in commit.participants if each.peer == fast) for commit in commits(run))
    assert weights[0] > 0.85
    for learner in run.learners:
        assert run.tokens.histories[learner.peer].sums[TokensDropped, 0] == 0
        if learner.peer != fast:
            assert merged_tokens(run, learner.host.index) >= tokens_in_step(1) + tokens_in_step(2), (
                "two of its three steps"
            )


def test_a_learner_in_its_first_step_is_starting() -> None:
    assert activities(run_for(10, FAST, SLOW)) == {Why.STARTING(): 1, Why.TRAINING(): 1}


def test_the_pace_follows_a_fast_learner_that_leaves_and_returns() -> None:
    times = run_for(315, FAST, SLOW, SLOW, faults=(fault("crash", 1, 5, 295),)).commits.times
    assert 2 <= sum(10_000 < at < 300_000 for at in times) <= 5
    assert sum(at > 303_000 for at in times) >= 0.9 * 12 / 0.4


def test_a_quorum_that_needs_a_slow_learner_waits_for_its_steps_and_not_its_interval() -> None:
    run = run_for(40, FAST, HostPlan(step_ms=4000), sync=replace(SYNC, quorum=2))
    assert len(commits(run)) >= 8 and set(run.commits.participations) == {2}


def test_a_fast_learner_that_never_delivers_stops_setting_the_pace() -> None:
    run = run_for(60, replace(FAST, never_submits=True), *[HostPlan(step_ms=1000)] * 2)
    assert len(commits(run)) >= 11
    assert sum(each.weight for each in commits(run)[-1].participants) > 0.4


def test_a_slow_learner_that_never_delivers_stops_reducing_the_others_weight() -> None:
    weights = [
        each.participants[0].weight for each in commits(run_for(40, FAST, HostPlan(step_ms=500, never_submits=True)))
    ]
    assert weights[20] < 0.95 and weights[-1] == 1


@pytest.mark.parametrize("others", [(), (FAST,), (SLOW,)], ids=["alone", "fast", "slow"])
def test_a_preempted_learner_leaves_with_all_work_merged(others: tuple[HostPlan, ...]) -> None:
    run = run_for(30, FAST, *others, faults=(fault("preempt", 1, 25),))
    host = run.world.hosts[1]
    assert host.process is None, "it leaves before its budget is used"
    assert merged_tokens(run, 1) == run.tokens.histories[host.peer].trained_before > 0


def test_a_paused_learner_submits_its_work_delays_no_round_and_resumes() -> None:
    run = run_for(19, FAST, FAST, faults=(fault("pause", 2, 5, 15),))
    trained = run.learners[1].core.tokens()[0].trained
    assert activities(run) == {Why.PAUSED(): 1, Why.TRAINING(): 1} and merged_tokens(run, 2) == trained
    assert all(not each.left_out and each.participants[0].weight == 1 for each in commits(run)[-20:])
    run.world.clock.run(25_000)
    assert activities(run) == {Why.TRAINING(): 2} and merged_tokens(run, 2) > trained


@pytest.mark.parametrize("seed", [0, *weekly(*range(1, 30))])
def test_interruptions_in_any_order_keep_the_invariants(seed: int) -> None:
    rng = random.Random(seed)
    kinds: list[FaultKind] = ["pause", "diverge", "preempt", "crash", "cut"]
    faults = tuple(
        fault(rng.choice(kinds), rng.randrange(4), rng.randrange(3, 20), rng.randrange(5)) for _ in range(12)
    )
    plan = Plan(
        seed=seed,
        hosts=(FOUNDER, FAST, HostPlan(step_ms=130), HostPlan(step_ms=3000)),
        sync=replace(SYNC, staleness_max=2),
        stop=StopSpec(commits=90),
        faults=faults,
        odds=Odds(upload_failed=0.05, bad_frame=0.03, twice=0.05, shrink=0.1 * (seed % 2)),
        faults_until_ms=32_000,
    )
    assert Run(plan).go().num_commits == 90
