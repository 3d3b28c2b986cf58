"""Wait for a condition in another thread or process."""

import time
from collections.abc import Callable

LIMIT_S = 300.0
"""Guards against hangs only: far more than a busy machine needs."""


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + LIMIT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.1)
