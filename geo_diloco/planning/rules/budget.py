"""Keep one machine's quality: lengthen its budget for the fleet, rest useless learners, and fit the rate.

Work that is done keeps the worth that it had. A new fleet therefore rescales only the rest of the budget. Work
that was merged much later than planned, as after an outage, is trained again.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import ceil, inf, sqrt

from geo_diloco.manifest import MonoMs, PeerId, RunRules
from geo_diloco.planning.rules.kind import Keeper
from geo_diloco.planning.rules.quality import (
    FACTOR_MAX,
    Costs,
    FleetShape,
    FleetSize,
    overdue_tokens,
    shape_of,
    useful_learners,
)
from geo_diloco.planning.rules.sharing import MERGES_ENOUGH, own_budget, rounded, with_resting
from geo_diloco.protocol.plan import FleetPlan, has_adaptive_budget
from geo_diloco.protocol.syncer.fleet import FleetView

CHANGE_MIN = 1.05
"""The budget changes only by this factor or more."""
SETTLE_MS = 5_000
"""For how long a change must be wanted once training has begun."""
REST_SWEEPS = 3
"""A change of who rests must also be wanted for this many sweeps, in which the links are measured again."""
SETTLE_SHARE = 0.1
"""A change that was wanted while this share of one machine's budget was trained waits for neither."""


class BudgetKeeper(Keeper):
    """Remembers the factor for which the rest of the budget was planned. The rate changes only with that budget."""

    def __init__(self, fleet: FleetView, settled_at: MonoMs, costs: Costs) -> None:
        self._costs = costs
        self._factor = fleet.rules.stop.tokens / max(1, own_budget(fleet.rules)) or 1.0
        self._settled_at = settled_at if fleet.num_commits else 0
        self._change = Wish(sweeps=0)
        self._rest = Wish(sweeps=REST_SWEEPS)
        self._arrivals: list[PeerId] = []
        self._sweep_tokens = inf
        """The tokens between two merges of a fragment that the budget allows for."""
        self._counted_commits = fleet.num_commits
        self._overdue = 0.0
        """The overdue tokens that the budget has not yet made up for."""

    def observe(self, fleet: FleetView) -> None:
        """Count the overdue tokens of the commits since the last call."""
        new = fleet.num_commits - self._counted_commits
        self._counted_commits = fleet.num_commits
        for commit in fleet.latest_commits[::-1][:new]:
            tokens = sum(overdue_tokens(each, self._sweep_tokens) for each in commit.participants)
            self._overdue += tokens / fleet.rules.sync.num_fragments

    def plan(
        self, plan: FleetPlan, fleet: FleetView, speeds: Mapping[PeerId, float], step_tokens: int, now: MonoMs
    ) -> FleetPlan:
        rules = fleet.rules
        if not rules.stop.tokens:
            return with_resting(plan, ())
        if now < self._settled_at:
            return plan
        working = [speeds[each.peer] for each in fleet.learners if each.is_expected]
        present = shape_of(rules, self._costs, plan, FleetSize.of(working, step_tokens), fleet.timing)
        self._sweep_tokens = own_budget(rules) / min(MERGES_ENOUGH, present.merges)
        shape = self._planned_shape(plan, fleet, present)
        is_adaptive = has_adaptive_budget(rules)
        factor = min(FACTOR_MAX, shape.token_factor) if is_adaptive else 1.0
        if not fleet.has_begun:
            plan = self._with_warmup(plan, rules, shape, factor)
        is_rescaled = is_adaptive and self._change.is_due(differs(factor, self._factor), fleet, now)
        if is_rescaled:
            plan = self._with_budget(plan, fleet, factor)
        elif is_adaptive:
            plan = self._with_overdue_work(plan, fleet)
        plan = self._with_rates(plan, fleet, shape, now, is_rescaled=is_rescaled)
        if not is_adaptive:  # an owner who has set the budget wants every learner
            return with_resting(plan, ())
        resting = _resting(plan, fleet, present, speeds, self._ranked(plan, fleet, speeds))
        return with_resting(plan, resting) if self._rest.is_due(set(resting) != plan.resting, fleet, now) else plan

    def _ranked(self, plan: FleetPlan, fleet: FleetView, speeds: Mapping[PeerId, float]) -> list[PeerId]:
        """Return the fastest learners first, and of equal ones those that came first. An id decides nothing.

        `speeds` are all equal in a large fleet, so the measured rates count too.
        """
        known = dict.fromkeys((*self._arrivals, *plan.resting_in_order, *speeds))
        self._arrivals = [peer for peer in known if peer in speeds]
        rates = {each.peer: each.proven_rate for each in fleet.learners}
        return sorted(self._arrivals, key=lambda peer: (-speeds[peer], -rates[peer]))

    def _planned_shape(self, plan: FleetPlan, fleet: FleetView, present: FleetShape) -> FleetShape:
        """Return the shape that the budget and the rates are for."""
        return present

    def _with_rates(
        self, plan: FleetPlan, fleet: FleetView, shape: FleetShape, now: MonoMs, *, is_rescaled: bool
    ) -> FleetPlan:
        return replace(plan, learning_rate=self._learning_rate(plan, fleet.rules)) if is_rescaled else plan

    def _learning_rate(self, plan: FleetPlan, rules: RunRules, factor: float = 1.0) -> float:
        """Return `factor` times one machine's rate, lowered as that of a machine with the planned budget would be."""
        if rules.adaptive is None or rules.adaptive.learning_rate is None:
            return plan.learning_rate
        return rounded(rules.adaptive.learning_rate * factor / sqrt(self._factor))

    def _with_warmup(self, plan: FleetPlan, rules: RunRules, shape: FleetShape, factor: float) -> FleetPlan:
        """Fit the warm-up to a learner's steps, in a run of `factor` times one machine's tokens."""
        if rules.adaptive is None or rules.adaptive.warmup_steps is None:
            return plan
        own_steps = rules.adaptive.warmup_steps
        kept_steps = factor / shape.widening
        return replace(plan, warmup_steps=min(own_steps, ceil(self._longest_warmup(own_steps, shape) * kept_steps)))

    def _longest_warmup(self, own_steps: int, shape: FleetShape) -> float:
        """Return how many of one machine's steps the warm-up may cover."""
        return own_steps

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
        if not differs(budget, rules.stop.tokens):
            return plan
        self._overdue = 0.0
        return replace(plan, budget=_within_limits(budget, rules))


class Wish:
    """Becomes due once it has been held for `SETTLE_MS` and some sweeps, or, unless it is patient, for `SETTLE_SHARE`.

    Until training begins, it is due at once.
    """

    def __init__(self, *, sweeps: int, is_patient: bool = False) -> None:
        self._sweeps = sweeps
        self._share = inf if is_patient else SETTLE_SHARE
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
        has_trained = _trained(fleet) - _trained(first) >= self._share * own_budget(fleet.rules)
        if has_waited or has_trained:
            self._since = None
        return has_waited or has_trained


def differs(first: float, second: float, factor: float = CHANGE_MIN) -> bool:
    return max(first, second) >= factor * min(first, second)


def _within_limits(budget: float, rules: RunRules) -> int:
    return round(min(max(budget, own_budget(rules)), FACTOR_MAX * own_budget(rules)))


def _trained(fleet: FleetView) -> int:
    return min(fleet.rules.stop.tokens, fleet.merged_tokens + fleet.unmerged_tokens)


def _resting(
    plan: FleetPlan, fleet: FleetView, shape: FleetShape, speeds: Mapping[PeerId, float], ranked: list[PeerId]
) -> list[PeerId]:
    """Return the learners that should rest, the next to train first. Nobody does if the others lack its data."""
    if not fleet.has_begun or fleet.rules.unlike_data:
        return list(plan.resting_in_order)
    line = [peer for peer in plan.resting_in_order if peer in speeds]
    present = sum(each.is_expected for each in fleet.learners)
    count = max(fleet.rules.sync.quorum, useful_learners(shape, present, [speeds[peer] for peer in ranked]))
    if count >= present:
        return line[count - present :]
    resting = plan.resting
    working = [peer for peer in ranked if peer not in resting]
    resting = resting.union(working[count:])
    return [peer for peer in ranked if peer in resting]
