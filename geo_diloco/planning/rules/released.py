"""The frozen rules of stored runs whose manifests lack today's settings, so that they keep their plans."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from math import ceil, sqrt
from statistics import median_low

from geo_diloco.manifest import MonoMs, PeerId
from geo_diloco.planning.rules.budget import BudgetKeeper, Wish, differs
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.pretraining import (
    Pretraining,
    PretrainingKeeper,
    is_interval_known,
    pretraining_momentum,
    wide_step_factor,
)
from geo_diloco.planning.rules.quality import Costs, FleetShape, equal_learners
from geo_diloco.planning.rules.schedule import LOAD_MAX, SparseCosts
from geo_diloco.planning.rules.sharing import (
    GAIN_LEARNERS_MAX,
    INTERVAL_MIN,
    first_beta,
    manifest_plan,
    rounded,
    split_step,
)
from geo_diloco.protocol.plan import FleetPlan, OwnBatch
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

MEAN_GAIN_POWER = 0.4
RDA_GAIN_POWER = -0.25
OWN_RATE_STEPS = 24
"""From this interval on, the other learners do not raise a learner's rate."""
RATE_CHANGE_MIN = 1.15


class ReleasedRun(RunKind):
    """A stored fine-tune or run from scratch whose manifest has no `adaptive.mu`.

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


class ReleasedPretraining(Pretraining):
    """A run from scratch without `USUAL_FLEET_ASSET`. It plans for the learners that are present, and stays dense."""

    costs = Costs(merge=3.5, power=0.5, sparse=SparseCosts(up=3.5, down=3.5, both=4.0))
    sparse_costs = costs.sparse
    upload_load_max = LOAD_MAX

    def keeper(self, fleet: FleetView, settled_at: MonoMs) -> BudgetKeeper:
        return _PresentFleetKeeper(fleet, settled_at, self.costs)

    def _lacks_budget(self) -> bool:
        return self.rules.is_open_ended

    def _with_momenta(
        self, plan: FleetPlan, speeds: Collection[float], steps: Collection[int], timing: MergeTiming
    ) -> FleetPlan:
        learners = round(equal_learners(speeds))
        mu = pretraining_momentum(min(learners, GAIN_LEARNERS_MAX), self.rules, plan, timing)
        return self._with_momenta_of(plan, len(speeds), learners, mu)


class _PresentFleetKeeper(PretrainingKeeper):
    def __init__(self, fleet: FleetView, settled_at: MonoMs, costs: Costs) -> None:
        super().__init__(fleet, settled_at, costs)
        self._rate = Wish(sweeps=0)

    def _with_rates(
        self, plan: FleetPlan, fleet: FleetView, shape: FleetShape, now: MonoMs, *, is_rescaled: bool
    ) -> FleetPlan:
        rate = self._learning_rate(plan, fleet.rules, _rate_factor(fleet, shape))
        is_wrong = not is_rescaled and differs(rate, plan.learning_rate, RATE_CHANGE_MIN)
        is_due = self._rate.is_due(is_wrong, fleet, now)
        return replace(plan, learning_rate=rate) if is_rescaled or is_due else plan


def _rate_factor(fleet: FleetView, shape: FleetShape) -> float:
    rules = fleet.rules
    interval = rules.sync.interval_steps if is_interval_known(fleet) else INTERVAL_MIN
    return min(wide_step_factor(rules, shape, OWN_RATE_STEPS / interval), sqrt(GAIN_LEARNERS_MAX))
