"""People end things at any moment, and read along only for as long as they like: real processes, real signals."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import ModelSpec, RunId, RunManifest, SyncSpec
from geo_diloco.runtime.wire.invite import Invite
from tests.support.waiting import LIMIT_S

BOOTSTRAP_ID = "QmSoLnSGccFuZQJzRadHn95W2CrSFmZuTdDWP8HXaHca9z"


def has_handler(process: subprocess.Popen[bytes], number: int) -> bool:
    bits = Path(f"/proc/{process.pid}/status").read_text().partition("SigCgt:")[2].split()[0]
    return bool(int(bits, 16) >> (number - 1) & 1)


class Started:
    """Commands of one test; everything they start has the test's folder on its command line or in its environment."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.processes: list[subprocess.Popen[bytes]] = []
        model = ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 32})
        (root / "run.toml").write_text(toml_from_manifest(RunManifest(model=model, sync=SyncSpec(num_fragments=2))))
        (root / "t").mkdir()

    def command(self, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.root / "stderr").open("wb") as stderr:
            process = subprocess.Popen(
                [sys.executable, "-m", "geo_diloco", *arguments],
                stdout=subprocess.PIPE,
                stderr=stderr,
                env={**os.environ, "TMPDIR": str(self.root / "t"), "XDG_STATE_HOME": str(self.root)},
            )
        self.processes.append(process)
        return process

    def start(self, *flags: str) -> subprocess.Popen[bytes]:
        where = ("--port", "0", "--run-dir", str(self.root / "run"))
        return self.command("start", str(self.root / "run.toml"), *where, *flags)

    def said(self) -> str:
        return (self.root / "stderr").read_text()

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        until = time.monotonic() + LIMIT_S
        while not condition():
            assert time.monotonic() < until, f"no {what} in {LIMIT_S:.0f} s: {self.said()}"
            time.sleep(0.02)

    def daemons(self) -> list[int]:
        """Processes that have the test's temporary folder on their command line: p2pd and its watchdog."""
        found = []
        for name in filter(str.isdecimal, os.listdir("/proc")):
            try:
                if str(self.root / "t").encode() in Path("/proc", name, "cmdline").read_bytes():
                    found.append(int(name))
            except OSError:
                continue
        return found

    def leaves(self, process: subprocess.Popen[bytes], number: int) -> None:
        process.send_signal(number)
        assert process.wait(LIMIT_S) == 0, self.said()
        assert self.said().count("Traceback") == 0
        self.wait(lambda: not self.daemons(), "end of p2pd")


@pytest.fixture
def started(tmp_path: Path) -> Iterator[Started]:
    made = Started(tmp_path)
    yield made
    for process in made.processes:
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


@pytest.mark.slow
def test_a_founder_leaves_at_any_moment_and_goes_on_unheard(started: Started, closed_port: int) -> None:
    stuck = ("--bootstrap", f"/ip4/127.0.0.1/tcp/{closed_port}/p2p/{BOOTSTRAP_ID}")  # so it never founds the run
    founder = started.start(*stuck)
    started.wait(lambda: has_handler(founder, signal.SIGTERM), "signal handler")  # among its imports
    started.leaves(founder, signal.SIGTERM)
    founder = started.start(*stuck)
    started.wait((started.root / "run" / "key.pem").exists, "folder")
    started.leaves(founder, signal.SIGINT)
    founder = started.start(*stuck)
    started.wait(lambda: "no bootstrap answers" in started.said(), "attempt to reach the bootstrap")
    started.leaves(founder, signal.SIGINT)
    again = started.start()  # the folder is as good as new
    assert again.stdout is not None
    again.stdout.close()  # nobody reads what it says: it goes on
    started.wait((started.root / "run" / "invite.txt").exists, "invite")
    started.wait(lambda: "0 tokens are merged" in started.said(), "progress line")
    assert again.poll() is None, started.said()
    started.leaves(again, signal.SIGINT)
    back = f"the run waits until this peer is back: `geo-diloco start {started.root / 'run'}`"
    assert f"leave: nobody could take over: {back}" in started.said()


@pytest.mark.slow
def test_who_waits_for_a_run_that_is_gone_says_so_and_can_leave(started: Started, closed_port: int) -> None:
    gone = Invite(run=RunId("0f" * 20), bootstraps=(f"/ip4/127.0.0.1/tcp/{closed_port}/p2p/{BOOTSTRAP_ID}",))
    peer = started.command("join", gone.to_string(), "--run-dir", str(started.root / "peer"))
    started.wait(lambda: "no bootstrap answers, trying again" in started.said(), "reason")
    started.leaves(peer, signal.SIGINT)
