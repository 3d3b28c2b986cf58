"""Measure the rate at which a peer's link delivers bytes, over all of its downloads.

One download's duration says little about the link: it includes round trips, queues and the wait for a mirror's copy,
and other downloads take their share meanwhile. The meter counts every download's bytes, and only the time during which
the body of some response is arriving.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

WINDOW_S = 5.0
"""The rate covers one to two windows. A window lasts at least this long, and until it has enough bytes or busy time."""
ENOUGH_BYTES = 32 << 10
ENOUGH_S = 2.0


@dataclass(slots=True)
class _MeterWindow:
    began_at: float
    num_bytes: int = 0
    busy_s: float = 0.0

    def is_over(self, now: float) -> bool:
        has_enough = self.num_bytes >= ENOUGH_BYTES or self.busy_s >= ENOUGH_S
        return has_enough and now - self.began_at >= WINDOW_S


class DownloadMeter:
    """Use it from the event loop's thread only."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._num_bodies = 0
        self._counted_until = 0.0
        self._previous = _MeterWindow(clock())
        self._current = _MeterWindow(clock())

    @contextmanager
    def receiving(self) -> Iterator[None]:
        """Enclose the reading of a response's body."""
        if not self._num_bodies:
            self._counted_until = self._clock()
        self._num_bodies += 1
        try:
            yield
        finally:
            self._num_bodies -= 1

    def received(self, size: int) -> None:
        now = self._clock()
        if self._current.is_over(now):
            self._previous = self._current
            self._current = _MeterWindow(now)
        self._current.num_bytes += size
        self._current.busy_s += now - self._counted_until
        self._counted_until = now

    @property
    def bytes_per_s(self) -> int:
        """The recent rate, or 0 before the first download."""
        num_bytes = self._previous.num_bytes + self._current.num_bytes
        busy_s = self._previous.busy_s + self._current.busy_s
        return int(num_bytes / max(busy_s, 1e-3))
