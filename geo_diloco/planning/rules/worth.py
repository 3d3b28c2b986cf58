"""Estimate how many machines a fleet is worth in a run from scratch (docs/design/planning.md)."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from geo_diloco.manifest import RunRules
from geo_diloco.planning.rules.pretraining import Pretraining
from geo_diloco.planning.rules.quality import FleetShape, FleetSize
from geo_diloco.protocol.plan import FleetPlan

PARAMETERS_MAX = 2_000_000
LEARNERS_MAX = 32
MERGES_MIN = 20
"""The limits of the runs against which the estimate was checked."""
VOLUNTEER_SHARE = 0.85
"""What a volunteer counts for. Nobody knows how long it will stay, and short visits were measured at 0.75."""


class Worth(NamedTuple):
    machines: float
    """The time that an average learner needs alone for the fleet's loss, over the fleet's time."""
    unmeasured: str
    """How the run differs from those that were measured; empty if it does not."""


def worth_of(rules: RunRules, plan: FleetPlan, size: FleetSize, *, learners: float, num_elements: int) -> Worth:
    """The newest model of the costs also judges stored runs that plan by frozen rules."""
    rules = Pretraining(rules).budgeted_rules(num_elements)
    shape = Pretraining(rules).shape(plan, size)
    return Worth(learners / shape.token_factor, _unmeasured(rules, shape, num_elements))


def used_share(steps: Collection[tuple[int, float]]) -> float:
    """Return how much of the learners' tokens a merge makes use of, given each one's tokens and seconds per step.

    A learner that takes fewer steps has both a shorter delta and a lower weight, so its tokens count for less.
    """

    def moment(power: int) -> float:
        return sum(tokens / seconds**power for tokens, seconds in steps)

    return moment(2) ** 2 / (moment(3) * moment(1))


def _unmeasured(rules: RunRules, shape: FleetShape, num_elements: int) -> str:
    if num_elements > PARAMETERS_MAX:
        return "so large a model"
    if shape.size.learners > LEARNERS_MAX:
        return "so many learners"
    if shape.merges < MERGES_MIN:
        return "so short a run"
    return "" if rules.inner.optimizer == "muon" else "this optimizer"
