"""The rules of a run whose `[adaptive]` does not list `mu`, as from `init --factory` (docs/design/planning.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import ceil
from statistics import median_low

from geo_diloco.manifest import PeerId
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.sharing import GAIN_LEARNERS_MAX, first_beta, manifest_plan, rounded, split_step
from geo_diloco.protocol.plan import FleetPlan, OwnBatch
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

MEAN_GAIN_POWER = 0.4
RDA_GAIN_POWER = -0.25


class FixedMomentumRun(RunKind):
    """It keeps its budget and its outer momentum, so the rates follow the number of learners instead.

    Without any adaptive setting but the interval and the codecs, the plan has the manifest's step and rates.
    """

    def fitted(
        self, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool, timing: MergeTiming = ON_TIME
    ) -> FleetPlan:
        adaptive = self.adaptive
        learners = len(speeds)
        plan = replace(
            manifest_plan(self.rules),
            interval_steps=current.interval_steps,
            interval_limit=current.interval_limit,
            is_sparse_up=current.is_sparse_up,
            is_sparse_down=current.is_sparse_down,
        )
        if not self._has_fleet_rates(learners):
            return plan
        if adaptive.batch_size is not None:
            plan = self._with_split_step(speeds, plan, current if is_sticky else None)
        merge = plan.merge if adaptive.merge is None else "mean"
        gain = _gain_factor(learners, is_mean=merge == "mean")
        eta = plan.eta if adaptive.eta is None or gain < 1 else max(plan.eta, min(1.0, gain * plan.eta))
        rate = plan.learning_rate if adaptive.learning_rate is None else plan.learning_rate * gain * plan.eta / eta
        kept = min(1.0, self.kept_steps(plan, learners)) if self.is_short(learners) else 1.0
        warmup_steps = plan.warmup_steps if adaptive.warmup_steps is None else ceil(plan.warmup_steps * kept)
        beta1 = plan.betas[0] if adaptive.betas is None else rounded(first_beta(plan.betas[0], learners))
        plan = replace(plan, learning_rate=rounded(rate), betas=(beta1, plan.betas[1]), warmup_steps=warmup_steps)
        return replace(plan, merge=merge, eta=rounded(eta))

    def _has_fleet_rates(self, learners: float) -> bool:
        """Return whether the rates follow the number of learners.

        A long fine-tune whose codecs do not adapt trains at one learner's rates.
        """
        adapts_codec = bool(self.adaptive.codec_up or self.adaptive.codec_down)
        return self.is_short(learners) or (self.is_shared(learners) and adapts_codec)

    def _with_split_step(self, speeds: Mapping[PeerId, float], plan: FleetPlan, earlier: FleetPlan | None) -> FleetPlan:
        sizes = split_step(self.rules, speeds, plan.batch_size, None if earlier is None else earlier.batch_size_of)
        usual = median_low(sizes.values())
        own = tuple(OwnBatch(peer, size) for peer, size in sizes.items() if size != usual)
        return replace(plan, batch_size=usual, own_batches=own)


def _gain_factor(learners: float, *, is_mean: bool) -> float:
    """Return the factor on the product of the inner and the outer learning rate.

    The mean of several deltas is shorter than each of them, while RDA stretches their noise back to full length.
    """
    return float(min(learners, GAIN_LEARNERS_MAX) ** (MEAN_GAIN_POWER if is_mean else RDA_GAIN_POWER))
