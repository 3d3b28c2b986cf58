"""Fit a plan's step and rates to the learners, and describe the job that this plan gives the links."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from math import ceil, inf
from statistics import median_low

from geo_diloco.manifest import AdaptiveSpec, CodecSpec, PeerId, RunRules
from geo_diloco.protocol.plan import PLANNED_CODEC, FleetPlan, OwnBatch
from geo_diloco.tuning.quality import equal_learners, outer_momentum
from geo_diloco.tuning.schedule import Job, Schedule
from geo_diloco.tuning.sharing import (
    INTERVAL_MIN,
    MERGES_ENOUGH,
    SCRIPT_MERGES_MIN,
    first_beta,
    gain_factor,
    has_fleet_rates,
    is_short,
    script_first_beta,
    script_outer,
    step_share,
    total_steps,
)

TOLERANCE = 1.5
"""The factor by which a learner's ideal batch size must differ from the planned one, if the fleet has not changed."""
ALIKE_FACTOR = 1.25
"""Learners within this factor of the median speed take equal steps, so that noise does not change the plan."""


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


def fitted(rules: RunRules, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool) -> FleetPlan:
    """Return the plan for learners of these relative speeds, with the current interval and codecs."""
    adaptive = rules.adaptive or AdaptiveSpec()
    learners = len(speeds)
    if rules.script is not None:
        eta, mu = script_outer(learners)
        beta1, beta2 = adaptive.betas or rules.inner.betas
        return replace(current, eta=rounded(eta), mu=rounded(mu), betas=(script_first_beta(beta1, learners), beta2))
    if rules.keeps_quality:
        return _fitted_fine_tune(rules, speeds, current, is_sticky=is_sticky)
    plan = replace(
        manifest_plan(rules),
        interval_steps=current.interval_steps,
        interval_limit=current.interval_limit,
        is_sparse_up=current.is_sparse_up,
        is_sparse_down=current.is_sparse_down,
    )
    if not has_fleet_rates(rules, learners):
        return plan
    if adaptive.batch_size is not None:
        plan = _with_split_step(rules, speeds, plan, current if is_sticky else None)
    merge = plan.merge if adaptive.merge is None else "mean"
    gain = gain_factor(learners, is_mean=merge == "mean")
    eta = plan.eta if adaptive.eta is None or gain < 1 else max(plan.eta, min(1.0, gain * plan.eta))
    rate = plan.learning_rate if adaptive.learning_rate is None else plan.learning_rate * gain * plan.eta / eta
    kept_steps = min(1.0, _kept_steps(rules, plan, learners)) if is_short(rules, learners) else 1.0
    warmup_steps = plan.warmup_steps if adaptive.warmup_steps is None else ceil(plan.warmup_steps * kept_steps)
    beta1 = plan.betas[0] if adaptive.betas is None else rounded(first_beta(plan.betas[0], learners))
    plan = replace(plan, learning_rate=rounded(rate), betas=(beta1, plan.betas[1]), warmup_steps=warmup_steps)
    return replace(plan, merge=merge, eta=rounded(eta))


def _fitted_fine_tune(
    rules: RunRules, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool
) -> FleetPlan:
    """Set the steps, in tokens, and the momenta. `budget.py` sets what follows from the steps that learners take."""
    own = manifest_plan(rules)
    earlier = current.step_tokens_of if is_sticky and current.step_samples else None
    speeds = {peer: 1.0 if 1 / ALIKE_FACTOR <= each <= ALIKE_FACTOR else each for peer, each in speeds.items()}
    tokens = _split_step(rules, speeds, rules.tokens_per_step, earlier)
    learners = round(equal_learners(tokens.values()))
    plan = replace(
        current,
        betas=(rounded(first_beta(own.betas[0], learners)), own.betas[1]),
        merge="mean" if len(speeds) > 1 else own.merge,
        mu=rounded(outer_momentum(learners)),
    )
    fixed = {name: getattr(own, name) for name in ("betas", "merge", "mu") if getattr(rules.adaptive, name) is None}
    plan = replace(plan, **fixed)
    if not own.batch_size:
        return plan

    def sequences(count: int) -> int:
        return max(1, round(own.batch_size * count / rules.tokens_per_step))

    usual = median_low(tokens.values())
    unusual = {peer: count for peer, count in tokens.items() if count != usual}
    steps = [OwnBatch(peer, size) for peer, count in unusual.items() for size in (sequences(count), count)]
    plan = replace(plan, batch_size=sequences(usual), step_samples=usual, own_batches=tuple(steps))
    return with_resting(plan, current.resting)


def with_resting(plan: FleetPlan, resting: Collection[PeerId]) -> FleetPlan:
    """Return the plan in which exactly these learners rest. One whose rest ends takes the usual step."""
    working = (each for each in plan.own_batches if each.batch_size and each.peer not in resting)
    return replace(plan, own_batches=(*working, *(OwnBatch(peer, 0) for peer in sorted(resting))))


def _with_split_step(
    rules: RunRules, speeds: Mapping[PeerId, float], plan: FleetPlan, earlier: FleetPlan | None
) -> FleetPlan:
    sizes = _split_step(rules, speeds, plan.batch_size, None if earlier is None else earlier.batch_size_of)
    usual = median_low(sizes.values())
    own = tuple(OwnBatch(peer, size) for peer, size in sizes.items() if size != usual)
    return replace(plan, batch_size=usual, own_batches=own)


def _split_step(
    rules: RunRules, speeds: Mapping[PeerId, float], full_size: int, earlier: Callable[[PeerId], int] | None
) -> dict[PeerId, int]:
    """Divide the step by speed. A learner keeps its `earlier` size if that is close."""
    total_speed = sum(speeds.values())
    sizes: dict[PeerId, int] = {}
    for peer, speed in speeds.items():
        ideal = max(1.0, full_size * step_share(rules, speed / total_speed))
        planned = inf if earlier is None else earlier(peer)
        is_close = planned / TOLERANCE <= ideal <= planned * TOLERANCE
        sizes[peer] = round(planned if is_close else ideal)
    return sizes


def _kept_steps(rules: RunRules, plan: FleetPlan, learners: int) -> float:
    """Return each learner's steps as a fraction of those that one learner would take."""
    if rules.adaptive is None or rules.adaptive.batch_size is None:
        return 1 / learners
    if rules.keeps_quality and plan.step_samples:
        tokens = plan.step_samples * learners + sum(each - plan.step_samples for each in plan.own_tokens.values())
        return rules.tokens_per_step / max(1, tokens)
    sequences = plan.batch_size * learners + sum(each.batch_size - plan.batch_size for each in plan.own_batches)
    return rules.adaptive.batch_size / max(1, sequences)


def job_of(
    rules: RunRules,
    plan: FleetPlan,
    *,
    learners: int,
    num_elements: int,
    step_s: float,
    step_tokens: int,
    progress: float = 0.0,
) -> Job:
    """Describe a run whose median learner takes steps of `step_tokens` in `step_s`."""
    adaptive = rules.adaptive or AdaptiveSpec()
    manifest_steps = adaptive.interval_steps or rules.sync.interval_steps
    if rules.keeps_quality and 0 < TOLERANCE * plan.step_samples < step_tokens:
        plan = replace(plan, step_samples=step_tokens, own_batches=())
    elif adaptive.batch_size is not None:  # a device or a script may take larger steps than planned
        taken = round(adaptive.batch_size * step_tokens / max(1, rules.tokens_per_step))
        plan = replace(plan, batch_size=taken, own_batches=()) if taken > plan.batch_size else plan
    preferred = usual = manifest_steps
    overhead_steps_max = inf
    if adaptive.interval_steps is not None and is_short(rules, learners):
        steps = total_steps(rules) * _kept_steps(rules, plan, learners)
        helpful = round(min(steps / MERGES_ENOUGH, steps * (1 - progress) / 2))
        preferred = min(manifest_steps, max(INTERVAL_MIN, helpful))
        usual = max(manifest_steps, manifest_steps * rules.tokens_per_step // max(1, step_tokens))
        if rules.script is not None and learners > 1:
            overhead_steps_max = steps // SCRIPT_MERGES_MIN
    return Job(
        num_elements=num_elements,
        num_fragments=rules.sync.num_fragments,
        step_s=step_s,
        preferred_steps=preferred,
        usual_steps=usual,
        overhead_steps_max=overhead_steps_max,
        ups=(CodecSpec(name=adaptive.codec_up), PLANNED_CODEC) if adaptive.codec_up else (rules.codec_up,),
        downs=(CodecSpec(name=adaptive.codec_down), PLANNED_CODEC) if adaptive.codec_down else (rules.codec_down,),
        is_interval_fixed=adaptive.interval_steps is None,
        lets_learners_thin=bool(rules.codec_up_choices) and not adaptive.codec_up,
    )


def with_schedule(plan: FleetPlan, schedule: Schedule, rules: RunRules) -> FleetPlan:
    plan = replace(plan, is_sparse_up=schedule.is_sparse_up, is_sparse_down=schedule.is_sparse_down)
    if rules.adaptive is None or rules.adaptive.interval_steps is None:
        return plan
    limit = schedule.limit or ("manifest" if schedule.interval_steps == rules.adaptive.interval_steps else "budget")
    return replace(plan, interval_steps=schedule.interval_steps, interval_limit=limit)


def rounded(value: float) -> float:
    return float(f"{value:.3g}")
