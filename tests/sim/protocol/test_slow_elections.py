"""Elections, handovers and rosters when every disk write or every message takes seconds."""

from __future__ import annotations

from dataclasses import replace
from statistics import median
from typing import Any, NamedTuple

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import ElectionSpec, EvalSpec, SyncSpec
from geo_diloco.sim.protocol.plans import (
    FOUNDER,
    PERMANENT_MS,
    FaultKind,
    HandlerTimes,
    HostPlan,
    Plan,
    PlannedFault,
    drawn_plan,
)
from geo_diloco.sim.protocol.process import Process
from tests.support.protocol.election_plans import FIVE, THREE, VOTER
from tests.support.tiers import weekly

LEASE_MS = 15_000
FAULT_AT_MS = 100_000
"""The roster is complete by this time."""
ROSTERS = (THREE, (FOUNDER, FOUNDER, VOTER), FIVE)
SLOWNESS: dict[str, dict[str, Any]] = {
    "disk": {"times": HandlerTimes(disk=(2_000, 2_000))},
    "delay": {"delay_ms": (2_000, 2_000)},
}

for_slowness = pytest.mark.parametrize("slowness", SLOWNESS)


def plan_of(kind: FaultKind, hosts: tuple[HostPlan, ...], seed: int = 0, **changes: Any) -> Plan:
    """Plan a run whose syncer has one permanent fault. The seed shifts it against the heartbeats and commits."""
    plan = Plan(
        seed=seed,
        hosts=(*hosts, HostPlan(step_ms=1_000)),
        sync=SyncSpec(interval_steps=24, num_fragments=2, overlap_steps=0),
        election=ElectionSpec(lease_seconds=LEASE_MS / 1000, electors=5),
        evaluation=EvalSpec(every_seconds=0),
        delay_ms=(5, 150),
        snapshot_every_ms=60_000,
        save_every_ms=60_000,
        faults=(PlannedFault(kind=kind, at_ms=FAULT_AT_MS + 317 * seed, for_ms=PERMANENT_MS),),
        faults_until_ms=PERMANENT_MS // 2,
    )
    return replace(plan, **changes)


class Failover(NamedTuple):
    """The times from a fault until the successor has won its election, and until its `open` entry is durable."""

    elected_ms: int
    serves_ms: int


def fail_over(run: Run) -> Failover:
    """Run past the fault, and require the first winner of an election to serve and commit in that term."""
    world = run.world
    fault_at = run.plan.faults[0].at_ms
    world.begin()
    world.clock.run(fault_at - 1)
    old = world.syncer()
    assert old is not None

    def winners() -> list[Process]:
        return [each for each in world.processes() if each is not old and each.core.election.role == "syncer"]

    world.clock.run(fault_at + 600_000, lambda: bool(winners()))
    elected_at = world.clock.now
    (winner,) = winners()
    term = winner.core.election.record.term
    world.clock.run(elected_at + 600_000, lambda: winner.core.serves)
    served_at = world.clock.now
    assert winner.core.election.record.term == term, "the winner lost its term"
    world.clock.run(served_at + 240_000, lambda: run.commits.times[-1] > served_at)
    assert run.commits.times[-1] > served_at, "no successor committed"
    return Failover(elected_at - fault_at, served_at - fault_at)


@for_slowness
@pytest.mark.parametrize("kind", ["crash", "vanish", "hand over", "leave"])
@pytest.mark.parametrize("num_seeds", [1, *weekly(50)])
def test_a_successor_is_elected_within_two_leases(slowness: str, kind: FaultKind, num_seeds: int) -> None:
    plans = (plan_of(kind, ROSTERS[seed % 3], seed, **SLOWNESS[slowness]) for seed in range(num_seeds))
    elected, serves = zip(*(fail_over(Run(plan)) for plan in plans), strict=True)
    print(f"{slowness}, {kind}: elected after a median of {median(elected)} ms and at most {max(elected)} ms")
    print(f"{slowness}, {kind}: serves after at most {max(serves)} ms")
    assert max(elected) <= 2 * LEASE_MS


@pytest.mark.parametrize(("write_ms", "interval_steps"), [((1_400, 1_800), 24), ((7_000, 9_000), 96)])
def test_a_longer_lease_allows_for_slower_disks(write_ms: tuple[int, int], interval_steps: int) -> None:
    election = ElectionSpec(lease_seconds=60.0, electors=3)
    crash = PlannedFault(kind="crash", at_ms=200_000, for_ms=PERMANENT_MS)
    sync = SyncSpec(interval_steps=interval_steps, num_fragments=2, overlap_steps=0)
    plan = plan_of("crash", THREE, election=election, sync=sync, times=HandlerTimes(disk=write_ms), faults=(crash,))
    assert fail_over(Run(plan)).serves_ms <= 120_000


@for_slowness
def test_a_sole_elector_that_leaves_stays_until_its_successor_can_go_on_alone(slowness: str) -> None:
    run = Run(plan_of("leave", THREE[:2], **SLOWNESS[slowness]))
    fail_over(run)
    world = run.world
    world.clock.run(world.clock.now + 4 * LEASE_MS)
    assert world.hosts[0].process is None
    assert [each.peer for each in world.syncer().core.election.roster] == [world.hosts[1].peer]
    assert run.commits.times[-1] > world.clock.now - 2 * LEASE_MS


def test_the_first_hundred_drawn_plans_have_every_slow_condition() -> None:
    plans = [drawn_plan(seed) for seed in range(100)]
    assert any(plan.times.disk[1] >= 2_000 for plan in plans)
    assert any(plan.delay_ms[1] >= 2_000 for plan in plans)
    assert any(plan.limits_servers for plan in plans)
    assert any(each.kind == "refuse" for plan in plans for each in plan.faults)


def test_the_roster_settles_although_a_round_trip_outlasts_a_heartbeat() -> None:
    run = Run(plan_of("crash", FIVE, faults=(), **SLOWNESS["delay"]))
    run.world.begin()
    run.world.clock.run(FAULT_AT_MS)
    sizes = [len(each.entry.roster) for each in run.chain.chain if each.entry.kind == "roster"]
    assert sizes == sorted(sizes) and sizes[-1] == 5
