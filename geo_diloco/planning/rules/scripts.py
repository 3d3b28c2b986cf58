"""The rules of a script run, whose learners keep their own step and rate (docs/design/planning.md)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from math import inf
from statistics import median_high, median_low

from geo_diloco.manifest import PeerId
from geo_diloco.planning.rules.kind import RunKind
from geo_diloco.planning.rules.sharing import TOLERANCE, manifest_plan, rounded, total_steps
from geo_diloco.protocol.plan import SAMPLES_MAX, FleetPlan
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.timing import ON_TIME, MergeTiming

GAIN_MAX = 4
"""The momentum follows the number of learners up to this many."""
MERGES_MIN = 8
"""Outer momentum needs this many merges, and a script run has no longer budget to make up for fewer."""
SETTLING_SHARE = 0.15
"""The last part of the run, which has no outer momentum."""
SETTLING_MERGES = 2
"""Slow links lengthen that part to this many intervals, which training needs to correct the last long step."""
SETTLING_SHARE_MAX = 0.5


class ScriptRun(RunKind):
    def fitted(
        self, speeds: Mapping[PeerId, float], current: FleetPlan, *, is_sticky: bool, timing: MergeTiming = ON_TIME
    ) -> FleetPlan:
        """Set the outer step so that, over the following merges, N learners move Theta by N times their mean delta.

        The outer momentum takes the place of Adam's, since both together overshoot.
        """
        learners = len(speeds)
        beta1, beta2 = manifest_plan(self.rules).betas
        if learners > 1:
            beta1 = min(beta1, max(0.0, 1 - learners / GAIN_MAX))
        return replace(current, eta=1.0, mu=rounded(1 - 1 / min(learners, GAIN_MAX)), betas=(beta1, beta2))

    def is_for_more(self, wanted: FleetPlan, current: FleetPlan) -> bool:
        return (wanted.mu or 0.0) > (current.mu or 0.0)

    def is_shared(self, learners: float) -> bool:
        """One learner counts too, because only merges show a script run's progress and metric."""
        return True

    def with_workload(self, plan: FleetPlan, fleet: FleetView) -> FleetPlan:
        """Give the plan the median budget and step size of the learners.

        Once training has begun the budget never shrinks, and after the first commit only a majority can raise it.
        """
        script = self.rules.script
        assert script is not None
        steps = ((each.workload and each.workload.step_samples) or each.step_tokens for each in fleet.learners)
        sizes = [size for size in steps if size]
        if sizes and not plan.step_samples / TOLERANCE <= median_low(sizes) <= plan.step_samples * TOLERANCE:
            plan = replace(plan, step_samples=min(median_low(sizes), SAMPLES_MAX))
        declared = (each.workload.budget(script.epochs) for each in fleet.learners if each.workload is not None)
        budgets = [budget for budget in declared if budget]
        is_set_by_owner = self.rules.stop.tokens != plan.budget
        if not budgets or is_set_by_owner:
            return plan
        if fleet.num_commits and plan.budget:
            return replace(plan, budget=max(plan.budget, median_low(budgets)))
        return replace(plan, budget=max(plan.budget if fleet.has_begun else 0, median_high(budgets)))

    def last_plan(self, plan: FleetPlan, fleet: FleetView, learners: int) -> FleetPlan | None:
        if not self.is_settling(fleet.progress, fleet.unmerged_tokens, learners):
            return None
        return replace(plan, mu=0.0) if plan.mu else plan

    def is_settling(self, progress: float, unmerged_tokens: int, learners: int) -> bool:
        """Return whether the run is so near its end that outer momentum would do harm.

        It keeps moving the weights after the script has lowered its rate, so that neither training nor the statistics
        of BatchNorm can follow them.
        """
        rules = self.rules
        unmerged = unmerged_tokens / rules.stop.tokens if rules.stop.tokens else 0.0
        last_merges = SETTLING_MERGES * rules.sync.interval_steps * learners / total_steps(rules)
        share = min(SETTLING_SHARE_MAX, max(SETTLING_SHARE, last_merges))
        return progress + unmerged >= 1 - share

    def _overhead_steps_max(self, steps: float, learners: int) -> float:
        return steps // MERGES_MIN if learners > 1 else inf
