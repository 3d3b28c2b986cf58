"""Which tests are slow, which of those .ci/run takes, and which cases are left to the weekly job."""

from pathlib import Path

import pytest

SLOW_PATHS = (
    "tests/integration/",
    "tests/sim/goodput/",
    "tests/sim/train/",
    *(f"tests/sim/protocol/test_{name}.py" for name in ("closing", "collectors", "hard_runs", "pacing", "planning")),
    "tests/unit/bench/",
    "tests/unit/cli/demo/",
    "tests/unit/cli/simulate/",
)
"""All tests here are slow, apart from those in `QUICK_PATHS` that have no such mark."""
QUICK_PATHS = ("tests/integration/test_stored_",)
SIMULATIONS = "tests/sim/"
"""Every slow test here gets the mark `ci` without being listed, unless it is `costly` or `weekly`."""
_LINES = (Path(__file__).parent.parent / "ci.txt").read_text("utf-8").splitlines()
CI_TESTS = frozenset(line for line in _LINES if line and not line.startswith("#"))
"""The slow functions and cases that get the mark `ci`."""
CI_MATCHES = pytest.StashKey[set[str]]()
"""The lines of that list which have selected a test."""
WEEKLY_CASES = pytest.StashKey[dict[str, list[bool]]]()
"""For each collected test function that is no benchmark, whether each of its cases is weekly."""


def weekly(*values):
    """Return parameters that only the weekly job runs. A tuple holds the arguments of one case."""
    cases = (each if isinstance(each, tuple) else (each,) for each in values)
    return [pytest.param(*each, marks=pytest.mark.weekly) for each in cases]
