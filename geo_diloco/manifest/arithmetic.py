"""Arithmetic whose result must be the same in every release."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from functools import reduce

type Sum = Callable[[Iterable[float]], float]


def sum_in_order(values: Iterable[float]) -> float:
    """Add from left to right, and round after each addition.

    The built-in `sum` compensates for rounding since Python 3.12. Token streams and tapes depend on the last bit of
    sums, and the releases before 0.15.0 were made for Python 3.11.
    """
    return reduce(operator.add, values, 0)
