"""A real syncer is told to leave during a merge that lasts until the test ends it."""

import signal
import time
from contextlib import ExitStack

import pytest

import geo_diloco
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.node.api.signals import DUPLICATE_S
from geo_diloco.protocol.election.state import LEAVE_SEAT_MS
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage.chain import read_entries
from tests.support.forks import PYTHON
from tests.support.node.backed_up import steps
from tests.support.peers import Peers
from tests.support.threaded_peers import ThreadedServer, tiny_manifest
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = pytest.mark.slow

SLOW_MERGE = """
import pathlib, time
from geo_diloco.__main__ import main
from geo_diloco.runtime.outer_state import OuterState

def merge(*args, real=OuterState.merge):
    pathlib.Path({root!r}, "merging").touch()
    while not pathlib.Path({root!r}, "go").exists():
        time.sleep(0.02)
    return real(*args)

OuterState.merge = merge
main()
"""


@pytest.fixture
def merging(tmp_path):
    """Return a function that starts a founder and a standby, and returns them once the founder is merging."""
    with ExitStack() as stack:

        def start(*flags, with_standby=True):
            (tmp_path / "run.toml").write_text(toml_from_manifest(tiny_manifest()))
            command = ["start", str(tmp_path / "run.toml"), "--port", "0", "--run-dir", str(tmp_path / "run"), *flags]
            program = PYTHON, "-c", SLOW_MERGE.format(root=str(tmp_path))
            founder = stack.enter_context(Peers(tmp_path)).launch("founder", *program, *command, "--no-port-mapping")
            wait_until((tmp_path / "run" / "invite.txt").exists, "the invite")
            invite, standby = (tmp_path / "run" / "invite.txt").read_text().strip(), None
            if with_standby:
                standby = stack.enter_context(ThreadedServer(tmp_path / "standby", invite))
                wait_until(lambda: standby.handle and standby.handle._node.core.election.dialled, "the standby")
            peer = stack.enter_context(geo_diloco.join(invite, run_dir=tmp_path / "learner", port_mapping=False))
            assert any((tmp_path / "merging").exists() for _ in steps(peer))
            return founder, standby

        yield start


def said(tmp_path):
    return (tmp_path / "founder.log").read_text()


def test_a_long_merge_is_committed_before_the_handover(tmp_path, merging):
    founder, standby = merging()
    founder.send_signal(signal.SIGINT)
    wait_until(lambda: "finishing the running merge" in said(tmp_path), "the wait")
    time.sleep(LEAVE_SEAT_MS / 1000 + 2)  # longer than every other wait of a leaving peer
    (tmp_path / "go").touch()
    assert founder.wait(LIMIT_S) == 0 and "giving up" not in said(tmp_path), said(tmp_path)
    assert any(isinstance(entry, Commit) for entry in read_entries(tmp_path / "run" / "chain.jsonl"))
    wait_until(lambda: standby.handle.serves, "the next term")


def test_a_second_ctrl_c_does_not_wait_for_the_merge(tmp_path, merging):
    founder, _ = merging(with_standby=False)
    founder.send_signal(signal.SIGINT)
    wait_until(lambda: "finishing the running merge" in said(tmp_path), "the wait")
    time.sleep(DUPLICATE_S)
    founder.send_signal(signal.SIGINT)
    assert founder.wait(LIMIT_S) == 130


def test_a_merge_is_given_up_within_the_notice_period(tmp_path, merging):
    founder, _ = merging("--leave-within", "12s", with_standby=False)
    founder.send_signal(signal.SIGTERM)
    founder.wait(LIMIT_S)
    assert "giving up the running merge" in said(tmp_path), said(tmp_path)
