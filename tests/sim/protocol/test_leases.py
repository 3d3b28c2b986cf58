"""Leased shares in the protocol simulator: real cores, elections and disks, with a loader that records its reads."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import replace

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import ElectionSpec, StopSpec, SyncSpec
from geo_diloco.protocol.effects import Effect, ReadShares, StartTraining
from geo_diloco.protocol.events import Event, SharesRead, StepDone
from geo_diloco.protocol.messages import ShareCursor
from geo_diloco.protocol.shares.table import END
from geo_diloco.sim.protocol.plans import FOUNDER, PERMANENT_MS, Plan, PlannedFault, drawn_plan, learners
from geo_diloco.sim.protocol.process import Process
from geo_diloco.sim.protocol.world import Watch, World
from tests.support.tiers import weekly


class Loaders(Watch):
    """Simulates data loaders that read one batch per inner step, and counts their reads."""

    def __init__(self, world: World, num_shares: int, length: int) -> None:
        world.rules = replace(world.rules, leased_shares=num_shares)
        world.watches += (self,)
        self.world, self.num_shares, self.length = world, num_shares, length
        self.held: dict[Process, dict[int, int]] = {}
        self.reads: Counter[tuple[int, int]] = Counter()
        self.unleased = 0
        """Steps without a share and without a syncer."""
        self.offline: dict[Process, bool] = {}

    def handled(self, process: Process, event: Event, effects: list[Effect]) -> None:
        for effect in list(effects):
            if isinstance(effect, StartTraining):
                process.handle_after(0, SharesRead(()))
            elif isinstance(effect, ReadShares):
                effects.remove(effect)  # carried out here: the simulator has no loader
                self.held[process], self.offline[process] = dict(effect.shares), not effect.connected
        if not isinstance(event, StepDone):
            return
        held = self.held.get(process)
        if not held:
            self.unleased += self.offline.get(process, False)
            return
        number = min(held)
        self.reads[number, held[number]] += 1
        held[number] += 1
        if held[number] == self.length:
            del held[number]
        process.handle(SharesRead((ShareCursor(number, held.get(number, END)),)))

    @property
    def repeated(self) -> float:
        return (self.reads.total() - len(self.reads) + self.unleased) / self.reads.total()

    @property
    def skipped(self) -> float:
        """The share of the first epoch's batches that no learner has read."""
        return 1 - sum(number < self.num_shares for number, _ in self.reads) / (self.num_shares * self.length)


def plan_with(*faults: PlannedFault, seed: int = 0) -> Plan:
    """Return a plan in which hosts 0 to 2 can serve and hosts 3 to 7 train."""
    return Plan(
        seed=seed,
        hosts=(FOUNDER,) * 3 + learners(100, 200, 200, 400, 1000),
        sync=SyncSpec(interval_steps=16, num_fragments=2),
        election=ElectionSpec(electors=3),
        faults=faults,
        faults_until_ms=10**8,
        is_checked=False,
    )


def simulate(plan: Plan, *, seconds: int, num_shares: int, length: int = 20) -> Loaders:
    loaders = Loaders(World(plan), num_shares, length)
    loaders.world.begin()
    loaders.world.clock.run(seconds * 1000)
    return loaders


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *weekly(*range(1, 20))])
def test_churn_failover_and_a_full_restart(seed: int) -> None:
    rng = random.Random(seed)
    leaver, crasher, lost, wiped, late = rng.sample(range(3, 8), 5)
    outage = rng.randrange(140_000, 150_000)
    faults = [
        PlannedFault(kind="leave", host=leaver, at_ms=rng.randrange(10_000, 60_000), for_ms=20_000),
        PlannedFault(kind="crash", host=crasher, at_ms=rng.randrange(10_000, 60_000), for_ms=10_000),
        PlannedFault(kind="cut", host=late, at_ms=rng.randrange(20_000, 40_000), for_ms=20_000),
        PlannedFault(kind="crash", at_ms=rng.randrange(80_000, 100_000), for_ms=30_000),
        *(PlannedFault(kind="crash", host=host, at_ms=outage, for_ms=5_000) for host in (0, 1, 2)),
        *(PlannedFault(kind="crash", host=host, at_ms=outage, for_ms=40_000) for host in (leaver, crasher)),
        PlannedFault(kind="lose disk", host=wiped, at_ms=outage, for_ms=5_000),
        PlannedFault(kind="crash", host=late, at_ms=outage, for_ms=120_000),
        PlannedFault(kind="crash", host=lost, at_ms=outage, for_ms=PERMANENT_MS),
    ]
    loaders = simulate(plan_with(*faults, seed=seed), seconds=0, num_shares=500)
    while loaders.skipped and loaders.world.clock.now < 1_200_000:
        loaders.world.clock.run(loaders.world.clock.now + 10_000)
    print(f"repeated {loaders.repeated:.3%}, skipped {loaders.skipped:.3%} of {loaders.reads.total()} batches")
    assert loaders.world.syncer().core.ledger.term >= 3
    assert loaders.repeated <= 0.005 and loaders.skipped == 0 and loaders.unleased == 0


@pytest.mark.parametrize("syncers_at_ms", [20_000, 24_000], ids=["syncers first", "learners first"])
def test_an_orderly_full_restart_repeats_nothing(syncers_at_ms: int) -> None:
    faults = [
        PlannedFault(kind="leave", host=h, at_ms=syncers_at_ms if h < 3 else 22_000, for_ms=9_000) for h in range(8)
    ]
    loaders = simulate(plan_with(*faults), seconds=21, num_shares=50)
    for host in loaders.world.hosts[3:]:  # a real learner waits for its last checkpoint; a simulated one does not
        host.process.learner_handler.training.stop_with_save()
    loaders.world.clock.run(150_000)
    assert (loaders.repeated, loaders.skipped) == (0, 0)


def test_learners_of_unequal_speed_finish_an_epoch_together() -> None:
    loaders = simulate(plan_with(), seconds=150, num_shares=400, length=5)
    assert (loaders.repeated, loaders.skipped) == (0, 0)
    assert sum(number < 400 for number, _ in list(loaders.reads)[:2000]) >= 0.9 * 2000


@pytest.mark.slow
def test_a_learner_that_returns_late_does_not_repeat_its_reassigned_shares() -> None:
    loaders = simulate(
        plan_with(PlannedFault(kind="crash", host=7, at_ms=15_000, for_ms=120_000)), seconds=134, num_shares=16
    )
    assert loaders.skipped == 0
    repeats = loaders.reads.total() - len(loaders.reads)
    loaders.world.clock.run(160_000)
    assert loaders.held[loaders.world.hosts[7].process]
    assert loaders.reads.total() - len(loaders.reads) == repeats


def test_learners_with_their_own_loader_lease_nothing() -> None:
    world = World(plan_with())
    world.rules = replace(world.rules, leased_shares=8)
    world.begin()
    world.clock.run(10_000)
    ledger = world.syncer().core.ledger
    assert ledger.num_commits > 0 and ledger.leases.frontier == 0


def test_a_long_wait_for_the_first_batch_causes_no_handover() -> None:
    plan = replace(plan_with(), hosts=(FOUNDER,) * 3 + learners(100_000))
    assert simulate(plan, seconds=60, num_shares=8).world.syncer().core.ledger.term == 1


def test_a_run_on_a_tiny_corpus_finishes() -> None:
    run = Run(replace(plan_with(), stop=StopSpec(commits=10), faults_until_ms=0, is_checked=True))
    loaders = Loaders(run.world, 8, 2)
    run.go()
    assert len(loaders.reads) > 10 * 16 and loaders.repeated == 0


@pytest.mark.parametrize("seed", [0, *weekly(*range(1, 20))])
def test_the_protocol_invariants_hold_with_leases_under_random_faults(seed: int) -> None:
    run = Run(drawn_plan(seed))
    loaders = Loaders(run.world, 64, 10)
    run.go()
    assert loaders.reads
