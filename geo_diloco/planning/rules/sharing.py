"""How a fleet shares a run's steps. The rules are derived in docs/design/planning.md.

The syncer applies them to its learners, and `init` to the fleets for which it estimates the time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import inf

from geo_diloco.manifest import AdaptiveSpec, PeerId, RunRules
from geo_diloco.protocol.plan import FleetPlan, OwnBatch

TOKENS_PER_PARAMETER = 20
"""The usual budget of a run from scratch."""
STEPS_ENOUGH = 1200
"""A learner that takes this many steps gains little from smaller ones."""
MERGES_ENOUGH = 24
"""A short fine-tune gains little from merging each fragment more often than this."""
INTERVAL_MIN = 4
GAIN_LEARNERS_MAX = 8
"""The rates and the momenta follow the number of learners up to this many, except in a run from scratch."""
TOLERANCE = 1.5
"""The factor by which a learner's ideal batch size must differ from the planned one, if the fleet has not changed."""


def manifest_plan(rules: RunRules) -> FleetPlan:
    """Return the plan for one learner on fast links, which has the manifest's values."""
    adaptive = rules.adaptive or AdaptiveSpec()
    return FleetPlan(
        batch_size=adaptive.batch_size or 0,
        own_batches=(),
        learning_rate=adaptive.learning_rate or rules.inner.learning_rate,
        betas=adaptive.betas or rules.inner.betas,
        warmup_steps=adaptive.warmup_steps or rules.inner.warmup_steps,
        interval_steps=adaptive.interval_steps or rules.sync.interval_steps,
        interval_limit="manifest",
        merge=adaptive.merge or rules.sync.merge,
        eta=adaptive.eta or rules.outer.eta,
        mu=adaptive.mu,
    )


def own_budget(rules: RunRules) -> int:
    """Return the token budget before a plan has lengthened it; 0 if the run has none."""
    return (rules.adaptive and rules.adaptive.tokens) or rules.stop.tokens


def total_steps(rules: RunRules) -> float:
    """Return the full steps in `own_budget`; infinite if the run has none."""
    has_budget = rules.stop.tokens > 0 and rules.tokens_per_step > 0
    return own_budget(rules) / rules.tokens_per_step if has_budget else float("inf")


def split_step(
    rules: RunRules, speeds: Mapping[PeerId, float], full_size: int, earlier: Callable[[PeerId], int] | None
) -> dict[PeerId, int]:
    """Divide the step by speed. A learner keeps its `earlier` size if that is close."""
    total_speed = sum(speeds.values())
    sizes: dict[PeerId, int] = {}
    for peer, speed in speeds.items():
        ideal = max(1.0, full_size * _step_share(rules, speed / total_speed))
        planned = inf if earlier is None else earlier(peer)
        is_close = planned / TOLERANCE <= ideal <= planned * TOLERANCE
        sizes[peer] = round(planned if is_close else ideal)
    return sizes


def _step_share(rules: RunRules, speed_share: float) -> float:
    """Return the fraction of a full step for a learner that has this fraction of the fleet's speed."""
    return min(1.0, speed_share * max(1.0, total_steps(rules) / STEPS_ENOUGH))


def with_resting(plan: FleetPlan, resting: Sequence[PeerId]) -> FleetPlan:
    """Return the plan in which exactly these learners rest, in order. One whose rest ends takes the usual step."""
    working = (each for each in plan.own_batches if each.batch_size and each.peer not in resting)
    own_steps = tuple(each for each in plan.own_steps if each.peer not in resting)
    return replace(plan, own_batches=(*working, *(OwnBatch(peer, 0) for peer in resting)), own_steps=own_steps)


def first_beta(beta: float, learners: float) -> float:
    """Return Adam's first beta for one of several learners, whose mean already cancels much of the noise."""
    return float(beta ** min(learners, GAIN_LEARNERS_MAX))


def rounded(value: float) -> float:
    return float(f"{value:.3g}")
