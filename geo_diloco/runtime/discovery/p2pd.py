"""Start and stop p2pd, the libp2p daemon behind the DHT.

When hivemind starts p2pd, it can outlive a killed peer, exits on Ctrl-C before the peer has left, leaks sockets and
fails if the first bootstraps are down. It therefore runs under `watchdog.py`, and hivemind gets its control socket.
Socket paths are limited to about 100 bytes, so they live in a temporary folder. The state folder records which, so that
the next start can clean up after a crash.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from geo_diloco.common.retry import at_most
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.runtime.discovery.records import tcp_of_maddr

STARTUP_S = 60.0
"""Timeout for p2pd to start. A busy machine needs many times the usual 0.3 s."""
TERM_S = 1.0
"""How long p2pd has to exit after SIGTERM before its watchdog kills it."""
CLOSE_S = 1.5
"""How long to wait for the watchdog to exit before killing it."""
PORT_S = 0.5
"""How long to wait for a port that an exiting process may still hold."""
WATCHDOG = Path(__file__).with_name("watchdog.py")
FOLDER_PREFIX = "gd-p2p-"
MESSAGE_BYTES_MAX = 4 * 2**20
"""hivemind's own default for one message to p2pd."""


@dataclass(frozen=True, kw_only=True)
class DaemonOptions:
    """The settings with which p2pd is started."""

    binary: Path
    listen: tuple[str, ...]
    """The multiaddrs to listen on. Port 0 lets the system choose."""
    announce: tuple[str, ...] = ()
    """The multiaddrs at which other peers reach this one, if they differ from `listen`."""
    identity_path: Path | None = None
    """The libp2p private key file. Without one, each start gets a new identity."""
    client_mode: bool = False
    port_mapping: bool = True
    """Whether to ask the router to forward the port (UPnP or NAT-PMP). Ignored on loopback."""

    def arguments(self, socket: str) -> list[str]:
        """Return p2pd's command line. Flags without an option here have the values that hivemind uses."""
        on_loopback = all(maddr.startswith(("/ip4/127.", "/ip6/::1/")) for maddr in self.listen)
        arguments = [
            str(self.binary),
            f"-listen={socket}",
            f"-hostAddrs={','.join(self.listen)}",
            "-dhtClient=1" if self.client_mode else "-dhtServer=1",
            f"-natPortMap={int(self.port_mapping and not on_loopback)}",
            "-autonat=1",
            "-connManager=1",
            "-relay=1",
            "-tls=1",
            "-idleTimeout=30s",
            f"-persistentConnMaxMsgSize={MESSAGE_BYTES_MAX}",
        ]
        if self.announce:
            arguments.append(f"-announceAddrs={','.join(self.announce)}")
        if self.identity_path is not None:
            arguments.append(f"-id={self.identity_path}")
        return arguments


def unwritable_folder_error(path: Path, error: OSError) -> RunDirError:
    return RunDirError(f"folder {path}: {error.strerror or error}; give one that you can write to")


class StateFolder:
    """The directory's persistent files, locked by one process at a time.

    The lock is a POSIX record lock. Unlike `flock`, it is not inherited by a fork that outlives a killed process.
    """

    def __init__(self, path: Path) -> None:
        """Lock the folder. Raises DirectoryError if it is in use, or RunDirError if it is not writable."""
        self.path = path
        try:
            path.mkdir(parents=True, exist_ok=True)
            self._lock: IO[str] = (path / "lock").open("a")
        except OSError as error:
            raise unwritable_folder_error(path, error) from error
        try:
            _lock_records(self._lock)
        except OSError as error:
            self._lock.close()
            raise DirectoryError(f"{path} is in use by another process; end it or choose another folder") from error

    @property
    def note(self) -> Path:
        """The file that records the socket folder in use and the state folder that owns it."""
        return self.path / "p2pd-folder"

    def record_socket_folder(self, sockets: Path) -> None:
        self.note.write_text(f"{sockets}\n{self._folder_id}\n")

    @property
    def _folder_id(self) -> str:
        """An id that distinguishes this folder from a copy of it, whose original may still be in use."""
        stat = os.fstat(self._lock.fileno())
        return f"{stat.st_dev}:{stat.st_ino}"

    def sweep(self) -> None:
        """Stop processes and remove sockets left by an earlier process or a killed watchdog. Blocks for up to 1 s."""
        with contextlib.suppress(OSError, UnicodeDecodeError):
            recorded, _, rest = self.note.read_text().partition("\n")
            folder = Path(recorded)
            if rest == f"{self._folder_id}\n" and folder.name.startswith(FOLDER_PREFIX):
                _end_processes(f"{folder}/")
                for leftover in folder.iterdir():
                    leftover.unlink()
                folder.rmdir()
        with contextlib.suppress(OSError):  # a later write reports an unwritable disk
            self.note.unlink()

    def release(self) -> None:
        self._lock.close()


def _lock_records(file: IO[str]) -> None:
    if sys.platform == "win32":
        raise NotImplementedError
    os.lockf(file.fileno(), os.F_TLOCK, 0)


def _end_processes(marker: str) -> None:
    if sys.platform == "win32":
        raise NotImplementedError
    for signal_number in (signal.SIGTERM, signal.SIGKILL):
        found = _processes_with(marker)
        for process in found:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.kill(process, signal_number)
        deadline = time.monotonic() + 0.5
        while found and time.monotonic() < deadline:
            time.sleep(0.02)
            found = _processes_with(marker)


def _processes_with(marker: str) -> list[int]:
    """Return the ids of the processes whose arguments contain `marker`, a random path that this package created."""
    if sys.platform != "linux":
        listed = subprocess.run(["ps", "-axww", "-o", "pid=,command="], capture_output=True, text=True, check=False)
        lines = [line.split(None, 1) for line in listed.stdout.splitlines()]
        return [int(line[0]) for line in lines if len(line) == 2 and marker in line[1]]
    found = []
    for name in os.listdir("/proc"):
        if name.isdecimal():
            with contextlib.suppress(OSError):
                arguments = Path("/proc", name, "cmdline").read_bytes()
                if marker.encode() in arguments:
                    found.append(int(name))
    return found


class Daemon:
    """A running p2pd."""

    def __init__(self, process: asyncio.subprocess.Process, folder: Path, state: StateFolder) -> None:
        self._process = process
        self._folder = folder
        self._state = state
        self._lines: deque[str] = deque(maxlen=8)
        self._reader: asyncio.Task[None] | None = None
        self._ended = asyncio.Event()

    @classmethod
    async def start(cls, options: DaemonOptions, state: StateFolder) -> Daemon:
        """Start p2pd and wait until it is ready. Raises DirectoryError if a port is taken or p2pd exits."""
        await asyncio.to_thread(_check_ports, options.listen)
        try:
            folder = Path(_socket_folder())
            state.record_socket_folder(folder)
        except OSError as error:
            raise unwritable_folder_error(state.path, error) from error
        command = [sys.executable, "-I", "-S", str(WATCHDOG), str(os.getpid()), str(folder), str(TERM_S)]
        process = await asyncio.create_subprocess_exec(
            *command,
            *options.arguments(f"/unix{folder}/p2pd.sock"),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={"GOLOG_LOG_LEVEL": "error", **os.environ, "GOLOG_LOG_FMT": "json"},
            start_new_session=True,
        )
        self = cls(process, folder, state)
        ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._reader = asyncio.create_task(self._read(ready))
        try:
            async with asyncio.timeout(STARTUP_S):
                await asyncio.wait((ready, self._reader), return_when=asyncio.FIRST_COMPLETED)
            if not ready.done():
                raise DirectoryError(f"p2pd did not start: {self._describe_exit(options.listen)}")
        except TimeoutError as error:
            await self.close()
            raise DirectoryError(f"p2pd did not start within {STARTUP_S:.0f} s; is this machine overloaded?") from error
        except BaseException:
            await self.close()
            raise
        return self

    @property
    def socket(self) -> str:
        """The multiaddr of p2pd's control socket."""
        return f"/unix{self._folder}/p2pd.sock"

    @property
    def is_alive(self) -> bool:
        return not self._ended.is_set()

    async def wait_ended(self) -> None:
        await self._ended.wait()

    def last_output(self) -> str:
        """Return the last line that p2pd printed, or "" if there is none."""
        return self._lines[-1] if self._lines else ""

    async def close(self) -> None:
        """Stop p2pd and wait until it has exited, even if the caller is cancelled meanwhile. Idempotent."""
        try:
            await self._close()
        except asyncio.CancelledError:
            await self.close()  # a shielded task would not do, since a loop that stops cancels every task
            raise

    async def _close(self) -> None:
        if self._process.stdin is not None:
            self._process.stdin.close()
        await self._wait_for_watchdog()
        await asyncio.to_thread(self._state.sweep)
        await self._wait_for_watchdog()  # on a busy machine, it is the sweep that ends it
        if self._reader is not None:
            self._reader.cancel()
            await asyncio.wait((self._reader,))

    async def _wait_for_watchdog(self) -> None:
        async with at_most(CLOSE_S):
            await self._process.wait()

    async def _read(self, ready: asyncio.Future[None]) -> None:
        """Drain p2pd's output, so that it never blocks, and keep the last lines."""
        assert self._process.stdout is not None
        try:
            while line := await _read_line(self._process.stdout):
                self._lines.append(line.decode(errors="replace").strip()[:500])
                if line.startswith(b"Peer ID:") and not ready.done():
                    ready.set_result(None)
        finally:
            self._ended.set()

    def _describe_exit(self, listen: Sequence[str]) -> str:
        output = self.last_output() or "it exited without output"
        return f"{output} (listening on {', '.join(listen)})"


def _check_ports(listen: Sequence[str]) -> None:
    """Raise DirectoryError if a port is taken. p2pd would share it with another p2pd and get half the connections."""
    for maddr in listen:
        host, port = tcp_of_maddr(maddr) or ("", 0)
        deadline = time.monotonic() + PORT_S
        while port:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind((host, port))
                    break
                except OSError as error:
                    if error.errno != errno.EADDRINUSE or time.monotonic() > deadline:
                        reason = os.strerror(error.errno).lower() if error.errno else str(error)
                        raise DirectoryError(f"can't listen on {maddr}: {reason}; choose another") from error
            time.sleep(0.05)


async def _read_line(stream: asyncio.StreamReader) -> bytes:
    """Read one line, or the first part of an overlong one. Return b"" at the end of the stream."""
    try:
        return await stream.readuntil()
    except asyncio.IncompleteReadError as error:
        return error.partial
    except asyncio.LimitOverrunError as error:
        return await stream.readexactly(error.consumed)


def _socket_folder() -> str:
    """Create a private folder whose path is short enough for a Unix socket."""
    room = 80 - len(FOLDER_PREFIX)
    parent = tempfile.gettempdir()
    return tempfile.mkdtemp(prefix=FOLDER_PREFIX, dir=parent if len(parent) < room else "/tmp")
