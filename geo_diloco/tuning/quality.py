"""Model what a fleet costs a run, and the rates that suit it (docs/design/planning.md).

A fleet learns less from a token than one machine, for two reasons. Between two merges its learners find partly the same
improvements, and steps that cannot be split are fewer. Both losses grow with the square root of what is done side by
side, and shrink with the square root of the number of turns that the run has.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import sqrt

from geo_diloco.manifest import LoraSpec, RunRules
from geo_diloco.protocol.messages import Participant
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming
from geo_diloco.tuning.schedule import ROUND_SHARE_MAX, USUAL_SPARSE_COSTS, SparseCosts
from geo_diloco.tuning.sharing import GAIN_LEARNERS_MAX, INTERVAL_MIN, MERGES_ENOUGH, total_steps

STEP_COST = 4.5
"""The weight of the loss from fewer steps in `FleetShape.token_factor`."""
LATE_COST = 2.0
"""Each step by which an update takes longer than half of a sweep costs as much as this many steps of the interval."""
OVERDUE_SWEEPS = 1.5
"""A delta that covers more sweeps than this is worth only one."""
INTERVAL_GAIN_MIN = 1.01
"""A run from scratch merges more often only if that brings its quality nearer by this factor."""
FITTED_MERGES_MIN = 100
"""From scratch, `FleetShape.token_factor` is only a lower bound for a run of fewer merges."""
OWN_RATE_STEPS = 24
"""From this interval on, the other learners do not raise a learner's rate."""
HALF_MOMENTUM_STEPS = 3
"""With Muon, an interval of this many steps halves the outer momentum."""
FACTOR_MAX = 2.0
"""A fleet trains at most this many times one machine's tokens."""
REST_GAIN = 0.97
"""Learners begin or end a rest only if that lowers the remaining time to this fraction."""
COUNTS_MAX = 64
"""The most sizes of a fleet, or intervals, that are compared."""
ADAPTER_RATE = 1.5e-3
ADAPTER_RATE_STEPS = 100
"""One machine trains an adapter at `ADAPTER_RATE` if it takes up to this many steps. With more, the rate
falls with their square root.
"""
ADAPTER_RATE_MIN = 4e-4
RANK_FACTOR_MAX = 2.0
LARGE_PARAMETERS = 10_000_000
LARGE_ADAPTER_RATE = 1e-3
"""The highest rate for a base of `LARGE_PARAMETERS` or more, which has more knowledge to lose."""


@dataclass(frozen=True, kw_only=True)
class Costs:
    """What a kind of run loses by merging less often or less exactly."""

    merge: float
    """The weight of that loss in `FleetShape.token_factor`."""
    sparse: SparseCosts


FINE_TUNE = Costs(merge=1.0, sparse=USUAL_SPARSE_COSTS)
FROM_SCRATCH = Costs(merge=3.5, sparse=SparseCosts(up=3.5, down=3.5, both=4.0))


def costs_of(rules: RunRules) -> Costs:
    return FROM_SCRATCH if rules.is_from_scratch else FINE_TUNE


@dataclass(frozen=True, kw_only=True)
class FleetShape:
    """How a fleet takes one machine's budget."""

    speeds: Sequence[float]
    """Of the learners, in any unit."""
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
        merge_loss = (sqrt(equal_learners(self.speeds)) - 1) / sqrt(self.merges)
        step_loss = (sqrt(max(1.0, self.widening)) - 1) / sqrt(self.steps)
        return 1 + self.costs.merge * merge_loss + STEP_COST * step_loss

    @property
    def duration(self) -> float:
        """The time to that quality, over that of one machine with a speed of 1."""
        return self.token_factor / sum(self.speeds)

    def with_speeds(self, speeds: Sequence[float]) -> FleetShape:
        """Return the shape of other learners, if steps and sweeps take as long as they do now."""
        growth = sum(speeds) / sum(self.speeds)
        merges = min(self.merges / growth, max(self.merges, MERGES_ENOUGH))
        return replace(self, speeds=speeds, widening=self.widening * growth, merges=merges)


def shape_of(
    rules: RunRules, plan: FleetPlan, speeds: Collection[float], step_tokens: float, timing: MergeTiming = ON_TIME
) -> FleetShape:
    """Describe learners with these speeds, if one with a speed of 1 takes steps of `step_tokens`. Requires a budget."""
    widening = step_tokens * sum(speeds) / rules.tokens_per_step
    interval: float = _interval(rules, plan)
    if excess := _excess_delay(timing, interval, plan):
        interval = max(interval, timing.sweep_steps) * (1 + LATE_COST * excess)
    costs = costs_of(rules)
    interval *= costs.sparse.of(is_sparse_up=plan.is_sparse_up, is_sparse_down=plan.is_sparse_down)
    steps = total_steps(rules)
    merges = max(1.0, steps / (interval * widening))
    return FleetShape(speeds=tuple(speeds), steps=steps, widening=widening, merges=merges, costs=costs)


def _interval(rules: RunRules, plan: FleetPlan) -> int:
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


def useful_learners(shape: FleetShape, candidates: Sequence[float]) -> int:
    """Return how many of these speeds, which are sorted from the highest, reach one machine's quality soonest."""
    stride = 1 + len(candidates) // COUNTS_MAX
    shapes = [shape.with_speeds(candidates[:count]) for count in (*range(1, len(candidates), stride), len(candidates))]
    allowed = [shapes[0], *(each for each in shapes if each.token_factor <= FACTOR_MAX)]
    best = min(allowed, key=lambda each: each.duration)
    keeps_quality = REST_GAIN * shape.token_factor <= FACTOR_MAX
    is_good_enough = keeps_quality and best.duration > REST_GAIN * shape.duration
    return len(shape.speeds if is_good_enough else best.speeds)


def adapter_rate(steps: float, parameters: int) -> float:
    """Return the peak rate for one machine that takes this many steps, with a linear decay to zero."""
    rate = ADAPTER_RATE * sqrt(ADAPTER_RATE_STEPS / max(1.0, steps))
    highest = LARGE_ADAPTER_RATE if parameters >= LARGE_PARAMETERS else ADAPTER_RATE
    return min(highest, max(ADAPTER_RATE_MIN, rate))


def rank_factor(lora: LoraSpec) -> float:
    """Return the factor on an adapter's rate. At one scale, a step moves the weights further if the rank is higher."""
    return min(RANK_FACTOR_MAX, sqrt(LoraSpec.rank / lora.rank))


def rate_factor(token_factor: float) -> float:
    """Return the factor on one machine's rate, for a fleet that trains this many times as long."""
    return 1 / sqrt(token_factor)


def wide_step_factor(rules: RunRules, shape: FleetShape, interval: int) -> float:
    """Return the factor on the rate that data-parallel training would take for the fleet's wider step.

    Only Muon from scratch bears it. Otherwise, `outer_momentum` alone lengthens the fewer steps. Over a long interval
    each learner trains by itself, and bears only the rate that suits its own step.
    """
    if not _pretrains_with_muon(rules):
        return 1.0
    own_widening = max(1.0, shape.widening / sum(shape.speeds))
    highest = sqrt(own_widening) * max(1.0, OWN_RATE_STEPS / interval)
    return min(highest, sqrt(min(max(1.0, shape.widening), GAIN_LEARNERS_MAX)))


def _pretrains_with_muon(rules: RunRules) -> bool:
    return rules.is_from_scratch and rules.inner.optimizer == "muon"


def outer_momentum(rules: RunRules, learners: float, plan: FleetPlan, timing: MergeTiming = ON_TIME) -> float:
    """Return the `mu` that lengthens the mean delta by up to the square root of the learners.

    The inner optimizer divides by the noise of a learner's own gradients, which is that much larger than one
    machine's. It takes less where Muon's own momentum still carries the last interval's direction, and where learners
    have little time to correct an update before they are sampled again.
    """
    mu = 1 - 1 / sqrt(min(learners, GAIN_LEARNERS_MAX))
    interval = _interval(rules, plan)
    if _pretrains_with_muon(rules):
        mu *= interval / (interval + HALF_MOMENTUM_STEPS)
    return mu * (1 - _excess_delay(timing, interval, plan) / (1 - ROUND_SHARE_MAX))
