"""Selecting and commanding local peers over real sockets."""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import RunDirError, SlowError, UserError
from geo_diloco.learner.lifecycle.deadline import plan_leave
from geo_diloco.node.control.channel import sockets_of
from geo_diloco.node.control.commands import send_command
from geo_diloco.node.control.supervisor import PeerSupervisor
from geo_diloco.node.folder.rundir import RunDir, hold
from tests.support.node.invites import INVITE

Start = Callable[..., PeerSupervisor]


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ("long ü" * 30)))
    monkeypatch.chdir(tmp_path)

    def start(folder: str, role: str = "learner", run: str = "2" * 40) -> PeerSupervisor:
        supervisor, held = PeerSupervisor(role), hold(Path(folder))
        supervisor.start(run, held, PeerConfig(), EventLog())
        stack.callback(supervisor.close)
        stack.callback(held.release)
        return supervisor

    with ExitStack() as stack:
        yield start


def test_ctrl_c_grants_the_time_of_leave_within_but_sets_no_deadline(tmp_path: Path) -> None:
    supervisor = PeerSupervisor("learner")
    with closing(supervisor):
        supervisor.start("2" * 40, RunDir(tmp_path), PeerConfig(leave_within=30), EventLog())
        control = supervisor.control
        control.activity = "training"
        supervisor.leave("SIGINT")
    plan = plan_leave(control.seconds_left(), save_s=100.0, granted_s=control.hand_in_s)
    assert plan.saves and plan.upload_s == 26


def test_several_peers_need_a_folder_or_an_invite(start: Start) -> None:
    first, second = start("a", run=INVITE.run), start("b")
    with pytest.raises(UserError, match="2 peers are running"):
        send_command("leave", None, wait_s=0)
    send_command("pause", INVITE.to_string(), wait_s=0)
    send_command("leave", "b", wait_s=0)
    assert first.control.pause_reasons and not first.control.leave_reason
    assert second.control.leave_reason and not second.control.pause_reasons


def test_a_sidecar_is_not_a_second_peer_and_cannot_pause(start: Start) -> None:
    start("a")
    start("a/standby", "standby")
    assert send_command("leave", None, wait_s=0).role == "learner"
    with pytest.raises(UserError, match="does not train"):
        send_command("pause", "a/standby", wait_s=0)


def test_a_folder_works_from_another_environment_but_its_copy_does_not(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start("a")
    shutil.copytree("a", "copy")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    assert send_command("pause", "a", wait_s=0).pause_reasons
    with pytest.raises(RunDirError, match="no peer running in copy"):
        send_command("leave", "copy", wait_s=0)


def test_only_the_same_user_has_access(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    start("a")
    assert sockets_of()[0].parent.stat().st_mode & 0o077 == 0
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(RunDirError, match="another user"):
        send_command("leave", "a", wait_s=0)


def test_a_dead_peers_socket_is_ignored_and_removed(start: Start) -> None:
    start("a")
    (path,) = sockets_of()
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind("dead")
    os.replace("dead", path)
    with pytest.raises(RunDirError, match="no peer running"):
        send_command("pause", None, wait_s=0)
    start("b")
    assert not path.exists()


def test_pause_waits_for_the_step_and_resume_keeps_other_reasons(start: Start) -> None:
    control = start("a").control
    control.activity = "training"
    with pytest.raises(SlowError, match="still pausing"):
        send_command("pause", None, wait_s=0.01)
    control.activity = "paused"
    control.pause("battery")
    assert send_command("resume", None, wait_s=60).pause_reasons == ["battery"]


def test_the_commands_load_no_heavy_library(start: Start, repository: Path) -> None:
    start("a")
    command = [sys.executable, "-X", "importtime", "-m", "geo_diloco", "pause"]
    ran = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=True)
    assert "is starting and will pause" in ran.stdout
    assert not {"torch", "numpy", "aiohttp", "hivemind"} & set(ran.stderr.split())
