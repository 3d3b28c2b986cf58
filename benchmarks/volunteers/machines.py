"""Run commands of geo-diloco on emulated machines, and save each line of their consoles with its time."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import pty
import re
import runpy
import signal
import socket
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from benchmarks.support.namespace_links import device_bytes
from benchmarks.support.namespaces import Namespaces, enter_namespace
from benchmarks.volunteers.traffic import record_sending
from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE

PRELOADED = [
    "torch",
    "torch._dynamo",
    "transformers.models.llama.modeling_llama",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
    "pyarrow.parquet",
]
"""Commands are forked after these imports, which saves each about five processor seconds."""
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "RAYON_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "GEO_DILOCO_PORT_MAPPING": "false",
}
FORKS = multiprocessing.get_context("forkserver")
PATIENCE_S = 180.0
POLL_S = 0.2
_CLONE_NEWUTS = 0x04000000


def console_lines(root: Path, log: str) -> list[tuple[float, str]]:
    """Return the lines that a command has printed, each with its Unix time."""
    lines = (line.partition(" ") for line in (root / "logs" / f"{log}.log").read_text("utf-8").splitlines())
    return [(float(at), text) for at, _, text in lines]


class Command:
    """A `geo-diloco` command on a terminal of its own."""

    def __init__(self, root: Path, machine: str, namespace: str, log: str, words: Sequence[str]) -> None:
        self._path = root / "logs" / f"{log}.log"
        self._path.touch()
        reader, self._terminal = pty.openpty()
        self._process = FORKS.Process(
            target=_become, args=(root, machine, namespace, os.ttyname(self._terminal), words)
        )
        self._process.start()
        self._copier = threading.Thread(target=self._copy, args=(reader,), daemon=True)
        self._copier.start()
        self.exit_code: int | None = None

    def has_ended(self) -> bool:
        """Once it has, end the processes that it has left behind, and complete its log."""
        if self.exit_code is None and self._process.exitcode is not None:
            self.send(signal.SIGKILL)
            self.exit_code = self._process.exitcode
            os.close(self._terminal)
            self._copier.join(1)
        return self.exit_code is not None

    def send(self, number: signal.Signals) -> None:
        """Signal the command and its children, as a terminal does."""
        if self.exit_code is None and self._process.pid is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, number)

    def kill(self) -> None:
        self._process.kill()
        self._process.join()
        self.has_ended()

    def wait_for(self, pattern: str) -> str:
        """Return the first match in its console."""
        deadline = time.monotonic() + PATIENCE_S
        while not (found := re.search(pattern, self._path.read_text("utf-8"))):
            if self.has_ended() or time.monotonic() > deadline:
                raise RuntimeError(f"{self._path} does not say {pattern!r}")
            time.sleep(POLL_S)
        return found[0]

    def wait_for_success(self) -> None:
        self._process.join(PATIENCE_S)
        if not self.has_ended() or self.exit_code:
            raise RuntimeError(f"a command failed or hangs: see {self._path}")

    def _copy(self, reader: int) -> None:
        """Reading fails once the terminal is closed."""
        with (
            open(reader, encoding="utf-8", errors="replace") as console,
            self._path.open("a", buffering=1, encoding="utf-8") as saved,
            suppress(OSError),
        ):
            for line in filter(str.strip, console):
                saved.write(f"{time.time():.1f} {line}")


class Machines:
    """Each has its own address, host name and state folder, on a network with no way out. Their work is in `root`."""

    def __init__(self, root: Path, names: Sequence[str]) -> None:
        os.environ.update(VARIABLES)
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]
        FORKS.set_forkserver_preload(PRELOADED)
        (root / "logs").mkdir()
        self._root = root
        self._hosts = {name: host for host, name in enumerate(dict.fromkeys(names))}
        self._network = Namespaces(len(self._hosts))
        self._commands: list[Command] = []

    def close(self) -> None:
        for command in self._commands:
            command.kill()
        self._network.close()

    def start(self, machine: str, log: str, *words: object) -> Command:
        namespace = self._network.path(self._hosts[machine])
        self._commands.append(Command(self._root, machine, namespace, log, list(map(str, words))))
        return self._commands[-1]

    def serving_flags(self, machine: str) -> tuple[str, ...]:
        return self._network.flags(self._hosts[machine])

    def address(self, machine: str) -> str:
        return self._network.address(self._hosts[machine])

    def inside(self, machine: str) -> AbstractContextManager[None]:
        """Run the current thread, and the processes that it starts, on the machine."""
        return self._network.inside(self._hosts[machine])

    def cut_off(self, machine: str) -> None:
        self._network.cut([self._hosts[machine]], self._hosts.values())

    def sent_bytes(self, machine: str) -> int:
        with self.inside(machine):
            return device_bytes(threading.get_native_id())[0]

    def received_bytes(self, machine: str) -> int:
        with self.inside(machine):
            return device_bytes(threading.get_native_id())[1]


def _become(root: Path, machine: str, namespace: str, terminal: str, words: Sequence[str]) -> None:
    """Turn this fork into the command `geo-diloco WORDS` on a machine."""
    os.setsid()
    enter_namespace(namespace)
    if ctypes.CDLL(None).unshare(_CLONE_NEWUTS):
        raise OSError("the machine cannot get a host name of its own")
    socket.sethostname(machine)
    console = os.open(terminal, os.O_WRONLY | os.O_NOCTTY)
    os.dup2(console, 1)
    os.dup2(console, 2)
    sys.stdout = os.fdopen(1, "w", buffering=1, encoding="utf-8", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, encoding="utf-8", closefd=False)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    multiprocessing.set_start_method(None, force=True)
    os.chdir(root)
    os.environ["XDG_STATE_HOME"] = str(root / "state" / machine)
    os.environ[UNSUPERVISED_VARIABLE] = "1"  # a child would repeat the imports that this fork is spared
    if words[0] == "start" or "--no-train" in words:
        record_sending(root)
    sys.argv = ["geo-diloco", *words]
    runpy.run_module("geo_diloco", run_name="__main__")
