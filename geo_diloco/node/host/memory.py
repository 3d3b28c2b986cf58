"""Memory of this machine and of its processes."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

import psutil

_CGROUP_FILES = {
    "": ("memory.max", "memory.current", ("active_file", "inactive_file")),
    "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
}
"""Limit, usage and page cache keys by controller name: cgroup v2, then v1."""


def available_memory() -> int:
    """Bytes that this process can still allocate without swapping or exceeding a cgroup limit."""
    return min([int(psutil.virtual_memory().available), *cgroup_headroom()])


def cgroup_headroom(root: Path = Path("/")) -> Iterator[int]:
    """Yield the bytes left in this process's cgroup and in each ancestor with a limit. Page cache counts as free."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controller, name = line.split(":", 2)
        if controller not in _CGROUP_FILES:
            continue
        limit, usage, cache = _CGROUP_FILES[controller]
        group = PurePosixPath(name.lstrip("/"))
        for level in (group, *group.parents):
            folder = root / "sys/fs/cgroup" / controller / level
            with suppress(OSError, ValueError):  # hidden by a container, or the limit is "max"
                left = int((folder / limit).read_text()) - int((folder / usage).read_text())
                stats = dict(row.split() for row in (folder / "memory.stat").read_text().splitlines())
                yield max(0, left + sum(int(stats.get(key, 0)) for key in cache))


def resident_memory(pid: int) -> tuple[int, int]:
    """Current and peak resident bytes of a process; zeros if it has ended. Outside Linux the two are equal."""
    try:
        current = int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return 0, 0
    with suppress(OSError, IndexError):
        return current, 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
    return current, current


def release_free_memory() -> None:
    """Return freed heap pages to the system. glibc otherwise keeps freed blocks of up to 32 MB resident."""
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):  # musl has no malloc_trim
            ctypes.CDLL(None).malloc_trim(0)
