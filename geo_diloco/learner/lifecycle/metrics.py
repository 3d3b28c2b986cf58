"""Average the metrics that a script logs, so that at most one report a second leaves the training thread."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from numbers import Real

from torch import Tensor

from geo_diloco.errors import UserError
from geo_diloco.protocol.metrics import MetricValue, is_admissible, update_metrics

REPORT_EVERY_S = 1.0


class MetricBuffer:
    """Holds the mean of each metric since the last report."""

    def __init__(self, selected: str) -> None:
        self._selected = selected
        self._means: dict[str, float] = {}
        self._counts: Counter[str] = Counter()
        self._due_at = -math.inf

    def add(self, metrics: Mapping[str, object]) -> None:
        if not isinstance(metrics, Mapping):
            raise UserError(f'report_metrics takes a dict such as {{"reward": 0.5}}, not {metrics!r:.60}')
        for name, given in metrics.items():
            value = _number(given)
            if isinstance(name, str) and is_admissible(MetricValue(name, value), self._selected):
                mean = self._means.get(name, 0.0)
                mean += (value - mean) / (self._counts[name] + 1)
                update_metrics(self._means, [MetricValue(str(name), mean)], self._selected)
                if name in self._means:
                    self._counts[name] += 1

    def take(self, now: float, *, at_once: bool) -> tuple[MetricValue, ...]:
        """Remove and return the means, if a report is due."""
        if not self._means or not (at_once or now >= self._due_at):
            return ()
        metrics = tuple(map(MetricValue._make, self._means.items()))
        self._means.clear()
        self._counts.clear()
        self._due_at = now + REPORT_EVERY_S
        return metrics


def _number(value: object) -> float:
    """Return the value as a float, or NaN if it is not a single number."""
    if isinstance(value, Tensor) and value.numel() == 1:
        value = value.item()
    try:
        return float(value) if isinstance(value, Real) and not isinstance(value, bool) else math.nan
    except OverflowError:
        return math.nan
