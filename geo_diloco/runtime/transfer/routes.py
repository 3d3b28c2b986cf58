"""Track each address's throughput and failures, and tune the number of parallel streams to it.

Parallel streams help on lossy links but only add queueing on clean or narrow ones (docs/design/transport.md). A
transfer starts with the number that worked last. Nothing is persisted, because links change.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

from geo_diloco.common.retry import Backoff
from geo_diloco.common.tables import put_newest

STREAMS_MAX = 16
STREAMS_FIRST = 8
"""The number of streams to start with on an unmeasured link."""
WINDOW_S = 1.0
WINDOW_ROUND_TRIPS = 5
"""The minimum length of a measurement window in round trips. A new stream needs several to speed up."""
GAIN = 1.10
KEPT_FRACTION = 0.97
"""Fewer streams are preferred if they keep this fraction of the throughput."""
CHANGED_FRACTION = 0.7
"""The search restarts if the rate falls below this fraction of the known rate, or rises above its inverse."""
TRIAL_WINDOWS = 10
"""A new stream count is tried only if the transfer will last at least this many more measurement windows.

Each trial wastes one window while its connections speed up.
"""
PAUSE_WINDOWS = 4
PAUSE_WINDOWS_MAX = 32


def window_s(round_trip_s: float) -> float:
    return max(WINDOW_S, WINDOW_ROUND_TRIPS * round_trip_s)


@dataclass(frozen=True, slots=True)
class StreamTuner:
    """Searches for the best number of streams. `after_window` returns the next state after each measurement window.

    The count doubles while that raises throughput by 10%, and otherwise reverts. Each failed trial delays the next.
    """

    streams: int = STREAMS_FIRST
    """The number of streams to use now."""
    settled: int = 0
    """The stream count that trials are compared with; 0 before the first measurement."""
    rate: float = 0.0
    """The bytes per second measured with `settled` streams."""
    windows_to_trial: int = 0
    """The number of windows until the next trial."""
    pause: int = PAUSE_WINDOWS
    """The number of windows to wait after the next failed trial."""
    is_warmed_up: bool = False
    """Whether the warm-up window for the current stream count has passed."""
    tries_fewer_next: bool = False
    """Whether the next trial uses fewer streams instead of more."""
    streams_min: int = 1
    streams_max: int = STREAMS_MAX

    def after_window(self, moved: int, elapsed_s: float, *, left: int) -> StreamTuner:
        """Return the state after a window in which all streams were busy and moved `moved` bytes, with `left` to go."""
        rate = moved / max(elapsed_s, 1e-6)
        if self.streams == (self.settled or self.streams) and left < TRIAL_WINDOWS * moved:
            return self
        if not self.is_warmed_up:
            return replace(self, is_warmed_up=True)
        if self.settled == 0:
            return self._try_more(self.streams, rate)
        if self.streams == self.settled:
            return self._after_steady_window(rate)
        if self.streams > self.settled and rate >= GAIN * self.rate:
            return replace(self._try_more(self.streams, rate), pause=PAUSE_WINDOWS)
        if self.streams < self.settled and rate >= KEPT_FRACTION * self.rate:
            return self._try_fewer(rate)
        return self._revert()

    def _try_more(self, at: int, rate: float) -> StreamTuner:
        """Accept `at` streams and start a trial with twice as many."""
        more = min(self.streams_max, 2 * at)
        if more == at:
            return replace(self, streams=at, settled=at, rate=rate, windows_to_trial=self.pause)
        return replace(self, streams=more, settled=at, rate=rate, is_warmed_up=False)

    def _try_fewer(self, rate: float) -> StreamTuner:
        """Accept the reduced stream count and start a trial with half as many."""
        at = self.streams
        if at == self.streams_min:
            return replace(self, settled=at, rate=rate, windows_to_trial=self.pause, tries_fewer_next=False)
        return replace(self, streams=at // 2, settled=at, rate=rate, is_warmed_up=False)

    def _revert(self) -> StreamTuner:
        """Return to the settled stream count after a failed trial."""
        return replace(
            self,
            streams=self.settled,
            windows_to_trial=self.pause,
            pause=min(PAUSE_WINDOWS_MAX, 2 * self.pause),
            is_warmed_up=False,
            tries_fewer_next=self.streams > self.settled and self.settled > self.streams_min,
        )

    def _after_steady_window(self, rate: float) -> StreamTuner:
        if not CHANGED_FRACTION <= rate / max(self.rate, 1e-6) <= 1 / CHANGED_FRACTION:
            return replace(self._try_more(self.streams, rate), pause=PAUSE_WINDOWS)
        known = (self.rate + rate) / 2
        if self.windows_to_trial > 1:
            return replace(self, windows_to_trial=self.windows_to_trial - 1, rate=known)
        if self.tries_fewer_next or self.streams == self.streams_max:
            return replace(self, streams=self.streams // 2, rate=known, is_warmed_up=False)
        return self._try_more(self.streams, known)


ROUTES_MAX = 1024
FUTILE_WAITS_MAX = 3
"""Downloads stop waiting for an address to obtain a blob after this many failed waits in a row.

The address is still asked for blobs that it already has.
"""
FAILURE_BACKOFF_S = 5.0
FAILURE_BACKOFF_S_MAX = 300.0
MEASURED_BYTES_MIN = 256 << 10
"""Smaller transfers do not update the rate if they are short, because the round-trip time dominates them."""
SLOW_BYTES_MIN = 64 << 10
"""A transfer of this size does update it if it lasts a measurement window, so that a slower link is noticed."""
_WINDOW_BYTES = 32 << 10
"""A TCP window that a stream keeps despite some loss."""
_UNKNOWN_RATE = 1.0
"""The rate assumed while no address has been measured. After that, unmeasured addresses get the mean rate."""
_WEIGHT_MIN = 0.05
"""The minimum selection weight, so that a slow address is measured again and can recover."""


@dataclass
class Route:
    """The transfer history of one address."""

    bytes_per_s: float = 0.0
    """The measured throughput; 0 if unknown."""
    streams: int = STREAMS_FIRST
    round_trip_s: float = 0.0
    """The shortest response time seen; 0 if unknown."""
    backoff: Backoff = field(default_factory=lambda: Backoff(FAILURE_BACKOFF_S, FAILURE_BACKOFF_S_MAX, jitter=0.0))
    backoff_until: float = 0.0
    futile_waits: int = 0
    """How many times in a row this address failed to obtain a blob while a download waited for it."""
    transfers: int = 0
    """The number of active transfers with this address."""
    congestion: str = ""
    """The congestion control that this address sends with; empty if unknown."""
    upload_ended_at: float = 0.0
    """When the last upload to this address was confirmed."""
    queue_s: float = 0.0
    """How long an upload's last byte waits in queues on the way there; a moving average."""
    grace_s: float = 0.0
    """The minimum age of a request before another channel may take it over.

    It grows when a transfer fails after dropping this address as silent, and shrinks with faster responses.
    """

    @property
    def is_worth_waiting_for(self) -> bool:
        return self.futile_waits < FUTILE_WAITS_MAX

    def answered(self, took_s: float) -> None:
        """Record a round-trip sample: the time from a small request, or from an upload's last byte, to the response."""
        self.round_trip_s = min(self.round_trip_s or took_s, took_s)

    def confirmed(self, took_s: float) -> None:
        """Record that an upload was confirmed `took_s` seconds after its last byte was written."""
        self.queue_s = (3 * self.queue_s + max(0.0, took_s - self.round_trip_s)) / 4

    @property
    def is_congested(self) -> bool:
        return self.queue_s > self.round_trip_s

    def alone_bytes_per_s(self, streams: int) -> float:
        """Return a rate that one stream would reach, if this many were measured together. 0 if it is unknown.

        That is at least its share. Over a short round trip, even a small window carries the whole rate.
        """
        by_window = _WINDOW_BYTES / self.round_trip_s if self.round_trip_s else 0.0
        return max(self.bytes_per_s / streams, min(self.bytes_per_s, by_window))

    def streams_max(self) -> int:
        """Return the stream limit of one transfer. Concurrent transfers with one address share `STREAMS_MAX`."""
        return max(1, STREAMS_MAX // max(1, self.transfers))


class Routes:
    """Holds a Route for each address. Use it from the event loop's thread only."""

    def __init__(self, *, clock: Callable[[], float] = time.monotonic, rng: random.Random | None = None) -> None:
        self._clock = clock
        self._rng = rng or random.Random()
        self._routes: dict[str, Route] = {}

    def to(self, url: str) -> Route:
        route = self._routes.get(url) or Route()
        put_newest(self._routes, url, route, ROUTES_MAX)
        return route

    def succeeded(self, url: str, moved: int, elapsed_s: float, *, streams: int) -> None:
        """Record a successful transfer of `moved` bytes over all streams, and reset the address's backoff."""
        route = self.to(url)
        route.backoff.reset()
        route.backoff_until = 0.0
        if moved:
            route.futile_waits = 0
        if moved < (SLOW_BYTES_MIN if elapsed_s >= window_s(route.round_trip_s) else MEASURED_BYTES_MIN):
            return
        rate = moved / max(elapsed_s, 1e-6)
        route.bytes_per_s = rate if not route.bytes_per_s else (route.bytes_per_s + rate) / 2
        route.streams = streams

    def failed(self, url: str) -> None:
        """Record a stall, a failure or corrupt data, and avoid the address for an exponentially growing time."""
        route = self.to(url)
        route.backoff_until = self._clock() + route.backoff.next_s()

    def pause(self, url: str, seconds: float) -> None:
        """Avoid an address that has not failed, but has nothing to give now."""
        self.to(url).backoff_until = self._clock() + seconds

    def is_backed_off(self, url: str) -> bool:
        return self.to(url).backoff_until > self._clock()

    def ordered(self, urls: Sequence[str]) -> list[str]:
        """Return the distinct URLs in a random order weighted by measured rate, with those in backoff last.

        Fast addresses tend to come first, but different peers do not all choose the same one.
        """
        routes = {url: self.to(url) for url in urls}
        known = [route.bytes_per_s for route in routes.values() if route.bytes_per_s]
        mean = sum(known) / len(known) if known else _UNKNOWN_RATE
        keys = {}
        for url, route in routes.items():
            weight = max(_WEIGHT_MIN, (route.bytes_per_s or mean) / mean)
            keys[url] = (self.is_backed_off(url), -(self._rng.random() ** (1 / weight)))
        return sorted(routes, key=keys.__getitem__)


class TunedStreams:
    """Lets several transfers share a number of streams, in order of arrival, and tunes that number.

    It suits requests of a fixed size. Use it from the event loop's thread only.
    """

    def __init__(self, tuner: StreamTuner) -> None:
        self.tuner = tuner
        self._num_busy = 0
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._window_at: float | None = None
        """When the measurement window began. None unless exactly the tuner's number of streams has been busy since."""
        self._window_moved = 0

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a stream, and hold it within the block."""
        turn = asyncio.get_running_loop().create_future()
        self._waiting.append(turn)
        self._admit()
        try:
            await turn
            yield
        finally:
            if not turn.cancelled():
                self._num_busy -= 1
                self._admit()

    def moved(self, size: int, *, left: int, round_trip_s: float) -> None:
        """Record bytes of a transfer that has `left` to go, and choose the number of streams at the end of a window."""
        now = time.monotonic()
        self._window_moved += size
        if self._window_at is not None and self._num_busy == self.tuner.streams:
            if now - self._window_at < window_s(round_trip_s):
                return
            self.tuner = self.tuner.after_window(self._window_moved, now - self._window_at, left=left)
            self._admit()
        self._window_at = now if self._num_busy == self.tuner.streams else None
        self._window_moved = 0

    def _admit(self) -> None:
        if not self._num_busy:
            self._window_at = None
        while self._waiting and self._num_busy < self.tuner.streams:
            if not (turn := self._waiting.popleft()).cancelled():
                self._num_busy += 1
                turn.set_result(None)
