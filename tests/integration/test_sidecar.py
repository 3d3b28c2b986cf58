"""A learner that can be reached brings a standby: it can take over the run, and never outlives its learner."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support.elected_run import ElectedRun
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

REACHED = ("--announce", "127.0.0.1", "--port", "0")


class AccompaniedRun(ElectedRun):
    """Learner 1 is accompanied, and there are no other standbys."""

    def __init__(self, root: Path, *, num_commits: int) -> None:
        super().__init__(root, num_commits=num_commits)
        self.companion = self.learner_dir(1) / "standby"

    def folders(self) -> list[Path]:
        return [self.root / "founder", self.companion]

    def below(self) -> list[psutil.Process]:
        """Every process that learner 1 has started: its own peer, the standby, and both p2pd."""
        return psutil.Process(self.learners[1].pid).children(recursive=True)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[AccompaniedRun]:
    made = AccompaniedRun(tmp_path, num_commits=10_000)  # until it is ended
    yield made
    made.close()


def is_gone(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_it_is_a_peer_like_any_and_is_gone_when_its_learner_is_killed(run: AccompaniedRun) -> None:
    run.start_founder()
    run.start_learner(1, *REACHED)
    run.wait(lambda: run.status_of(run.companion).get("role") == "follower", "the standby's own status")
    run.wait(lambda: run.status_of(run.companion).get("commits", -1) >= 2, "the standby to follow the run")
    log, line = run.root / "learner-1.log", "standby: beside this learner a standby can take over, at 127.0.0.1"
    assert run.wait(lambda: log.read_text().count(line), "the learner to report its standby") == 1
    below = run.below()
    assert len(below) >= 4
    run.learners[1].kill()
    run.learners[1].wait()
    wait_until(lambda: all(map(is_gone, below)), "the learner's child processes to end")
