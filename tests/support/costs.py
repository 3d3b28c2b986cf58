"""Record each test's processor time, with that of the processes which it has waited for.

`--durations` then lists it beside the elapsed times, which also depend on what else was running.
"""

import os
from collections import Counter
from pathlib import Path

import pytest

LOG_VARIABLE = "TEST_LOG"
"""Names a file that gets a line as each test ends: its processor seconds, its elapsed seconds and its name."""


def _processor_seconds():
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


class Meter:
    """Runs where the tests do."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_logstart(self):
        self._began = _processor_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.processor_seconds = _processor_seconds() - self._began
        return report


class Recorder:
    """Runs where the reports of all workers arrive."""

    def __init__(self):
        self._costs = Counter()
        self._elapsed = Counter()

    def pytest_runtest_logreport(self, report):
        name = report.nodeid
        self._elapsed[name] += report.duration
        if report.when != "teardown":
            return
        self._costs[name] = report.processor_seconds
        if log := os.environ.get(LOG_VARIABLE):
            with Path(log).open("a", encoding="utf-8") as file:
                file.write(f"{self._costs[name]:.2f}\t{self._elapsed[name]:.2f}\t{name}\n")

    def pytest_terminal_summary(self, terminalreporter, config):
        if config.option.durations is None:
            return
        terminalreporter.section(f"most processor time, of {self._costs.total():.0f} s")
        for name, seconds in self._costs.most_common(config.option.durations or None):
            terminalreporter.line(f"{seconds:.2f}s {name}")
