"""Choose a chat run's sequence length from the lengths of its examples."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from geo_diloco.data.chat.packing import plan_rows

STEP = 32
"""Sequence lengths are rounded to a multiple of this."""
FILL_WANTED = 0.97
_TRIED_MAX = 2000


def choose_length(lengths: Sequence[int], *, least: int, most: int, packing: bool) -> int:
    """Return a length that holds 99% of the examples, or all of them if that takes at most twice as much.

    With `packing`, it is at least `least`, and grows up to fourfold until sequences hold little padding.
    """
    usual = int(np.quantile(lengths, 0.99, method="higher"))
    needed = max(lengths) if max(lengths) <= 2 * usual else usual
    first = min(most, -(-max(needed, least if packing else 1) // STEP) * STEP)
    if not packing:
        return first
    fills: dict[int, float] = {}
    for length in range(first, min(most, 4 * first) + 1, STEP):
        sample = [min(each, length) for each in lengths[:_TRIED_MAX]]
        rows = plan_rows(sample, length)
        if len(rows) < 8 and fills:  # a few rows say nothing, and would give few steps
            break
        fills[length] = sum(sample) / (len(rows) * length)
        if fills[length] >= FILL_WANTED:
            break
    return max(fills, key=lambda length: fills[length])
