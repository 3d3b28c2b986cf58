"""Simulated ends of runs: learners stop at the budget, and closing rounds merge their last work."""

from collections import Counter
from dataclasses import replace
from functools import partial
from math import ceil

import pytest

from benchmarks.protocol.run import Run
from geo_diloco.manifest import CodecSpec, ElectionSpec, OuterSpec, RunRules, ScriptSpec, StopSpec, SyncSpec
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.effects import Note, Send
from geo_diloco.protocol.events import BytesMoved, SampleTaken, StepDone
from geo_diloco.protocol.identity import HelloInfo
from geo_diloco.protocol.messages import Contribution, TrainingLimit
from geo_diloco.protocol.reasons import Why
from geo_diloco.sim.protocol import world
from geo_diloco.sim.protocol.plans import FOUNDER, HostPlan, Plan, PlannedFault, learners
from geo_diloco.sim.protocol.training import tokens_in_step
from geo_diloco.sim.protocol.world import Watch

STANDBY = HostPlan(serves=True, elects=True)
STEP_TOKENS = 24
BUDGET = 100 * STEP_TOKENS
LEASE_MS = 3_000
STEP_MS = 500
TIME_LIMIT_MS = 2 * LEASE_MS + 4 * STEP_MS


def plan_of(trainers=None, **changes):
    plan = Plan(
        hosts=(FOUNDER, *(trainers or learners(*[STEP_MS] * 8))),
        sync=SyncSpec(interval_steps=8, num_fragments=4, overlap_steps=2, quorum=1),
        stop=StopSpec(tokens=BUDGET),
        election=ElectionSpec(electors=1, lease_seconds=LEASE_MS / 1000),
        num_elements=(100, 300, 200, 150),
    )
    return replace(plan, **changes)


class Ending(Watch):
    """Runs a plan and counts the steps. Calls `at_closing` with the run when the learners are first told to stop."""

    def __init__(self, plan, at_closing=lambda run: None):
        self.run = Run(plan)
        self.run.world.watches += (self,)
        self._at_closing = at_closing
        self.closing_at = None
        self.trained = 0
        self.steps = Counter()
        self.steps_beyond = Counter()
        self.codes = Counter()
        self.messages = []
        self.samples = []
        self.codecs = []
        self.outcome = self.run.go()
        self.ledger = self.run.world.syncer().core.ledger

    def handled(self, process, event, effects):
        clock = self.run.world.clock
        if isinstance(event, StepDone):
            self.steps[process.host.index] += 1
            self.steps_beyond[process.host.index] += self.trained >= BUDGET
            self.trained += tokens_in_step(event.step)
        if isinstance(event, SampleTaken) and process.core.wants_delta(event.fragment):
            self.samples.append((event.fragment, event.step))
            self.codecs.append(process.core.codec_for(event.fragment))
        for effect in effects:
            if isinstance(effect, Note):
                self.codes[effect.reason.code] += 1
            if isinstance(effect, Send):
                self.messages.append((process.peer, effect.to, effect.message))
                stops = isinstance(effect.message, TrainingLimit) and effect.message.is_closing
                if stops and self.closing_at is None:
                    self.closing_at = clock.now
                    clock.after(0, lambda: self._at_closing(self.run))

    def assert_all_work_is_merged(self):
        assert self.ledger.tokens == [self.trained] * 4


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("step_ms", [[STEP_MS] * 8, [30] * 8, [200, 200, 300, 400, 500, 700, 1_000, 2_000]], ids=str)
def test_eight_learners_stop_at_the_budget_and_all_their_work_is_merged(step_ms, seed):
    ending = Ending(plan_of(learners(*step_ms), seed=seed))
    ending.assert_all_work_is_merged()
    assert ending.trained >= BUDGET
    assert max(ending.steps_beyond.values()) <= 2
    assert ending.codes[Why.CLOSED_EARLY.name] == 0


@pytest.mark.parametrize("count", [1, 8])
def test_in_a_cooldown_each_limit_is_the_end_of_the_learners_part(count):
    cooldown = PlannedFault(kind="amend", at_ms=2_000, for_ms=0, changes=Changes(tokens=BUDGET, cooldown_from=1))
    plan = plan_of(learners(*[STEP_MS] * count), stop=StopSpec(tokens=10 * BUDGET), faults=(cooldown,))
    ending = Ending(plan)
    ending.assert_all_work_is_merged()
    assert BUDGET <= ending.trained <= BUDGET + 2 * count * STEP_TOKENS
    limits = [each.tokens for _, _, each in ending.messages if isinstance(each, TrainingLimit) and not each.is_closing]
    assert min(limits[-count:]) >= BUDGET / count - 2 * STEP_TOKENS


def test_one_learner_trains_exactly_the_budget():
    ending = Ending(plan_of(learners(100), stop=StopSpec(tokens=30 * STEP_TOKENS)))
    ending.assert_all_work_is_merged()
    assert ending.steps == {1: 30}


@pytest.mark.parametrize("step_ms", [45, 70])
def test_a_lone_scripts_limit_stays_at_the_budget_while_merges_overtake_its_reports(monkeypatch, step_ms):
    monkeypatch.setattr(world, "RunRules", partial(RunRules, script=ScriptSpec()))
    ending = Ending(plan_of(learners(step_ms), outer=OuterSpec(eta=1.0, mu=0.0)))
    limits = [each.tokens for _, _, each in ending.messages if isinstance(each, TrainingLimit) and not each.is_closing]
    assert BUDGET - 1 <= min(limits) <= max(limits) <= BUDGET  # a backlog is rounded up


@pytest.mark.parametrize("quorum", [1, 3])
@pytest.mark.parametrize("stop", [StopSpec(minutes=0.02), StopSpec(minutes=0.2), StopSpec(commits=10)], ids=str)
def test_every_stop_rule_ends_with_all_work_merged(stop, quorum):
    sync = SyncSpec(interval_steps=8, num_fragments=4, overlap_steps=2, quorum=quorum)
    ending = Ending(plan_of(learners(400, 500, 600), stop=stop, sync=sync))
    ending.assert_all_work_is_merged()
    assert ending.trained > 0


@pytest.mark.parametrize("commits", [1, 3, 4, 5, 10])
def test_a_limit_on_commits_includes_the_closing_rounds_and_leaves_time_to_train(commits):
    ending = Ending(plan_of(learners(100, 100), stop=StopSpec(commits=commits)))
    assert ending.outcome.num_commits == commits
    assert min(ending.steps.values()) >= 2 * commits - 1  # a round is due every two steps


@pytest.mark.parametrize("death", ["crash", "vanish", "freeze"])
def test_a_death_in_the_closing_round_delays_the_end_by_at_most_the_time_limit(death):
    def die(run):
        process = run.world.hosts[3].process
        process.freeze() if death == "freeze" else process.crash(with_host=death == "vanish")

    plan = plan_of(stop=StopSpec(minutes=0.1))
    undisturbed = Ending(plan)
    ending = Ending(plan, die)
    assert ending.outcome.ended_at_ms - undisturbed.outcome.ended_at_ms <= TIME_LIMIT_MS
    assert len(set(ending.ledger.tokens)) > 1  # its work reached some fragments only
    assert min(ending.ledger.tokens) >= 7 / 8 * ending.trained - STEP_TOKENS


@pytest.mark.parametrize("death", ["crash", "freeze"])
def test_the_others_train_the_share_of_a_learner_that_dies_with_it(death):
    def die(run):
        process = run.world.hosts[3].process
        process.freeze() if death == "freeze" else process.crash(with_host=False)

    sync = SyncSpec(interval_steps=40, num_fragments=4, overlap_steps=2, quorum=1)
    ending = Ending(plan_of(sync=sync), die)
    assert ending.codes[Why.CLOSED_EARLY.name] == 1
    assert BUDGET <= ending.ledger.tokens_total() <= BUDGET + 2 * 8 * STEP_TOKENS


@pytest.mark.parametrize(
    ("itself", "others", "is_volunteer"),
    [(True, False, True), (False, True, False), (None, True, True), (None, False, False), (None, None, False)],
)
def test_the_work_of_a_dead_volunteer_is_not_missed(monkeypatch, itself, others, is_volunteer):
    def hello(host, address):
        return HelloInfo(host=host, address=address, is_volunteer=itself if host.startswith("host 3,") else others)

    monkeypatch.setattr("geo_diloco.sim.protocol.process.HelloInfo", hello)
    plan = plan_of(learners(*[STEP_MS] * 3), stop=StopSpec(minutes=0.1))
    ending = Ending(plan, lambda run: run.world.hosts[3].process.crash(with_host=False))
    status = ending.run.world.syncer().core.status(ending.run.world.clock.now)
    assert [each.is_volunteer for each in status.learners if not each.connected] == [is_volunteer]
    assert (status.missing_work is None) == is_volunteer


@pytest.mark.parametrize(("budgets", "fewest", "most"), [(8, 4, 12), (400, 85, 101)], ids=["short", "long"])
def test_learners_that_are_cut_off_train_only_their_lead(budgets, fewest, most):
    """The outage lasts as long as the short run. In the long one, no learner waits."""
    outage = PlannedFault(kind="cut", at_ms=10_000, for_ms=50_000)
    steps = Counter()

    class Counting(Watch):
        def handled(self, process, event, effects):
            is_cut_off = outage.at_ms <= run.world.clock.now < outage.at_ms + outage.for_ms
            steps[process.host.index] += isinstance(event, StepDone) and is_cut_off

    run = Run(plan_of(stop=StopSpec(tokens=budgets * BUDGET, minutes=1.5), faults=(outage,)))
    run.world.watches += (Counting(),)
    run.go()
    learner_steps = [steps[index] for index in range(1, 9)]
    assert fewest <= min(learner_steps) <= max(learner_steps) <= most


def test_a_learner_that_never_submits_stalls_the_run_once():
    ending = Ending(plan_of((*learners(STEP_MS, STEP_MS), HostPlan(step_ms=STEP_MS, never_submits=True))))
    assert ending.codes[Why.CLOSING_MISSED.name] == 1
    assert ending.ledger.tokens_total() >= BUDGET


@pytest.mark.parametrize("stop", [StopSpec(tokens=4 * BUDGET), StopSpec(minutes=0.4), StopSpec(commits=24)], ids=str)
def test_a_failover_in_the_closing_round_loses_no_work(stop):
    hosts = (FOUNDER, STANDBY, STANDBY, *learners(*[STEP_MS] * 8))
    plan = plan_of(hosts=hosts, stop=stop, election=ElectionSpec(electors=3, lease_seconds=LEASE_MS / 1000))
    ending = Ending(plan, lambda run: run.world.syncer().crash(with_host=False))
    assert ending.outcome.num_elections >= 1
    ending.assert_all_work_is_merged()


def test_a_very_slow_learner_does_not_delay_the_end():
    alone = Ending(plan_of(learners(100)))
    ending = Ending(plan_of(learners(100, 7_000)))
    assert ending.outcome.ended_at_ms <= alone.outcome.ended_at_ms + 1_000


def test_a_raised_budget_lifts_the_limits():
    amend = PlannedFault(kind="amend", at_ms=6_500, for_ms=0, changes=Changes(tokens=2 * BUDGET))
    ending = Ending(plan_of(faults=(amend,)))
    ending.assert_all_work_is_merged()
    assert 2 * BUDGET <= ending.trained <= 2 * BUDGET + 2 * 8 * STEP_TOKENS


def test_a_sparse_contribution_claims_part_of_its_work_and_the_closing_round_takes_the_rest(monkeypatch):
    sparse = CodecSpec(name="sparse", density=1 / 16)
    monkeypatch.setattr(world, "RunRules", partial(RunRules, codec_up=sparse, codec_up_choices=()))
    ending = Ending(plan_of(learners(STEP_MS), is_checked=False))  # the checkers model only dense deltas
    ending.assert_all_work_is_merged()
    claims = [each for _, _, each in ending.messages if isinstance(each, Contribution) and each.id.fragment == 1]
    sampled_at = next(step for fragment, step in ending.samples if fragment == 1)
    assert claims[0].id.last_step == ceil(sampled_at / 4)
    assert claims[-1].id.last_step == ending.steps[1]
    assert ending.codecs[0] == sparse and ending.codecs[-4:] == [CodecSpec()] * 4


@pytest.mark.parametrize("keeps_moving", [True, False])
def test_closing_rounds_wait_while_bytes_move_and_otherwise_say_what_is_missing(keeps_moving):
    def slow_down(run):
        object.__setattr__(run.world.hosts[1].plan, "upload_ms", 2 * TIME_LIMIT_MS)
        for second in range(9 * TIME_LIMIT_MS // 1000 if keeps_moving else 0):
            run.world.clock.after(1000 * second, lambda: (each := run.world.syncer()) and each.handle(BytesMoved()))

    trainers = [HostPlan(step_ms=STEP_MS), HostPlan(step_ms=STEP_MS)]
    ending = Ending(plan_of(trainers, stop=StopSpec(minutes=0.2)), slow_down)
    assert ending.codes[Why.WORK_MISSING.name] == (0 if keeps_moving else 1)
    assert (ending.ledger.tokens == [ending.trained] * 4) == keeps_moving
