"""Simulated runs in which the founder is the only syncer, with learners of different speeds and a follower.

The assertions are in the checkers and in `geo_diloco/sim/protocol/run.py`. `-m weekly` runs hundreds of seeds.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import StopSpec
from geo_diloco.protocol.effects import Adopt, Effect, TakeSample, TokensDropped
from geo_diloco.protocol.events import Adopted, Event, SampleTaken
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.schedule import first_due_steps
from geo_diloco.protocol.syncer import weights
from geo_diloco.sim.protocol.plans import Plan
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch
from tests.support.hash_seeds import printed_under_another_hash_seed
from tests.support.protocol.plans import fault_free_plan, faulty_plan, hosts, lockstep_plan, lost_learner_plan, simulate
from tests.support.tiers import weekly


@pytest.mark.parametrize("seed", range(4))
def test_a_run_without_faults_keeps_all_invariants_and_finishes(seed: int) -> None:
    outcome = simulate(fault_free_plan(seed))
    assert outcome.num_commits >= 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 4])  # the test of hash seeds runs 3
def test_a_run_recovers_from_random_faults(seed: int) -> None:
    outcome = simulate(faulty_plan(seed))
    assert outcome.num_commits >= 5


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *weekly(*range(1, 300))])
def test_invariants_hold_for_hundreds_of_seeds(seed: int) -> None:
    simulate(fault_free_plan(1_000 + seed))
    simulate(faulty_plan(1_000 + seed))


def test_a_sample_that_is_taken_just_as_its_learner_freezes_is_still_encoded() -> None:
    assert simulate(faulty_plan(1_274)).num_commits >= 5


def test_tokens_balance_when_the_syncer_caps_token_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    """The learner counts the merged tokens above the cap as dropped (`implausible`), even across crashes."""
    monkeypatch.setattr(weights, "credit_max", lambda *args, **kwargs: 150)
    run = Run(faulty_plan(3))
    run.go()
    reasons = {
        report.reason
        for history in run.tokens.histories.values()
        for report in history.reports
        if isinstance(report, TokensDropped)
    }
    assert "implausible" in reasons


def test_rounds_continue_after_a_learner_is_permanently_lost() -> None:
    outcome = simulate(lost_learner_plan())
    assert outcome.num_commits > 20
    assert set(outcome.participants[-6:]) == {2}


def test_a_learner_five_times_slower_does_not_slow_the_others() -> None:
    """Rounds keep the fast learners' pace, and the slow learner's work is merged late."""
    sync = replace(fault_free_plan(0).sync, interval_steps=10, num_fragments=2, quorum=1, kappa=1.0, staleness_max=8)
    plan = Plan(seed=3, sync=sync, stop=StopSpec(minutes=0.6), num_elements=(100, 100), hosts=hosts(100, 100, 100))
    with_slow = replace(plan, hosts=hosts(100, 100, 500))
    fast, run = simulate(plan), Run(with_slow)
    outcome = run.go()
    assert outcome.num_commits > 0.9 * fast.num_commits
    slow = run.learners[2].peer
    commits = [signed.entry for signed in run.chain.chain if isinstance(signed.entry, Commit)]
    assert sum(any(each.peer == slow for each in commit.participants) for commit in commits) > len(commits) // 4


def test_grace_includes_nearly_all_equal_learners_on_slow_links() -> None:
    """Grace with K = 1: on slow links Eq. 3 alone would merge one learner a round (docs/design/numerics.md)."""
    sync = replace(fault_free_plan(0).sync, interval_steps=24, num_fragments=4, overlap_steps=2, quorum=1, grace=True)
    plan = Plan(
        seed=5,
        sync=replace(sync, kappa=1.0, rounds_in_flight_max=8, staleness_max=8),
        stop=StopSpec(minutes=0.5),
        num_elements=(100,) * 4,
        hosts=hosts(*(100,) * 4),
        transfer_ms=(250, 450),
    )
    outcome = simulate(plan)
    assert sum(outcome.participants) / len(outcome.participants) >= 0.9 * 4


def test_a_fragment_is_merged_at_most_once_per_interval_of_the_median_learner() -> None:
    plan = replace(fault_free_plan(0), hosts=hosts(100, 100, 100), stop=StopSpec(minutes=1.0))
    run = Run(plan)
    run.go()
    steps = sorted(
        learner.learner_handler.training.step for learner in run.learners if learner.learner_handler is not None
    )[1]
    syncer = run.world.syncer()
    assert syncer is not None
    for state in syncer.chain_handler.outer:
        assert 0 < state.version <= steps // plan.sync.interval_steps + 1


# ---- lockstep


class OrderRecorder(Watch):
    """Records the inner steps at which each learner samples and adopts each fragment."""

    def __init__(self) -> None:
        self.sampled: dict[tuple[str, int], list[int]] = {}
        self.adopted: dict[tuple[str, int], list[tuple[int, int]]] = {}

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        if isinstance(event, SampleTaken):
            self.sampled.setdefault((process.peer, event.fragment), []).append(event.step)
        elif isinstance(event, Adopted):
            self.adopted.setdefault((process.peer, event.fragment), []).append((event.step, event.version))


@pytest.mark.parametrize("num_fragments", [1, 4])
@pytest.mark.parametrize("overlap_steps", [0, 2])
def test_lockstep_samples_and_adopts_at_the_scheduled_steps(num_fragments: int, overlap_steps: int) -> None:
    """With K = M, every learner takes part in all ten rounds, whatever its speed."""
    plan = lockstep_plan(num_fragments=num_fragments, overlap_steps=overlap_steps)
    run, orders = Run(plan), OrderRecorder()
    run.world.watches = (*run.world.watches, orders)
    outcome = run.go()
    assert outcome.participants == (3,) * (10 * num_fragments)
    for learner in run.learners:
        for p in range(num_fragments):
            due = [first_due_steps(p, plan.sync) + n * plan.sync.interval_steps for n in range(10)]
            assert orders.sampled[learner.peer, p][:10] == due
            adopted = orders.adopted[learner.peer, p][:10]
            ahead = [(step + overlap_steps, n + 1) for n, step in enumerate(due)]
            # The run may end while the last adoptions wait for a step that is never made.
            assert adopted[:9] == ahead[:9]
    for signed in run.chain.chain:
        if isinstance(signed.entry, Commit):
            assert len({(each.first_step, each.last_step, each.steps) for each in signed.entry.participants}) == 1


def test_lockstep_commits_do_not_depend_on_speeds_or_delays() -> None:
    """The rules alone determine the participants and weights. Only the times may differ."""

    def commit_summaries(plan: Plan) -> list[object]:
        run = Run(plan)
        run.go()
        return [
            (
                signed.entry.fragment,
                signed.entry.version,
                [(each.peer, each.last_step, each.weight) for each in signed.entry.participants],
            )
            for signed in run.chain.chain
            if isinstance(signed.entry, Commit)
        ]

    plan = lockstep_plan(num_fragments=4, overlap_steps=2)
    other = replace(plan, seed=99, hosts=hosts(200, 20, 20), delay_ms=(30, 200), transfer_ms=(1, 900))
    by_fragment = [sorted(map(repr, commit_summaries(each))) for each in (plan, other)]
    assert by_fragment[0] == by_fragment[1]


# ---- determinism


@pytest.mark.slow
def test_the_same_seed_gives_the_same_effects_under_any_hash_seed() -> None:
    """Effects that depend on a set's order would match within one process but differ between two."""
    code = "from tests.support.protocol.plans import digest_of, faulty_plan; print(digest_of(faulty_plan(3)))"
    outcome = simulate(faulty_plan(3, hashes_effects=True))
    assert outcome.num_commits >= 5
    assert printed_under_another_hash_seed(code) == outcome.effects_digest != ""


def test_the_order_recorder_sees_samples_and_adoptions() -> None:
    """Guards the lockstep test against passing on empty lists."""
    run, orders = Run(fault_free_plan(0)), OrderRecorder()
    seen: list[Effect] = []

    class Effects(Watch):
        def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
            seen.extend(effect for effect in effects if isinstance(effect, TakeSample | Adopt))

    run.world.watches = (*run.world.watches, orders, Effects())
    run.go()
    assert 0 < sum(map(len, orders.sampled.values())) <= sum(isinstance(each, TakeSample) for each in seen)
    assert 0 < sum(map(len, orders.adopted.values())) <= sum(isinstance(each, Adopt) for each in seen)
