"""The rules that fine-tunes and runs from scratch share. Their plans keep the quality of one machine."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import replace
from statistics import median_low
from typing import ClassVar

from geo_diloco.manifest import PeerId
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.quality import Costs, FleetShape, FleetSize, shape_of
from geo_diloco.planning.rules.sharing import TOLERANCE, manifest_plan, split_step, with_resting
from geo_diloco.protocol.plan import FleetPlan, OwnBatch, OwnStep
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

ALIKE_FACTOR = 1.25
"""Learners within this factor of the median speed take equal steps, so that noise does not change the plan."""
MOMENTUM_CHANGE_MIN = 0.08
"""`mu` changes only by this much or more, if the fleet has not changed."""


class QualityRun(RunKind):
    costs: ClassVar[Costs]
    growth_max = 2
    awaits_return = True

    def shape(self, plan: FleetPlan, size: FleetSize) -> FleetShape:
        return shape_of(self.rules, self.costs, plan, size)

    def fitted(
        self, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool, timing: MergeTiming = ON_TIME
    ) -> FleetPlan:
        """The plan has the steps, in tokens, and the momenta. The keeper sets what follows from the steps taken."""
        own = manifest_plan(self.rules)
        earlier = current.step_tokens_of if is_sticky and current.step_samples else None
        speeds = {peer: 1.0 if 1 / ALIKE_FACTOR <= each <= ALIKE_FACTOR else each for peer, each in speeds.items()}
        tokens = split_step(self.rules, speeds, self.rules.tokens_per_step, earlier)
        plan = self._with_momenta(current, speeds.values(), tokens.values(), timing)
        is_near = current.mu is not None and abs((plan.mu or 0.0) - current.mu) < MOMENTUM_CHANGE_MIN
        if is_sticky and is_near:
            plan = replace(plan, mu=current.mu)
        fixed = {name: getattr(own, name) for name in ("betas", "merge", "mu") if getattr(self.adaptive, name) is None}
        plan = replace(plan, **fixed)
        if not own.batch_size:
            return plan

        def sequences(count: int) -> int:
            return max(1, round(own.batch_size * count / self.rules.tokens_per_step))

        usual = median_low(tokens.values())
        unusual = {peer: count for peer, count in tokens.items() if count != usual}
        plan = replace(
            plan,
            batch_size=sequences(usual),
            own_batches=tuple(OwnBatch(peer, sequences(count)) for peer, count in unusual.items()),
            step_samples=usual,
            own_steps=tuple(OwnStep(peer, count) for peer, count in unusual.items()),
        )
        return with_resting(plan, current.resting_in_order)

    @abstractmethod
    def _with_momenta(
        self, plan: FleetPlan, speeds: Collection[float], steps: Collection[int], timing: MergeTiming
    ) -> FleetPlan:
        """Return the plan with the merge rule and the momenta for learners of these speeds and steps in tokens."""

    def planned_tokens(self, plan: FleetPlan) -> int:
        return plan.step_samples or self.rules.tokens_per_step

    def kept_steps(self, plan: FleetPlan, learners: int) -> float:
        if self.adaptive.batch_size is None or not plan.step_samples:
            return super().kept_steps(plan, learners)
        tokens = plan.step_samples * learners + sum(each.tokens - plan.step_samples for each in plan.own_steps)
        return self.rules.tokens_per_step / max(1, tokens)

    def _with_taken_step(self, plan: FleetPlan, step_tokens: int) -> FleetPlan:
        if 0 < TOLERANCE * plan.step_samples < step_tokens:
            return replace(plan, step_samples=step_tokens, own_batches=(), own_steps=())
        return super()._with_taken_step(plan, step_tokens)
