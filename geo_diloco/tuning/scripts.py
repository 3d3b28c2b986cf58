"""The rules of a script run, whose learners keep their own step and rate (docs/design/planning.md)."""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import RunRules
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.tuning.sharing import manifest_plan, rounded, total_steps

GAIN_MAX = 4
"""The momentum follows the number of learners up to this many."""
MERGES_MIN = 8
"""Outer momentum needs this many merges, and a script run has no longer budget to make up for fewer."""
SETTLING_SHARE = 0.15
"""The last part of the run, which has no outer momentum."""
SETTLING_MERGES = 2
"""Slow links lengthen that part to this many intervals, which training needs to correct the last long step."""
SETTLING_SHARE_MAX = 0.5


def fitted(rules: RunRules, learners: int, current: FleetPlan) -> FleetPlan:
    """Set the outer step so that, over the following merges, the mean delta moves Theta by `learners` times its length.

    The outer momentum takes the place of Adam's, since both together overshoot.
    """
    beta1, beta2 = manifest_plan(rules).betas
    if learners > 1:
        beta1 = min(beta1, max(0.0, 1 - learners / GAIN_MAX))
    return replace(current, eta=1.0, mu=rounded(1 - 1 / min(learners, GAIN_MAX)), betas=(beta1, beta2))


def is_settling(rules: RunRules, progress: float, unmerged_tokens: int, learners: int) -> bool:
    """Return whether a script run is so near its end that outer momentum would do harm.

    It keeps moving the weights after the script has lowered its rate, so that neither training nor the statistics of
    BatchNorm can follow them.
    """
    unmerged = unmerged_tokens / rules.stop.tokens if rules.stop.tokens else 0.0
    last_merges = SETTLING_MERGES * rules.sync.interval_steps * learners / total_steps(rules)
    share = min(SETTLING_SHARE_MAX, max(SETTLING_SHARE, last_merges))
    return rules.script is not None and progress + unmerged >= 1 - share
