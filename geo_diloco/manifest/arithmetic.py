"""Arithmetic whose result must be the same in every release."""

from __future__ import annotations

import operator
from collections.abc import Iterable
from functools import reduce


def sum_in_order(values: Iterable[float]) -> float:
    """Add from left to right, and round after each addition.

    The built-in `sum` compensates for rounding since Python 3.12. The token streams of stored mixtures depend on
    the last bit of their weights' sum, which was first computed with Python 3.11.
    """
    return reduce(operator.add, values, 0)
