"""Kills this process if it has not left within `--leave-within` of SIGTERM or SIGHUP.

Python runs signal handlers between bytecodes, so a step that hangs in native code never sees SIGTERM, and may hold the
GIL too. The timer is therefore a child process that reads the interpreter's wakeup descriptor, which is written as
soon as a signal arrives.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import ClassVar

from geo_diloco.system import forward_signals, kill_timer
from geo_diloco.system.processes import after_fork, start_detached

_wakeup_fds: set[int] = set()


class LeaveDeadline:
    """Owns the timer process. Create and close it in the same thread."""

    covers_exit: ClassVar[bool] = False
    """Whether a started timer keeps running after `close`, so that the deadline includes the process's exit.

    Only the command line sets this, because a script may have more to do after leaving the run.
    """

    _halfway_at: ClassVar[float] = math.inf

    @classmethod
    def is_half_over(cls) -> bool:
        """Return whether this process's timer runs and has used half of its time."""
        return time.monotonic() >= LeaveDeadline._halfway_at

    def __init__(self, within_s: float, on_start: Callable[[str], None]) -> None:
        """`on_start` is called with the signal's name, from another thread, when the timer starts."""
        kill_s = within_s - min(1.0, 0.05 * within_s)  # the kernel needs time to free a large process
        self.work_s = kill_s - min(3.0, 0.1 * within_s)
        """The seconds before the deadline that are available for uploading work and saving a checkpoint."""
        self._within_s = within_s
        self._is_started = False
        self._owner = os.getpid()
        reader, self._fd = os.pipe()
        command = [sys.executable, "-I", "-S", kill_timer.__file__, str(self._owner), str(kill_s)]
        self._process = start_detached(command, stdin=reader, stdout=subprocess.PIPE)
        os.close(reader)
        if forward_signals(self._fd):
            _wakeup_fds.add(self._fd)
        threading.Thread(target=self._watch, args=(on_start,), name="geo_diloco deadline", daemon=True).start()

    def _watch(self, on_start: Callable[[str], None]) -> None:
        assert self._process.stdout is not None
        with self._process:
            if number := os.read(self._process.stdout.fileno(), 1):
                on_start(signal.Signals(number[0]).name)

    def start(self) -> None:
        """Start the timer unless it is running."""
        if not self._is_started and self._fd >= 0:
            LeaveDeadline._halfway_at = time.monotonic() + self._within_s / 2
        self._is_started = True
        self._send(signal.SIGTERM)

    def close(self) -> None:
        if self._fd < 0 or (self._is_started and self.covers_exit):
            return
        LeaveDeadline._halfway_at = math.inf
        if self._fd in _wakeup_fds:
            _release_wakeup_fd()
        self._send(kill_timer.CANCEL)  # a forked child may keep the pipe open
        fd, self._fd = self._fd, -1
        os.close(fd)

    def _send(self, byte: int) -> None:
        if os.getpid() == self._owner:  # a forked child inherits the signal handlers
            with suppress(OSError):
                os.write(self._fd, bytes([byte]))


def _release_wakeup_fd() -> None:
    if _wakeup_fds:
        signal.set_wakeup_fd(-1)
        _wakeup_fds.clear()


after_fork(_release_wakeup_fd)  # SIGTERM to a data loader's worker is not for the peer
