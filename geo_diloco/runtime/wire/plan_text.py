"""Describe the plan of a run with adaptive settings, for status reports."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import Any

from geo_diloco.manifest import RunRules
from geo_diloco.protocol.plan import FleetPlan, IntervalLimit, has_adaptive_budget
from geo_diloco.protocol.status import LearnerStatus, PeerStatus
from geo_diloco.tuning.quality import FITTED_MERGES_MIN, FleetShape, shape_of
from geo_diloco.tuning.sharing import TOLERANCE, is_short, own_budget

_LIMITS: dict[IntervalLimit, str] = {
    "manifest": "",
    "budget": "; more often would hardly help",
    "uplinks": ", as often as the learners' uplinks allow",
    "downlinks": ", as often as the learners' downlinks allow",
    "merging": ", as often as the servers can merge",
    "latency": ", as often as the duration of a round allows",
    "overhead": ", as often as is worth the learners' time",
    "overload": ", because rounds were late",
}
_SERVER_LIMITS: dict[IntervalLimit, str] = {
    "uplinks": ", as often as the syncer's downlink allows",
    "downlinks": ", as often as the syncer's uplink allows",
}


def plan_fields(status: PeerStatus) -> dict[str, Any] | None:
    """Return the fields of `PlanInfo`, or None if the run has no plan."""
    plan, rules = status.plan, status.rules
    if plan is None or rules.adaptive is None:
        return None
    limit = plan.interval_limit if rules.adaptive.interval_steps is not None else "manifest"
    full_size = rules.adaptive.batch_size
    learners = [each for each in status.learners if each.connected]
    step, is_split_fully = _step_text(rules, plan, learners)
    step += f" at a peak learning rate of {rules.inner.learning_rate:g}"
    if rules.script is not None:
        step = f"the script's steps, with an outer rate of {rules.outer.eta:g} and momentum {rules.outer.mu:g}"
        is_split_fully = False
    limits = _LIMITS | _SERVER_LIMITS if status.is_limit_at_servers else _LIMITS
    text = f"{step}, merged every {rules.sync.interval_steps} steps{limits[limit]}"
    legs = {"contributions": plan.is_sparse_up, "updates": plan.is_sparse_down}
    if thinned := [leg for leg, is_sparse in legs.items() if is_sparse]:
        text += f". The links are slow, so {' and '.join(thinned)} are sparse"
    is_saturated = is_split_fully and is_short(rules, len(learners))
    if is_saturated:
        text += ". Steps cannot get smaller, so more learners would finish sooner, but at a higher loss"
    budget = own_budget(rules) if has_adaptive_budget(rules) else 0
    if 0 < budget < rules.stop.tokens:
        text += f". To keep the quality, the run trains {rules.stop.tokens / budget:.2f} times one machine's tokens"
    shape = _shape(rules, plan, learners)
    if worth := _worth_text(rules, shape):
        text += f". {worth[0].upper()}{worth[1:]}"
    if plan.resting:
        text += f". {len(plan.resting)} learner(s) rest, since they would not bring the end nearer"
    return {
        "batch_size": None if full_size is None else plan.batch_size,
        "interval_limit": limit,
        "is_saturated": is_saturated or bool(plan.resting),
        "text": text,
        "token_factor": 1.0 if shape is None else round(shape.token_factor, 3),
        "own_budget": budget,
        "resting": sorted(plan.resting),
    }


def worth_text(status: PeerStatus) -> str:
    """Say what the learners of a run from scratch are worth. Empty unless the syncer has measured several."""
    learners = [each for each in status.learners if each.connected]
    return "" if status.plan is None else _worth_text(status.rules, _shape(status.rules, status.plan, learners))


def speed_up_text(speed_up: float, merges: float, *, beside: str) -> str:
    """Say how much sooner a fleet trains from scratch, and if the estimate cannot be relied on."""
    sooner = f"{speed_up:.1f} times as soon as {beside}"
    if merges >= FITTED_MERGES_MIN:
        return f"reach a given loss about {sooner}"
    return f"reach a given loss at most {sooner}, and may gain far less with under {FITTED_MERGES_MIN} merges"


def _worth_text(rules: RunRules, shape: FleetShape | None) -> str:
    if shape is None or len(shape.speeds) < 2 or not rules.is_from_scratch:
        return ""
    count = len(shape.speeds)
    speed_up = count / shape.token_factor
    worth = f"the {count} learners {speed_up_text(speed_up, shape.merges, beside='an average one')}"
    if has_adaptive_budget(rules) or shape.merges < FITTED_MERGES_MIN:
        return worth
    return f"{worth}, and learn as much from the budget as one would from {1 / shape.token_factor:.0%} of it"


def _step_text(rules: RunRules, plan: FleetPlan, learners: Sequence[LearnerStatus]) -> tuple[str, bool]:
    """Describe the learners' steps. Also return whether more learners could not split them, and would cost quality."""
    full_size = rules.adaptive and rules.adaptive.batch_size
    if not full_size:
        return "the manifest's steps", not has_adaptive_budget(rules)
    if rules.keeps_quality and plan.step_samples:
        sizes = [plan.step_samples, *plan.own_tokens.values()]
        step = f"steps of {_range_text(sizes)} of {rules.tokens_per_step} tokens"
        unit = "tokens"
        taken = [each.step_tokens for each in learners if each.step_tokens]
        is_at_floor = bool(taken) and median_low(taken) > TOLERANCE * max(sizes)
        is_split_fully = is_at_floor and not has_adaptive_budget(rules)
    else:
        sizes = [plan.batch_size, *(each.batch_size for each in plan.own_batches)]
        step = "steps of one sequence" if full_size == 1 else f"steps of {_range_text(sizes)} of {full_size} sequences"
        unit = "sequences"
        sequence_tokens = max(1, rules.tokens_per_step / full_size)
        taken = [max(1, round(each.step_tokens / sequence_tokens)) for each in learners if each.step_tokens]
        is_at_floor = bool(taken) and median_low(taken) > max(sizes)
        is_split_fully = is_at_floor or max(sizes) == 1
    if is_at_floor:
        reason = f"the plan wants {_range_text(sizes)}, but the learners' devices or scripts take {min(taken)} or more"
        step = f"steps of {_range_text(taken)} {unit} ({reason})"
    return step, is_split_fully


def _shape(rules: RunRules, plan: FleetPlan, learners: Sequence[LearnerStatus]) -> FleetShape | None:
    resting = plan.resting
    working = [each for each in learners if each.step_tokens and each.step_time_us and each.peer not in resting]
    if not (rules.keeps_quality and rules.stop.tokens and working):
        return None
    rates = [each.step_tokens / each.step_time_us for each in working]
    usual = median_low(rates)
    step_tokens = median_low(each.step_tokens for each in working)
    return shape_of(rules, plan, [rate / usual for rate in rates], step_tokens)


def _range_text(sizes: list[int]) -> str:
    return f"{min(sizes)}" if min(sizes) == max(sizes) else f"{min(sizes)}-{max(sizes)}"
