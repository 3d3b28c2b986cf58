"""Fill the disks of a learner and a founder. Each runs on a small tmpfs in its own mount namespace."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco import tape
from geo_diloco.bench.harness.runs import long_demo
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import Child, Children
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.net.client import poll_status
from tests.support.forks import PYTHON
from tests.support.full_disk import fill
from tests.support.tiny_language import TINY_MODEL
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ON_SMALL_DISK = """
import ctypes, os, runpy, subprocess, sys
from pathlib import Path

NEW_USERS, NEW_MOUNTS = 0x10000000, 0x20000
as_root = {"setgroups": "deny", "uid_map": f"0 {os.getuid()} 1", "gid_map": f"0 {os.getgid()} 1"}
assert ctypes.CDLL(None).unshare(NEW_USERS | NEW_MOUNTS) == 0
for name, text in as_root.items():
    Path("/proc/self", name).write_text(text)
subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", sys.argv.pop(1)], check=True)
runpy.run_module("geo_diloco", run_name="__main__")
"""
"""Does what `unshare -rm` does, behind which a peer could not be a fork."""


def disk_lines(child: Child, since: int) -> list[str]:
    lines = child.output()[since:].decode().splitlines()
    return [line for line in lines if any(word in line for word in ("disk full", "space", "answers 507"))]


def test_a_full_disk_is_reported_once_by_its_owner(tmp_path: Path) -> None:
    disk = tmp_path / "mount"
    disk.mkdir()
    probe = "unshare", "-rm", "mount", "-t", "tmpfs", "tmpfs", disk
    if not shutil.which("unshare") or subprocess.run(probe, capture_output=True).returncode:
        pytest.skip("needs mount namespaces")
    run = replace(long_demo(), model=replace(TINY_MODEL, factory_arguments={"width": 32}))
    run = replace(run, data=replace(run.data, batch_size=1), sync=replace(run.sync, interval_steps=8))
    (tmp_path / "run.toml").write_text(toml_from_manifest(run))
    with Children(tmp_path, program=(PYTHON, "-c", ON_SMALL_DISK, str(disk))) as children:
        here = ("--run-dir", str(disk / "run"))
        founder = children.start("founder", "start", str(tmp_path / "run.toml"), *here, "--port", "0", "--json")
        # The founder prints the name of its invite's file, which exists only in its own namespace.
        invite = shutil.copy(f"/proc/{founder.pid}/root{children.wait_ready(founder, 'invite')['invite']}", tmp_path)
        learner = children.start("learner", "join", invite, *here, "--pace", "100", "--save-every-s", "1")
        url = read_ports(RunDir(Path(f"/proc/{founder.pid}/root{disk}/run"))).url

        def advance(*, commits: int = 0, steps: int = 0) -> None:
            def position() -> tuple[int, int]:
                children.check()
                status = poll_status(url, timeout_s=60)
                return status.commits or 0, sum(each.step for each in status.learners)

            before = position()
            wait_until(lambda: position()[0] >= before[0] + commits, "commits")
            wait_until(lambda: position()[1] >= before[1] + steps, "steps")

        def check(owner: Child, other: Child, effect: str) -> None:
            inside = Path(f"/proc/{owner.pid}/root{disk}")
            own_start, other_start = len(owner.output()), len(other.output())
            fill(inside / "filler")
            wait_until(lambda: bool(disk_lines(owner, own_start)), "the report")
            if owner is learner:
                wait_until(lambda: poll_status(url, timeout_s=60).learners[0].state == "paused", "the pause")
            else:
                advance(steps=80)
            os.remove(inside / "filler")
            wait_until(lambda: b"space again" in owner.output(), "the recovery")
            advance(commits=8)
            lines = disk_lines(owner, own_start)
            assert len(lines) == 2, lines
            assert effect in lines[0]
            assert disk_lines(other, other_start) == []
            assert (inside / "run" / "log.jsonl").read_text().count('"topic":"disk"') == 2
            result = tape.replay(inside / "run" / "tape.jsonl")
            assert (result.divergence, result.gaps) == (None, 0)

        advance(commits=4)
        check(learner, founder, "cannot contribute")
        check(founder, learner, "refuses contributions")
