"""Write files atomically, limit their total size and translate operating system errors."""

from __future__ import annotations

import errno
import os
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from geo_diloco import system
from geo_diloco.errors import BlobError


class DiskError(BlobError):
    """The local disk failed. No peer is at fault, and a retry may succeed."""


class StoreFullError(DiskError):
    """The disk, or the memory for unfinished pieces, is full."""


class DiskQuota:
    """Compares a folder's size with `max_disk`. Between measurements, the blob store reports its changes."""

    def __init__(self, limit: int, measure: Callable[[], int]) -> None:
        self._limit, self._measure = limit, measure
        self._lock = threading.Lock()
        self._measuring = threading.Lock()
        self._used = measure()

    def add(self, num_bytes: int) -> None:
        with self._lock:
            self._used += num_bytes

    def refresh(self) -> None:
        """Measure the folder again. This can be slow."""
        with self._measuring:  # two measurements that overlap would each add the same difference
            before = self._used
            self.add(self._measure() - before)

    @property
    def free_bytes(self) -> int:
        return self._limit - self._used

    def why_exceeded(self, needed: int) -> str:
        if self._used + needed <= self._limit:
            return ""
        return (
            f"disk full: {needed / 1e6:,.1f} MB wanted, and this peer uses {self._used / 1e6:,.1f} MB of the "
            f"{self._limit / 1e6:,.1f} MB that --max-disk allows; restart it with a higher limit"
        )


def used_bytes(*folders: Path) -> int:
    """Return the size of the files in these folders. A file with several links counts once."""
    sizes = {}
    for folder in folders:
        for parent, _, names in os.walk(folder):
            for name in names:
                with suppress(OSError):
                    status = Path(parent, name).lstat()
                    sizes[status.st_ino or (parent, name)] = status.st_size  # some file systems number no files
    return sum(sizes.values())


def free_bytes(folder: Path) -> int:
    """Return the free space on the folder's disk. The folder need not exist."""
    existing = next(path for path in (folder, *folder.absolute().parents) if path.exists())
    return shutil.disk_usage(existing).free


def disk_space(folder: Path) -> int:
    """Return the free bytes plus those that the folder occupies."""
    return free_bytes(folder) + used_bytes(folder)


def atomic_write(path: Path, data: bytes | memoryview, *, mode: int = 0o644, syncs: bool = True) -> None:
    """Replace a file atomically: after a crash it has either all of `data` or its old content.

    Without `syncs`, nothing waits for the disk, and the guarantee covers only a crash of the process.
    """
    draft = draft_path(path)
    handle = system.open_descriptor(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(data)
            file.flush()
            if syncs:
                system.sync(file.fileno())
        system.replace(draft, path)
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    if syncs:
        system.sync_folder(path.parent)


def draft_path(path: Path) -> Path:
    return path.with_name(f".{path.name}.{secrets.token_hex(8)}.tmp")


def remove_drafts(folder: Path) -> None:
    """Remove the temporary files of interrupted `atomic_write` calls. No other process may be writing to `folder`."""
    for leftover in folder.glob(".*.tmp"):
        leftover.unlink(missing_ok=True)


def read_at(path: Path, offset: int, size: int) -> bytes:
    """Read `size` bytes at `offset`, or fewer at the end of the file."""
    with system.open_file(path) as file:
        file.seek(offset)
        return file.read(size)


def write_at(path: Path, offset: int, data: bytes | memoryview) -> None:
    """Write `data` at `offset`, creating the file if necessary. A gap before `offset` reads as zeros."""
    handle = system.open_descriptor(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        system.pwrite(handle, data, offset)
    finally:
        os.close(handle)


@contextmanager
def disk_errors() -> Iterator[None]:
    """Convert OSError to StoreFullError or DiskError."""
    try:
        yield
    except OSError as exc:
        if exc.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StoreFullError(f"disk full: {exc}") from exc
        raise DiskError(f"blob store: {exc}") from exc
