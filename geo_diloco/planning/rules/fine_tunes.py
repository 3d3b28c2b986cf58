"""The rules of a fine-tune (docs/design/planning.md)."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from math import sqrt

from geo_diloco.manifest import LoraSpec, MonoMs
from geo_diloco.planning.rules.budget import BudgetKeeper
from geo_diloco.planning.rules.fitting import QualityRun
from geo_diloco.planning.rules.quality import Costs, equal_learners, outer_momentum
from geo_diloco.planning.rules.schedule import USUAL_SPARSE_COSTS, Job, Schedule
from geo_diloco.planning.rules.sharing import GAIN_LEARNERS_MAX, first_beta, manifest_plan, rounded
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.timing import MergeTiming

FIRST_INTERVAL_FACTOR = 2
"""A short run's interval is this many times the preferred one until its links are measured."""
ADAPTER_RATE = 1.5e-3
ADAPTER_RATE_STEPS = 100
"""One machine trains an adapter at `ADAPTER_RATE` if it takes up to this many steps. With more, the rate
falls with their square root.
"""
ADAPTER_RATE_MIN = 4e-4
RANK_FACTOR_MAX = 2.0
LARGE_PARAMETERS = 10_000_000
LARGE_ADAPTER_RATE = 1e-3
"""The highest rate for a base of `LARGE_PARAMETERS` or more, which has more knowledge to lose."""


class FineTune(QualityRun):
    costs = Costs(merge=1.0, power=0.5, sparse=USUAL_SPARSE_COSTS)

    def keeper(self, fleet: FleetView, settled_at: MonoMs) -> BudgetKeeper:
        return BudgetKeeper(fleet, settled_at, self.costs)

    def first_schedule(self, job: Job, learners: int) -> Schedule:
        """A short run's fleet begins with little traffic.

        Dense deltas on slow links would still be on their way after many rounds, which only a learner beside the
        syncer would then take part in.
        """
        if not self.is_short(learners):
            return super().first_schedule(job, learners)
        steps = FIRST_INTERVAL_FACTOR * job.preferred_steps
        return Schedule.unmeasured(steps, is_sparse_up=len(job.ups) > 1, is_sparse_down=len(job.downs) > 1)

    def _with_momenta(
        self, plan: FleetPlan, speeds: Collection[float], steps: Collection[int], timing: MergeTiming
    ) -> FleetPlan:
        learners = round(equal_learners(steps))
        mu = outer_momentum(min(learners, GAIN_LEARNERS_MAX), self.rules, plan, timing)
        own = manifest_plan(self.rules)
        return replace(
            plan,
            betas=(rounded(first_beta(own.betas[0], learners)), own.betas[1]),
            merge="mean" if len(speeds) > 1 else own.merge,
            mu=rounded(mu),
        )


def adapter_rate(steps: float, parameters: int) -> float:
    """Return the peak rate for one machine that takes this many steps, with a linear decay to zero."""
    rate = ADAPTER_RATE * sqrt(ADAPTER_RATE_STEPS / max(1.0, steps))
    highest = LARGE_ADAPTER_RATE if parameters >= LARGE_PARAMETERS else ADAPTER_RATE
    return min(highest, max(ADAPTER_RATE_MIN, rate))


def rank_factor(lora: LoraSpec) -> float:
    """Return the factor on an adapter's rate. At one scale, a step moves the weights further if the rank is higher."""
    return min(RANK_FACTOR_MAX, sqrt(LoraSpec.rank / lora.rank))
