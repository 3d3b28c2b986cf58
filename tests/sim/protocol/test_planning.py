"""A run with adaptive settings fits its step, its rates and its interval to the learners."""

from dataclasses import replace
from itertools import pairwise

import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.common.observability import Counters
from geo_diloco.manifest import AdaptiveSpec, CodecSpec, ElectionSpec, EvalSpec, OuterSpec, StopSpec, SyncSpec
from geo_diloco.planning.rules.tuner import SHORTEN_BELOW
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.events import PlanProposed
from geo_diloco.protocol.messages import Commit, PlanChange
from geo_diloco.protocol.plan import PLANNED_CODEC
from geo_diloco.runtime.wire.status import build_status
from geo_diloco.sim.protocol.faults import Amender
from geo_diloco.sim.protocol.plans import FOUNDER, HostPlan, Plan
from geo_diloco.sim.protocol.world import World

STEP_TOKENS = 24
RATE = 3e-3
ADAPTIVE = AdaptiveSpec(
    batch_size=8, learning_rate=RATE, betas=(0.9, 0.95), warmup_steps=20, interval_steps=48, merge="rda", eta=1.0
)
LEARNER = HostPlan(step_ms=500)
ONE_FRAGMENT = SyncSpec(interval_steps=48, num_fragments=1, overlap_steps=0)


class PlannedRun:
    def __init__(self, learners, *, steps=1100, servers=(FOUNDER,), **changes):
        plan = Plan(
            hosts=(*servers, *learners),
            sync=SyncSpec(interval_steps=48, num_fragments=4, overlap_steps=0),
            outer=OuterSpec(eta=1.0),
            stop=StopSpec(tokens=steps * STEP_TOKENS),
            num_elements=(100,) * 4,
            evaluation=EvalSpec(every_seconds=0),
            adaptive=ADAPTIVE,
            is_checked=False,
        )
        self.world = World(replace(plan, **changes))
        self.learners = self.world.hosts[len(servers) :]
        self.world.begin()

    def go(self, seconds):
        self.world.clock.run(self.world.clock.now + 1000 * seconds)

    def entries(self, kind):
        return [each.entry for each in self.world.entries.values() if isinstance(each.entry, kind)]

    @property
    def plans(self):
        return [each.plan for each in self.entries(PlanChange)]

    @property
    def core(self):
        return self.world.syncer().core

    def status(self):
        return build_status(self.core.status(self.world.syncer().local_time()), Counters(), heldout_at={}, lease_ms=1)


def test_one_learner_keeps_the_manifest():
    run = PlannedRun([LEARNER])
    run.go(90)
    assert len(run.entries(Commit)) > 8 and run.plans == []


def test_a_long_run_from_an_older_init_keeps_the_manifest():
    run = PlannedRun([LEARNER] * 4, steps=10_000)
    run.go(60)
    assert len(run.entries(Commit)) > 4 and run.plans == []


def test_a_long_run_keeps_the_step_and_the_interval_but_gets_the_rates_of_a_fleet():
    run = PlannedRun([LEARNER] * 4, steps=10_000, adaptive=replace(ADAPTIVE, codec_up="int4", codec_down="int4"))
    run.go(60)
    plan = run.plans[-1]
    assert (plan.batch_size, plan.interval_steps, plan.merge) == (8, 48, "mean")
    assert plan.learning_rate == pytest.approx(1.74 * RATE, rel=0.01)


@pytest.mark.parametrize(
    ("changes", "term_offset", "is_taken"),
    [({}, 0, True), ({}, 1, False), ({"learning_rate": float("nan")}, 0, False), ({"interval_steps": 0}, 0, False)],
)
def test_the_core_takes_any_valid_plan_of_its_term(changes, term_offset, is_taken):
    run = PlannedRun([LEARNER] * 2)
    run.go(10)
    plan = replace(run.plans[-1], **{"warmup_steps": 7} | changes)
    run.world.syncer().handle(PlanProposed(run.core.ledger.term + term_offset, plan))
    run.go(1)
    assert (run.plans[-1].warmup_steps == 7) == is_taken


@pytest.mark.parametrize("upload_steps", [12, 32])
def test_the_syncer_measures_how_late_updates_reach_the_learners(upload_steps):
    """The download, the merge and the wait for a step's end take the same time in both runs."""

    def timing_with(upload_ms):
        learner = replace(LEARNER, upload_ms=upload_ms)
        fixed = replace(ADAPTIVE, interval_steps=None)
        run = PlannedRun([learner] * 3, steps=10_000, adaptive=fixed, sync=ONE_FRAGMENT, num_elements=(100,))
        run.go(250)
        return run.core.fleet(run.world.syncer().local_time()).timing

    quick = timing_with(100)
    slow = timing_with(100 + upload_steps * LEARNER.step_ms)
    assert (quick.sweep_steps, slow.sweep_steps) == pytest.approx((48, 48), abs=2)
    assert quick.late_steps < 48 / 10
    assert slow.late_steps - quick.late_steps == pytest.approx(upload_steps, abs=1)


def test_a_plan_names_the_syncers_link_if_all_learners_are_equally_slow():
    run = ThinRun([linked(300, download_ms=30_000)] * 3, adaptive=AdaptiveSpec(interval_steps=48))
    run.go(400)
    assert "the syncer's uplink" in run.status().plan.text


@pytest.mark.parametrize(("count", "batch_size", "gain"), [(2, 4, 1.32), (4, 2, 1.74), (8, 1, 2.3)])
def test_equal_learners_split_the_step_before_the_first_merge(count, batch_size, gain, monkeypatch):
    run = PlannedRun([LEARNER] * count)
    run.go(4)
    assert not run.entries(Commit)
    for host in run.learners:
        core = host.process.core
        assert core.ledger.plan.batch_size_of(host.peer) == batch_size
        assert core.rules.inner.learning_rate == pytest.approx(gain * RATE, rel=0.01)
        assert (core.rules.sync.merge, core.rules.inner.warmup_steps) == ("mean", 20)
    shown = status_text(run.status().model_dump())
    assert f"sequences (the plan wants {batch_size}, but" in shown, "simulated learners keep the size of their steps"

    monkeypatch.setattr("geo_diloco.sim.protocol.training.tokens_in_step", lambda step: STEP_TOKENS * batch_size // 8)
    run.go(3)
    shown = status_text(run.status().model_dump())
    amount = "one sequence" if batch_size == 1 else f"{batch_size} sequences"
    assert f"plan: steps of {amount} (the manifest has 8)" in shown
    assert "the plan wants" not in shown


@pytest.mark.parametrize(("step_tokens", "is_saturated"), [(STEP_TOKENS // 2, False), (STEP_TOKENS, True)])
def test_more_learners_add_little_once_their_devices_refuse_smaller_steps(step_tokens, is_saturated, monkeypatch):
    monkeypatch.setattr("geo_diloco.sim.protocol.training.tokens_in_step", lambda step: step_tokens)
    run = PlannedRun([LEARNER] * 2)
    run.go(10)
    plan = run.status().plan
    assert plan.is_saturated == ("devices or scripts take 8" in plan.text) == is_saturated


def test_a_step_that_cannot_be_split_gets_a_short_interval_and_warm_up():
    run = PlannedRun([LEARNER] * 8, steps=600, adaptive=replace(ADAPTIVE, batch_size=1))
    run.go(20)
    assert run.core.rules.inner.warmup_steps == 3
    assert run.core.rules.inner.betas == (0.43, 0.95)
    assert run.core.rules.sync.interval_steps <= 8
    assert "more learners would finish sooner, but at a higher loss" in run.status().plan.text


def test_steps_follow_speed():
    run = PlannedRun([LEARNER, LEARNER, HostPlan(step_ms=1_500)])
    run.go(100)
    assert [run.plans[-1].batch_size_of(each.peer) for each in run.learners] == [3, 3, 1]


def test_a_claim_of_great_speed_leaves_the_others_their_part():
    run = PlannedRun([LEARNER, LEARNER, HostPlan(step_ms=20)], steps=1_199)
    run.go(30)
    assert max(plan.batch_size_of(run.learners[2].peer) for plan in run.plans[1:]) == 5, "four sixths of the step"


def test_learners_that_never_deliver_stop_shrinking_the_step():
    sync = SyncSpec(interval_steps=8, num_fragments=4, overlap_steps=0)
    learners = [LEARNER, *[replace(LEARNER, never_submits=True)] * 3]
    run = PlannedRun(learners, sync=sync, adaptive=replace(ADAPTIVE, interval_steps=8))
    run.go(2)
    assert run.plans[-1].batch_size == 2
    run.go(100)
    assert run.plans[-1].batch_size == 8 and run.plans[-1].merge == "rda"


def test_an_amended_value_stays_fixed_when_the_fleet_changes():
    run = PlannedRun([LEARNER] * 4)
    run.go(3)
    Amender(run.world, Changes(learning_rate=1e-4, interval_steps=30)).submit()
    run.go(3)
    for host in run.learners[2:]:
        host.process.crash(with_host=False)
    run.go(60)
    assert run.plans[-1].batch_size == 4
    for core in (run.core, run.learners[0].process.core):
        assert (core.rules.inner.learning_rate, core.rules.sync.interval_steps) == (1e-4, 30)


def test_the_plan_survives_a_failover_unchanged():
    election = ElectionSpec(electors=3, lease_seconds=5)
    run = PlannedRun([LEARNER] * 4, servers=(FOUNDER,) * 3, election=election)
    run.go(15)
    before, term = run.core.ledger.plan, run.core.ledger.term
    run.world.syncer().crash(with_host=True)
    run.go(25)
    assert run.core.ledger.term > term
    assert run.core.ledger.plan == before and run.core.rules.sync.merge == "mean"


@pytest.mark.parametrize(("link", "limit"), [("upload_ms", {"uplinks", "latency"}), ("download_ms", {"downlinks"})])
def test_the_interval_follows_the_links_up_and_down_without_oscillating(link, limit):
    run = PlannedRun([HostPlan(step_ms=2_000)] * 2, steps=480, num_elements=(21_600,) * 4)
    run.go(100)
    shortest = run.core.rules.sync.interval_steps
    assert shortest <= 24
    for host in run.learners:
        object.__setattr__(host.plan, link, 10_000)
    run.go(200)
    assert run.core.rules.sync.interval_steps > 1.5 * shortest and run.status().plan.interval_limit in limit
    for host in run.learners:
        object.__setattr__(host.plan, link, 50)
    run.go(170)
    intervals = [each.interval_steps for each in run.plans]
    assert intervals[-1] <= shortest / SHORTEN_BELOW
    moves = [after > before for before, after in pairwise(intervals) if after != before]
    assert sum(one != other for one, other in pairwise(moves)) <= 2, intervals


@pytest.mark.parametrize("link", ["download_ms", "upload_ms"])
def test_merging_is_back_on_schedule_within_two_sweeps_after_ten_minutes_of_congestion(link):
    learner = HostPlan(step_ms=1_000, upload_ms=300, download_ms=300, delay_ms=20)
    sync = SyncSpec(interval_steps=24, num_fragments=4, overlap_steps=0)
    run = PlannedRun([learner] * 2, sync=sync, stop=StopSpec(), adaptive=None, save_every_ms=10**8)
    run.go(60)
    object.__setattr__(learner, link, 30_000)
    run.go(600)
    assert run.status().bottleneck is not None
    object.__setattr__(learner, link, 300)
    run.go(60 + 2 * 24)  # the slow transfers that have begun take up to a minute
    before = len(run.entries(Commit))
    run.go(120)
    assert len(run.entries(Commit)) - before >= 19, "of 20"
    assert run.status().bottleneck is None


class ThinRun(PlannedRun):
    """A run that follows only its links. An int4 fragment is as large as a simulated delta, and a sweep takes 24 s."""

    def __init__(self, learners, **changes):
        adaptive = AdaptiveSpec(interval_steps=48, codec_up="int4", codec_down="int4")
        super().__init__(learners, **{"steps": 10**6, "adaptive": adaptive, "num_elements": (21_600,) * 4} | changes)

    def codecs(self, core=None):
        rules = (core or self.core).rules
        return rules.codec_up.name, rules.codec_down.name


def linked(ms, **others):
    """Return a learner that needs `ms` for an int4 fragment. A simulated transfer takes that long with any codec."""
    return HostPlan(**{"step_ms": 500, "upload_ms": ms, "download_ms": ms, "delay_ms": 20} | others)


@pytest.mark.parametrize("steps", [1_100, 10**6])
def test_a_run_that_follows_only_its_links_keeps_the_manifest_while_most_carry_it(steps):
    run = ThinRun([linked(3_000), linked(3_000), linked(20_000)], steps=steps)
    run.go(120)
    assert len(run.entries(Commit)) > 12 and run.plans == []


def test_quick_transfers_do_not_make_a_run_sparse_however_short_its_steps_are():
    run = ThinRun([linked(600, step_ms=25, delay_ms=1)] * 2, adaptive=AdaptiveSpec(codec_up="int4", codec_down="int4"))
    run.go(20)
    assert len(run.entries(Commit)) > 12 and run.plans == []


def test_slow_links_get_sparse_codecs_in_the_first_sweep_and_dense_ones_when_they_recover():
    learner = linked(9_000)
    run = ThinRun([learner] * 3)
    run.go(24)
    for core in (run.core, *(host.process.core for host in run.learners)):
        assert core.rules.codec_up == core.rules.codec_down == PLANNED_CODEC
    assert {each.name for each in run.core.codecs_up} == {"int4", "sparse"}
    assert "contributions and updates are sparse" in run.status().plan.text
    object.__setattr__(learner, "upload_ms", 300)
    object.__setattr__(learner, "download_ms", 30)
    run.go(20)
    assert run.codecs() == ("sparse", "sparse"), "it waits for a sweep"
    run.go(400)
    assert run.codecs() == ("int4", "int4") and run.core.rules.sync.interval_steps == 48


def test_only_the_slow_direction_stays_sparse():
    run = ThinRun([linked(9_000, download_ms=30)] * 3)
    run.go(200)
    assert run.codecs() == ("sparse", "int4")


def test_links_that_are_too_slow_even_for_the_sparse_codec_lengthen_the_interval():
    run = ThinRun([linked(300, upload_ms=30_000)] * 2)
    run.go(400)
    assert run.codecs()[0] == "sparse" and run.core.rules.sync.interval_steps > 80


def test_an_amended_codec_stays_fixed():
    run = ThinRun([linked(9_000, download_ms=900)] * 3)
    run.go(30)
    Amender(run.world, Changes(codec_down=CodecSpec(name="int8"))).submit()
    run.go(60)
    assert run.codecs() == ("sparse", "int8") and not run.core.ledger.plan.is_sparse_down


def test_sparse_codecs_survive_a_failover():
    election = ElectionSpec(electors=3, lease_seconds=5)
    run = ThinRun([linked(9_000, download_ms=30)] * 3, servers=(FOUNDER,) * 3, election=election)
    run.go(60)
    term = run.core.ledger.term
    commits = len(run.entries(Commit))
    settled = len(run.plans) - 1
    run.world.syncer().crash(with_host=True)
    run.go(150)
    assert run.core.ledger.term > term and len(run.entries(Commit)) > commits + 4
    assert all(plan.is_sparse_up for plan in run.plans[settled:])
    assert run.codecs() == run.codecs(run.learners[0].process.core) == ("sparse", "int4")


def test_a_fine_tune_merges_sparse_contributions_by_their_mean():
    run = ThinRun([linked(30_000, download_ms=300)] * 2, steps=1_100, adaptive=replace(ADAPTIVE, codec_up="int4"))
    run.go(4)
    assert run.core.rules.sync.merge == "mean"
    run.go(200)
    assert run.codecs() == ("sparse", "int4") and run.core.rules.sync.merge == "mean"
