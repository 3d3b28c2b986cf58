"""Leave further seeds and sizes of a test to the weekly job."""

import pytest

WEEKLY_CASES = pytest.StashKey[dict[str, list[bool]]]()
"""For each collected test function that is no benchmark, whether each of its cases is weekly."""


def weekly(*values):
    """Return parameters that only the weekly job runs. A tuple holds the arguments of one case."""
    cases = (each if isinstance(each, tuple) else (each,) for each in values)
    return [pytest.param(*each, marks=pytest.mark.weekly) for each in cases]
