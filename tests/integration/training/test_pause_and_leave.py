"""Pause, resume, leave and SIGTERM with real processes, started as the systemd and Slurm examples start them."""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.control.channel import send_request, sockets_of
from tests.support.commands import CLI
from tests.support.peers import Peers
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.paced]


class Machine(Peers):
    """One user's processes, in the current folder."""

    def command(self, *arguments: str) -> dict[str, Any]:
        return json.loads(subprocess.check_output([*CLI, *arguments, "--json"], timeout=LIMIT_S))

    def wait_merged(self, above: int) -> None:
        def merged() -> bool:
            assert self.processes["learner"].poll() is None, self.log("learner")
            return any((peer := send_request(path, "state")) and peer.tokens_merged > above for path in sockets_of())

        wait_until(merged, "merged work")


@pytest.fixture
def machine(tmp_path: Path, repository: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    programs = tmp_path / ".local/bin"
    programs.mkdir(parents=True)
    for name, line in {"geo-diloco": f'exec "{sys.executable}" -m geo_diloco', "scontrol": "echo scontrol"}.items():
        (programs / name).write_text(f'#!/bin/sh\n{line} "$@"\n')
        (programs / name).chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
    for name, value in {"PYTHONPATH": repository, "XDG_STATE_HOME": tmp_path, "SLURM_JOB_ID": 7}.items():
        monkeypatch.setenv(name, str(value))
    model = ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 32})
    sync = SyncSpec(num_fragments=2, interval_steps=6, carry_cap=1e6)  # the default cap may drop tokens
    manifest = RunManifest(model=model, sync=sync)
    Path("run.toml").write_text(toml_from_manifest(manifest))
    with Machine(tmp_path) as made:
        made.start("founder", "start", "run.toml", "--port", 0, "--run-dir", "founder")
        made.wait(Path("founder/invite.txt").exists, "the invite")
        yield made


def contributed(machine: Machine) -> tuple[int, int]:
    """Return the merged and trained tokens that the learner printed at exit."""
    log = machine.log("learner")
    match = re.search(r"contributed in total: (\d+) tokens merged .* (\d+) trained", log.replace(",", ""))
    assert match and "leave: saved in" in log and "Traceback" not in log, log
    return int(match[1]), int(match[2])


@pytest.mark.slow
def test_pause_resume_and_leave(machine: Machine) -> None:
    invite = Path("founder/invite.txt").read_text().strip()
    flags = ("--run-dir", "my peer", "--pace", "30", "--leave-within", "5m")
    learner = machine.start("learner", "join", invite, *flags)
    machine.wait_merged(0)
    assert machine.command("pause")["state"] == "paused"
    paused = machine.command("pause", "my peer")
    assert machine.command("pause", invite)["steps"] == paused["steps"]
    assert machine.command("resume")["state"] == "training"
    machine.wait_merged(paused["tokens_trained"])
    assert machine.command("leave", "my peer")["state"] == "left"
    assert learner.wait(LIMIT_S) == 0
    merged, trained = contributed(machine)
    assert merged == trained
    assert "until `geo-diloco resume`" in machine.log("learner")
    assert machine.command("leave")["role"] == "founder"
    assert machine.ended("founder") == 0
    assert not sockets_of()


@pytest.mark.slow
def test_a_slurm_job_requeues_resumes_and_hands_in_on_sigterm(machine: Machine, repository: Path) -> None:
    script = ("bash", str(repository / "examples/slurm/join.sbatch"), "founder/invite.txt", "--pace", "30")
    job = machine.launch("learner", *script)
    machine.wait_merged(0)
    machine.command("pause")  # must not outlive the process
    job.send_signal(signal.SIGUSR1)
    assert job.wait(LIMIT_S) == 0
    assert machine.log("learner").endswith("scontrol requeue 7\n")
    _, before = contributed(machine)
    job = machine.launch("learner", *script)
    machine.wait_merged(before)
    for process in (job, *psutil.Process(job.pid).children(recursive=True)):  # as in a preemption
        with suppress(psutil.NoSuchProcess):
            process.terminate()
    assert job.wait(LIMIT_S) == 0
    merged, trained = contributed(machine)
    assert merged == trained > before
    log = machine.log("learner")
    assert " 0 steps were lost" in log and "scontrol" not in log


@pytest.mark.slow
def test_the_systemd_command_runs_at_low_priority(machine: Machine, repository: Path) -> None:
    unit = (repository / "examples/systemd/geo-diloco.service").read_text()
    line = unit.partition("ExecStart=")[2].splitlines()[0]
    command = ["INVITE=" + Path("founder/invite.txt").read_text(), *line.replace("%h", ".").split()]
    settings = ("GEO_DILOCO_PAUSE_ON_BATTERY=false", "GEO_DILOCO_DEVICE=cpu", "GEO_DILOCO_MAX_DISK=1GB")
    learner = machine.launch("learner", "env", *settings, *command)
    machine.wait_merged(0)
    main, priorities = machine.peer_of("learner"), set()  # its idle supervisor must stay quick to pass a signal on
    for process in (main, *main.children(recursive=True)):
        for thread in process.threads():
            with suppress(psutil.NoSuchProcess):
                task = psutil.Process(thread.id)
                priorities.add((task.nice(), task.ionice().value))
    assert priorities == {(19, 7)}
    learner.terminate()
    assert learner.wait(LIMIT_S) == 0
    assert contributed(machine)[0] > 0
    assert "--max-disk 1GB --leave-within 30s --no-pause-on-battery" in machine.log("learner")
