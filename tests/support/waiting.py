"""Wait for a condition in another thread or process."""

import time
from collections.abc import Callable
from contextlib import suppress

import psutil

LIMIT_S = 300.0
"""Guards against hangs only: far more than a busy machine needs."""
LEASE_S = 15.0
"""The lease of runs with standbys. A peer that stalls for 10 s loses neither its role nor its seat."""


def is_alive(process):
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def wait_until[T](condition: Callable[[], T], what: str, *, details: Callable[[], str] = str) -> T:
    """Return the condition's first true value."""
    deadline = time.monotonic() + LIMIT_S
    while True:
        began = time.thread_time()
        if value := condition():
            return value
        assert time.monotonic() < deadline, f"timed out waiting for {what}\n{details()}"
        # A costly check, such as asking three servers, must leave the processor to what it waits for.
        time.sleep(min(1.0, 0.1 + 10 * (time.thread_time() - began)))
