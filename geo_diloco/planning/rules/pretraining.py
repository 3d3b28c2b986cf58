"""The rules of a run from scratch, which plans for its usual fleet (docs/design/planning.md)."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from math import sqrt
from typing import NamedTuple

from geo_diloco.manifest import MonoMs, RunRules, StopSpec
from geo_diloco.planning.rules.budget import BudgetKeeper, Wish, differs
from geo_diloco.planning.rules.fitting import MOMENTUM_CHANGE_MIN, QualityRun
from geo_diloco.planning.rules.quality import (
    Costs,
    FleetShape,
    FleetSize,
    fastest_interval,
    interval_of,
    outer_momentum,
)
from geo_diloco.planning.rules.schedule import Job, SparseCosts, overhead_s
from geo_diloco.planning.rules.sharing import TOKENS_PER_PARAMETER, first_beta, manifest_plan, own_budget, rounded
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

OWN_RATE_STEPS = 10
"""From this interval on, the other learners do not raise a learner's rate."""
HALF_MOMENTUM_STEPS = 3
"""With Muon, an interval of this many steps halves the outer momentum."""
FIRST_SWEEPS = 2
"""The links decide the interval within these sweeps."""
WARMUP_SHARE_MAX = 0.1
"""The warm-up keeps its length while that is at most this share of a learner's steps."""
USUAL_SHARE = 0.2
"""The usual fleet is the mean over about this share of one machine's budget."""
RATE_STEP_MAX = 1.1
"""The rate begins to move once it is wrong by this factor, and moves by at most as much in a sweep."""
INTERVAL_SPREAD = 2
"""An interval that is this many times as long or short as the usual one shows other links, and replaces it at once."""
ETA_CHANGE_MIN = 1.3
"""The outer rate follows the present fleet only if that is smaller than the usual one by this factor."""


class Pretraining(QualityRun):
    costs = Costs(merge=7.5, power=0.75, sparse=SparseCosts(up=1.3, down=1.5, both=1.3 * 1.5))
    sparse_costs = costs.sparse
    upload_load_max = 0.85
    """A slower uplink only sends less, whereas a downlink needs room for its learner to catch up."""

    def keeper(self, fleet: FleetView, settled_at: MonoMs) -> BudgetKeeper:
        return _UsualFleetKeeper(fleet, settled_at, self.costs)

    def with_horizon(self, fleet: FleetView) -> FleetView:
        if not self._lacks_budget():
            return fleet
        return replace(fleet, rules=self.budgeted_rules(fleet.num_elements), progress=0.0)

    def budgeted_rules(self, num_elements: int) -> RunRules:
        """Give a run without a budget the usual one to plan for. Its cooldown or extension then changes no plan."""
        usual = StopSpec(tokens=TOKENS_PER_PARAMETER * num_elements)
        return replace(self.rules, stop=usual) if self._lacks_budget() else self.rules

    def _lacks_budget(self) -> bool:
        return self.rules.is_open_ended or not self.rules.stop.tokens

    def job(
        self,
        plan: FleetPlan,
        *,
        learners: int,
        num_elements: int,
        step_s: float,
        step_tokens: int,
        progress: float = 0.0,
        timing: MergeTiming = ON_TIME,
    ) -> Job:
        """A fleet prefers the interval that reaches one machine's quality soonest."""
        job = super().job(
            plan,
            learners=learners,
            num_elements=num_elements,
            step_s=step_s,
            step_tokens=step_tokens,
            progress=progress,
        )
        is_known = bool(step_tokens and self.rules.stop.tokens)
        if job.is_interval_fixed or learners == 1 or not is_known:
            return job
        every_step = replace(plan, interval_steps=1, is_sparse_up=False, is_sparse_down=False)
        shape = self.shape(every_step, FleetSize.of([1.0] * learners, step_tokens))
        fastest = fastest_interval(shape, overhead_s(job) / step_s, longest=job.usual_steps)
        return replace(job, preferred_steps=fastest, overhead_steps_max=fastest, delay_s=timing.late_steps * step_s)

    def _with_momenta(
        self, plan: FleetPlan, speeds: Collection[float], steps: Collection[int], timing: MergeTiming
    ) -> FleetPlan:
        """The keeper sets the momenta. Both merge rules do the same for one learner, so the mean stays."""
        return replace(plan, merge="mean") if len(speeds) > 1 else plan


class _Sample(NamedTuple):
    """What the usual fleet is the mean of. The first fields are those of a `FleetShape`."""

    learners: float
    speed: float
    widening: float
    interval: float
    counted_interval: float
    """The interval of dense and timely merges that would end at the same loss."""

    def times(self, factor: float) -> _Sample:
        """Return the sample of `factor` times as many learners."""
        return self._replace(
            learners=factor * self.learners, speed=factor * self.speed, widening=factor * self.widening
        )


def _sample_of(plan: FleetPlan, fleet: FleetView, expected: FleetShape) -> _Sample:
    """Leave out the learners that have yet to take a step, because a download may keep them for long."""
    size = expected.size
    counted_interval = expected.steps / (expected.merges * expected.widening)
    sample = _Sample(size.learners, size.speed, expected.widening, interval_of(fleet.rules, plan), counted_interval)
    steps = [each.step_tokens for each in fleet.learners if each.is_expected]
    share = sum(map(bool, steps)) / len(steps) if fleet.num_commits else 1.0
    return sample.times(max(share, 1 / size.learners))


def is_interval_known(fleet: FleetView) -> bool:
    return fleet.num_commits >= FIRST_SWEEPS * fleet.rules.sync.num_fragments


class _UsualFleetKeeper(BudgetKeeper):
    """Fits the budget, the rate and the momenta to the fleet that has trained the recent tokens.

    A quiet spell trains few tokens, so it hardly changes that fleet. It shortens the outer step instead: each token
    then moves the model as far as usual, although fewer learners cancel each other's noise.
    """

    def __init__(self, fleet: FleetView, settled_at: MonoMs, costs: Costs) -> None:
        super().__init__(fleet, settled_at, costs)
        self._usual: _Sample | None = None
        self._usual_tokens = 0
        """The trained tokens that `_usual` covers."""
        self._present_share = 1.0
        """The learners that train now, over the usual ones."""
        self._rate_target: float | None = None
        """Where the owner was told that the rate is moving, until it gets there."""
        self._rate = Wish(sweeps=1, is_patient=True)
        self._momentum = Wish(sweeps=1)

    def learners(self, present: int) -> int:
        return present if self._usual is None else max(present, round(self._usual.learners))

    def _longest_warmup(self, own_steps: int, shape: FleetShape) -> float:
        return WARMUP_SHARE_MAX * shape.steps

    def _planned_shape(self, plan: FleetPlan, fleet: FleetView, present: FleetShape) -> FleetShape:
        sample = _sample_of(plan, fleet, present)
        trained = fleet.merged_tokens + fleet.unmerged_tokens
        usual = self._usual = self._usual_with(sample, plan, fleet, trained)
        self._usual_tokens = trained
        self._present_share = sample.learners / usual.learners
        size = FleetSize(usual.learners, usual.speed, usual.widening * fleet.rules.tokens_per_step)
        merges = max(1.0, present.steps / (usual.counted_interval * usual.widening))
        return replace(present, size=size, widening=usual.widening, merges=merges)

    def _usual_with(self, sample: _Sample, plan: FleetPlan, fleet: FleetView, trained: int) -> _Sample:
        """Return the mean with the tokens that were trained since the last sample."""
        if not is_interval_known(fleet):
            return sample
        if self._usual is None:  # the plan of the previous term shows how much of the usual fleet was present
            return sample.times(max(1.0, manifest_plan(fleet.rules).eta / plan.eta))
        remembered = max(1.0, min(trained, USUAL_SHARE * own_budget(fleet.rules)))
        weight = min(1.0, max(0, trained - self._usual_tokens) / remembered)
        usual = _Sample(*(old + weight * (new - old) for old, new in zip(self._usual, sample, strict=True)))
        is_unlike = differs(sample.counted_interval, usual.counted_interval, INTERVAL_SPREAD)
        return (
            usual._replace(interval=sample.interval, counted_interval=sample.counted_interval) if is_unlike else usual
        )

    def _with_rates(
        self, plan: FleetPlan, fleet: FleetView, shape: FleetShape, now: MonoMs, *, is_rescaled: bool
    ) -> FleetPlan:
        plan = self._with_outer_rate(plan, fleet.rules)
        plan = self._with_momenta(plan, fleet, shape, now)
        return plan if fleet.rules.cooldown.cooldown_from else self._with_learning_rate(plan, fleet, shape, now)

    def _with_outer_rate(self, plan: FleetPlan, rules: RunRules) -> FleetPlan:
        full = rules.adaptive and rules.adaptive.eta
        if not full:
            return plan
        exact = full * min(1.0, self._present_share)
        is_nearly_full = not differs(exact, full, ETA_CHANGE_MIN)
        if is_nearly_full:
            has_grown = exact > sqrt(ETA_CHANGE_MIN) * plan.eta  # a margin, so that the rate does not flicker
            return replace(plan, eta=full) if has_grown else plan
        return replace(plan, eta=rounded(exact)) if differs(exact, plan.eta, ETA_CHANGE_MIN) else plan

    def _with_momenta(self, plan: FleetPlan, fleet: FleetView, shape: FleetShape, now: MonoMs) -> FleetPlan:
        rules = fleet.rules
        learners = shape.size.learners
        mu = rounded(pretraining_momentum(learners, rules, plan, fleet.timing))
        is_wrong = abs(mu - (plan.mu or 0.0)) >= MOMENTUM_CHANGE_MIN
        is_planned = rules.adaptive is not None and rules.adaptive.mu is not None
        is_wanted = is_planned and is_wrong
        is_first = not (plan.mu or is_interval_known(fleet))  # the fleet is still gathering, so there is no usual one
        if not (is_wanted if is_first else self._momentum.is_due(is_wanted, fleet, now)):
            return plan
        betas = rules.adaptive and rules.adaptive.betas
        if betas:
            plan = replace(plan, betas=(rounded(first_beta(betas[0], learners)), betas[1]))
        return replace(plan, mu=mu)

    def _with_learning_rate(self, plan: FleetPlan, fleet: FleetView, shape: FleetShape, now: MonoMs) -> FleetPlan:
        rules = fleet.rules
        rate = plan.learning_rate
        interval = self._usual.interval if self._usual and is_interval_known(fleet) else OWN_RATE_STEPS
        wanted = self._learning_rate(plan, rules, wide_step_factor(rules, shape, OWN_RATE_STEPS / interval))
        if not fleet.has_begun:
            return replace(plan, learning_rate=wanted)
        target = self._rate_target
        is_wrong = target is not None or differs(wanted, rate, RATE_STEP_MAX)
        if not self._rate.is_due(is_wrong, fleet, now):
            return plan
        if target is None or differs(wanted, target, RATE_STEP_MAX):
            target = wanted
            self.rate_note = _rate_note(rate, target, shape, interval) if target != rate else ""
        moved = rounded(min(max(target, rate / RATE_STEP_MAX), rate * RATE_STEP_MAX))
        self._rate_target = None if moved == target else target
        return replace(plan, learning_rate=moved)


def pretraining_momentum(learners: float, rules: RunRules, plan: FleetPlan, timing: MergeTiming) -> float:
    """Return `mu`. It is lower where Muon's own momentum still carries the last interval's direction."""
    mu = outer_momentum(learners, rules, plan, timing)
    interval = interval_of(rules, plan)
    return mu * interval / (interval + HALF_MOMENTUM_STEPS) if rules.inner.optimizer == "muon" else mu


def wide_step_factor(rules: RunRules, shape: FleetShape, raised_by: float) -> float:
    """Return the factor on the rate that data-parallel training would take for the fleet's wider step.

    Only Muon bears it. Between two merges each learner trains by itself, so it bears at most `raised_by` times the rate
    that suits its own step.
    """
    if rules.inner.optimizer != "muon":
        return 1.0
    own_widening = max(1.0, shape.widening / shape.size.speed)
    return min(sqrt(own_widening) * max(1.0, raised_by), sqrt(max(1.0, shape.widening)))


def _rate_note(rate: float, wanted: float, shape: FleetShape, interval: float) -> str:
    return (
        f"the peak learning rate {'rises' if wanted > rate else 'falls'} gradually from {rate:g} to {wanted:g}, "
        f"to suit the recent average of {shape.size.learners:.1f} learners and {interval:.0f} steps between merges"
    )
