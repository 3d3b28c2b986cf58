"""Limit a relay's traffic, and divide it evenly among the runs that want more than there is.

This is start-time fair queueing. A connection pays for each chunk after sending it, and sends no more until it has.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass

from geo_diloco.runtime.net.limits import TokenBucket

BURST_S = 0.05
CHUNK_S = 0.005
"""A chunk is at most this many seconds of the limit, so that a short message does not wait behind long chunks."""
CHUNK_BYTES_MIN = 4 << 10
CHUNK_BYTES_MAX = 1 << 20


@dataclass
class RunTraffic:
    """One run's use of the relay's bandwidth."""

    num_bytes: int = 0
    num_waiting: int = 0
    """The chunks that are not paid for yet."""
    finish: int = 0
    """The virtual time, in bytes, at which the run's last chunk is paid for."""
    waiting_since: float = 0.0
    waited_s: float = 0.0

    def held_s(self, now: float) -> float:
        """Return the total time for which at least one of the run's connections was waiting."""
        return self.waited_s + (now - self.waiting_since if self.num_waiting else 0.0)


class FairBandwidth:
    """A token bucket whose waiting chunks are served run by run. A rate of 0 is no limit."""

    def __init__(self, bytes_per_s: int) -> None:
        self.bytes_per_s = bytes_per_s
        self.num_bytes = 0
        self.chunk_bytes = CHUNK_BYTES_MAX
        if bytes_per_s:
            self.chunk_bytes = min(CHUNK_BYTES_MAX, max(CHUNK_BYTES_MIN, int(CHUNK_S * bytes_per_s)))
        self._loop = asyncio.get_running_loop()
        self._bucket = TokenBucket(bytes_per_s or 1, BURST_S, self._loop.time())
        self._waiting: list[tuple[int, int, int, RunTraffic, Callable[[], None]]] = []
        """A heap of (virtual start time, order of arrival, size, run, callback)."""
        self._arrivals = itertools.count()
        self._virtual_time = 0

    def pay(self, run: RunTraffic, size: int, resume: Callable[[], None]) -> bool:
        """Pay for a chunk, and return whether its sender may go on. If not, `resume` is called when it may."""
        self.num_bytes += size
        run.num_bytes += size
        if not self.bytes_per_s:
            return True
        now = self._loop.time()
        if not self._waiting:
            debt_s = self._bucket.take(0, now)
            if not debt_s:
                self._bucket.take(size, now)
                return True
            self._loop.call_later(debt_s, self._release)
        start = max(self._virtual_time, run.finish)
        run.finish = start + size
        if not run.num_waiting:
            run.waiting_since = now
        run.num_waiting += 1
        heapq.heappush(self._waiting, (start, next(self._arrivals), size, run, resume))
        return False

    def _release(self) -> None:
        now = self._loop.time()
        debt_s = self._bucket.take(0, now)
        while self._waiting and not debt_s:
            self._virtual_time, _, size, run, resume = heapq.heappop(self._waiting)
            run.waited_s = run.held_s(now)
            run.waiting_since = now
            run.num_waiting -= 1
            debt_s = self._bucket.take(size, now)
            resume()
        if self._waiting:
            self._loop.call_later(debt_s, self._release)
