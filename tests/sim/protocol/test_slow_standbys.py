"""A standby on a slow link does not slow a run, and a good one gets its share."""

from dataclasses import replace

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.common.observability import Counters
from geo_diloco.manifest import EvalSpec, SyncSpec
from geo_diloco.monitoring.problems import find_problems
from geo_diloco.protocol.effects import Note
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import build_status
from geo_diloco.sim.protocol.plans import FOUNDER, HostPlan, Plan
from geo_diloco.sim.protocol.world import Watch, World

INTERVAL_MS = 24_000
LEARNER = HostPlan(step_ms=1_000, upload_ms=50)
NUM_LEARNERS = 3


def server(ingress_ms, egress_ms):
    return replace(FOUNDER, ingress_ms=ingress_ms, egress_ms=egress_ms)


FAST = server(400, 400)
HOME = server(7_520, 37_600)
"""A fragment of 47 MB at 50 Mbit/s down and 10 up."""


class SharedRun(Watch):
    """A run of the given servers and three learners."""

    def __init__(self, *servers, num_fragments=4):
        plan = Plan(
            seed=1,
            hosts=(*servers, *[LEARNER] * NUM_LEARNERS),
            sync=SyncSpec(interval_steps=24, num_fragments=num_fragments, overlap_steps=0),
            num_elements=(100_000_000,) * num_fragments,
            uses_collectors=True,
            transfer_ms=(30, 50),
            evaluation=EvalSpec(every_seconds=0),
            save_every_ms=10**8,
            snapshot_every_ms=10**8,
            is_checked=False,
        )
        self.world = World(plan)
        self.world.watches = (self,)
        self.grants = []
        self._num_deltas = 0
        self.world.begin()

    def handled(self, process, event, effects):
        notes = [each.reason for each in effects if isinstance(each, Note)]
        self.grants += [each.get("count") for each in notes if Why.COLLECTOR_ADDED.matches(each)]

    def go(self, minutes):
        """Run on, and return the deltas that were merged meanwhile, as a share of the schedule."""
        self.world.clock.run(self.world.clock.now + 60_000 * minutes)
        commits = [each.entry for each in self.world.entries.values() if isinstance(each.entry, Commit)]
        before = self._num_deltas
        self._num_deltas = sum(len(each.participants) for each in commits)
        planned = NUM_LEARNERS * self.world.plan.sync.num_fragments * 60_000 * minutes / INTERVAL_MS
        return (self._num_deltas - before) / planned

    def status(self):
        syncer = self.world.syncer()
        return build_status(syncer.core.status(syncer.local_time()), Counters(), heldout_at={}, lease_ms=1)


@pytest.mark.slow
def test_a_standby_on_a_home_link_is_tried_small_and_named():
    run = SharedRun(FAST, HOME)
    assert run.go(minutes=20) >= 0.95
    assert run.grants == [1]
    status, standby = run.status(), run.world.hosts[1].peer
    assert [(each.peer, each.fragments_max) for each in status.slow_standbys] == [(standby, 0)]
    (problem,) = find_problems(status)
    assert problem.code == "standby_slow" and standby[:8] in problem.cause
    assert f"standby {standby[:8]} is slow" in status_text(status.model_dump())
    assert [each.uplink for each in status.learners] == [""] * NUM_LEARNERS, "no learner blames its own link"


@pytest.mark.slow
def test_a_standby_that_can_carry_one_fragment_keeps_it_and_is_rarely_tried_with_more():
    run = SharedRun(FAST, server(1_000, 10_000))
    assert run.go(minutes=20) >= 0.95
    assert run.grants == [1, 2, 2], "after pauses of 16 and then 32 intervals"
    assert [len(each.fragments) for each in run.status().collectors] == [1]
    assert list(find_problems(run.status())) == []


@pytest.mark.slow
def test_a_standby_whose_link_recovers_gets_its_share():
    run = SharedRun(FAST, server(400, 37_600))
    run.go(minutes=4)
    assert run.status().slow_standbys and not run.status().collectors
    standby = run.world.hosts[1].process
    standby.egress = (standby.egress[0], 400)
    run.go(minutes=8)
    assert [len(each.fragments) for each in run.status().collectors] == [2]
    assert run.status().slow_standbys == []


@pytest.mark.slow
def test_a_good_standby_takes_the_share_of_a_slow_one():
    run = SharedRun(server(100, 100), server(2_500, 12_500), server(100, 100), num_fragments=12)
    assert run.go(minutes=10) >= 0.95
    assert [(each.peer, len(each.fragments)) for each in run.status().collectors] == [(run.world.hosts[2].peer, 6)]


@pytest.mark.slow
def test_equal_servers_of_an_overloaded_run_get_equal_shares_and_speed_it_up():
    narrow = server(2_000, 2_000)
    alone, shared = SharedRun(narrow, num_fragments=12), SharedRun(narrow, narrow, narrow, num_fragments=12)
    alone.go(minutes=6)
    shared.go(minutes=6)
    assert shared.go(minutes=8) >= 1.4 * alone.go(minutes=8)
    assert [len(each.fragments) for each in shared.status().collectors] == [4, 4]
    assert sorted(shared.status().bottleneck.peers) == sorted(each.peer for each in shared.world.hosts[:3])
