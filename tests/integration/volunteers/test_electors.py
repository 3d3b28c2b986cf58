"""Runs with default flags and election settings survive their volunteers. Each peer has its own host name."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from geo_diloco.node import replay
from geo_diloco.protocol.messages import Commit, Reform
from tests.support.elected_run import SmallRun, told_in
from tests.support.forks import PYTHON
from tests.support.process_run import Run
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.paced]

ON_HOST = """
import runpy, socket, sys
name = sys.argv[1]
socket.gethostname = lambda: name
del sys.argv[1:5]
runpy.run_module("geo_diloco", run_name="__main__")
"""


class VolunteerRun(SmallRun):
    def __init__(self, root: Path) -> None:
        Run.__init__(self, root, num_commits=1_000_000)
        self.standbys = {}

    def launcher(self, name: str) -> tuple[str, ...]:
        return (PYTHON, "-c", ON_HOST, name)

    def join(self, *numbers: int) -> None:
        """Start learners, and wait until the work of each is in a durable commit."""
        for number in numbers:
            flags = ("--run-dir", str(self.learner_dir(number)), "--pace", "100")
            self.learners[number] = self._start(f"learner-{number}", "join", self._ready["invite"], *flags)
        self.wait(lambda: self._num_merged() == len(self.learners), "the new learners' work to be merged")

    def _num_merged(self) -> int:
        folder, status = self.syncer()
        commits = [each for each in self.entries_of(folder) if isinstance(each, Commit)] if folder else []
        return len({one.peer for each in commits if each.header.seq <= status["seq"] for one in each.participants})

    def wait_electors(self, count: int) -> None:
        def is_durable() -> bool:
            election = self.syncer()[1].get("election")
            seats = [each["here"] for each in election["electors"]] if election else []
            return seats == [True] * count and election["durable_seq"] == election["head_seq"]

        self.wait(is_durable, f"{count} electors")

    def stop_learners(self, how: signal.Signals) -> None:
        running = [each for each in self.learners.values() if each.poll() is None]
        for process in running:
            process.send_signal(how)
        for process in running:
            process.wait(LIMIT_S)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[VolunteerRun]:
    made = VolunteerRun(tmp_path)
    try:
        made.start_founder()
        yield made
    finally:
        made.close()


def test_commits_resume_after_every_volunteer_has_left(run: VolunteerRun) -> None:
    """The simulator's scenarios `volunteers-*` cover volunteers that are killed, and a founder without a standby."""
    run.start_standby(1)
    run.join(1, 2)
    run.wait_electors(3)
    run.stop_learners(signal.SIGINT)
    run.join(3)
    assert any("which is leaving" in line for line in told_in(run.root / "founder"))
    assert not any(isinstance(entry, Reform) for entry in run.entries())


def test_a_standby_and_one_learner_fail_over_and_the_run_then_needs_neither(run: VolunteerRun) -> None:
    run.start_standby(1)
    run.join(1)
    run.wait_electors(3)
    run.founder.kill()
    run.founder.wait()
    run.wait_electors(1)
    before = run.commits()
    run.wait(lambda: run.commits() > before, "a commit by the standby")
    run.stop_learners(signal.SIGKILL)

    run.start_founder()
    run.wait(lambda: bool(run.status_of(run.standby_dir(1))["election"]["standbys"]), "the founder to be dialled")
    run.standbys[1].send_signal(signal.SIGINT)  # the only elector, without a tie-breaker
    run.standbys[1].wait(LIMIT_S)
    assert any("the run continues without this peer" in line for line in told_in(run.standby_dir(1)))
    run.join(2)
    assert replay(run.standby_dir(1) / "tape.jsonl").divergence is None
