"""Describe the plan of a run with adaptive settings, for status reports."""

from __future__ import annotations

from statistics import median_low
from typing import Any

from geo_diloco.protocol.plan import IntervalLimit
from geo_diloco.protocol.status import PeerStatus
from geo_diloco.tuning.sharing import is_short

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
    sizes = [plan.batch_size, *(each.batch_size for each in plan.own_batches)]
    full_size = rules.adaptive.batch_size
    learners = [each for each in status.learners if each.connected]
    step = "the manifest's steps"
    is_split_fully = True
    if full_size is not None:
        sequence_tokens = max(1, rules.tokens_per_step / full_size)
        taken = [max(1, round(each.step_tokens / sequence_tokens)) for each in learners if each.step_tokens]
        is_at_floor = bool(taken) and median_low(taken) > max(sizes)
        is_split_fully = is_at_floor or max(sizes) == 1
        step = "steps of one sequence" if full_size == 1 else f"steps of {_range_text(sizes)} of {full_size} sequences"
        if is_at_floor:
            step += f" (the learners' devices or scripts take {_range_text(taken)})"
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
        text += ". The step cannot be split further, so more learners would finish sooner at a higher loss"
    return {
        "batch_size": None if full_size is None else plan.batch_size,
        "interval_limit": limit,
        "is_saturated": is_saturated,
        "text": text,
    }


def _range_text(sizes: list[int]) -> str:
    return f"{min(sizes)}" if min(sizes) == max(sizes) else f"{min(sizes)}-{max(sizes)}"
