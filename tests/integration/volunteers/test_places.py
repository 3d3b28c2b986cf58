"""The waiting list, a limited invite and a run that is made private, with takeovers."""

import json
import signal

import pytest

from geo_diloco.node import amend, hand_over
from geo_diloco.tools.admin.access.invites import access, create_invite, rotate_token
from tests.support.peers import Peers, signal_group
from tests.support.urls import open_url

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]

MANIFEST = """\
admission = "open"
model = { factory = "tests.support.tiny_language:tiny_language", factory_arguments = { width = 4 } }
data = { sequence_length = 16, batch_size = 2 }
sync = { interval_steps = 4, num_fragments = 2, overlap_steps = 1%s }
stop = { commits = 100000 }
evaluation = { every_seconds = 0, sequences = 2 }
election = { lease_seconds = 8.0, electors = 3, one_machine = true }
"""


@pytest.fixture
def peers(tmp_path):
    with Peers(tmp_path) as started:
        yield started


def found(peers, settings=""):
    """Start three servers, so that no learner is an elector, and return the learner invite."""
    (peers.root / "run.toml").write_text(MANIFEST % settings)
    invite = peers.found()
    peers.standby("standby", invite)
    peers.standby("spare", invite)
    peers.wait(lambda: len(status(peers).get("election", {}).get("roster", ())) == 3, "three electors")
    return (peers.root / "founder" / "invite-learner.txt").read_text().strip()


def status(peers):
    return peers.syncer()[1]


def says(peers, name, text):
    peers.wait(lambda: text in peers.log(name), f"{name} to say {text!r}")


def training(peers):
    return {each["host"].split()[0] for each in status(peers).get("learners", ()) if each["connected"]}


def learner(peers, name, invite, **options):
    peers.learner(name, invite, "--name", name, **options)


def copies(peers, key):
    files = [peers.root / name / "places.json" for name in ("founder", "standby", "spare")]
    return [len(json.loads(each.read_text())[key]) if each.exists() else 0 for each in files]


def test_a_full_run_keeps_its_waiting_list_through_a_takeover(peers):
    invite = found(peers, ", places = 1")
    learner(peers, "ann", invite)
    peers.wait_commits(2)
    learner(peers, "bob", invite)
    says(peers, "bob", "number 1 of 1 on the waiting list")
    learner(peers, "cat", invite)
    says(peers, "cat", "number 2 of 2 on the waiting list")
    assert (status(peers)["places"], status(peers)["num_waiting"]) == (1, 2)

    peers.wait(lambda: copies(peers, "waiting") == [2, 2, 2], "the standbys' copies")
    peers.stop("founder", signal.SIGKILL)
    peers.wait_commits(4)
    assert (training(peers), status(peers)["num_waiting"]) == ({"ann"}, 2)
    assert "the run is full" not in peers.log("ann")
    for name in ("bob", "cat"):
        assert not [each for each in (peers.root / name).rglob("*") if each.is_file() and "blobs" in each.parts]

    assert peers.stop("ann") == 0
    peers.wait(lambda: training(peers) == {"bob"}, "the first in line to train")
    says(peers, "cat", "number 1 of 1 on the waiting list. Its turn comes in about")
    contacts = [f"127.0.0.1:{peers.port(peers.syncer()[0])}"]
    amend(str(peers.root / "founder"), ["places=2"], contacts=contacts)
    peers.wait(lambda: training(peers) == {"bob", "cat"}, "the new place to be taken")

    for name in ("dan", "eve"):
        learner(peers, name, invite)
        says(peers, name, "on the waiting list")
    assert peers.stop("eve") == 0
    amend(str(peers.root / "founder"), [f"commits={status(peers)['commits'] + 10}"], contacts=contacts)
    assert peers.ended("dan") == 0
    assert "finished while this machine waited" in peers.log("dan")


def test_a_vanished_learner_loses_its_place_and_waits_when_it_returns(peers):
    invite = found(peers)
    learner(peers, "ann", invite)
    peers.wait_commits(2)
    assert not list(peers.root.glob("*/places.json"))
    amend(str(peers.root / "founder"), ["places=1"])
    learner(peers, "bob", invite)
    says(peers, "bob", "number 1 of 1 on the waiting list")
    signal_group(peers.processes["ann"], signal.SIGSTOP)
    peers.wait(lambda: training(peers) == {"bob"}, "the vanished learner's place to be taken")
    peers.wait_commits(12)
    signal_group(peers.processes["ann"], signal.SIGCONT)
    says(peers, "ann", "number 1 of 1 on the waiting list")
    assert peers.stop("bob") == 0
    peers.wait(lambda: training(peers) == {"ann"}, "the returner to get the place")
    peers.wait_commits(4)


def test_an_invite_for_one_machine_admits_no_second_after_a_takeover_or_a_restart(peers):
    found(peers)
    folder = peers.root / "founder"
    invite = create_invite(folder, name="lab", machines=1)["invite"]
    assert access(folder)["invites"][-1]["machines"] == 1
    learner(peers, "ann", invite)
    peers.wait_commits(2)
    assert peers.stop("ann") == 0
    peers.wait(lambda: copies(peers, "machines") == [1, 1, 1], "the standbys' copies")

    def assert_refused(name):
        learner(peers, name, invite)
        assert peers.ended(name) != 0
        assert "as many machines as it allows" in peers.log(name)

    hand_over(folder)
    assert peers.syncer()[0] != "founder"
    assert_refused("bob")
    assert not (peers.root / "bob" / "joined.json").exists()
    for name in ("founder", "standby", "spare"):
        peers.stop(name, signal.SIGKILL if name == "founder" else signal.SIGTERM)
    full = peers.found()
    peers.standby("standby", full)
    peers.standby("spare", full)
    peers.wait(lambda: peers.syncer()[0], "a syncer")
    assert_refused("bob")
    learner(peers, "ann", invite)
    peers.wait_commits(2)


def test_a_run_that_is_made_private_keeps_those_who_train_and_stays_private_after_a_takeover(peers):
    invite = found(peers)
    folder = peers.root / "founder"
    learner(peers, "ann", invite)
    peers.may_fail.add("late")
    peers.wait(lambda: training(peers) == {"ann"}, "the learner")
    peers.wait_commits(2)

    result = rotate_token(folder, keep_connected=True, private=True)
    assert (result["state"], len(result["dropped"])) == ("durable", 0)
    assert access(folder)["admission"] == "token"
    hand_over(folder)
    for name in ("founder", "standby", "spare"):
        with pytest.raises(OSError):  # refused, or the founder has left
            open_url(f"http://127.0.0.1:{peers.port(name)}/v1/status")
    learner(peers, "late", invite)
    assert peers.ended("late") != 0
    assert "rotated the token" in peers.log("late")
    learner(peers, "new", result["learner_invite"])

    def is_merging_both():
        shown = json.loads(peers.run("status", "status", result["learner_invite"], "--json"))
        return shown["term"] > 1 and any(each["participants"] == 2 for each in shown["rounds"])

    peers.wait(is_merging_both, "the kept learner and the new one")
