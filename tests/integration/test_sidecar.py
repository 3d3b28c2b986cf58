"""A learner that can be reached brings a standby: it can take over the run, and never outlives its learner."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.tools.admin.access.revocation import revoke
from geo_diloco.tools.admin.handover import hand_over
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


@pytest.mark.slow
def test_it_goes_by_its_learners_id(run: AccompaniedRun) -> None:
    founder = run.root / "founder"
    run.start_founder()
    run.start_learner(1, *REACHED)
    standby = run.wait_status_of(run.companion)["peer"]

    def status_with_both() -> dict | None:
        status = run.status()
        ready = [each["peer"] for each in status.get("election", {}).get("standbys") or ()]
        return status if standby in ready and status["learners"] else None

    status = run.wait(status_with_both, "the standby to be ready")
    learner = status["learners"][0]["peer"]
    text = status_text(status)
    assert f"({learner[:8]})" in text and standby[:8] not in text

    assert "serves" in hand_over(founder, to=learner[:8])
    assert run.wait_syncer()[0] == run.companion
    assert revoke(founder, learner[:8])["peers"] == sorted([learner, standby])
