"""The rules by which a fleet shares a run. They are derived in docs/design/planning.md.

The syncer applies them to its learners, and `init` to the fleets for which it estimates the time.
"""

from __future__ import annotations

from geo_diloco.manifest import RunRules

STEPS_ENOUGH = 1200
"""A learner that takes this many steps gains little from smaller ones."""
MERGES_ENOUGH = 24
"""A short run gains little from merging each fragment more often than this."""
INTERVAL_MIN = 4
MEAN_GAIN_POWER = 0.4
RDA_GAIN_POWER = -0.25
GAIN_LEARNERS_MAX = 8
"""The learning rate and the momentum follow the number of learners up to this many."""
SCRIPT_GAIN_MAX = 4
"""The same limit for a script run."""
SCRIPT_MERGES_MIN = 8
"""Outer momentum needs this many merges, and a script run has no longer budget to make up for fewer."""
SCRIPT_SETTLING_SHARE = 0.15
"""The last part of a script run, which has no outer momentum."""
SCRIPT_SETTLING_MERGES = 2
"""Slow links lengthen that part to this many intervals, which training needs to correct the last long step."""
SCRIPT_SETTLING_SHARE_MAX = 0.5


def own_budget(rules: RunRules) -> int:
    """Return the token budget before a plan has lengthened it; 0 if the run has none."""
    return (rules.adaptive and rules.adaptive.tokens) or rules.stop.tokens


def total_steps(rules: RunRules) -> float:
    """Return the full steps in `own_budget`; infinite if the run has none."""
    has_budget = rules.stop.tokens > 0 and rules.tokens_per_step > 0
    return own_budget(rules) / rules.tokens_per_step if has_budget else float("inf")


def is_shared(rules: RunRules, learners: float) -> bool:
    """Return whether the step and the rates are fitted to this many learners.

    One learner of a script run counts too, because only merges show that run's progress and metric. A run that
    adapts only to its links keeps its step and rates.
    """
    if rules.script is not None:
        return True
    is_links_only = rules.adaptive is not None and rules.adaptive.is_links_only
    return learners > 1 and not is_links_only


def is_short(rules: RunRules, learners: float) -> bool:
    """Return whether the learners share a budget that gives each of them too few full steps."""
    return is_shared(rules, learners) and total_steps(rules) < STEPS_ENOUGH * learners


def has_fleet_rates(rules: RunRules, learners: float) -> bool:
    """Return whether the rates follow the number of learners.

    A long fine-tune of 0.6.0 trains at one learner's rates, which an upgrade must not change. Its codecs do not adapt.
    """
    adaptive = rules.adaptive
    adapts_codec = adaptive is not None and bool(adaptive.codec_up or adaptive.codec_down)
    return is_short(rules, learners) or (is_shared(rules, learners) and adapts_codec)


def step_share(rules: RunRules, speed_share: float) -> float:
    """Return the fraction of a full step for a learner that has this fraction of the fleet's speed."""
    return min(1.0, speed_share * max(1.0, total_steps(rules) / STEPS_ENOUGH))


def first_beta(beta: float, learners: float) -> float:
    """Return Adam's first beta for one of several learners, whose mean already cancels much of the noise."""
    return float(beta ** min(learners, GAIN_LEARNERS_MAX))


def gain_factor(learners: float, *, is_mean: bool) -> float:
    """Return the factor on the product of the inner and the outer learning rate.

    The mean of several deltas is shorter than each of them, while RDA stretches their noise back to full length.
    """
    return float(min(learners, GAIN_LEARNERS_MAX) ** (MEAN_GAIN_POWER if is_mean else RDA_GAIN_POWER))


def script_outer(learners: int) -> tuple[float, float]:
    """Return the outer `eta` and `mu` for this many learners of a script run.

    Over the following merges, the mean of their deltas moves Theta by eta / (1 - mu) times its length.
    """
    return 1.0, 1 - 1 / min(learners, SCRIPT_GAIN_MAX)


def is_settling(rules: RunRules, progress: float, unmerged_tokens: int, learners: int) -> bool:
    """Return whether a script run is so near its end that outer momentum would do harm.

    It keeps moving the weights after the script has lowered its rate, so that neither training nor the statistics of
    BatchNorm can follow them.
    """
    unmerged = unmerged_tokens / rules.stop.tokens if rules.stop.tokens else 0.0
    last_merges = SCRIPT_SETTLING_MERGES * rules.sync.interval_steps * learners / total_steps(rules)
    share = min(SCRIPT_SETTLING_SHARE_MAX, max(SCRIPT_SETTLING_SHARE, last_merges))
    return rules.script is not None and progress + unmerged >= 1 - share


def script_first_beta(beta: float, learners: int) -> float:
    """Return Adam's first beta in a script run. The outer momentum takes its place, since both together overshoot."""
    return beta if learners == 1 else min(beta, max(0.0, 1 - learners / SCRIPT_GAIN_MAX))
