"""The memory limits, measured by `benchmarks.parts memory`."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.benchmark, pytest.mark.timeout(3600)]


def bench(options: str) -> Any:
    command = [sys.executable, "-m", "benchmarks.parts", "memory", "--json", *options.split()]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout.splitlines()[-1])


def test_no_role_grows_in_memory_over_500_commits() -> None:
    """A standby builds its model for evaluation after a minute. At this pace, that is within the warm-up."""
    result = bench("--size 10M --commits 500 --learners 1 --all-roles --simulated --pace-ms 700")
    for role in ("syncer", "standby", "follower", "learner1"):
        assert result[f"{role}_growth_mb"] < 4 * result["parameters"] / 1e6, role


def test_a_135m_model_stays_within_the_memory_limits() -> None:
    result = bench("--size 135M")
    assert result["syncer_peak_gb"] <= 2.8
    assert result["learner_bytes_per_param"] <= 8
    assert result["heldout_final"] < result["heldout_first"]
