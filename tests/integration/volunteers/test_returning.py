"""A learner that has missed many merges fetches the state, and takes no steps until it has that."""

from __future__ import annotations

import json
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.node import Founder, replay
from geo_diloco.node.handlers.catchup import BASE_BYTES
from geo_diloco.node.services.snapshots import AGE_S_MAX
from geo_diloco.protocol.events import Adopted, BaseLoaded, Event, FragmentReplaced, Paused, StepDone
from geo_diloco.protocol.messages import Commit, Participant
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape.record import read_tape
from tests.support.peers import Peers, signal_group
from tests.support.threaded_peers import tiny_manifest
from tests.support.tiny_language import TINY_MODEL
from tests.support.without_dht import without_dht  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(600)]

NUM_FRAGMENTS = 2


class Run:
    """A founder, and a learner on a thin link that comes and goes. Another learner trains only while it is away."""

    def __init__(self, peers: Peers) -> None:
        self.peers = peers
        self.invite = peers.found()
        self.folder = peers.root / "away"
        self.join()
        peers.wait(self.commits, "the first commit")
        self.peer = self.commits()[0].participants[0].peer
        self.wait_merged()

    def join(self) -> None:
        self.peers.learner("away", self.invite, "--max-down", "320kbit", "--save-every-s", 3600)

    def commits(self) -> list[Commit]:
        return [each for each in read_entries(self.peers.root / "founder/chain.jsonl") if isinstance(each, Commit)]

    def own_work(self) -> list[Participant]:
        return [each for commit in self.commits() for each in commit.participants if each.peer == self.peer]

    def wait_merged(self) -> None:
        wanted = len(self.own_work()) + 2 * NUM_FRAGMENTS
        self.peers.wait(lambda: len(self.own_work()) >= wanted, "the learner's work to be merged")

    def miss_many(self) -> list[Commit]:
        """Return new commits, whose updates weigh twice the state and a base."""
        first = len(self.commits())
        found = read_entries(self.peers.root / "founder/chain.jsonl")[0]
        wanted = 2 * (4 * sum(found.num_elements) + BASE_BYTES)
        self.peers.learner("other", self.invite, "--no-elector", "--pace", 20)
        self.peers.wait(lambda: sum(each.update.size for each in self.commits()[first:]) > wanted, "many updates")
        self.peers.stop("other", signal.SIGKILL)
        return self.commits()[first:]

    def leave(self) -> list[Event]:
        """Stop the learner, and return the events of its last process."""
        assert self.peers.stop("away", signal.SIGINT) == 0
        assert replay(self.folder / "tape.jsonl").divergence is None
        return [each.event for each in list(read_tape(self.folder / "tape.jsonl"))[-1].events]

    def num_fetched(self, commits: list[Commit]) -> int:
        return sum((self.folder / "blobs" / each.update.digest).exists() for each in commits)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    manifest = replace(tiny_manifest(), model=replace(TINY_MODEL, factory_arguments={"width": 32}))
    Founder(manifest, PeerConfig(run_dir=tmp_path / "founder", port=0)).close()
    with Peers(tmp_path) as peers:
        yield Run(peers)


def only(events: list[Event], *kinds: type) -> list[type]:
    return [type(each) for each in events if isinstance(each, kinds)]


@pytest.mark.parametrize(("how", "has_new_term"), [(signal.SIGINT, False), (signal.SIGKILL, True)])
def test_a_restarted_learner_fetches_the_state_before_its_first_step(run: Run, how: int, has_new_term: bool) -> None:
    run.peers.stop("away", how)
    if has_new_term:
        run.peers.stop("founder")
        run.peers.found()
    missed = run.miss_many()
    run.join()
    run.wait_merged()
    events = run.leave()
    assert run.num_fetched(missed) <= NUM_FRAGMENTS
    before_first_step = events[: list(map(type, events)).index(StepDone)]
    assert only(before_first_step, BaseLoaded, FragmentReplaced) == [BaseLoaded, *[FragmentReplaced] * NUM_FRAGMENTS]
    assert len({each.fragment for each in before_first_step if isinstance(each, Adopted)}) == NUM_FRAGMENTS
    assert "kB to fetch; training waits" in run.peers.log("away")
    status = run.peers.status("founder")
    credited = next(each["tokens_merged"] for each in status["learners"] if each["peer"] == run.peer)
    counted = json.loads((run.folder / "summary.json").read_text())["tokens_merged"]
    assert counted == pytest.approx(credited, abs=len(run.own_work()))  # the run rounds down in each commit


def test_a_learner_that_was_asleep_pauses_and_fetches_the_state(run: Run) -> None:
    signal_group(run.peers.processes["away"], signal.SIGSTOP)
    missed = run.miss_many()
    time.sleep(AGE_S_MAX)  # until then, the founder may hand out a snapshot that lacks many of those commits
    signal_group(run.peers.processes["away"], signal.SIGCONT)
    run.peers.wait(lambda: "pause: resumed" in run.peers.log("away"), "the learner to catch up")
    run.wait_merged()
    events = run.leave()
    assert run.num_fetched(missed) <= 2 * NUM_FRAGMENTS < len(missed) / 2
    assert only(events, Paused, FragmentReplaced)[-1] is FragmentReplaced
    assert "kB to fetch; training waits" in run.peers.log("away")


def test_a_short_absence_needs_no_state(run: Run) -> None:
    run.peers.stop("away", signal.SIGINT)
    run.join()
    run.wait_merged()
    assert only(run.leave(), BaseLoaded, FragmentReplaced, Paused) == []
