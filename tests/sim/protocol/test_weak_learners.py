"""A learner with a slow downlink or a long round trip does not hold the others back, and `status` names it."""

from dataclasses import replace

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.common.observability import Counters
from geo_diloco.manifest import EvalSpec, SyncSpec
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.effects import Note, TokensDropped
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import build_status
from geo_diloco.sim.protocol.faults import Amender
from geo_diloco.sim.protocol.plans import FOUNDER, HandlerTimes, HostPlan, Plan
from geo_diloco.sim.protocol.world import Watch, World

NEAR = HostPlan(step_ms=20, delay_ms=1, upload_ms=3)
FAR = HostPlan(step_ms=20, delay_ms=100, upload_ms=100, uplink_ms=2, download_ms=1)
"""A learner with fast links and a round trip of 200 ms."""


class MixedRun(Watch):
    """A run of the given learners, of which the last is the weak one."""

    def __init__(self, *learners, interval_steps, num_fragments):
        plan = Plan(
            hosts=(FOUNDER, *learners),
            sync=SyncSpec(interval_steps=interval_steps, num_fragments=num_fragments, overlap_steps=0),
            num_elements=(100,) * num_fragments,
            transfer_ms=(1, 5),
            times=HandlerTimes(disk=(1, 2), codec=(1, 2), check=(1, 2), merge=(2, 4)),
            evaluation=EvalSpec(every_seconds=0),
            is_checked=False,
        )
        self.world = World(plan)
        self.world.watches = (self,)
        self.warnings = []
        self.num_dropped = 0
        self._num_commits = 0
        self.world.begin()
        self.weak = self.world.hosts[-1]

    def handled(self, process, event, effects):
        for effect in effects:
            if isinstance(effect, Note) and effect.level == "warning":
                self.warnings.append((process.peer, effect.reason.code))
            if isinstance(effect, TokensDropped):
                self.num_dropped += effect.tokens

    def go(self, seconds):
        """Run on, and return the new commits."""
        self.world.clock.run(self.world.clock.now + 1000 * seconds)
        commits = [each.entry for each in self.world.entries.values() if isinstance(each.entry, Commit)]
        new = commits[self._num_commits :]
        self._num_commits = len(commits)
        return new

    def has_weak(self, commit):
        return any(each.peer == self.weak.peer for each in commit.participants)

    def amend_interval(self, steps):
        Amender(self.world, Changes(interval_steps=steps)).submit()

    def status(self):
        syncer = self.world.syncer()
        return build_status(syncer.core.status(syncer.local_time()), Counters(), heldout_at={}, lease_ms=1)

    def lags(self):
        return {each.peer: each.lag_code for each in self.status().learners if each.lag}


def test_a_learner_with_80_percent_of_the_downlink_is_warned_and_named_and_soon_shrinks_no_merge():
    fast = HostPlan(step_ms=500)
    run = MixedRun(fast, fast, replace(fast, download_ms=2_500), interval_steps=16, num_fragments=4)
    commits = run.go(120)
    assert len(commits) >= 56
    last = max(index for index, commit in enumerate(commits) if run.has_weak(commit))
    portions = [sum(each.weight for each in commit.participants) for commit in commits[last + 1 :]]
    assert len(portions) > 16 and portions[9:] == pytest.approx([1.0] * len(portions[9:])), "after two sweeps"
    assert run.warnings == [(run.weak.peer, Why.DOWNLINK_WASTES_WORK.name)]
    assert run.lags() == {run.weak.peer: Why.LEARNER_BEHIND.name}
    assert "merges\n    behind: it downloads" in status_text(run.status().model_dump())

    run.amend_interval(32)
    run.go(120)
    assert all(map(run.has_weak, run.go(30))) and run.lags() == {}


def test_a_distant_learner_loses_no_work_and_does_not_slow_the_near_ones():
    run = MixedRun(NEAR, NEAR, FAR, interval_steps=12, num_fragments=2)
    run.go(2)
    assert len(run.go(3)) >= 24, "of the 25 that are planned"
    assert run.num_dropped == 0
    for tokens in run.weak.process.core.tokens():
        assert tokens.trained - tokens.merged <= 4 * 12 * run.world.plan.tokens_per_step, "at most four intervals"
    assert run.lags() == {run.weak.peer: Why.LEARNER_DISTANT.name}
    assert run.status().bottleneck is None

    run.amend_interval(48)
    run.go(3)
    assert all(map(run.has_weak, run.go(3))) and run.lags() == {}


@pytest.mark.slow
def test_rounds_that_wait_for_a_distant_learner_do_not_keep_the_next_ones_from_opening():
    run = MixedRun(NEAR, NEAR, FAR, interval_steps=24, num_fragments=24)
    run.go(2)
    assert len(run.go(6)) >= 0.95 * 300
    assert run.num_dropped == 0 and run.lags() == {run.weak.peer: Why.LEARNER_DISTANT.name}


@pytest.mark.parametrize(
    ("learner", "interval_steps", "num_fragments"),
    [
        pytest.param(FAR, 12, 2, id="short interval"),
        pytest.param(FAR, 24, 24, id="many fragments", marks=pytest.mark.slow),
        pytest.param(replace(FAR, upload_ms=200, uplink_ms=0), 24, 4, id="serial uploads", marks=pytest.mark.slow),
    ],
)
def test_status_blames_the_round_trip_if_all_learners_are_distant(learner, interval_steps, num_fragments):
    run = MixedRun(learner, learner, learner, interval_steps=interval_steps, num_fragments=num_fragments)
    run.go(8)
    found = run.status().bottleneck
    assert found.code == "latency" and run.num_dropped == 0
    assert sorted(found.peers) == sorted(each.peer for each in run.world.hosts[1:])

    run.amend_interval(found.interval_steps)
    run.go(8)
    assert run.status().bottleneck is None
