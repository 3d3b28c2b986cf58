"""What the supervisor of a peer without a group keeps across a restart, and when it starts no other process."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from geo_diloco.node.control.channel import send_request
from geo_diloco.node.processes.attempts import SINGLE_RUN_CRASHES
from geo_diloco.serving.crew import LEARNER_FOLDER
from tests.journeys.features import SingleRun
from tests.journeys.group import FinetuneRun
from tests.support.small_group import FIRST, base_of, with_machines
from tests.support.waiting import is_alive

pytestmark = pytest.mark.integration


@pytest.fixture
def run(tmp_path):
    with SingleRun(tmp_path) as made:
        made.serve()
        yield made


def test_a_pause_outlasts_a_crash_and_a_finished_run_ends_the_login(run):
    run.join("--at-login")
    run.wait_merges()
    run.command("ada", "pause")
    run.crash()
    run.wait(lambda: run.peer_state().state == "paused", "the pause")
    run.command("ada", "resume")
    run.wait_merges()
    assert run.login_entries()
    run.command("owner", "finish", run.founder)
    assert run.ended("ada") == 0
    assert not run.login_entries()
    assert not list(run.root.glob("ada-home/**/logins/*"))


def test_a_learner_that_is_killed_while_it_leaves_stays_away(run):
    run.join("--leave-within", "5m")
    run.wait_merges()
    run.processes["owner"].send_signal(signal.SIGSTOP)  # so the learner waits to hand in its work
    assert run.ask("ada", "leave", "--wait", 0)["state"] == "leaving"
    run.peer_of("ada").kill()
    assert run.ended("ada") == 128 + signal.SIGKILL
    assert "trying again" not in run.log("ada")


def test_an_error_with_a_code_is_not_tried_again(run):
    run.join("--max-memory", "1MB")
    assert run.ended("ada") == 2
    assert run.log("ada").count("GD-107") == 1


def test_crashes_without_progress_end_the_command(tmp_path, run):
    assert run.stop("owner") == 0
    run.begin("ada", "join", run.invite, "--no-train")
    for _ in range(SINGLE_RUN_CRASHES):
        peer = run.wait(lambda: run.peer_of("ada"), "a process")
        peer.kill()
        run.may_fail = {"ada"}
        run.wait(lambda peer=peer: not is_alive(peer), "its end")
    assert run.ended("ada") == 1
    assert run.log("ada").count("trying again in") == SINGLE_RUN_CRASHES - 1


@pytest.mark.paced
def test_finetune_starts_its_own_learner_again(tmp_path):
    with FinetuneRun(tmp_path, with_machines(1), base_of(FIRST)) as run:
        run.open()
        run.join(run.learners)
        run.reach_midway()
        socket = Path((run.folder / LEARNER_FOLDER / "lock").read_text())
        os.kill(send_request(socket, "state").pid, signal.SIGKILL)
        run.join(run.learners)
        run.finish()
    assert (tmp_path / "model/model.safetensors").exists()


def test_the_supervisor_loads_no_large_library():
    code = "import sys, geo_diloco.cli.join, geo_diloco.serving.supervised; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert not {"torch", "numpy", "hivemind", "transformers", "aiohttp"} & set(modules)
