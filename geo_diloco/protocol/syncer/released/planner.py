"""Fit the step, the learning rates, the sync interval and the codecs to the learners that are present.

The plan is reviewed as learners report. One for a larger fleet is written at once, because a short run has no steps to
waste. Any other must be wanted for a while, so that a learner that reconnects changes nothing. The interval is reviewed
once per sweep.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from math import ceil
from statistics import fmean, median_high, median_low

from geo_diloco.manifest import AdaptiveSpec, MonoMs, PeerId, RunRules
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.plan import SAMPLES_MAX, FleetPlan, IntervalLimit, OwnBatch, rules_with_plan
from geo_diloco.protocol.syncer.membership import AWAY_MS, Member, Membership
from geo_diloco.protocol.syncer.pacing import SWEEP_COMMITS_MIN, Pacer
from geo_diloco.protocol.syncer.released.load import FULL_LOAD
from geo_diloco.protocol.syncer.released.sharing import (
    INTERVAL_MIN,
    MERGES_ENOUGH,
    first_beta,
    gain_factor,
    is_short,
    script_first_beta,
    script_outer,
    step_share,
    total_steps,
)
from geo_diloco.protocol.syncer.released.thinning import Thinning
from geo_diloco.protocol.syncer.tally import GIVE_UP_INTERVALS

REVIEW_MS = 500
SETTLE_MS = 5_000
"""For how long a plan must be out of date before one that is not for a larger fleet replaces it."""
SPEED_FACTOR = 4
"""A learner's speed counts for at most this many times the median's."""
SPEED_SMOOTHING = 0.1
"""The weight of the newest report in a learner's speed, at each review."""
STEP_SAMPLES = 256
TOLERANCE = 1.5
"""The factor by which a learner's ideal batch size must differ from the planned one, if the fleet has not changed."""
OWN_BATCHES_MAX = 64
"""In a larger fleet, all learners take steps of one size."""
LENGTHEN_ABOVE = 1.25
SHORTEN_BELOW = 0.7
"""The interval changes only if the wanted one is outside these multiples of it."""
PATIENCE_MAX = 64
"""The most sweeps for which a shorter interval must be wanted. The number doubles whenever one had to be undone."""
URGENT_SWEEPS = 2
"""In the first sweeps of a run, a codec that is too large is given up at once, since it has never been seen to fit."""


class Planner:
    """Decides in one term when the run needs a new plan."""

    def __init__(self, ledger: Ledger, membership: Membership, pacer: Pacer) -> None:
        self._ledger = ledger
        self._membership = membership
        self._pacer = pacer
        self._review_at = MonoMs(0)
        self._settled_at = MonoMs(0)
        """Before this time, learners of the previous term may still be on their way."""
        self._outdated_since: MonoMs | None = None
        self._is_pending = False
        self._speeds: dict[PeerId, float] = {}
        self._step_tokens: deque[int] = deque(maxlen=STEP_SAMPLES)
        """The median learner's tokens per step, at each review in this sweep."""
        self._planned_for: frozenset[PeerId] = frozenset()
        self._commits_seen = ledger.num_commits
        self._has_measured = False
        self._sweeps_too_long = 0
        self._patience = 1
        self._has_shortened = False
        self._uploads = Thinning(ledger)
        self._downloads = Thinning(ledger)

    def begin(self, rules: RunRules, now: MonoMs) -> None:
        self._commits_seen = self._ledger.num_commits
        self._settled_at = MonoMs(now + round(1000 * rules.election.lease_seconds))

    def greeted(self, now: MonoMs) -> None:
        """Review the plan at once, so that a new learner's first step has the right size."""
        self._review_at = now if len(self._speeds) < OWN_BATCHES_MAX else self._review_at

    def sealed(self) -> None:
        self._is_pending = False

    def review(self, rules: RunRules, now: MonoMs) -> FleetPlan | None:
        """Return a plan to append to the chain, if one is due. `rules` are those in force."""
        if (rules.adaptive is None and rules.script is None) or self._is_pending or now < self._review_at:
            return None
        self._review_at = MonoMs(now + REVIEW_MS)
        learners = [each for each in self._membership.connected() if self._counts(each, rules, now)]
        current = self._ledger.plan or _alone(rules, rules.adaptive or AdaptiveSpec())
        if (sized := self._with_workload(current, rules)) != current:
            self._is_pending = True
            return self._with_first_interval(sized, rules_with_plan(rules, sized), max(1, len(learners)))
        if not learners or rules.adaptive is None:
            return None
        if (thinned := self._with_codecs(current, rules, learners, now)) != current:
            self._is_pending = True
            return thinned
        speeds = self._measure_speeds(learners)
        self._step_tokens.append(median_low(each.batch or rules.tokens_per_step for each in learners))
        is_same_fleet = speeds.keys() == self._planned_for
        wanted = _fitted(rules, rules.adaptive, speeds, current, is_sticky=is_same_fleet)
        if self._is_due(wanted, current, len(learners), now):
            self._planned_for = frozenset(speeds)
            plan = self._with_first_interval(wanted, rules, len(learners))
        else:
            self._planned_for = frozenset(speeds) if wanted == current else self._planned_for
            plan = self._with_reviewed_interval(current, rules, learners)
        self._is_pending = plan != current
        return plan if self._is_pending else None

    def _with_workload(self, plan: FleetPlan, rules: RunRules) -> FleetPlan:
        """Give a script run's plan the median budget and step size of the learners.

        Once training has begun the budget never shrinks, and after the first commit only a majority can raise it.
        """
        if rules.script is None:
            return plan
        standings = self._membership.standings
        learners = [
            each for each in self._membership.connected() if each.trains and not standings.is_suspect(each.peer)
        ]
        sizes = [size for each in learners if (size := (each.workload and each.workload.step_samples) or each.batch)]
        if sizes and not plan.step_samples / TOLERANCE <= median_low(sizes) <= plan.step_samples * TOLERANCE:
            plan = replace(plan, step_samples=min(median_low(sizes), SAMPLES_MAX))
        declared = (each.workload.budget(rules.script.epochs) for each in learners if each.workload is not None)
        budgets = [budget for budget in declared if budget]
        is_set_by_owner = rules.stop.tokens != plan.budget
        if not budgets or is_set_by_owner:
            return plan
        if self._ledger.num_commits and plan.budget:
            return replace(plan, budget=max(plan.budget, median_low(budgets)))
        has_begun = any(each.step for each in self._membership.all())
        return replace(plan, budget=max(plan.budget if has_begun else 0, median_high(budgets)))

    def _counts(self, member: Member, rules: RunRules, now: MonoMs) -> bool:
        """Return whether a learner's work can be expected. One that only claims to train stops counting."""
        if rules.script is not None and not (member.step_time_us and self._membership.is_awaited(member.peer)):
            return False  # it has hardly any weight, so its momentum would only amplify the others' work
        is_loading = member.is_active and member.step_time_us == 0 and now - member.last_seen_at < AWAY_MS
        delivers = member.missed_rounds <= GIVE_UP_INTERVALS * rules.sync.num_fragments
        is_trusted = not self._membership.standings.is_suspect(member.peer)
        return (member.live(now) or is_loading) and delivers and is_trusted

    def _measure_speeds(self, learners: list[Member]) -> dict[PeerId, float]:
        """Return each learner's speed as a multiple of the median. It is 1 until the learner has delivered work."""
        cadence = self._membership.cadence
        speeds: dict[PeerId, float] = {}
        for member in learners:
            if cadence is not None and member.delivery_ms is not None and member.step_time_us > 0:
                rate = cadence.rate(member.pace)
                before = self._speeds.get(member.peer, rate)
                speeds[member.peer] = before + SPEED_SMOOTHING * (rate - before)
        self._speeds = speeds
        usual = median_low(speeds.values() or [1.0])
        is_compared = len(learners) <= OWN_BATCHES_MAX
        return {
            each.peer: min(SPEED_FACTOR, speeds.get(each.peer, usual) / usual) if is_compared else 1.0
            for each in learners
        }

    def _is_due(self, wanted: FleetPlan, current: FleetPlan, num_learners: int, now: MonoMs) -> bool:
        if wanted == current:
            self._outdated_since = None
            return False
        if self._outdated_since is None:
            self._outdated_since = now
        knows_fleet = bool(self._planned_for) or self._ledger.plan is None
        has_grown = knows_fleet and num_learners > len(self._planned_for)
        has_settled = now >= max(self._settled_at, self._outdated_since + SETTLE_MS)
        if has_grown or has_settled:
            self._outdated_since = None
        return has_grown or has_settled

    # -- the codecs -----------------------------------------------------------------------------------------------

    def _with_codecs(self, plan: FleetPlan, rules: RunRules, learners: list[Member], now: MonoMs) -> FleetPlan:
        """Choose the codecs that the links can carry at an interval of as many tokens as the manifest's."""
        adaptive = rules.adaptive
        pace_us = self._membership.pace_us()
        if adaptive is None or not pace_us:
            return plan
        steps = adaptive.interval_steps or rules.sync.interval_steps
        if adaptive.interval_steps is not None and is_short(rules, len(learners)):
            steps = _longest_interval(rules, median_low(each.batch or rules.tokens_per_step for each in learners))
        sweep_ms = steps * pace_us / 1000
        is_urgent = self._ledger.num_commits < URGENT_SWEEPS * rules.sync.num_fragments
        up = adaptive.codec_up is not None and self._uploads.review(
            adaptive.codec_up,
            [each.upload_bytes_per_s for each in learners],
            sweep_ms,
            now,
            is_sparse=plan.is_sparse_up,
            is_urgent=is_urgent,
        )
        down = adaptive.codec_down is not None and self._downloads.review(
            adaptive.codec_down,
            # Until the first download ends, dense updates would pile up. The upload's rate is known sooner.
            [each.download_bytes_per_s or each.upload_bytes_per_s for each in learners],
            sweep_ms,
            now,
            is_sparse=plan.is_sparse_down,
            is_urgent=is_urgent,
        )
        if up > plan.is_sparse_up or down > plan.is_sparse_down:
            self._pacer.traffic_cut()
        return replace(plan, is_sparse_up=up, is_sparse_down=down)

    # -- the interval ---------------------------------------------------------------------------------------------

    def _with_first_interval(self, plan: FleetPlan, rules: RunRules, num_learners: int) -> FleetPlan:
        """Shorten the interval before the links are measured, since a first sweep may take much of a short run."""
        is_first = self._ledger.num_commits == 0 and not self._has_measured
        if not is_first or rules.adaptive is None or rules.adaptive.interval_steps is None:
            return plan
        helpful, limit = self._helpful_interval(plan, rules, num_learners)
        return replace(plan, interval_steps=helpful, interval_limit=limit)

    def _with_reviewed_interval(self, plan: FleetPlan, rules: RunRules, learners: list[Member]) -> FleetPlan:
        """After a sweep, lengthen the interval at once, or shorten it if that has been wanted for long enough."""
        pace_us = self._membership.pace_us()
        sweep = max(SWEEP_COMMITS_MIN, rules.sync.num_fragments) if self._has_measured else SWEEP_COMMITS_MIN
        is_adaptive = rules.adaptive is not None and rules.adaptive.interval_steps is not None
        if not is_adaptive or pace_us is None or self._ledger.num_commits < self._commits_seen + sweep:
            return plan
        self._commits_seen = self._ledger.num_commits
        self._has_measured = True
        steps, limit = self._wanted_interval(plan, rules, learners, pace_us / 1000)
        self._step_tokens.clear()
        is_too_long = steps < SHORTEN_BELOW * plan.interval_steps
        self._sweeps_too_long = self._sweeps_too_long + 1 if is_too_long else 0
        is_back_to_manifest = limit == "manifest" and steps != plan.interval_steps
        if steps > LENGTHEN_ABOVE * plan.interval_steps:
            self._patience = min(PATIENCE_MAX, 2 * self._patience) if self._has_shortened else self._patience
        elif self._sweeps_too_long < self._patience and (is_too_long or not is_back_to_manifest):
            return plan
        self._has_shortened = steps < plan.interval_steps
        self._sweeps_too_long = 0
        return replace(plan, interval_steps=steps, interval_limit=limit)

    def _wanted_interval(
        self, plan: FleetPlan, rules: RunRules, learners: list[Member], step_ms: float
    ) -> tuple[int, IntervalLimit]:
        """Return the shortest interval that helps and can be carried, and what determines it.

        Only full links and overload make it cover more tokens than the manifest's.
        """
        assert rules.adaptive is not None and rules.adaptive.interval_steps is not None
        step_tokens = round(fmean(self._step_tokens))
        if rules.adaptive.batch_size is not None:  # a device or a script may take larger steps than planned
            taken = round(rules.adaptive.batch_size * step_tokens / max(1, rules.tokens_per_step))
            plan = replace(plan, batch_size=taken, own_batches=()) if taken > plan.batch_size else plan
        steps, limit = self._helpful_interval(plan, rules, len(learners))
        if is_short(rules, len(learners)):
            need = self._pacer.load.need(learners, rules, sum(self._ledger.num_elements), self._pacer.num_servers)
            needed = min(_longest_interval(rules, step_tokens), ceil(need.sweep_ms / step_ms))
            if needed > steps:
                steps, limit = needed, need.limit
        full = self._pacer.load.transfers(learners, rules, sum(self._ledger.num_elements))
        if (carried := ceil(full.sweep_ms / FULL_LOAD / step_ms)) > steps:
            steps = carried
            limit = full.limit
        overloaded = ceil(self._pacer.overload_ms / step_ms)
        return (overloaded, "overload") if overloaded > steps else (steps, limit)

    def _helpful_interval(self, plan: FleetPlan, rules: RunRules, num_learners: int) -> tuple[int, IntervalLimit]:
        """Return the interval below which the loss would hardly fall, on perfect links."""
        assert rules.adaptive is not None and rules.adaptive.interval_steps is not None
        longest = rules.adaptive.interval_steps
        if not is_short(rules, num_learners):
            return longest, "manifest"
        steps = _steps_per_learner(rules, rules.adaptive, plan, num_learners)
        remaining = steps * (1 - self._ledger.progress)
        helpful = max(INTERVAL_MIN, round(min(steps / MERGES_ENOUGH, remaining / 2)))
        return (helpful, "budget") if helpful < longest else (longest, "manifest")


def _longest_interval(rules: RunRules, step_tokens: int) -> int:
    """Return the steps of this size that cover as many tokens as the manifest's interval."""
    assert rules.adaptive is not None and rules.adaptive.interval_steps is not None
    return rules.adaptive.interval_steps * max(1, rules.tokens_per_step // max(1, step_tokens))


def _alone(rules: RunRules, adaptive: AdaptiveSpec) -> FleetPlan:
    """Return the plan for one learner, which has the manifest's values."""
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


def _fitted(
    rules: RunRules, adaptive: AdaptiveSpec, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool
) -> FleetPlan:
    """Return the plan for learners of these relative speeds, with the current interval and codecs."""
    if rules.script is not None:
        eta, mu = script_outer(len(speeds))
        beta1, beta2 = adaptive.betas or rules.inner.betas
        betas = (script_first_beta(beta1, len(speeds)), beta2)
        return replace(current, eta=_rounded(eta), mu=_rounded(mu), betas=betas)
    plan = replace(
        _alone(rules, adaptive),
        interval_steps=current.interval_steps,
        interval_limit=current.interval_limit,
        is_sparse_up=current.is_sparse_up,
        is_sparse_down=current.is_sparse_down,
    )
    num_learners = len(speeds)
    if not is_short(rules, num_learners):
        return plan
    if adaptive.batch_size is not None:
        total_speed = rules.add_up(speeds.values())
        sizes: dict[PeerId, int] = {}
        for peer, speed in speeds.items():
            ideal = max(1.0, adaptive.batch_size * step_share(rules, speed / total_speed))
            planned = current.batch_size_of(peer)
            is_close = planned / TOLERANCE <= ideal <= planned * TOLERANCE
            sizes[peer] = planned if is_sticky and is_close else round(ideal)
        usual = median_low(sizes.values())
        own = tuple(OwnBatch(peer, size) for peer, size in sizes.items() if size != usual)
        plan = replace(plan, batch_size=usual, own_batches=own)
    # Sparse contributions hold different positions, so their mean would be too short.
    merge = plan.merge if adaptive.merge is None or plan.is_sparse_up else "mean"
    gain = gain_factor(num_learners, is_mean=merge == "mean")
    eta = plan.eta if adaptive.eta is None or gain < 1 else max(plan.eta, min(1.0, gain * plan.eta))
    rate = plan.learning_rate if adaptive.learning_rate is None else plan.learning_rate * gain * plan.eta / eta
    kept_steps = min(1.0, _steps_per_learner(rules, adaptive, plan, num_learners) / total_steps(rules))
    warmup_steps = plan.warmup_steps if adaptive.warmup_steps is None else ceil(plan.warmup_steps * kept_steps)
    beta1 = plan.betas[0] if adaptive.betas is None else _rounded(first_beta(plan.betas[0], num_learners))
    plan = replace(plan, learning_rate=_rounded(rate), betas=(beta1, plan.betas[1]), warmup_steps=warmup_steps)
    return replace(plan, merge=merge, eta=_rounded(eta))


def _steps_per_learner(rules: RunRules, adaptive: AdaptiveSpec, plan: FleetPlan, num_learners: int) -> float:
    """Return the steps of each learner if this plan held for the whole run."""
    if adaptive.batch_size is None:
        return total_steps(rules) / num_learners
    sequences = plan.batch_size * num_learners + sum(each.batch_size - plan.batch_size for each in plan.own_batches)
    return total_steps(rules) * adaptive.batch_size / max(1, sequences)


def _rounded(value: float) -> float:
    """Keep three digits, so that a replay on another platform gets the same plan."""
    return float(f"{value:.3g}")
