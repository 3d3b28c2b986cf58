"""Run a worker on untrusted input, in a child process with limits on memory and processor time.

The parent polls what the kernel does not enforce:

|         | Memory                           | Processor time     |
|---------|----------------------------------|--------------------|
| Linux   | RLIMIT_AS                        | ITIMER_PROF        |
| macOS   | polled                           | ITIMER_PROF        |
| Windows | a job object, and polled as well | polled             |
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Literal

import psutil

from geo_diloco.system import limited_child
from geo_diloco.system.processes import start_detached

if sys.platform == "win32":
    from geo_diloco.system.windows.jobs import JobObject

_NEEDS_POLLING = sys.platform != "linux"
_POLL_S = 0.02
_EXIT_S = 5.0
_INHERITED = ("PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE", "HOME", "LD_LIBRARY_PATH", "SYSTEMROOT", "APPDATA")

ExceededLimit = Literal["time", "memory"]


class WorkerEnded(Exception):
    """The worker ended before it answered."""

    def __init__(self, status: int, exceeded: ExceededLimit | None) -> None:
        self.status = status
        self.exceeded = exceeded


class LimitedProcess:
    """Exchanges lines with a worker. Not thread-safe. Methods raise WorkerEnded."""

    def __init__(self, worker: str, *, memory_bytes: int, task_s: float) -> None:
        """`worker` is a Python file with a function `main(begin_task)`, which answers each line of input with one line.

        Each call of `begin_task` gives it another `task_s` of processor time. Raises OSError if the process cannot be
        started or limited.
        """
        self._memory_bytes = memory_bytes
        self._task_s = task_s
        self._task_began_s = 0.0
        self._exceeded: ExceededLimit | None = None
        self._cleanup = ExitStack()
        self.process = start_detached(
            [sys.executable, "-P", limited_child.__file__, worker, str(memory_bytes), str(task_s)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={name: os.environ[name] for name in _INHERITED if name in os.environ} | {"PYTHONHASHSEED": "0"},
        )
        try:
            # In a virtual environment on Windows, our child is only a launcher, so the worker names itself.
            self._pid, thread_id = map(int, self._read_line().split())
            if sys.platform == "win32":
                self._job = JobObject(self._pid, thread_id, memory_bytes)
                self._cleanup.callback(self._job.close)
        except BaseException:
            self.close()
            raise

    def ask(self, line: bytes) -> bytes:
        assert self.process.stdin is not None
        with self._polling():
            with suppress(OSError, ValueError):  # the read finds out why
                self.process.stdin.write(line + b"\n")
                self.process.stdin.flush()
            while (answer := self._read_line()).isspace():
                self._task_began_s = self._polled_cpu_s()
        return answer

    def close(self) -> None:
        self._cleanup.close()
        self.process.kill()
        self.process.wait()
        for pipe in (self.process.stdin, self.process.stdout):
            with suppress(OSError):
                assert pipe is not None
                pipe.close()

    def _read_line(self) -> bytes:
        assert self.process.stdout is not None
        with suppress(OSError, ValueError):
            line: bytes = self.process.stdout.readline()
            if line.endswith(b"\n"):
                return line
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(_EXIT_S)
        self.process.kill()
        status = self.process.wait()
        if status == limited_child.OUT_OF_MEMORY:
            self._exceeded = "memory"
        if sys.platform != "win32" and status == -signal.SIGPROF:
            self._exceeded = "time"
        raise WorkerEnded(status, self._exceeded)

    def _polled_cpu_s(self) -> float:
        """Return the worker's processor time, or 0 on a system whose kernel enforces that limit."""
        if sys.platform == "win32":
            return self._job.cpu_seconds()
        return 0.0

    @contextmanager
    def _polling(self) -> Iterator[None]:
        if not _NEEDS_POLLING or self.process.poll() is not None:
            yield
            return
        self._task_began_s = self._polled_cpu_s()
        answered = threading.Event()
        thread = threading.Thread(target=self._poll, args=(answered,), name="geo_diloco limits", daemon=True)
        thread.start()
        try:
            yield
        finally:
            answered.set()
            thread.join()

    def _poll(self, answered: threading.Event) -> None:
        with suppress(psutil.Error, OSError):  # a worker that cannot be watched must end too
            worker = psutil.Process(self._pid)
            while self._exceeded is None:
                if answered.wait(_POLL_S):
                    return
                if worker.memory_info().rss > self._memory_bytes:
                    self._exceeded = "memory"
                elif self._polled_cpu_s() - self._task_began_s > self._task_s:
                    self._exceeded = "time"
            worker.kill()
        self.process.kill()
