"""A lock on a name, among this user's processes. The kernel releases it however the process ends.

On Linux it is an abstract socket, which is visible within one network namespace. Elsewhere it is a file in the user's
own temporary folder.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from geo_diloco.system import files
from geo_diloco.system.processes import after_fork

_CONNECT_TIMEOUT_S = 1.0
_CREDENTIALS = struct.Struct("3i")
"""The layout of SO_PEERCRED: process, user and group id."""

_held: set[NameLock] = set()


class NameTaken(Exception):
    """Another process of this user holds the lock. `pid` is 0 if it is unknown."""

    def __init__(self, pid: int = 0) -> None:
        self.pid = pid


class NameLock:
    """Raises NameTaken. If the system cannot provide the lock, nothing is locked."""

    def __init__(self, name: str) -> None:
        self._resources = ExitStack()
        with suppress(OSError), ExitStack() as stack:
            if sys.platform == "linux":
                _bind(f"\0{name}", stack)
            else:
                _lock_file(Path(tempfile.gettempdir(), f"{name}.lock"), stack)
            self._resources = stack.pop_all()
        _held.add(self)

    def end(self) -> None:
        """Release the lock. Later calls do nothing."""
        _held.discard(self)
        self._resources.close()


def _lock_file(path: Path, stack: ExitStack) -> None:
    file = stack.enter_context(files.open_file(path, "a+b"))
    try:
        files.lock(file.fileno())
    except BlockingIOError:
        raise NameTaken from None


if sys.platform == "linux":

    def _bind(address: str, stack: ExitStack) -> None:
        listener = stack.enter_context(socket.socket(socket.AF_UNIX))
        try:
            listener.bind(address)
        except OSError as exc:
            if exc.errno == errno.EADDRINUSE:
                pid, user = _holder_of(address)
                if user == os.getuid():  # any user can bind any name
                    raise NameTaken(pid) from None
            raise
        listener.listen(1)

    def _holder_of(address: str) -> tuple[int, int]:
        """Return the holder's process and user id. A holder that does not answer counts as this user's."""
        with suppress(OSError), socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(_CONNECT_TIMEOUT_S)
            probe.connect(address)
            credentials = probe.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
            pid, user, _ = _CREDENTIALS.unpack(credentials)
            return pid, user
        return 0, os.getuid()


def _release_in_child() -> None:
    """Close the copies that a forked child has, such as a data loader's worker, which may outlive its parent."""
    for lock in list(_held):
        lock.end()


after_fork(_release_in_child)
