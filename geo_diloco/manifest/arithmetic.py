"""Arithmetic whose result must be the same in every release."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from contextvars import ContextVar
from functools import reduce

COMPENSATES = ContextVar("COMPENSATES", default=False)
"""Set only to replay the tape of a release before 0.15.0 that ran on Python 3.12 or newer."""


def sum_in_order(values: Iterable[float]) -> float:
    """Add from left to right, and round after each addition.

    The built-in `sum` compensates for rounding since Python 3.12. Token streams and tapes depend on the last bit of
    sums, and the releases before 0.15.0 were made for Python 3.11.
    """
    if COMPENSATES.get():
        return sum(values)
    return reduce(operator.add, values, 0)
