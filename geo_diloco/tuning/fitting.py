"""Fit a plan's step and rates to the learners, and describe the job that this plan gives the links."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from math import inf
from statistics import median_low

from geo_diloco.manifest import AdaptiveSpec, CodecSpec, PeerId, RunRules
from geo_diloco.protocol.plan import PLANNED_CODEC, FleetPlan, OwnBatch
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming
from geo_diloco.tuning import released, scripts
from geo_diloco.tuning.quality import costs_of, equal_learners, fastest_interval, outer_momentum, shape_of
from geo_diloco.tuning.schedule import Job, Schedule, overhead_s
from geo_diloco.tuning.sharing import (
    INTERVAL_MIN,
    MERGES_ENOUGH,
    TOLERANCE,
    first_beta,
    is_short,
    kept_steps,
    manifest_plan,
    rounded,
    split_step,
    total_steps,
)

ALIKE_FACTOR = 1.25
"""Learners within this factor of the median speed take equal steps, so that noise does not change the plan."""
MOMENTUM_CHANGE_MIN = 0.08
"""`mu` changes only by this much or more, if the fleet has not changed."""


def fitted(
    rules: RunRules,
    speeds: Mapping[PeerId, float],
    current: FleetPlan,
    *,
    is_sticky: bool,
    timing: MergeTiming = ON_TIME,
) -> FleetPlan:
    """Return the plan for learners of these relative speeds, with the current interval and codecs.

    It has the steps, in tokens, and the momenta. `budget.py` sets what follows from the steps that learners take.
    """
    if rules.script is not None:
        return scripts.fitted(rules, len(speeds), current)
    if not rules.keeps_quality:
        return released.fitted(rules, speeds, current, is_sticky=is_sticky)
    own = manifest_plan(rules)
    earlier = current.step_tokens_of if is_sticky and current.step_samples else None
    speeds = {peer: 1.0 if 1 / ALIKE_FACTOR <= each <= ALIKE_FACTOR else each for peer, each in speeds.items()}
    tokens = split_step(rules, speeds, rules.tokens_per_step, earlier)
    shares: Collection[float] = speeds.values() if rules.is_from_scratch else tokens.values()
    learners = round(equal_learners(shares))
    mu = rounded(outer_momentum(rules, learners, current, timing))
    is_near = current.mu is not None and abs(mu - current.mu) < MOMENTUM_CHANGE_MIN
    plan = replace(
        current,
        betas=(rounded(first_beta(own.betas[0], learners)), own.betas[1]),
        merge="mean" if len(speeds) > 1 else own.merge,
        mu=current.mu if is_sticky and is_near else mu,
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


def job_of(
    rules: RunRules,
    plan: FleetPlan,
    *,
    learners: int,
    num_elements: int,
    step_s: float,
    step_tokens: int,
    progress: float = 0.0,
    timing: MergeTiming = ON_TIME,
) -> Job:
    """Describe a run whose median learner takes steps of `step_tokens` in `step_s`. 0 tokens are not yet known."""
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
        steps = total_steps(rules) * kept_steps(rules, plan, learners)
        helpful = round(min(steps / MERGES_ENOUGH, steps * (1 - progress) / 2))
        preferred = min(manifest_steps, max(INTERVAL_MIN, helpful))
        usual = max(manifest_steps, manifest_steps * rules.tokens_per_step // max(1, step_tokens))
        if rules.script is not None and learners > 1:
            overhead_steps_max = steps // scripts.MERGES_MIN
    job = Job(
        num_elements=num_elements,
        num_fragments=rules.sync.num_fragments,
        step_s=step_s,
        preferred_steps=preferred,
        usual_steps=usual,
        overhead_steps_max=overhead_steps_max,
        ups=(CodecSpec(name=adaptive.codec_up), PLANNED_CODEC) if adaptive.codec_up else (rules.codec_up,),
        downs=(CodecSpec(name=adaptive.codec_down), PLANNED_CODEC) if adaptive.codec_down else (rules.codec_down,),
        sparse_costs=costs_of(rules).sparse,
        is_interval_fixed=adaptive.interval_steps is None,
        lets_learners_thin=bool(rules.codec_up_choices) and not adaptive.codec_up,
    )
    follows_links_down = rules.is_from_scratch and not job.is_interval_fixed and learners > 1
    if not (follows_links_down and step_tokens and rules.stop.tokens):
        return job
    every_step = replace(plan, interval_steps=1, is_sparse_up=False, is_sparse_down=False)
    shape = shape_of(rules, every_step, [1.0] * learners, step_tokens)
    fastest = fastest_interval(shape, overhead_s(job) / step_s, longest=usual)
    return replace(job, preferred_steps=fastest, overhead_steps_max=fastest, delay_s=timing.late_steps * step_s)


def with_schedule(plan: FleetPlan, schedule: Schedule, rules: RunRules) -> FleetPlan:
    plan = replace(plan, is_sparse_up=schedule.is_sparse_up, is_sparse_down=schedule.is_sparse_down)
    if rules.adaptive is None or rules.adaptive.interval_steps is None:
        return plan
    limit = schedule.limit or ("manifest" if schedule.interval_steps == rules.adaptive.interval_steps else "budget")
    return replace(plan, interval_steps=schedule.interval_steps, interval_limit=limit)
