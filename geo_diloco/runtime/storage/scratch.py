"""Temporary files for data that does not fit in memory.

The files have no names, so the system deletes each one when it is last closed, even after a crash, and no backup or
copy of the folder contains them. Their space is allocated in advance and they are written with system calls, so a full
disk raises an error. Writing to a mapping instead would kill the process with SIGBUS.
"""

from __future__ import annotations

import mmap
import os
import tempfile
import weakref
from collections.abc import Callable
from pathlib import Path

from geo_diloco import system
from geo_diloco.runtime.storage.disk import disk_errors


class ScratchFile:
    """A file of zeros that exists until this object and all of its mappings are garbage. Raises OSError."""

    def __init__(self, folder: Path, size: int) -> None:
        self.size = size
        with tempfile.TemporaryFile(dir=folder, prefix=".scratch-", suffix=".tmp") as file:
            self._handle = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._handle)
        system.allocate(self._handle, size)

    def write(self, data: bytes | memoryview) -> None:
        system.pwrite(self._handle, memoryview(data).cast("B"), 0)

    def map(self) -> mmap.mmap:
        """Return a new mapping. Pages that are read count as resident only for as long as the mapping exists."""
        return mmap.mmap(self._handle, self.size)


class ScratchSpace:
    """Creates scratch files in one folder, and knows their total size. Thread-safe."""

    def __init__(self, folder: Path, take_space: Callable[[int], None] = lambda size: None) -> None:
        """`take_space` is called with the size of each new file, and may raise StoreFullError."""
        self._folder, self._take_space = folder, take_space
        self._sizes: dict[object, int] = {}

    @property
    def num_bytes(self) -> int:
        return sum(self._sizes.copy().values())

    def reserve(self, size: int) -> ScratchFile:
        """Return a file of zeros with all of its space allocated. Raises StoreFullError or DiskError."""
        self._take_space(size)
        with disk_errors():
            file, key = ScratchFile(self._folder, size), object()
        self._sizes[key] = size
        weakref.finalize(file, self._sizes.pop, key)
        return file

    def put(self, data: bytes | memoryview) -> ScratchFile:
        """Return a file that holds `data`. Raises StoreFullError or DiskError."""
        file = self.reserve(memoryview(data).nbytes)
        with disk_errors():
            file.write(data)
        return file
