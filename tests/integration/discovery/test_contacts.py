"""With all bootstraps gone, known peers and the founder rejoin, and a new peer joins through a contact."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from geo_diloco.node import amend, fetch_status
from geo_diloco.protocol.messages import Commit, Participant
from geo_diloco.runtime.discovery.contacts import read_contacts
from geo_diloco.runtime.net.client import fetch_contacts, make_session
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin.locate import visited_directory
from tests.support.process_run import LIMIT_S, Run, check_agreement, check_nothing_left

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow]


class BootstrappedRun(Run):
    """A run whose invite names only a bootstrap."""

    def start_bootstrap(self) -> None:
        flags = ["--port", "0", "--json", "--state-dir", str(self.root / "bootstrap")]
        self.bootstrap = self._start("bootstrap", "bootstrap", *flags)
        self.wait(lambda: self.log_of("bootstrap").startswith("{"), "the bootstrap")
        self.maddrs = tuple(json.loads(self.log_of("bootstrap").splitlines()[0])["maddrs"])

    @property
    def invite(self) -> Invite:
        return Invite(run=self._ready["run"], bootstraps=self.maddrs)

    @property
    def address(self) -> str:
        return str(self._ready["http"])

    def join(self, number: int, *more: str, machine: str = "") -> None:
        """Start a learner. `machine` names a fresh state folder that has no contacts of the run."""
        flags = ["--run-dir", str(self.learner_dir(number)), "--threads", "1", "--device", "cpu", "--save-every-s", "1"]
        flags += ["--pace", "100"]
        environment = os.environ | ({"XDG_STATE_HOME": str(self.root / machine)} if machine else {})
        arguments = ("join", self.invite.to_string(), *flags, *more)
        self.learners[number] = self.peers.start(f"learner-{number}", *arguments, environment=environment)

    def log_of(self, name: str) -> str:
        path = self.root / f"{name}.log"
        return path.read_text() if path.exists() else ""

    def commits(self) -> list[Commit]:
        return [entry for entry in self.entries() if isinstance(entry, Commit)]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[BootstrappedRun]:
    made = BootstrappedRun(tmp_path, num_commits=10_000)
    yield made
    made.close()


async def num_in_the_directory(run: BootstrappedRun) -> int:
    """Count the run's records, joining the DHT through the founder's own node."""
    session = make_session()
    try:
        known = await fetch_contacts(session, f"http://{run.address}")
    finally:
        await session.close()
    async with visited_directory(run.invite, known, lambda status: None) as directory:
        return len(await directory.find(run.invite.run))


def test_peers_rejoin_through_remembered_or_given_contacts_when_no_bootstrap_is_left(
    run: BootstrappedRun,
) -> None:
    run.start_bootstrap()
    run.start_founder("--bootstrap", run.maddrs[0])
    run.join(1)
    run.wait(lambda: run.status()["commits"] >= 2, "the first commits")
    remembered = run.learner_dir(1) / "contacts.json"
    run.wait(lambda: run.address in read_contacts(remembered).addresses, "the learner to remember the founder")
    assert run.status()["bootstraps"] == {"count": 1, "silent_since": None}
    for process in (run.bootstrap, run.learners[1]):
        process.kill()
        process.wait()
    before = run.status()["commits"]

    run.join(1)
    run.wait(
        lambda: f"joining through {run.address}, known from an earlier time" in run.log_of("learner-1"),
        "the remembered contact",
    )
    run.join(2, machine="elsewhere")
    run.wait(lambda: "--contact HOST:PORT names one" in run.log_of("learner-2"), "the reason why it waits")
    run.learners[2].kill()
    run.learners[2].wait()
    run.join(2, "--contact", run.address, machine="elsewhere")
    run.wait(lambda: f"joining through {run.address}, given by --contact" in run.log_of("learner-2"), "the contact")
    run.wait(lambda: len({each.peer for each in participants_since(run, before)}) == 2, "work of both")
    run.wait(lambda: asyncio.run(num_in_the_directory(run)) == 1, "the founder alone in the directory")

    run.wait(lambda: run.status()["bootstraps"]["silent_since"] is not None, "the founder to notice")
    assert run.log_of("founder").count("direct links stay up, new peers need a contact") == 1
    run.founder.kill()
    run.founder.wait()
    run.start_founder()
    before = run.status()["commits"]
    run.wait(
        lambda: len({each.peer for each in participants_since(run, before)}) == 2, "work of both for its next term"
    )
    assert fetch_status(run.invite)["role"] == "syncer", "by what is remembered on this machine"
    amend(str(run.root / "founder"), [f"commits={run.status()['commits'] + 4}"])
    run.wait_ended()
    assert [learner.returncode for learner in run.learners.values()] == [0, 0]
    run.founder.terminate()
    assert run.founder.wait(LIMIT_S) == 0
    check_agreement(run)
    check_nothing_left(run)


def participants_since(run: BootstrappedRun, number: int) -> list[Participant]:
    return [participant for commit in run.commits()[number:] for participant in commit.participants]
