"""Percentiles of measurements, and of the histograms in a peer's status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np


def percentile(values: Sequence[float], share: float, counts: Sequence[int] | None = None) -> float:
    """Return the nearest-rank percentile for a `share` between 0 and 1, or 0 if there are no values.

    It is a value that was measured. `statistics.quantiles` would interpolate, and takes no `counts`.
    """
    return float(np.quantile(values, share, method="inverted_cdf", weights=counts)) if values else 0.0


def quantile(counts: Mapping[float, int], share: float) -> float:
    """Return a histogram's `share` quantile in milliseconds, or 0 if the histogram is empty."""
    return percentile(list(counts), share, list(counts.values()))


def counts_between(before: Mapping[str, int], after: Mapping[str, int]) -> dict[float, int]:
    """Return the difference of two cumulative histograms, keyed by upper bound in milliseconds, in ascending order."""
    grown = {float(bound): number - before.get(bound, 0) for bound, number in after.items()}
    return {bound: grown[bound] for bound in sorted(grown) if grown[bound] > 0}
