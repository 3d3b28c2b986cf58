"""Simulated runs in which standbys share the merge."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import ElectionSpec, StopSpec, SyncSpec
from geo_diloco.protocol.effects import FetchContribution, Merge, Note, Send, TokensDropped
from geo_diloco.protocol.events import Applied, BlobArrived, DrainAsked, Merged, Received, SeatsWithdrawn
from geo_diloco.protocol.messages import Decision, ExpectDelta, MergeFailed, MergeRequest, RoundOpen
from geo_diloco.sim.protocol.plans import FOUNDER, HostPlan, Plan, PlannedFault, learners
from geo_diloco.sim.protocol.world import Watch

STANDBY = HostPlan(serves=True, elects=True)
FAULT_MS = 10_000


def shared_plan(trainers=None, *, standbys=2, **changes):
    plan = Plan(
        hosts=(FOUNDER, *[STANDBY] * standbys, *(trainers or learners(100, 100, 100))),
        sync=SyncSpec(interval_steps=18, num_fragments=6, overlap_steps=2, quorum=3),
        stop=StopSpec(minutes=0.4),
        election=ElectionSpec(electors=1, lease_seconds=3.0),
        num_elements=(100,) * 6,
        transfer_ms=(20, 100),
        uses_collectors=True,
    )
    return replace(plan, **changes)


class Recorder(Watch):
    """Records who merges what, and calls `act` on host 1 at the first event that `when` accepts."""

    def __init__(self, plan, when=lambda event, effects: False, act=None):
        self.run, self._when, self._act = Run(plan), when, act
        self.run.world.watches += (self,)
        self.merges, self.effects, self.codes, self.acted_at = Counter(), Counter(), Counter(), None

    def handled(self, process, event, effects):
        clock = self.run.world.clock
        for effect in effects:
            self.effects[type(effect.message if isinstance(effect, Send) else effect)] += 1
            if isinstance(effect, Merge) and clock.now > FAULT_MS:
                self.merges[process.host.index] += 1
            if isinstance(effect, Note):
                self.codes[effect.reason.code] += 1
            if isinstance(effect, Send) and isinstance(effect.message, Decision):
                self.codes[effect.message.verdict] += 1
        if process.host.index == 1 and clock.now > FAULT_MS and self.acted_at is None and self._when(event, effects):
            self.acted_at = clock.now
            clock.after(0, lambda: self._act(process))

    def go_without_loss(self, *, gap_ms):
        """Run, and check that every commit has every learner's work and that none was refused or dropped."""
        outcome = self.run.go()
        assert set(outcome.participants) == {3} and outcome.num_commits > 50
        assert self.codes["refused"] == self.effects[TokensDropped] == 0
        times = self.run.commits.times
        assert max(after - before for before, after in pairwise(times)) < gap_ms


def receives(kind):
    return lambda event, effects: isinstance(event, Received) and isinstance(event.message, kind)


def test_three_servers_merge_a_third_each_and_the_syncer_forwards_nothing():
    seen = Recorder(shared_plan())
    seen.go_without_loss(gap_ms=1_500)
    assert len(seen.merges) == 3 and max(seen.merges.values()) - min(seen.merges.values()) <= 3
    assert seen.codes["collector_added"] == 4, "each gets one fragment and then two"
    assert seen.codes["collector_dropped"] == 0
    assert seen.effects[FetchContribution] <= 3, "only uploads that were under way when a fragment moved"


@pytest.mark.slow
@pytest.mark.parametrize(
    "when",
    [
        pytest.param(receives(ExpectDelta), id="announced"),
        pytest.param(lambda event, effects: isinstance(event, BlobArrived), id="uploaded"),
        pytest.param(receives(MergeRequest), id="merging"),
        pytest.param(lambda event, effects: isinstance(event, Merged), id="merged"),
        pytest.param(lambda event, effects: isinstance(event, Applied), id="committed"),
    ],
)
def test_killing_a_collector_at_any_stage_loses_no_work(when):
    seen = Recorder(shared_plan(), when, lambda process: process.crash())
    seen.go_without_loss(gap_ms=2_500)
    assert seen.acted_at and seen.codes["collector_dropped"] == 1
    assert seen.merges[1] <= 2 and abs(seen.merges[0] - seen.merges[2]) <= 4


def test_a_frozen_collector_is_replaced_within_about_a_lease():
    seen = Recorder(shared_plan(), receives(MergeRequest), lambda process: process.freeze())
    seen.go_without_loss(gap_ms=6_000)
    assert seen.codes["collector_dropped"] == 1


def test_a_collector_whose_merge_never_ends_is_replaced():
    def hang(process):
        process.syncer_handler._merge = lambda effect, term: None

    seen = Recorder(shared_plan(), receives(MergeRequest), hang)
    seen.go_without_loss(gap_ms=9_000)
    assert seen.codes["collector_dropped"] == 1


def test_a_collector_whose_update_never_arrives_is_replaced():
    def hang(process):
        seen.run.world.syncer().syncer_handler._stage = lambda effect: None

    seen = Recorder(shared_plan(standbys=1), receives(MergeRequest), hang)
    seen.go_without_loss(gap_ms=9_000)
    assert seen.codes["collector_dropped"] == 1


def test_a_leaving_syncer_does_not_wait_long_for_an_update_that_never_arrives():
    def hang_and_leave(process):
        syncer = world.syncer()
        syncer.syncer_handler._stage = lambda effect: None
        syncer.handle(DrainAsked())

    seen = Recorder(shared_plan(standbys=1), receives(MergeRequest), hang_and_leave)
    world = seen.run.world
    world.begin()
    world.clock.run(FAULT_MS + 3_000)
    assert seen.acted_at and world.syncer().core.is_committing
    world.clock.run(FAULT_MS + 12_000)
    assert not world.syncer().core.is_committing


@pytest.mark.slow
def test_a_collector_with_a_full_disk_is_replaced_and_tried_again_later():
    def fill(process):
        process.syncer_handler._merge = lambda effect, term: process.handle(
            MergeFailed(effect.fragment, effect.round, effect.attempt, "full", None, "disk_full")
        )

    seen = Recorder(shared_plan(stop=StopSpec(minutes=1.5)), receives(MergeRequest), fill)
    seen.go_without_loss(gap_ms=2_500)
    assert seen.codes["collector_dropped"] == 2, "after 10 s and 40 s; the next try would be a minute later"


def test_a_revoked_collector_is_replaced():
    def revoke(process):
        seen.run.world.syncer().handle(SeatsWithdrawn((process.peer,)))

    seen = Recorder(shared_plan(), receives(ExpectDelta), revoke)
    seen.go_without_loss(gap_ms=2_500)
    assert seen.codes["collector_dropped"] == 1 and seen.merges[1] <= 3


@pytest.mark.slow
def test_a_slow_collector_gets_fewer_fragments():
    def slow_down(process):
        merge = process.syncer_handler._merge
        process.syncer_handler._merge = lambda *arguments: process.run_after(2_500, lambda: merge(*arguments))

    seen = Recorder(shared_plan(stop=StopSpec(minutes=0.8)), receives(MergeRequest), slow_down)
    seen.run.go()
    assert seen.codes["server_lags"] >= 1 and seen.codes["collector_dropped"] == 0
    assert 2 * seen.merges[1] < seen.merges[2]


def test_a_round_opens_while_a_collector_merges_the_only_other_one():
    sync = SyncSpec(interval_steps=6, num_fragments=6, overlap_steps=2, quorum=3, rounds_in_flight_max=1)
    seen = Recorder(shared_plan(sync=sync, standbys=1, stop=StopSpec(minutes=1.0)))
    world = seen.run.world
    world.begin()
    world.clock.run(FAULT_MS)
    assert seen.codes["collector_added"] >= 1
    stalled = []
    world.syncer().syncer_handler._stage = lambda effect: stalled.append(seen.effects[RoundOpen])
    while not stalled and world.clock.now < 2 * FAULT_MS:
        world.clock.run(world.clock.now + 100)
    world.clock.run(world.clock.now + 1_500)
    assert seen.effects[RoundOpen] > stalled[0]


@pytest.mark.parametrize(("num_blocked", "is_dropped"), [(1, False), (3, True)])
def test_learners_that_cannot_reach_a_collector_upload_to_the_syncer(num_blocked, is_dropped):
    seen = Recorder(shared_plan(standbys=1))
    network = seen.run.world.network
    can_dial = network.can_dial
    network.can_dial = lambda one, other: (
        can_dial(one, other) and not (other.index == 1 and 2 <= one.index < 2 + num_blocked)
    )
    seen.go_without_loss(gap_ms=2_500)
    assert seen.effects[FetchContribution] >= 4 and bool(seen.codes["collector_dropped"]) == is_dropped
    assert seen.codes["collector_unreachable"] <= 4 * num_blocked, "a learner does not try again for each upload"


def test_a_collector_that_becomes_the_syncer_shares_the_merge_in_turn():
    fault = PlannedFault(kind="crash", at_ms=FAULT_MS, for_ms=2_000)
    election = ElectionSpec(electors=3, lease_seconds=3.0)
    seen = Recorder(shared_plan(election=election, faults=(fault,), faults_until_ms=13_000))
    assert seen.run.go().num_elections == 2
    assert min(seen.merges[host] for host in range(3)) >= 4 and seen.effects[TokensDropped] == 0


def test_in_lockstep_a_standby_that_joins_late_takes_no_fragment():
    sync = SyncSpec(interval_steps=18, num_fragments=6, overlap_steps=2, quorum=3, lockstep=True, kappa=0.0)
    starts = {1: FAULT_MS, 3: 5_000, 4: 5_000, 5: 5_000}
    joins = tuple(PlannedFault(kind="join", at_ms=at_ms, for_ms=0, host=host) for host, at_ms in starts.items())
    seen = Recorder(shared_plan(sync=sync, save_every_ms=0, faults=joins, faults_until_ms=FAULT_MS + 1))
    seen.run.go()
    assert seen.merges[1] == 0 and seen.merges[2] > 10
