"""Describe the plan of a run with adaptive settings, for status reports."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median_low
from typing import Any

from geo_diloco.manifest import RunRules
from geo_diloco.planning.rules.fitting import QualityRun
from geo_diloco.planning.rules.kinds import kind_of
from geo_diloco.planning.rules.quality import FleetSize
from geo_diloco.planning.rules.sharing import TOLERANCE, own_budget
from geo_diloco.planning.rules.worth import VOLUNTEER_SHARE, Worth, used_share, worth_of
from geo_diloco.protocol.plan import FleetPlan, IntervalLimit, has_adaptive_budget
from geo_diloco.protocol.status import LearnerStatus, PeerStatus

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
    "uplinks": ", as often as the learners' uplinks or the syncer's downlink allow",
    "downlinks": ", as often as the learners' downlinks or the syncer's uplink allow",
}
"""Equally slow learners may share the syncer's link, or have equal links or limits of their own."""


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
    if rules.plans_for_usual_fleet and rules.adaptive.learning_rate is not None:
        step += " (it follows the usual number of learners, and how often they merge)"
    if rules.script is not None:
        step = f"the script's steps, with an outer rate of {rules.outer.eta:g} and momentum {rules.outer.mu:g}"
        is_split_fully = False
    limits = _LIMITS | _SERVER_LIMITS if status.is_limit_at_servers else _LIMITS
    text = f"{step}, merged every {rules.sync.interval_steps} steps{limits[limit]}"
    legs = {"contributions": plan.is_sparse_up, "updates": plan.is_sparse_down}
    if thinned := [leg for leg, is_sparse in legs.items() if is_sparse]:
        text += f". The links are slow, so {' and '.join(thinned)} are sparse"
    kind = kind_of(rules)
    is_saturated = is_split_fully and kind.is_short(len(learners))
    if is_saturated:
        text += ". Steps cannot get smaller, so more learners would finish sooner, but at a higher loss"
    budget = own_budget(rules) if has_adaptive_budget(rules) else 0
    if 0 < budget < rules.stop.tokens:
        text += f". To keep the quality, the run trains {rules.stop.tokens / budget:.2f} times one machine's tokens"
    if sentence := worth_text(status):
        text += f". {sentence[0].upper()}{sentence[1:]}"
    if plan.resting:
        text += f". {len(plan.resting)} learner(s) rest, since they would not bring the end nearer"
    size = _size(_working(status)) if rules.stop.tokens else None
    token_factor = kind.shape(plan, size).token_factor if size and isinstance(kind, QualityRun) else 1.0
    worth = _worth(status)
    return {
        "batch_size": None if full_size is None else plan.batch_size,
        "interval_limit": limit,
        "is_saturated": is_saturated or bool(plan.resting),
        "text": text,
        "token_factor": round(token_factor, 3),
        "worth": None if worth is None else round(worth.machines, 1),
        "own_budget": budget,
        "resting": sorted(plan.resting),
    }


def worth_text(status: PeerStatus) -> str:
    """Say what the learners of a run from scratch are worth. Empty unless the syncer has measured several."""
    worth = _worth(status)
    if worth is None:
        return ""
    return f"the {len(_working(status))} learners {speed_up_text(worth)}"


def speed_up_text(worth: Worth) -> str:
    """Say how much faster a fleet trains from scratch than one machine, and how far that can be relied on."""
    text = f"train the model about {worth.machines:.1f} times as fast as an average one of them alone"
    return f"{text} (an extrapolation: we have not measured {worth.unmeasured})" if worth.unmeasured else text


def _worth(status: PeerStatus) -> Worth | None:
    working = _working(status)
    size = _size(working)
    if status.plan is None or size is None or len(working) < 2 or not status.rules.is_from_scratch:
        return None
    used = used_share([(each.step_tokens, each.step_time_us / 1e6) for each in working])
    learners = used * sum(VOLUNTEER_SHARE if each.is_volunteer else 1.0 for each in working)
    return worth_of(status.rules, status.plan, size, learners=learners, num_elements=status.num_elements)


def _step_text(rules: RunRules, plan: FleetPlan, learners: Sequence[LearnerStatus]) -> tuple[str, bool]:
    """Describe the learners' steps. Also return whether more learners could not split them, and would cost quality."""
    full_size = rules.adaptive and rules.adaptive.batch_size
    if not full_size:
        return "the manifest's steps", not has_adaptive_budget(rules)
    if rules.keeps_quality and plan.step_samples:
        sizes = [plan.step_samples, *(each.tokens for each in plan.own_steps)]
        step = _sizes_text(sizes, "tokens", rules.tokens_per_step)
        unit = "tokens"
        taken = [each.step_tokens for each in learners if each.step_tokens]
        is_at_floor = bool(taken) and median_low(taken) > TOLERANCE * max(sizes)
        is_split_fully = is_at_floor and not has_adaptive_budget(rules)
    else:
        sizes = [plan.batch_size, *(each.batch_size for each in plan.own_batches)]
        step = _sizes_text(sizes, "sequences", full_size)
        unit = "sequences"
        sequence_tokens = max(1, rules.tokens_per_step / full_size)
        taken = [max(1, round(each.step_tokens / sequence_tokens)) for each in learners if each.step_tokens]
        is_at_floor = bool(taken) and median_low(taken) > max(sizes)
        is_split_fully = is_at_floor or max(sizes) == 1
    if is_at_floor:
        reason = f"the plan wants {_range_text(sizes)}, but the learners' devices or scripts take {min(taken)} or more"
        step = f"steps of {_range_text(taken)} {unit} ({reason})"
    return step, is_split_fully


def _working(status: PeerStatus) -> list[LearnerStatus]:
    resting = status.plan.resting if status.plan else ()
    measured = (each for each in status.learners if each.connected and each.step_tokens and each.step_time_us)
    return [each for each in measured if each.peer not in resting]


def _size(working: Sequence[LearnerStatus]) -> FleetSize | None:
    if not working:
        return None
    rates = [each.step_tokens / each.step_time_us for each in working]
    usual = median_low(rates)
    return FleetSize.of([rate / usual for rate in rates], median_low(each.step_tokens for each in working))


def _sizes_text(sizes: list[int], unit: str, full_size: int) -> str:
    amount = f"one {unit.removesuffix('s')}" if max(sizes) == 1 else f"{_range_text(sizes)} {unit}"
    return f"steps of {amount}" if set(sizes) == {full_size} else f"steps of {amount} (the manifest has {full_size})"


def _range_text(sizes: list[int]) -> str:
    return f"{min(sizes)}" if min(sizes) == max(sizes) else f"{min(sizes)}-{max(sizes)}"
