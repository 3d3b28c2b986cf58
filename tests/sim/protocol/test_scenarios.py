"""Every row of the failure table is a scenario with the outcome that the table states."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.protocol.run import Violation
from benchmarks.protocol.scenarios import Scenario, play, scenarios

ALL = scenarios()
PLAYED = [scenario for scenario in ALL.values() if scenario.plan is not None]
LARGE = {"a-thousand-learners"}
QUICK = {"learner-killed", "learner-slow", "volunteers-killed", "founder-returns", "everybody-leaves", "reformed"}


def marks_of(name):
    if name in QUICK:
        return []
    return [pytest.mark.weekly] if name in LARGE else [pytest.mark.slow]


@pytest.mark.parametrize("scenario", [pytest.param(each, id=each.name, marks=marks_of(each.name)) for each in PLAYED])
def test_a_scenario_meets_its_expected_bounds(scenario: Scenario) -> None:
    play(scenario, seed=0)


def test_a_scenario_without_a_plan_names_an_existing_test() -> None:
    tests = [scenario.test for scenario in ALL.values() if scenario.plan is None]
    assert tests and all((Path(__file__).parents[3] / test).is_file() for test in tests)


def test_an_unmet_bound_raises_a_violation_that_names_it() -> None:
    killed = ALL["learner-killed"]
    assert killed.expected is not None
    eager = replace(killed, expected=replace(killed.expected, commits=10_000))
    with pytest.raises(Violation, match=r"learner-killed: \d+ commits, expected 10000 or more"):
        play(eager, seed=0)
