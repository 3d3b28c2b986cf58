"""Simulated runs with failovers, hostile peers, and crashes at the end of the run.

`test_simulate_protocol.py` covers random plans.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import ElectionSpec, StopSpec, SyncSpec
from geo_diloco.protocol.effects import Effect, Prune
from geo_diloco.protocol.events import Event, Tick
from geo_diloco.protocol.messages import Commit, Finished
from geo_diloco.sim.protocol.disk import SignedEntry
from geo_diloco.sim.protocol.plans import FOUNDER, HandlerTimes, HostPlan, Plan, PlannedFault, drawn_plan, learners
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch
from tests.support.protocol.plans import failover_plan, faulty_plan, simulate
from tests.support.tiers import weekly

STANDBY = HostPlan(serves=True, elects=True)


@pytest.mark.slow
def test_frequent_failovers_lose_no_durable_entry() -> None:
    outcome = simulate(failover_plan(0))
    assert outcome.num_elections >= 8 and outcome.num_commits > 100


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *weekly(*range(1, 60))])
def test_invariants_hold_for_many_seeds_with_hostile_peers_and_failovers(seed: int) -> None:
    simulate(replace(drawn_plan(2_000 + seed), has_hostile_peers=True))
    simulate(failover_plan(1_000 + seed))


@pytest.mark.parametrize("seed", range(2))
def test_hostile_peers_sign_no_entry_and_join_no_roster(seed: int) -> None:
    run = Run(replace(drawn_plan(100 + seed), has_hostile_peers=True))
    assert run.go().num_commits >= 5
    honest = {host.peer for host in run.world.hosts}
    assert {signed.signer for signed in run.chain.chain} <= honest
    assert {each.peer for each in run.world.hosts[0].process.core.election.roster} <= honest  # type: ignore[union-attr]


def test_hostile_peers_do_not_stop_a_run_with_one_elector() -> None:
    outcome = simulate(faulty_plan(4, has_hostile_peers=True))
    assert outcome.num_commits >= 5


# ---- pruning on a branch that a reform has superseded


class SupersededCommits(Watch):
    """Tracks the updates that a syncer commits after a newer branch has become durable."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._updates: set[str] = set()
        self.num_pruned = 0

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Commit) and process.core.ledger.lineage < self._run.world.lineage:
            self._updates.add(signed.entry.update.digest)
            with pytest.raises(AssertionError, match="not durable"):
                self._run.pruning.handled(process, Tick(), [Prune((signed.entry.update,), ())])

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Prune):
                self.num_pruned += sum(update.digest in self._updates for update in effect.updates)


@pytest.mark.slow
def test_updates_of_a_superseded_branch_may_be_pruned_only_once_durable() -> None:
    """The founder is down during a reform, then restarts as the only elector of the old branch."""
    plan = replace(drawn_plan(217), uses_collectors=False, election=ElectionSpec(lease_seconds=3.0, electors=7))
    run = Run(replace(plan, times=HandlerTimes(), save_every_ms=1_500, snapshot_every_ms=2_000))
    superseded = SupersededCommits(run)
    run.world.watches = (*run.world.watches, superseded)
    assert run.go().num_branches == 2
    assert superseded.num_pruned > 0


# ---- the end of a run


class CrashAfterFinalEntry(Watch):
    """Crashes the syncer `after_ms` after it seals the final entry, and optionally restarts it ten seconds later."""

    def __init__(self, run: Run, after_ms: int, *, comes_back: bool) -> None:
        self._world = run.world
        self._after_ms = after_ms
        self._comes_back = comes_back
        self.num_deaths = 0

    def sealed(self, process: Process, signed: SignedEntry) -> None:
        if isinstance(signed.entry, Finished) and self.num_deaths == 0:
            self.num_deaths = 1
            self._world.clock.after(self._after_ms, process.crash)
            if self._comes_back:
                self._world.clock.after(10_000, lambda: self._world.start(process.host))


def short_plan(*hosts: HostPlan, electors: int) -> Plan:
    return Plan(
        seed=electors,
        hosts=(FOUNDER, *hosts, *learners(100, 120)),
        sync=SyncSpec(interval_steps=8, num_fragments=2, overlap_steps=2),
        stop=StopSpec(minutes=0.3),
        election=ElectionSpec(electors=electors, lease_seconds=3.0),
    )


@pytest.mark.parametrize("after_ms", [0, 30, 60, 300], ids=lambda ms: f"{ms} ms")
@pytest.mark.parametrize("comes_back", [True, False], ids=["comes back", "lost"])
def test_all_peers_finish_if_the_syncer_crashes_after_the_final_entry(after_ms: int, comes_back: bool) -> None:
    run = Run(short_plan(STANDBY, STANDBY, electors=3))
    crasher = CrashAfterFinalEntry(run, after_ms, comes_back=comes_back)
    run.world.watches = (*run.world.watches, crasher)
    run.go()
    assert crasher.num_deaths == 1
    ends = [signed for signed in run.chain.chain if isinstance(signed.entry, Finished)]
    assert len(ends) == 1


@pytest.mark.parametrize("after_ms", [0, 30], ids=lambda ms: f"{ms} ms")
def test_a_founder_that_crashes_after_the_final_entry_announces_it_on_restart(after_ms: int) -> None:
    run = Run(short_plan(electors=1))
    run.world.watches = (*run.world.watches, CrashAfterFinalEntry(run, after_ms, comes_back=True))
    outcome = run.go()
    assert outcome.num_elections == 2


def test_a_peer_that_was_offline_learns_that_the_run_finished() -> None:
    faults = (
        PlannedFault(kind="cut", at_ms=12_000, for_ms=25_000, host=3),
        PlannedFault(kind="crash", at_ms=12_000, for_ms=25_000, host=4),
    )
    run = Run(replace(short_plan(STANDBY, STANDBY, electors=3), faults=faults, faults_until_ms=38_000))
    run.go()
    assert all(process.saw_run_finish for process in run.world.processes())


@pytest.mark.parametrize("host", [2, 3], ids=["standby", "follower"])
def test_a_peer_that_joins_a_finished_run_learns_that_it_finished(host: int) -> None:
    """The peer has lost its disk, so it starts from a snapshot of the finished run."""
    faults = (PlannedFault(kind="lose disk", at_ms=12_000, for_ms=25_000, host=host),)
    plan = short_plan(STANDBY, STANDBY, HostPlan(), electors=3)
    run = Run(replace(plan, faults=faults, faults_until_ms=38_000))
    run.go()
    assert run.world.hosts[host].starts == 2
    assert all(process.saw_run_finish for process in run.world.processes())
