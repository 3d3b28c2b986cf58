"""Memory of this machine and of its processes."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import psutil

from geo_diloco.common.observability import size_text
from geo_diloco.runtime.cgroups import memory_limits


def available_memory() -> int:
    """Bytes that this process can still allocate without swapping or exceeding a cgroup limit."""
    return min([int(psutil.virtual_memory().available), *(limit.free_bytes for limit in memory_limits())])


def total_memory() -> int:
    """Bytes of main memory, or the cgroup limit if that is lower."""
    return min([int(psutil.virtual_memory().total), *(limit.total_bytes for limit in memory_limits())])


def memory_remedy() -> str:
    """Say how to raise `available_memory`."""
    tightest = min(memory_limits(), key=lambda limit: limit.free_bytes, default=None)
    if tightest is None or tightest.free_bytes > psutil.virtual_memory().available:
        return "free some memory or use a larger machine"
    return f"raise the memory limit of this container or job, which is {size_text(tightest.total_bytes)}"


def resident_memory(pid: int) -> tuple[int, int]:
    """Current and peak resident bytes of a process; zeros if it has ended. Outside Linux the two are equal."""
    try:
        current = int(psutil.Process(pid).memory_info().rss)
    except psutil.Error:
        return 0, 0
    with suppress(OSError, IndexError):
        return current, 1024 * int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0])
    return current, current


def is_on_ram_disk(folder: Path) -> bool:
    """Return whether files in the folder take memory instead of disk space. The folder need not exist."""
    with suppress(OSError, ValueError):
        mounts = [each for each in psutil.disk_partitions(all=True) if folder.resolve().is_relative_to(each.mountpoint)]
        return max(reversed(mounts), key=lambda each: len(each.mountpoint)).fstype in ("tmpfs", "ramfs")
    return False
