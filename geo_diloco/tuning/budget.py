"""Keep one machine's quality: lengthen its budget for the fleet, rest useless learners, and fit the rate.

Work that is done keeps the worth that it had. A new fleet therefore rescales only the rest of the budget. Work
that was merged much later than planned, as after an outage, is trained again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import ceil, inf

from geo_diloco.manifest import MonoMs, PeerId, RunRules
from geo_diloco.protocol.plan import FleetPlan, has_adaptive_budget
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.tuning.fitting import with_resting
from geo_diloco.tuning.quality import (
    FACTOR_MAX,
    FleetShape,
    overdue_tokens,
    rate_factor,
    shape_of,
    useful_learners,
    wide_step_factor,
)
from geo_diloco.tuning.sharing import INTERVAL_MIN, MERGES_ENOUGH, own_budget, rounded

CHANGE_MIN = 1.05
"""The budget changes only by this factor or more."""
RATE_CHANGE_MIN = 1.15
"""The same for a rate that follows the step, which varies with the measured speeds."""
SETTLE_MS = 5_000
"""For how long a change must be wanted once training has begun."""
REST_SWEEPS = 3
"""A change of who rests must also be wanted for this many sweeps, in which the links are measured again."""
FIRST_SWEEPS = 2
"""The links decide the interval within these sweeps. Until then, the rate warms up as for fast links."""
WARMUP_SHARE_MAX = 0.1
"""A run from scratch keeps its warm-up while that is at most this share of a learner's steps."""
SETTLE_SHARE = 0.1
"""A change that was wanted while this share of one machine's budget was trained waits for neither."""


class BudgetKeeper:
    """Remembers, for one term, the factor for which the rest of the budget was planned."""

    def __init__(self, fleet: FleetView, settled_at: MonoMs) -> None:
        """Before `settled_at`, learners of the previous term may still be on their way."""
        self._factor = fleet.rules.stop.tokens / max(1, own_budget(fleet.rules)) or 1.0
        self._settled_at = settled_at if fleet.num_commits else 0
        self._change = _Wish(sweeps=0)
        self._rate = _Wish(sweeps=0)
        self._rest = _Wish(sweeps=REST_SWEEPS)
        self._sweep_tokens = inf
        """The tokens between two merges of a fragment that the budget allows for."""
        self._counted_commits = fleet.num_commits
        self._overdue = 0.0
        """The overdue tokens that the budget has not yet made up for."""

    def count_overdue(self, fleet: FleetView) -> None:
        """Look at the commits since the last call."""
        new = fleet.num_commits - self._counted_commits
        self._counted_commits = fleet.num_commits
        for commit in fleet.latest_commits[::-1][:new]:
            tokens = sum(overdue_tokens(each, self._sweep_tokens) for each in commit.participants)
            self._overdue += tokens / fleet.rules.sync.num_fragments

    def plan(
        self, plan: FleetPlan, fleet: FleetView, speeds: Mapping[PeerId, float], step_tokens: int, now: MonoMs
    ) -> FleetPlan:
        """`speeds` are those of the learners that train, and of those that rest. `step_tokens` is a median one's."""
        if not fleet.rules.stop.tokens:
            return with_resting(plan, ())
        if now < self._settled_at:
            return plan
        working = [speeds[each.peer] for each in fleet.learners if each.is_expected]
        shape = shape_of(fleet.rules, plan, working, step_tokens, fleet.timing)
        self._sweep_tokens = own_budget(fleet.rules) / min(MERGES_ENOUGH, shape.merges)
        is_adaptive = has_adaptive_budget(fleet.rules)
        factor = min(FACTOR_MAX, shape.token_factor) if is_adaptive else 1.0
        if not fleet.has_begun:
            plan = _with_warmup(plan, fleet, shape, factor)
        if is_adaptive and self._change.is_due(_differs(factor, self._factor), fleet, now):
            plan = self._with_budget(plan, fleet, factor)
            plan = replace(plan, learning_rate=self._learning_rate(plan, fleet, shape))
        elif is_adaptive:
            plan = self._with_overdue_work(plan, fleet)
        if fleet.rules.is_from_scratch:
            rate = self._learning_rate(plan, fleet, shape)
            if self._rate.is_due(_differs(rate, plan.learning_rate, RATE_CHANGE_MIN), fleet, now):
                plan = replace(plan, learning_rate=rate)
        if not is_adaptive:  # an owner who has set the budget wants every learner
            return with_resting(plan, ())
        resting = _resting(plan, fleet, shape, speeds)
        return with_resting(plan, resting) if self._rest.is_due(resting != plan.resting, fleet, now) else plan

    def _learning_rate(self, plan: FleetPlan, fleet: FleetView, shape: FleetShape) -> float:
        rules = fleet.rules
        if rules.adaptive is None or rules.adaptive.learning_rate is None:
            return plan.learning_rate
        is_interval_known = fleet.num_commits >= FIRST_SWEEPS * rules.sync.num_fragments
        interval = rules.sync.interval_steps if is_interval_known else INTERVAL_MIN
        factor = rate_factor(self._factor) * wide_step_factor(rules, shape, interval)
        return rounded(rules.adaptive.learning_rate * factor)

    def _with_budget(self, plan: FleetPlan, fleet: FleetView, factor: float) -> FleetPlan:
        rules = fleet.rules
        trained = _trained(fleet)
        budget = trained + (rules.stop.tokens - trained) * factor / self._factor
        self._factor = factor
        return replace(plan, budget=_within_limits(budget, rules))

    def _with_overdue_work(self, plan: FleetPlan, fleet: FleetView) -> FleetPlan:
        """Add to the budget until the area under a falling rate has grown by what the overdue tokens took of it."""
        rules = fleet.rules
        stretch = 1.0 if rules.inner.schedule == "constant" else 2 / (1 + fleet.progress)
        budget = rules.stop.tokens + stretch * self._overdue
        if not _differs(budget, rules.stop.tokens):
            return plan
        self._overdue = 0.0
        return replace(plan, budget=_within_limits(budget, rules))


class _Wish:
    """Becomes due once it has been held for `SETTLE_MS` and some sweeps, or for `SETTLE_SHARE`.

    Until training begins, it is due at once.
    """

    def __init__(self, *, sweeps: int) -> None:
        self._sweeps = sweeps
        self._since: tuple[MonoMs, FleetView] | None = None

    def is_due(self, is_held: bool, fleet: FleetView, now: MonoMs) -> bool:
        if not is_held:
            self._since = None
            return False
        if not fleet.has_begun:
            return True
        began_at, first = self._since = self._since or (now, fleet)
        has_merged = fleet.num_commits - first.num_commits >= self._sweeps * fleet.rules.sync.num_fragments
        has_waited = now - began_at >= SETTLE_MS and has_merged
        has_trained = _trained(fleet) - _trained(first) >= SETTLE_SHARE * own_budget(fleet.rules)
        if has_waited or has_trained:
            self._since = None
        return has_waited or has_trained


def _differs(first: float, second: float, factor: float = CHANGE_MIN) -> bool:
    return max(first, second) >= factor * min(first, second)


def _within_limits(budget: float, rules: RunRules) -> int:
    return round(min(max(budget, own_budget(rules)), FACTOR_MAX * own_budget(rules)))


def _trained(fleet: FleetView) -> int:
    return min(fleet.rules.stop.tokens, fleet.merged_tokens + fleet.unmerged_tokens)


def _with_warmup(plan: FleetPlan, fleet: FleetView, shape: FleetShape, factor: float) -> FleetPlan:
    """Fit the warm-up to a learner's steps, in a run of `factor` times one machine's tokens."""
    adaptive = fleet.rules.adaptive
    if adaptive is None or adaptive.warmup_steps is None:
        return plan
    kept_steps = factor / shape.widening
    full_length = WARMUP_SHARE_MAX * shape.steps if fleet.rules.is_from_scratch else adaptive.warmup_steps
    return replace(plan, warmup_steps=min(adaptive.warmup_steps, ceil(full_length * kept_steps)))


def _resting(plan: FleetPlan, fleet: FleetView, shape: FleetShape, speeds: Mapping[PeerId, float]) -> frozenset[PeerId]:
    """Return the learners that should rest. Nobody does if the others lack its data."""
    resting = plan.resting
    if not fleet.has_begun or fleet.rules.unlike_data:
        return resting
    ranked = sorted(speeds, key=lambda peer: (-speeds[peer], peer))
    count = max(fleet.rules.sync.quorum, useful_learners(shape, [speeds[peer] for peer in ranked]))
    if count == len(shape.speeds):
        return resting
    if count > len(shape.speeds):
        woken = [peer for peer in ranked if peer in resting][: count - len(shape.speeds)]
        return resting.difference(woken)
    working = [peer for peer in ranked if peer not in resting]
    return resting.intersection(speeds).union(working[count:])
