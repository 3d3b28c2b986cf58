"""Start, watch and stop the child processes of the demo and the benchmarks.

Each child runs `python -m geo_diloco COMMAND` in its own session, so Ctrl-C reaches only the parent, which then stops
the children in order. A child's output goes to a log file, where a line of JSON signals that it is ready. Every wait
has a time limit, and no child outlives `Children.close`.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
from geo_diloco.errors import GeoDilocoError
from geo_diloco.system.processes import end_with_parent, start_detached

PROGRAM = (sys.executable, "-P", "-m", "geo_diloco")
READY_S = 120.0
"""Time limit for a child to start. On a busy machine, five processes need tens of seconds to import torch."""
_TAIL_BYTES = 8192
_POLL_S = 0.1


class LoggedFailure(GeoDilocoError):
    """A failure whose message points to logs, which must therefore be kept."""


class ChildFailed(LoggedFailure):
    """A child process died or did not become ready. The message names the child and its log."""

    def __init__(self, message: str, *, child: Child) -> None:
        super().__init__(f"{child.name} {message}; its log is {child.log}")
        self.child = child


@dataclass
class Child:
    """A child process and its log."""

    name: str
    log: Path
    process: subprocess.Popen[bytes]
    log_offset: int
    """Position in the log at which this process's output begins."""
    ends_by_itself: bool
    """Whether the process may exit with status 0 without being asked."""
    expected_to_end: bool = False
    """Whether the parent has stopped or killed the process on purpose."""

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def status(self) -> int | None:
        """The exit status (negative for a signal), or None while the process runs."""
        return self.process.poll()

    def output(self) -> bytes:
        with self.log.open("rb") as file:
            file.seek(self.log_offset)
            return file.read()

    def last_json(self) -> dict[str, Any]:
        """Return the last JSON object that the process printed, or an empty one."""
        lines = [line for line in self.output().split(b"\n")[:-1] if line.startswith(b'{"')]
        return dict(json.loads(lines[-1])) if lines else {}

    def last_lines(self, num_lines: int = 15) -> list[str]:
        """Return the last lines of the log, without control characters."""
        with self.log.open("rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(self.log_offset, file.tell() - _TAIL_BYTES))
            text = file.read().decode("utf-8", "replace")
        lines = ["".join(c if c.isprintable() else " " for c in line).rstrip() for line in text.splitlines()]
        return [line for line in lines if line][-num_lines:]


class Children:
    """Launch child processes. On leaving the context, any that still run are killed and reaped."""

    def __init__(
        self,
        logs: Path,
        *,
        program: Sequence[str] | None = None,
        interrupted: threading.Event | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        """`settings` are `PeerConfig` values for all children. By default they keep whole tapes and chains, from which
        the results are computed."""
        self._logs = logs
        self._program = tuple(program or PROGRAM)
        self._interrupted = interrupted or threading.Event()
        self._running: dict[str, Child] = {}
        # Founders print their invite's file name, so that no secret reaches a log or a command line.
        self._environment = child_environment(os.environ) | {"GEO_DILOCO_HIDE_INVITE": "true"}
        for name, value in {"keep_history": "true", **(settings or {})}.items():
            self._environment[f"GEO_DILOCO_{name.upper()}"] = value

    def __enter__(self) -> Children:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(
        self,
        name: str,
        *arguments: str,
        ends_by_itself: bool = False,
        program: Sequence[str] | None = None,
        environment: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> Child:
        """Start a child. Reusing the name of one that has exited appends to the same log.

        `program` and `environment` replace those that all children share, including the `settings`.
        """
        old = self._running.get(name)
        assert old is None or old.status is not None, f"{name} is already running"
        log = self._logs / f"{name}.log"
        with log.open("ab") as file:
            offset = file.tell()
            process = start_detached(
                [*(self._program if program is None else program), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=subprocess.STDOUT,
                env=self._environment if environment is None else environment,
                cwd=cwd,
                preexec_fn=end_with_parent if sys.platform == "linux" else None,
            )
        child = Child(name=name, log=log, process=process, log_offset=offset, ends_by_itself=ends_by_itself)
        self._running[name] = child
        return child

    def wait_ready(
        self, child: Child, key: str, *, limit_s: float = READY_S, meanwhile: Callable[[], None] = lambda: None
    ) -> dict[str, Any]:
        """Wait until the child prints a JSON object with `key`, and return that object.

        Raises ChildFailed if any child dies first or `limit_s` passes, and KeyboardInterrupt if the parent is
        interrupted.
        """
        deadline = time.monotonic() + limit_s
        while True:
            status = child.status  # poll first, so that a dead child's output is complete
            ready = json_line(child.output(), key)
            if ready is not None:
                return ready
            if status is not None:
                raise ChildFailed(f"ended before it was ready ({describe_status(status)})", child=child)
            if time.monotonic() > deadline:
                raise ChildFailed(f"was not ready within {limit_s:.0f} s", child=child)
            self.check()
            meanwhile()
            time.sleep(_POLL_S)  # Event.wait holds a lock that the signal handler needs
            if self._interrupted.is_set():
                raise KeyboardInterrupt

    def wait_until(
        self,
        is_done: Callable[[], object],
        problem: Callable[[], str],
        *,
        limit_s: float = READY_S,
        poll_s: float = _POLL_S,
    ) -> None:
        """Poll `is_done`. Raise ChildFailed if a child dies, or GeoDilocoError with `problem()` after `limit_s`."""
        deadline = time.monotonic() + limit_s
        while not is_done():
            self.check()
            if time.monotonic() > deadline:
                raise GeoDilocoError(f"timed out after {limit_s:.0f} s: {problem()}")
            time.sleep(poll_s)

    def check(self) -> None:
        """Raise ChildFailed if a child has exited unexpectedly."""
        for child in self._running.values():
            status = child.status
            if status is None or child.expected_to_end or (status == 0 and child.ends_by_itself):
                continue
            raise ChildFailed(f"ended unexpectedly ({describe_status(status)})", child=child)

    def kill(self, child: Child) -> None:
        """Simulate a crash by sending SIGKILL to the child, but not to its descendants."""
        child.expected_to_end = True
        child.process.kill()
        child.process.wait()

    def end(
        self,
        children: Iterable[Child],
        signal_number: signal.Signals,
        *,
        limit_s: float,
        hurry: threading.Event | None = None,
    ) -> list[Child]:
        """Signal the children, and wait until they exit, `limit_s` passes or `hurry` is set.

        Any that remain are killed and returned.
        """
        pending = [child for child in children if child.status is None]
        for child in pending:
            child.expected_to_end = True
            child.process.send_signal(signal_number)
        deadline = time.monotonic() + limit_s
        while pending and time.monotonic() < deadline and not (hurry is not None and hurry.is_set()):
            time.sleep(_POLL_S / 2)
            pending = [child for child in pending if child.status is None]
        for child in pending:
            _kill_session(child)
        return pending

    def close(self) -> None:
        """Kill and reap all remaining children. It is safe to call this again."""
        for child in self._running.values():
            if child.status is None:
                child.expected_to_end = True
                _kill_session(child)


def json_line(output: bytes, key: str) -> dict[str, Any] | None:
    """Return the first complete line that is a JSON object with `key`, or None."""
    for line in output.split(b"\n")[:-1]:
        if not line.lstrip().startswith(b"{"):
            continue
        with contextlib.suppress(ValueError, RecursionError):
            found = json.loads(line)
            if isinstance(found, dict) and key in found:
                return found
    return None


def describe_status(status: int) -> str:
    if status >= 0:
        return f"exit status {status}"
    with contextlib.suppress(ValueError):
        return f"killed by {signal.Signals(-status).name}"
    return f"killed by signal {-status}"


def child_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return a child's environment: one thread per math library, unbuffered output, and no supervisor.

    `GEO_DILOCO_*` settings other than the log level are removed, so that they cannot change what is run.
    """
    kept = {
        key: value
        for key, value in environment.items()
        if not key.startswith("GEO_DILOCO_") or key == "GEO_DILOCO_LOG_LEVEL"
    }
    return kept | {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", UNSUPERVISED_VARIABLE: "1"}


def _kill_session(child: Child) -> None:
    """Kill the child's process group, and reap the child."""
    if sys.platform == "win32":
        raise NotImplementedError
    with contextlib.suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.process.wait()
