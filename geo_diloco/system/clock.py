"""Clocks with a fine resolution on every system."""

from __future__ import annotations

import sys
import time


def uptime_ns() -> int:
    """Return a monotonic time that keeps running while the machine sleeps."""
    if sys.platform == "win32":
        return time.monotonic_ns()
    return time.clock_gettime_ns(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def thread_seconds() -> float:
    """Return this thread's processor time. Windows counts that in steps of 16 ms, so there it is the elapsed time."""
    return time.perf_counter() if sys.platform == "win32" else time.thread_time()
