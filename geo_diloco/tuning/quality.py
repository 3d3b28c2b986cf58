"""Model what a fleet costs a fine-tune, and the rates that suit it (docs/design/planning.md).

A fleet learns less from a token than one machine, for two reasons. Between two merges its learners find partly the same
improvements, and steps that cannot be split are fewer. Both losses grow with the square root of what is done side by
side, and shrink with the square root of the number of turns that the run has.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from math import sqrt

from geo_diloco.manifest import LoraSpec, RunRules
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.tuning.schedule import codec_cost
from geo_diloco.tuning.sharing import GAIN_LEARNERS_MAX, MERGES_ENOUGH, total_steps

MERGE_COST = 1.0
STEP_COST = 4.5
"""The weights of the two losses in `FleetShape.token_factor`."""
FACTOR_MAX = 2.0
"""A fleet trains at most this many times one machine's tokens."""
REST_GAIN = 0.97
"""Learners begin or end a rest only if that lowers the remaining time to this fraction."""
COUNTS_MAX = 64
"""The most sizes of a fleet that are compared."""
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
class FleetShape:
    """How a fleet takes one machine's budget."""

    speeds: Sequence[float]
    """Of the learners, in any unit."""
    steps: float
    """One machine's."""
    widening: float
    """One step of every learner, over one machine's step."""
    merges: float
    """How often the budget lets each weight be merged. Sparse merges count for less."""

    @property
    def token_factor(self) -> float:
        """The tokens with which the fleet reaches one machine's quality, over that machine's."""
        merge_loss = (sqrt(equal_learners(self.speeds)) - 1) / sqrt(self.merges)
        step_loss = (sqrt(max(1.0, self.widening)) - 1) / sqrt(self.steps)
        return 1 + MERGE_COST * merge_loss + STEP_COST * step_loss

    @property
    def duration(self) -> float:
        """The time to that quality, over that of one machine with a speed of 1."""
        return self.token_factor / sum(self.speeds)

    def with_speeds(self, speeds: Sequence[float]) -> FleetShape:
        """Return the shape of other learners, if steps and sweeps take as long as they do now."""
        growth = sum(speeds) / sum(self.speeds)
        merges = min(self.merges / growth, max(self.merges, MERGES_ENOUGH))
        return replace(self, speeds=speeds, widening=self.widening * growth, merges=merges)


def shape_of(rules: RunRules, plan: FleetPlan, speeds: Collection[float], step_tokens: float) -> FleetShape:
    """Describe learners with these speeds, if one with a speed of 1 takes steps of `step_tokens`. Requires a budget."""
    widening = step_tokens * sum(speeds) / rules.tokens_per_step
    is_planned = rules.adaptive is not None and rules.adaptive.interval_steps is not None
    interval = plan.interval_steps if is_planned else rules.sync.interval_steps
    sweep_steps = interval * widening * codec_cost(is_sparse_up=plan.is_sparse_up, is_sparse_down=plan.is_sparse_down)
    steps = total_steps(rules)
    return FleetShape(speeds=tuple(speeds), steps=steps, widening=widening, merges=max(1.0, steps / sweep_steps))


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
    """Return the factor on one machine's rate, for a fleet that trains this many times as long.

    Steps that are fewer because they are wider need no higher rate here: `outer_momentum` lengthens them already.
    """
    return 1 / sqrt(token_factor)


def outer_momentum(learners: float) -> float:
    """Return the `mu` that lengthens the mean delta by the square root of the learners.

    Adam divides by the noise of a learner's own gradients, which is that much larger than one machine's.
    """
    return 1 - 1 / sqrt(min(learners, GAIN_LEARNERS_MAX))
