"""Start peers as processes, with the current code or with a released commit from git history."""

import io
import json
import os
import signal
import subprocess
import sys
import tarfile
import urllib.request
from pathlib import Path

import pytest

from tests.support.waiting import LIMIT_S, wait_until

REPOSITORY = Path(__file__).resolve().parents[2]
WIRE_5, WIRE_6 = "3869055", "c9e630b"
"""The released commits. Both call themselves 0.1.0."""
RELEASE_050 = "e0f6b37b"


def why_no_released_code():
    """Return why the tests of mixed versions would skip, or "". CI calls this, because a skip would go unnoticed."""
    for commit in (WIRE_5, WIRE_6, RELEASE_050):
        command = ["git", "-C", str(REPOSITORY), "cat-file", "-e", f"{commit}:geo_diloco"]
        if subprocess.run(command, check=False).returncode:
            return f"this checkout lacks the released commit {commit}; run `git fetch --unshallow`, or clone it in full"
    return ""


def released_code(commit, folder):
    """Extract a commit's package into `folder`, or skip the test if the checkout does not have it."""
    command = ["git", "-C", str(REPOSITORY), "archive", commit, "geo_diloco"]
    try:
        archive = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"needs git and a checkout whose history has the released commit {commit}")
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder, filter="data")
    return folder


class Peers:
    """Processes by name, each with the folder `root/NAME` and the log `root/NAME.log`."""

    def __init__(self, root):
        self.root, self.processes = root, {}
        self.may_fail = set()

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for name, process in self.processes.items():
            process.kill()
            process.wait()
            if kind is not None:
                print(f"== {name}\n{self.log(name)[-3000:]}")

    def start(self, name, *arguments, code=REPOSITORY, module="geo_diloco"):
        """`code` is the folder whose geo_diloco runs. The test's own modules stay importable."""
        environment = os.environ | {"PYTHONPATH": f"{code}{os.pathsep}{REPOSITORY}", "PYTHONUNBUFFERED": "1"}
        with (self.root / f"{name}.log").open("wb") as log:
            command = [sys.executable, "-P", "-m", module, *map(str, arguments)]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": subprocess.STDOUT}
            self.processes[name] = subprocess.Popen(command, env=environment, **streams)

    def found(self, code=REPOSITORY):
        """Found `root/run.toml`, or resume the run at its port. Returns the invite."""
        folder = self.root / "founder"
        source = [folder] if folder.exists() else [self.root / "run.toml", "--run-dir", folder]
        self.start("founder", "start", *source, "--json", "--port", self.port("founder"), code=code)
        self.wait(lambda: self.printed("founder"), "the founder")
        return self.printed("founder")["invite"]

    def standby(self, name, invite, code=REPOSITORY):
        flags = "--no-train", "--announce", "127.0.0.1", "--port", self.port(name), "--run-dir", self.root / name
        self.start(name, "join", invite, *flags, code=code)

    def learner(self, name, invite, *flags, code=REPOSITORY):
        usual = "--run-dir", self.root / name, "--threads", 1, "--device", "cpu", "--pace", 100
        self.start(name, "join", invite, *usual, *flags, code=code)

    def stop(self, name, number=signal.SIGTERM):
        self.processes[name].send_signal(number)
        return self.ended(name)

    def ended(self, name):
        """Wait for a process to end, and return its exit status."""
        status = self.processes[name].wait(LIMIT_S)
        del self.processes[name]
        return status

    def wait(self, condition, what):
        """Return the condition's first true value. Fails at once if a process that is not in `may_fail` has failed."""

        def check():
            failed = {name for name, each in self.processes.items() if each.poll()} - self.may_fail
            assert not failed, f"{failed} failed before {what}"
            return condition()

        return wait_until(check, what)

    def log(self, name):
        return (self.root / f"{name}.log").read_text()

    def printed(self, name):
        """Return the last JSON object in a process's output, or None."""
        lines = [line for line in self.log(name).split("\n")[:-1] if line.startswith("{")]
        return json.loads(lines[-1]) if lines else None

    def port(self, name):
        ports = self.root / name / "ports.json"
        return json.loads(ports.read_text())["http"] if ports.exists() else 0

    def status(self, name):
        """Return the status of a peer of an open run, or {} if it does not answer."""
        if name not in self.processes or not self.port(name):
            return {}
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.port(name)}/v1/status", timeout=60) as answer:
                return json.load(answer)
        except OSError:
            return {}

    def syncer(self):
        """Return the name and status of the peer that serves, or None and {}."""
        statuses = ((name, self.status(name)) for name in self.processes)
        return next(((name, each) for name, each in statuses if each.get("role") == "syncer"), (None, {}))

    def wait_commits(self, count):
        """Wait until the syncer has made `count` more commits."""
        seen = []

        def has_advanced():
            if status := self.syncer()[1]:
                seen.append(status["commits"])
            return seen and seen[-1] >= seen[0] + count

        self.wait(has_advanced, f"{count} more commits")
