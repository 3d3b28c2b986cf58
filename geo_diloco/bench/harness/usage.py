"""Read the CPU time, memory and sockets of processes."""

from __future__ import annotations

import os
import socket
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from geo_diloco.errors import ConfigError

_TABLE = Path("/proc/net/tcp")


def timed[T](call: Callable[[], T]) -> tuple[float, T]:
    """Return the seconds that a call takes, and its result."""
    began = time.perf_counter()
    result = call()
    return time.perf_counter() - began, result


def cpu_s(pid: int) -> float:
    """Return the CPU seconds that a process has used, excluding its children, or 0 if it has exited."""
    try:
        used = psutil.Process(pid).cpu_times()
    except psutil.Error:
        return 0.0
    return float(used.user + used.system)


def resident_bytes(pid: int) -> int:
    """Return a process's resident memory. Raise psutil.NoSuchProcess if it has exited."""
    return int(psutil.Process(pid).memory_info().rss)


def reset_peak_memory() -> bool:
    """Reset this process's peak resident memory. Return False if the system cannot, as outside Linux."""
    try:
        Path("/proc/self/clear_refs").write_text("5")
    except OSError:
        return False
    return True


def check_memory(given: str, num_bytes: float) -> None:
    """Raise ConfigError unless `num_bytes` of memory are free. `given` names the setting to reduce in the error."""
    free = psutil.virtual_memory().available
    if num_bytes > free:
        raise ConfigError(
            f"{given}: needs {num_bytes / 1e9:,.1f} GB of memory, and {free / 1e9:,.1f} GB are free; reduce it"
        )


def machine_busy_s() -> float:
    """Return the busy seconds of all CPUs since boot, excluding idle time and I/O wait."""
    used = psutil.cpu_times()
    # Linux already includes guest time in `user` and `nice`.
    idle = {"idle", "iowait", "guest", "guest_nice"}
    return float(sum(getattr(used, name) for name in used._fields if name not in idle))


def dialer_of[Name](port: int, relay_port: int, pids: Mapping[Name, int]) -> Name | None:
    """Return the key in `pids` of the process that connected from loopback `port` to `relay_port`, or None."""
    if not _TABLE.exists():
        return next((name for name, pid in pids.items() if _has_socket(pid, port, relay_port)), None)
    inode = _inode_of(port, relay_port)
    if inode is None:
        return None
    wanted = f"socket:[{inode}]"
    return next((name for name, pid in pids.items() if wanted in _open_files(pid)), None)


def dialer_or_parent(port: int, relay_port: int, pids: Collection[int]) -> int | None:
    """Return the one of `pids` that made this connection, or else whose child did, as the learner of `join` does."""
    if (dialer := dialer_of(port, relay_port, {each: each for each in pids})) is not None:
        return dialer
    parents = {each.pid: each.info["ppid"] for each in psutil.process_iter(["ppid"])}
    child = dialer_of(port, relay_port, {each: each for each in parents if parents[each] in pids})
    return None if child is None else int(parents[child])


def _has_socket(pid: int, port: int, relay_port: int) -> bool:
    """Check for the connection with psutil, which is portable but takes 40 ms per process on Linux."""
    try:
        sockets = psutil.Process(pid).net_connections("tcp4")
    except psutil.Error:
        return False
    return any(each.laddr.port == port and each.raddr and each.raddr.port == relay_port for each in sockets)


def _inode_of(port: int, relay_port: int) -> str | None:
    """Find the connection's inode in the kernel's TCP table, which lists addresses in native byte order."""
    loopback = int.from_bytes(socket.inet_aton("127.0.0.1"), sys.byteorder)
    ends = f" {loopback:08X}:{port:04X} {loopback:08X}:{relay_port:04X} "
    line = next((line for line in _TABLE.read_text("ascii").splitlines() if ends in line), None)
    inode = "0" if line is None else line.split()[9]
    return None if inode == "0" else inode  # 0: closed by its process already


def _open_files(pid: int) -> set[str]:
    """Return the targets of a process's file descriptors, or an empty set if it has exited."""
    found = set()
    with suppress(OSError):
        for number in os.listdir(folder := f"/proc/{pid}/fd"):
            with suppress(OSError):  # closed meanwhile
                found.add(os.readlink(f"{folder}/{number}"))
    return found
