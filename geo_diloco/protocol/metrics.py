"""Bound the metrics that learners report, and judge a run by the history of the selected one.

The chain and the snapshot archive hold the selected metric as a *cost*, which is lower if the model is better.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from math import sqrt
from statistics import fmean, median
from typing import Literal, NamedTuple

from geo_diloco.manifest import ScriptSpec

METRICS_MAX = 64
NAME_CHARACTERS_MAX = 100
VALUE_MAX = 1e30
WINDOW_MIN = 3
WINDOW_MAX = 8
"""A trend compares the means of windows of this many costs. They grow with the history."""
COLLAPSE_ERRORS = 8.0
COLLAPSE_SHARE = 0.2
"""A collapse exceeds this many standard errors, and this share of both the best level and the gain up to it."""
FEW_CHANGES = 9
IMPROVEMENT_ERRORS = 2.0

IDLE_EXPERTS = "idle_experts"
"""The metric with the fraction of a model's experts that get less than `IDLE_SHARE` of an even share of the tokens."""
IDLE_SHARE = 0.1


class MetricValue(NamedTuple):
    name: str
    value: float


class CostTrend(NamedTuple):
    state: Literal["improving", "flat", "rising"]
    before: float
    after: float


def selected_metric(script: ScriptSpec | None) -> str:
    """Return the name of the metric by which the run is judged, or "" if it has none."""
    return "" if script is None else script.maximize or script.minimize


def signed(script: ScriptSpec | None, value: float) -> float:
    """Convert a value of the selected metric to its cost, or a cost back to the value."""
    return 0.0 - value if script is not None and script.maximize else value


def is_admissible(metric: MetricValue, selected: str) -> bool:
    is_short = len(metric.name) <= NAME_CHARACTERS_MAX or metric.name == selected
    return bool(metric.name) and is_short and metric.name.isprintable() and abs(metric.value) <= VALUE_MAX


def update_metrics(table: dict[str, float], metrics: Iterable[MetricValue], selected: str) -> None:
    """Enter the admissible metrics while the table has room. One place is reserved for the selected metric."""
    for metric in metrics:
        has_room = len(table) - (selected in table) < METRICS_MAX - 1
        if (has_room or metric.name in table or metric.name == selected) and is_admissible(metric, selected):
            table[metric.name] = metric.value


def merged_cost(records: Sequence[tuple[int, float]], commits: int, sweep: int) -> float | None:
    """Return the cost of Theta after `commits`, if a recent record describes it. `records` are (commits, cost).

    Learners measure their replicas, whose work reaches Theta over the next `sweep` commits. By then Theta also has
    some later work, so it gets the highest cost since that record.
    """
    merged = [at for at, _ in records if sweep <= commits - at <= 2 * sweep]
    if not merged:
        return None
    return max(cost for at, cost in records if at >= merged[-1])


def cost_trend(costs: Sequence[float]) -> CostTrend | None:
    """Classify a noisy history, or return None if it is too short. Successive differences measure the noise."""
    if len(costs) < 2 * WINDOW_MIN:
        return None
    size = min(WINDOW_MAX, max(WINDOW_MIN, len(costs) // 6))
    levels = [fmean(costs[start : start + size]) for start in range(len(costs) - size + 1)]
    first = levels[0]
    best = min(levels)
    last = levels[-1]
    changes = sorted(abs(after - before) for before, after in pairwise(costs))
    changes[-1] /= 2  # the largest may be the collapse
    error = sqrt(fmean(each * each for each in changes) / (2 * size))
    caution = 1 + (FEW_CHANGES / len(changes)) ** 2  # a few differences can underestimate the noise
    lasting = min(last, median(costs[-size:]))  # one bad record is no collapse
    if lasting - best > max(COLLAPSE_ERRORS * caution * error, COLLAPSE_SHARE * max(abs(best), first - best)):
        return CostTrend("rising", best, last)
    return CostTrend("improving" if first - last > IMPROVEMENT_ERRORS * error else "flat", first, last)
