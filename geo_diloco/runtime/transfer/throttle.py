"""Enforce bandwidth limits and the daily transfer quota.

All transfers in one direction share a token bucket. A server that reaches its quota stops mirroring, and a learner
leaves. Usage is persisted per UTC day, so a restart or a clock change does not reset it.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable
from pathlib import Path

from geo_diloco.runtime.net.limits import TokenBucket
from geo_diloco.runtime.storage.disk import atomic_write

BURST_S = 0.1
"""The burst allowed after a pause, in seconds of the rate."""
PORTION_BYTES = 16 << 10
"""The chunk size of rate-limited transfers. Small chunks keep one stream from starving the others."""
PORTION_BYTES_MIN = 2 << 10
"""At a low rate, a chunk is only as large as a burst, but not smaller than this."""
AHEAD_S = 0.5
"""How far requests may run ahead of a download limit, in seconds of the rate."""
TURN_BYTES_MIN = 32 << 10
"""A smaller request needs no turn. Its response fits into the buffers, and is usually an update that is urgent."""
TURN_S_MAX = 2.0
"""The longest that a request keeps the next one back, unless the limit is fully used. Its source may have stalled."""
_TURN_POLL_S = 0.05
_SLEEP_S_MAX = 1.0


class Shaper:
    """Delays one direction's transfers to a rate; 0 is unlimited. Use it from the event loop's thread only."""

    def __init__(
        self,
        bytes_per_s: float = 0.0,
        *,
        spend: Callable[[int], None] = lambda size: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """`spend` is called with the size of every chunk that passes."""
        self.bytes_per_s = bytes_per_s
        self._spend = spend
        self._clock = clock
        self._bucket = TokenBucket(bytes_per_s, BURST_S, clock(), starts_full=False) if bytes_per_s else None
        self._waiting: set[asyncio.Task[object] | None] = set()
        """The tasks that are waiting in `take`."""
        self._turns: dict[asyncio.Task[object], float] = {}
        """The tasks that have a turn, and when the limit will have let the response of each pass."""
        self._turn_queue = asyncio.Lock()

    @property
    def is_open(self) -> bool:
        return self._bucket is None

    def portion(self, unlimited: int) -> int:
        """Return the chunk size to use, which is `unlimited` if there is no rate limit."""
        if self._bucket is None:
            return unlimited
        return min(unlimited, PORTION_BYTES, max(PORTION_BYTES_MIN, int(BURST_S * self.bytes_per_s)))

    def capped(self, bytes_per_s: int) -> int:
        """Return a measured rate, or the limit if that is lower. A burst makes a small transfer seem faster."""
        return bytes_per_s if self._bucket is None else min(bytes_per_s, int(self.bytes_per_s))

    def reserve(self, size: int) -> float:
        """Count `size` bytes, and return the seconds to wait first. The wait depends only on earlier bytes."""
        if self._bucket is None:
            return 0.0
        now = self._clock()
        wait_s = self._bucket.take(0, now)
        self._bucket.take(size, now)
        return wait_s

    async def take(self, size: int, *, touch: Callable[[], None] = lambda: None) -> None:
        """Wait until `size` bytes may pass. `touch` is called meanwhile, so that the wait does not count as a stall."""
        self._spend(size)
        wait_s = self.reserve(size)
        if wait_s <= 0.0:
            return
        task = asyncio.current_task()
        self._waiting.add(task)
        try:
            while wait_s > 0.0:
                await asyncio.sleep(min(wait_s, _SLEEP_S_MAX))
                wait_s -= _SLEEP_S_MAX
                touch()
        finally:
            self._waiting.discard(task)

    async def wait_for_turn(self, size: int, *, streams: int) -> None:
        """Wait until the current task may request `size` bytes. Its turn lasts until it ends, or asks for another.

        A response fills its connection's buffers at the link's full speed. Many at once would exceed the limit, and
        each would then be read so slowly that its server gives up. Requests therefore start in order at the pace of the
        limit, and none starts while the limit holds back `streams` others.
        """
        task = asyncio.current_task()
        if self._bucket is None or size < TURN_BYTES_MIN or task is None:
            return
        self._turns.pop(task, None)
        async with self._turn_queue:
            while not self._has_room(streams):  # noqa: ASYNC110 (it depends on the time)
                await asyncio.sleep(_TURN_POLL_S)
            begins_at = max([self._clock(), *self._turns.values()])
            self._turns[task] = begins_at + min(TURN_S_MAX, size / self.bytes_per_s)

    def _has_room(self, streams: int) -> bool:
        self._turns = {task: ends_at for task, ends_at in self._turns.items() if not task.done()}
        is_due = max(self._turns.values(), default=0.0) <= self._clock() + AHEAD_S
        return is_due and len(self._waiting.intersection(self._turns)) < streams


WRITE_EVERY_BYTES = 16 << 20
WRITES_MAX = 100
"""Usage is saved each time this fraction (1 / WRITES_MAX) of a small quota is spent.

A killed process loses the usage since the last save.
"""
_FILE_BYTES_MAX = 1024
_DAY_S = 86_400


class Quota:
    """Counts the bytes transferred today. Use it from the event loop's thread only."""

    def __init__(self, path: Path | None, bytes_per_day: int, *, clock: Callable[[], float] = time.time) -> None:
        """A `bytes_per_day` of 0 means unlimited. Without `path`, usage is not persisted."""
        self._path = path if bytes_per_day else None
        self.bytes_per_day = bytes_per_day
        self._clock = clock
        self._day, self._used = self._read()
        self._written = self._used

    @property
    def used(self) -> int:
        """The bytes transferred today."""
        self._reset_if_new_day()
        return self._used

    @property
    def seconds_left(self) -> float:
        """The time until the next day begins."""
        return _DAY_S - self._clock() % _DAY_S

    def spend(self, size: int) -> None:
        self._reset_if_new_day()
        self._used += size
        write_every = min(WRITE_EVERY_BYTES, self.bytes_per_day // WRITES_MAX)
        if self._used - self._written >= (write_every if self._written < self.bytes_per_day else WRITE_EVERY_BYTES):
            self.save()

    def why_used_up(self) -> str:
        """Return a message if today's quota is exhausted, and otherwise ""."""
        if not self.bytes_per_day or self.used < self.bytes_per_day:
            return ""
        left_h = self.seconds_left / 3600
        return f"the quota of {self.bytes_per_day / 1e9:g} GB a day is used up for another {left_h:.1f} h"

    def save(self) -> None:
        """Save the usage. A failed write is ignored, because it loses at most one day's count."""
        self._written = self._used
        if self._path is None:
            return
        try:
            atomic_write(self._path, json.dumps({"day": self._day, "bytes": self._used}).encode(), syncs=False)
        except OSError:
            return

    def _reset_if_new_day(self) -> None:
        day = int(self._clock() // _DAY_S)
        if not day <= self._day <= day + 1:  # a new day, or a clock that was far ahead has been corrected
            self._day, self._used, self._written = day, 0, 0

    def _read(self) -> tuple[int, int]:
        today = int(self._clock() // _DAY_S)
        if self._path is None:
            return today, 0
        try:
            with self._path.open("rb") as file:
                found = json.loads(file.read(_FILE_BYTES_MAX))
            day, used = found["day"], found["bytes"]
        except (OSError, ValueError, KeyError, TypeError):
            return today, 0
        if not isinstance(day, int) or not isinstance(used, int) or not today <= day <= today + 1 or used < 0:
            return today, 0
        return day, used
