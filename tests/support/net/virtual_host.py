"""A machine for commands that need fixed paths: its own processes, host name, /etc, /usr/local, /var/lib and /run."""

from __future__ import annotations

import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.support.namespaces import why_no_namespaces
from tests.support.net import systemctl
from tests.support.waiting import LIMIT_S

_CHECKOUT = Path(__file__).resolve().parents[3]
_BOOT = """
for path in etc usr/local; do
    mkdir -p $path overlay/$path
    mount -n -t overlay -o lowerdir=/$path,upperdir=$path,workdir=overlay/$path overlay /$path
done
for path in var/lib run; do
    mkdir -p $path
    mount -n --bind $path /$path
done
hostname "$0"
echo ready
cat
exit
"""


def require_virtual_hosts(*programs: str) -> None:
    if missing := [name for name in ("unshare", "nsenter", *programs) if not shutil.which(name)]:
        pytest.skip(f"needs {', '.join(missing)}")
    if why := why_no_namespaces():
        pytest.skip(why)


class VirtualHost:
    """Uses the network namespace of the thread that creates it. Its files are under `root`, the working directory."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._jobs: list[subprocess.Popen[bytes]] = []
        python, checkout = shlex.quote(sys.executable), shlex.quote(str(_CHECKOUT))
        programs = {
            "geo-diloco": f"env PYTHONPATH={checkout} OMP_NUM_THREADS=1 GEO_DILOCO_PACE_MS=100 {python} -m geo_diloco",
            "systemctl": f"{python} {shlex.quote(systemctl.__file__)}",
            "sudo": "env",
        }
        (folder := root / "usr/local/bin").mkdir(parents=True)
        for name, command in programs.items():
            (folder / name).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (folder / name).chmod(0o755)
        (root / "bootstrap").symlink_to(_CHECKOUT / "bootstrap")
        unshare = ["unshare", "--mount", "--propagation=private", "--uts", "--pid", "--fork", "--mount-proc"]
        self._init = subprocess.Popen(
            [*unshare, "sh", "-ec", _BOOT, root.name], cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._init.stdout and self._init.stdout.readline() == b"ready\n", "could not mount the host's folders"

    def _command(self, script: str) -> list[str]:
        assert self._init.poll() is None, "the host is down"
        pid = self._init.pid
        enter = ["nsenter", f"--target={pid}", "--mount", "--uts", "--net", f"--pid=/proc/{pid}/ns/pid_for_children"]
        environment = ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", f"HOME={self.root}"]
        return [*enter, "env", "-i", f"--chdir={self.root}", *environment, "sh", "-ec", script]

    def run(self, script: str, *, status: int = 0) -> str:
        done = subprocess.run(self._command(script), capture_output=True, text=True, timeout=LIMIT_S)
        assert done.returncode == status, f"{script}\n{done.stdout}{done.stderr}\n{self.logs()}"
        return done.stdout

    def start(self, script: str) -> None:
        with (self.root / "run/console.log").open("ab") as log:
            self._jobs.append(subprocess.Popen(self._command(script), stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def logs(self) -> str:
        return "".join(path.read_text() for path in self.root.glob("run/*.log"))

    def check_running(self) -> None:
        assert all(job.poll() is None for job in self._jobs) and not any(self.root.glob("run/*.exit")), self.logs()

    def close(self) -> None:
        """End the init process, so that the kernel sends SIGKILL to all others. May be called again."""
        if self._init.returncode is None:
            self._init.communicate()
        while self._jobs:
            self._jobs.pop().wait()
