"""Model what a fleet costs a run (docs/design/planning.md).

A fleet learns less from a token than one machine, for two reasons. Between two merges its learners find partly the same
improvements, and steps that cannot be split are fewer. Both losses grow with what is done side by side, and shrink with
the number of turns that the run has.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import sqrt
from typing import NamedTuple

from geo_diloco.manifest import RunRules
from geo_diloco.planning.rules.schedule import ROUND_SHARE_MAX, SparseCosts
from geo_diloco.planning.rules.sharing import INTERVAL_MIN, MERGES_ENOUGH, total_steps
from geo_diloco.protocol.messages import Participant
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

STEP_COST = 4.5
"""The weight of the loss from fewer steps in `FleetShape.token_factor`."""
LATE_COST = 2.0
"""Each step by which an update takes longer than half of a sweep costs as much as this many steps of the interval."""
OVERDUE_SWEEPS = 1.5
"""A delta that covers more sweeps than this is worth only one."""
INTERVAL_GAIN_MIN = 1.01
"""A run from scratch merges more often only if that brings its quality nearer by this factor."""
FACTOR_MAX = 2.0
"""A fleet trains at most this many times one machine's tokens."""
REST_GAIN = 0.97
"""Learners begin or end a rest only if that lowers the remaining time to this fraction."""
COUNTS_MAX = 64
"""The most sizes of a fleet, or intervals, that are compared."""


@dataclass(frozen=True, kw_only=True)
class Costs:
    """What a kind of run loses by merging less often or less exactly."""

    merge: float
    """The weight of that loss in `FleetShape.token_factor`."""
    power: float
    """The power of the learners and of the merges in that loss."""
    sparse: SparseCosts


class FleetSize(NamedTuple):
    """A fleet, in learners of the median speed."""

    learners: float
    """The number of equal learners whose mean cancels as much noise."""
    speed: float
    """The sum of the speeds."""
    step_tokens: float
    """The tokens that all learners train during one step of the median one."""

    @classmethod
    def of(cls, speeds: Collection[float], step_tokens: float) -> FleetSize:
        """Describe learners with these speeds, if one with a speed of 1 takes steps of `step_tokens`."""
        return cls(equal_learners(speeds), sum(speeds), step_tokens * sum(speeds))


@dataclass(frozen=True, kw_only=True)
class FleetShape:
    """How a fleet takes one machine's budget."""

    size: FleetSize
    steps: float
    """One machine's."""
    widening: float
    """One step of every learner, over one machine's step."""
    merges: float
    """How often the budget lets each weight be merged. Sparse and late merges count for less."""
    costs: Costs

    @property
    def token_factor(self) -> float:
        """The tokens with which the fleet reaches one machine's quality, over that machine's."""
        power = self.costs.power
        merge_loss: float = (self.size.learners**power - 1) / self.merges**power
        step_loss = (sqrt(max(1.0, self.widening)) - 1) / sqrt(self.steps)
        return 1 + self.costs.merge * merge_loss + STEP_COST * step_loss

    @property
    def duration(self) -> float:
        """The time to that quality, over that of one machine with a speed of 1."""
        return self.token_factor / self.size.speed

    def with_speeds(self, speeds: Sequence[float]) -> FleetShape:
        """Return the shape of other learners, if steps and sweeps take as long as they do now."""
        growth = sum(speeds) / self.size.speed
        merges = min(self.merges / growth, max(self.merges, MERGES_ENOUGH))
        size = FleetSize.of(speeds, self.size.step_tokens / self.size.speed)
        return replace(self, size=size, widening=self.widening * growth, merges=merges)


def shape_of(
    rules: RunRules, costs: Costs, plan: FleetPlan, size: FleetSize, timing: MergeTiming = ON_TIME
) -> FleetShape:
    """Requires a budget."""
    widening = size.step_tokens / rules.tokens_per_step
    interval: float = interval_of(rules, plan)
    if excess := _excess_delay(timing, interval, plan):
        interval = max(interval, timing.sweep_steps) * (1 + LATE_COST * excess)
    interval *= costs.sparse.of(is_sparse_up=plan.is_sparse_up, is_sparse_down=plan.is_sparse_down)
    steps = total_steps(rules)
    merges = max(1.0, steps / (interval * widening))
    return FleetShape(size=size, steps=steps, widening=widening, merges=merges, costs=costs)


def interval_of(rules: RunRules, plan: FleetPlan) -> int:
    """Return the interval that holds once the plan is in force."""
    is_planned = rules.adaptive is not None and rules.adaptive.interval_steps is not None
    return plan.interval_steps if is_planned else rules.sync.interval_steps


def _excess_delay(timing: MergeTiming, interval: float, plan: FleetPlan) -> float:
    """Return the part of a sweep by which updates are later than a schedule allows. A new interval counts at once.

    Sparse updates lag by several rounds anyway, and their cost allows for that.
    """
    if plan.is_sparse_down:
        return 0.0
    return max(0.0, timing.late_steps / max(interval, timing.sweep_steps) - ROUND_SHARE_MAX)


def overdue_tokens(delta: Participant, sweep_tokens: float) -> float:
    """Return the tokens of a delta that taught little, if the fleet should train `sweep_tokens` between two merges.

    Learners that train apart for long all learn the same things. One that has all the weight loses nothing.
    """
    steps = delta.last_step - delta.first_step
    new_tokens = steps * delta.tokens / max(1, delta.steps)  # without what a sparse codec had held back
    tokens = min(delta.tokens_unmerged, new_tokens)
    expected = delta.weight * sweep_tokens
    if tokens <= OVERDUE_SWEEPS * expected:
        return 0.0
    return (tokens - expected) * (1 - delta.weight)


def fastest_interval(every_step: FleetShape, overhead_steps: float, *, longest: int) -> int:
    """Return the interval that reaches one machine's quality soonest, if a sweep takes a learner `overhead_steps`.

    `every_step` is the fleet's shape at an interval of 1. Of nearly equal intervals, the longest wins.
    """

    def duration(interval: int) -> float:
        shape = replace(every_step, merges=max(1.0, every_step.merges / interval))
        return shape.token_factor * (1 + overhead_steps / interval)

    shortest = min(INTERVAL_MIN, longest)
    intervals: set[int] = {
        round(shortest * (longest / shortest) ** (part / COUNTS_MAX)) for part in range(COUNTS_MAX + 1)
    }
    durations = {interval: duration(interval) for interval in intervals}
    limit = INTERVAL_GAIN_MIN * min(durations.values())
    return max(interval for interval, each in durations.items() if each <= limit)


def equal_learners(shares: Collection[float]) -> float:
    """Return the number of equal learners whose mean cancels as much noise as that of learners with these shares."""
    return sum(shares) ** 2 / sum(each**2 for each in shares)


def useful_learners(shape: FleetShape, working: int, candidates: Sequence[float]) -> int:
    """Return how many of these speeds, which are sorted from the highest, reach one machine's quality soonest.

    `shape` is that of the `working` learners that train now.
    """
    stride = 1 + len(candidates) // COUNTS_MAX
    counts = (*range(1, len(candidates), stride), len(candidates))
    shapes = {count: shape.with_speeds(candidates[:count]) for count in counts}
    allowed = [count for count, each in shapes.items() if count == 1 or each.token_factor <= FACTOR_MAX]
    best = min(allowed, key=lambda count: shapes[count].duration)
    keeps_quality = REST_GAIN * shape.token_factor <= FACTOR_MAX
    is_good_enough = keeps_quality and shapes[best].duration > REST_GAIN * shape.duration
    return working if is_good_enough else best


def outer_momentum(learners: float, rules: RunRules, plan: FleetPlan, timing: MergeTiming) -> float:
    """Return the `mu` that lengthens the mean delta by the square root of the learners.

    The inner optimizer divides by the noise of a learner's own gradients, which is that much larger than one
    machine's. It takes less where learners have little time to correct an update before they are sampled again.
    """
    excess = _excess_delay(timing, interval_of(rules, plan), plan)
    return (1 - 1 / sqrt(learners)) * (1 - excess / (1 - ROUND_SHARE_MAX))
