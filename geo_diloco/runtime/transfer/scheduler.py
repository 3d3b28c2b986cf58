"""Distribute the bytes of one blob over channels and parallel streams.

Channels take spans from one queue, and the remainder of an interrupted span goes back. A channel that stalls, fails or
sends corrupt data is dropped and backed off, unless it is the only one and retries still make progress. Near the end,
idle channels take over from much slower ones. The transfer fails when no channel is left.

Time that a request spends waiting for this peer's own rate limit never counts against its channel.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

from geo_diloco.common.retry import Backoff, cancel_all
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.runtime.net.client import BUSY_S, BusyError, StallError, TransferRefused
from geo_diloco.runtime.net.connector import STREAMS_ALLOWED_MAX
from geo_diloco.runtime.transfer.routes import STREAMS_MAX, Route, Routes, StreamTuner, window_s
from geo_diloco.runtime.transfer.spans import GapReport, MissingRanges, Span
from geo_diloco.runtime.wire.urls import address_from_url


class NotYetError(TransferError):
    """The peer can't supply or accept the blob yet. This does not count as a failure of the peer."""


class QueuedError(BusyError):
    """The peer has put the transfer in its queue. An upload waits for its turn without a time limit."""


class LocalDiskError(TransferError):
    """Received data can't be stored. No channel is at fault, and an immediate retry would not help."""


class QueryNeededError(TransferError):
    """The peer was assumed to hold the whole blob but does not, so it must be queried first."""


class Channel(Protocol):
    """Moves spans to or from one address. Every method raises TransferError, NotYetError or TransferRefused."""

    url: str
    patience_s: float
    """How long to retry after NotYetError before giving up on this channel."""
    is_download: bool
    """Whether this is a download. Downloaded bytes have arrived, whereas uploaded bytes may still be in transit."""
    confirmed: int
    """Bytes known to have reached the receiver over this channel. Only an increase counts as progress."""

    def open(self) -> Coroutine[Any, Any, Collection[int] | None]:
        """Prepare the channel and update the missing ranges. Return the pieces that it can move, or None for all."""

    async def move(self, span: Span) -> None:
        """Transfer a whole span."""

    async def remaining(self) -> GapReport | None:
        """Return the missing ranges after an interruption, or None if only the remote peer knows them. Never raises."""


@dataclass(eq=False)
class SpanRequest:
    """A request in flight for one span."""

    span: Span
    size: int
    began_at: float
    active_at: float
    """When the request last made progress or waited for the local rate limit."""
    moved: int = 0
    is_held: bool = False
    """Whether the request is waiting for the local rate limit."""
    held_s: float = 0.0
    """How long it has waited for the limit so far."""
    is_ending: bool = False
    """Whether the remaining bytes are already in transit, so that another request may start."""
    is_taken_over: bool = False
    is_silent: bool = False
    takeovers: int = 0
    """The value of `ChannelState.takeovers` when this request began, so that parallel requests raise it only once."""

    def rate(self) -> float:
        return self.moved / max(self.active_at - self.began_at, 0.01)

    def age_s(self, now: float) -> float:
        """Return how long the request has been waiting for the other end."""
        return now - self.began_at - self.held_s

    def left_s(self, now: float) -> float:
        """Estimate the seconds that the other end needs to complete the request, from its rate so far."""
        return (self.size - self.moved) * max(self.age_s(now), 0.1) / max(self.moved, 1)


@dataclass(eq=False)
class ChannelState:
    """A channel's requests and performance in this transfer."""

    channel: Channel
    route: Route
    delay_s: float
    tuner: StreamTuner
    available: Collection[int] | None = None
    must_open: bool = True
    failures: int = 0
    """The number of failed attempts since the last progress."""
    progress: int = 0
    retry_at: float = 0.0
    waits_since: float | None = None
    busy_since: float | None = None
    poll_backoff: Backoff = field(default_factory=lambda: Backoff(BACKOFF_S, POLL_S_MAX))
    retry_backoff: Backoff = field(default_factory=lambda: Backoff(2 * BACKOFF_S, math.inf))
    requests: dict[asyncio.Task[None], SpanRequest] = field(default_factory=dict)
    began_at: float = 0.0
    moved: int = 0
    completed_bytes: int = 0
    completed_s: float = 0.0
    """The total duration of the completed requests."""
    completed_at: float = 0.0
    takeovers: int = 0
    """How often this channel's requests were cancelled as too slow since one last completed.

    Each cancellation doubles the time that the next request gets before it can be cancelled.
    """
    silent_s: float = 0.0
    """How long the channel had been silent when it was dropped; 0 if it was not dropped for silence."""
    window_at: float = 0.0
    window_moved: int = 0
    is_window_full: bool = False
    wakeup: asyncio.Future[None] | None = None
    is_dropped: bool = False
    failure: TransferError | None = None


FAILURES_MAX = 5
"""Consecutive attempts without progress after which the only channel is dropped."""
FAILURES_WITH_OTHERS_MAX = 2
"""Consecutive attempts without progress after which a channel is dropped if others remain."""
REQUESTS_PER_STREAM_MAX = 2
"""Maximum open requests per stream, including those that only await their last bytes or response."""
BACKOFF_S = 0.1
POLL_S_MAX = 1.0
"""The longest pause between queries for a blob that a peer does not have yet."""
IDLE_S = 0.5
"""How often an idle channel checks for work."""
FALLBACK_FRACTION = 0.25
"""A fallback channel starts when the others carry less than this fraction of its last measured rate."""
UNMEASURED_WAIT_S = 10.0
"""The time in which a channel of unknown rate is assumed to be able to finish the transfer.

Without this assumption, even a very slow channel would never be replaced by an unmeasured one.
"""
TAKEOVER_FACTOR = 3.0
"""A request is taken over if it needs this many times as long as an idle stream would, plus `TAKEOVER_MARGIN_S`."""
TAKEOVER_MARGIN_S = 0.5
SILENT_S = 3.0
"""A channel that is silent for this long plus four round trips is dropped if another is idle. It may be cut off, which
would otherwise show only when the connection times out."""


def _sibling_rate(state: ChannelState, request: SpanRequest, now: float) -> float | None:
    """Return the rate at which another stream of its own channel would finish a request, or None if none would help.

    Only requests that completed meanwhile show that. A rate from an earlier transfer does not: if the link has since
    become crowded, a new connection is no faster, and it repeats the bytes that were in flight. The exception is a
    download that breaks off, whose connection may be waiting for a long retransmission timeout.
    """
    if state.completed_at > request.began_at:
        return state.completed_bytes / max(state.completed_s, 1e-6)
    is_silent = now - request.active_at > SILENT_S + 4 * state.route.round_trip_s
    return request.rate() if state.channel.is_download and request.moved and is_silent else None


class _AlreadyDoneError(Exception):
    """The transfer completed while a channel was still waiting for a response."""


class TransferScheduler:
    """Schedules one transfer. Use it from the event loop's thread only."""

    def __init__(
        self,
        missing: MissingRanges,
        *,
        routes: Routes,
        streams_max: int = STREAMS_MAX,
        streams_allowed: Callable[[str], int] = lambda url: STREAMS_ALLOWED_MAX,
        on_sent: Callable[[], None] = lambda: None,
        congestion: str = "",
        limit: float = 0.0,
    ) -> None:
        """`streams_max` limits each channel's streams, and `congestion` is this peer's congestion control.

        `streams_allowed` returns a server's limit on the open requests of all transfers with it. `on_sent` is called
        when nothing remains to be written. `limit` is this peer's rate limit in the transfer's direction, or 0.
        """
        self._limit = limit
        self._congestion = congestion
        self._on_sent = on_sent
        self._missing = missing
        self._routes = routes
        self._streams_max = streams_max
        self._streams_allowed = streams_allowed
        self._channels: list[ChannelState] = []
        self._is_known = False
        """Whether a channel has opened, so that the missing ranges are known."""
        self._changed = asyncio.Event()
        self.resumed = 0

    @property
    def is_done(self) -> bool:
        return self._is_known and self._missing.is_over

    def moved(self, channel: Channel, size: int, span: Span) -> None:
        """Record `size` transferred bytes of a span.

        The next request starts shortly before this one ends, so that the stream does not idle for a round trip: after
        the last byte for an upload, and one round trip earlier for a download.
        """
        state = next(each for each in self._channels if each.channel is channel)
        state.moved += size
        state.waits_since = None
        request = self._mark_active(state, span)
        if request is None:
            return
        if not request.moved and channel.is_download:
            state.route.grace_s = min(state.route.grace_s, TAKEOVER_FACTOR * request.age_s(request.active_at))
        request.moved += size
        in_flight = request.rate() * state.route.round_trip_s * channel.is_download
        if not request.is_ending and request.size - request.moved <= min(in_flight, request.size / 2):
            request.is_ending = True
            if state.wakeup is not None and not state.wakeup.done():
                state.wakeup.set_result(None)
        if request.moved >= request.size and not self._missing.num_bytes and self._is_all_written():
            self._on_sent()

    def _is_all_written(self) -> bool:
        return all(request.moved >= request.size for request in self._requests())

    @contextmanager
    def held(self, span: Span | None) -> Iterator[None]:
        """Enclose a request's wait for the local rate limit, so that it is taken for neither silent nor slow."""
        request = next((each for each in self._requests() if each.span is span), None) if self._limit else None
        if request is None:
            yield
            return
        held_at = time.monotonic()
        request.is_held = True
        try:
            yield
        finally:
            request.is_held = False
            request.active_at = time.monotonic()
            request.held_s += request.active_at - held_at

    def _requests(self) -> Iterator[SpanRequest]:
        return (request for state in self._channels for request in state.requests.values())

    def _mark_active(self, state: ChannelState, span: Span) -> SpanRequest | None:
        request = next((each for each in state.requests.values() if each.span is span), None)
        if request is not None:
            request.active_at = time.monotonic()
        return request

    async def run(self, channels: Sequence[tuple[Channel, float]]) -> dict[str, TransferError]:
        """Transfer all missing bytes, and return the failures by address, or {} on success.

        A channel with a delay is a fallback, which starts once the others have made little progress for that long.
        """
        for channel, delay_s in channels:
            route = self._routes.to(channel.url)
            self._channels.append(
                ChannelState(channel, route, delay_s, StreamTuner(min(route.streams, route.streams_max())))
            )
        tasks = [
            asyncio.create_task(self._run_channel(state), name=f"channel {state.channel.url}")
            for state in self._channels
        ]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel_all(tasks)
        if self.is_done:
            return {}
        for state in self._channels:
            state.route.grace_s = max(state.route.grace_s, 2 * state.silent_s)
        return {state.channel.url: state.failure for state in self._channels if state.failure is not None}

    # ---- one channel

    async def _run_channel(self, state: ChannelState) -> None:
        await self._wait_until_needed(state)
        state.began_at = time.monotonic()
        state.route.transfers += 1
        try:
            while not self.is_done:
                if state.must_open and not await self._open(state):
                    continue
                if not self._start_requests(state):
                    await self._idle(state)
                    continue
                await self._watch(state)
        except TransferError as exc:
            self._drop(state, exc)
        except RemoteProtocolError as exc:
            self._drop(state, TransferRefused(str(exc)))
        except _AlreadyDoneError:
            pass
        finally:
            state.route.transfers -= 1
            await self._cancel_requests(state)
        if state.waits_since is not None and not state.moved:
            state.route.futile_waits += 1
        if not state.is_dropped:
            elapsed_s = time.monotonic() - state.began_at
            self._routes.succeeded(
                state.channel.url, state.moved, elapsed_s, streams=state.tuner.settled or state.tuner.streams
            )

    async def _wait_until_needed(self, state: ChannelState) -> None:
        """Delay a fallback channel for as long as the other channels make enough progress."""
        begin, moved = time.monotonic(), 0
        while not self.is_done and any(each is not state and not each.is_dropped for each in self._channels):
            if (left_s := begin + state.delay_s - time.monotonic()) > 0.0:
                await self._wait(left_s)
                continue
            so_far = sum(each.moved for each in self._channels)
            wanted = FALLBACK_FRACTION * state.route.bytes_per_s or self._remaining_bytes() / UNMEASURED_WAIT_S
            is_slow = so_far <= moved or (so_far - moved) / state.delay_s < wanted
            if is_slow and not any(request.is_held for request in self._requests()):
                return
            begin, moved = time.monotonic(), so_far

    def _drop(self, state: ChannelState, failure: TransferError) -> None:
        state.is_dropped, state.failure = True, failure
        if not isinstance(failure, NotYetError | LocalDiskError):
            self._routes.failed(state.channel.url)
        self._notify()

    async def _open(self, state: ChannelState) -> bool:
        """Open a channel, and return False if that must be retried."""
        now = time.monotonic()
        if now < state.retry_at:
            await self._watch(state, until=state.retry_at)
            return False
        try:
            state.available = await self._unless_done(state.channel.open())
        except _AlreadyDoneError:
            if time.monotonic() - now > SILENT_S:
                self._routes.failed(state.channel.url)
            raise
        except NotYetError as exc:
            self._schedule_poll(state, exc)
            return False
        except TransferRefused, LocalDiskError, RemoteProtocolError:
            raise
        except TransferError as exc:
            self._count_failure(state, exc)
            return False
        state.must_open = False
        self._is_known = True
        if self.is_done:
            self._notify()
        return True

    async def _unless_done(self, opening: Coroutine[Any, Any, Collection[int] | None]) -> Collection[int] | None:
        """Return the result of `opening`, or cancel it and raise _AlreadyDoneError if the transfer completes first."""
        task = asyncio.ensure_future(opening)
        try:
            while not task.done() and not self.is_done:
                changed = asyncio.ensure_future(self._changed.wait())
                await asyncio.wait({task, changed}, return_when=asyncio.FIRST_COMPLETED)
                changed.cancel()
            if not task.done():
                raise _AlreadyDoneError
            return task.result()
        finally:
            task.cancel()
            await asyncio.wait({task})

    def _schedule_poll(self, state: ChannelState, exc: NotYetError) -> None:
        """Schedule another query of a peer that lacks the blob, or raise `exc` once the channel's patience is over."""
        now = time.monotonic()
        if state.waits_since is None:
            state.waits_since = now
            state.poll_backoff.reset()
        if now - state.waits_since >= state.channel.patience_s:
            raise exc
        state.must_open = True
        state.retry_at = now + state.poll_backoff.next_s()

    def _count_failure(self, state: ChannelState, exc: TransferError) -> None:
        """Count a failed attempt and schedule a retry, or raise `exc` if there were too many.

        Simultaneous failures count once, because a broken link interrupts all streams.
        """
        now = time.monotonic()
        state.must_open = True
        if state.channel.confirmed > state.progress:
            state.progress, state.failures, state.retry_at = state.channel.confirmed, 0, 0.0
            state.retry_backoff.reset()
            state.busy_since = None
        if isinstance(exc, QueuedError) and not state.channel.is_download:
            state.failures, state.busy_since = 0, None
        if isinstance(exc, BusyError):
            state.busy_since = state.busy_since or now
            if now - state.busy_since > BUSY_S:
                raise exc
            state.retry_at = max(state.retry_at, now + exc.wait_s)
        if now < state.retry_at:
            return
        self.resumed += 1
        state.failures += 1
        is_alone = not self._has_others(state)
        if state.failures >= (FAILURES_MAX if is_alone else FAILURES_WITH_OTHERS_MAX):
            raise exc
        if isinstance(exc, StallError) and not is_alone:
            raise exc
        state.retry_at = now + state.retry_backoff.next_s()

    def _has_others(self, state: ChannelState) -> bool:
        return any(each is not state and not each.is_dropped and each.waits_since is None for each in self._channels)

    # ---- a channel's requests

    def _start_requests(self, state: ChannelState) -> bool:
        """Start requests up to the channel's stream limit, and return whether any are in flight."""
        allowed = max(1, self._streams_allowed(state.channel.url) // state.route.transfers)
        streams = min(state.tuner.streams, self._streams_max, state.route.streams_max(), allowed)
        now = time.monotonic()
        rate = max(state.route.bytes_per_s, state.moved / max(now - state.began_at, 1.0)) / streams
        in_flight = int(rate * state.route.round_trip_s)
        congestion = state.route.congestion if state.channel.is_download else self._congestion
        # A crowded server has no buffers for uploads whose spans fill many pieces at once.
        has_room = state.channel.is_download or self._streams_allowed(state.channel.url) >= STREAMS_ALLOWED_MAX
        alone = state.route.alone_bytes_per_s(streams) if has_room else 0.0
        while (
            active := sum(not request.is_ending for request in state.requests.values())
        ) < streams and not state.must_open:
            if len(state.requests) >= min(REQUESTS_PER_STREAM_MAX * streams, allowed):
                break
            span = self._missing.take(
                streams,
                state.available,
                bytes_per_s=rate,
                at_least=in_flight,
                alone_bytes_per_s=alone,
                congestion=congestion,
                limit=self._limit,
            )
            if span is None:
                break
            task = asyncio.create_task(state.channel.move(span), name=f"bytes {span.begin} to {span.end}")
            state.requests[task] = SpanRequest(span, span.num_bytes, now, now, takeovers=state.takeovers)
        if active < streams:
            state.is_window_full = False
            self._take_over(state, rate)
        return bool(state.requests)

    async def _watch(self, state: ChannelState, *, until: float | None = None) -> None:
        """Wait for a request to end, or until `until`, which defaults to the end of the measurement window."""
        now = time.monotonic()
        end = state.window_at + window_s(state.route.round_trip_s)
        if now >= end:
            self._end_window(state, now)
            end = now + window_s(state.route.round_trip_s)
        limit_s = max(0.0, (end if until is None else until) - now)
        if not self._missing.num_bytes:
            limit_s = min(limit_s, TAKEOVER_MARGIN_S / 2)
        if not state.requests:
            return await self._wait(limit_s)
        wakeup = state.wakeup = asyncio.get_running_loop().create_future()
        await asyncio.wait({*state.requests, wakeup}, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
        for task in [task for task in state.requests if task.done()]:
            await self._on_request_done(state, task)

    def _end_window(self, state: ChannelState, now: float) -> None:
        """End the measurement window, and choose the number of streams for the next one."""
        if state.is_window_full:
            moved = state.moved - state.window_moved
            state.tuner = state.tuner.after_window(moved, now - state.window_at, left=self._remaining_bytes())
        state.window_at, state.window_moved, state.is_window_full = now, state.moved, True

    def _remaining_bytes(self) -> int:
        """Return the bytes that remain to be transferred, over all channels."""
        in_flight = sum(request.size - request.moved for request in self._requests())
        return self._missing.num_bytes + in_flight

    async def _on_request_done(self, state: ChannelState, task: asyncio.Task[None]) -> None:
        request = state.requests.pop(task)
        failure = None if task.cancelled() else task.exception()
        if failure is None and not task.cancelled():
            state.takeovers = 0
            state.completed_at = time.monotonic()
            state.completed_bytes += request.size
            state.completed_s += state.completed_at - request.began_at
            self._missing.finished(request.span)
            if self.is_done:
                self._notify()
            return
        await self._give_back(state, request)
        if request.is_silent:
            state.silent_s = time.monotonic() - request.active_at
            raise StallError(f"{address_from_url(state.channel.url)} sent no data for {state.silent_s:.0f} s")
        if failure is None:
            state.must_open = True  # taken over; query what arrived before sending again
            return
        if isinstance(failure, QueryNeededError):
            state.must_open = True
        elif isinstance(failure, NotYetError):
            self._schedule_poll(state, failure)
        elif isinstance(failure, TransferError) and not isinstance(failure, TransferRefused | LocalDiskError):
            self._count_failure(state, failure)
        else:
            raise failure

    async def _give_back(self, state: ChannelState, request: SpanRequest) -> None:
        report = await state.channel.remaining()
        self._missing.give_back(request.span)
        if report is not None:
            self._missing.apply_report(report)
        self._notify()

    async def _cancel_requests(self, state: ChannelState) -> None:
        """Cancel a channel's requests, and return their spans to the queue."""
        for task in state.requests:
            task.cancel()
        if state.requests:
            await asyncio.wait(state.requests)
        for task, request in state.requests.items():
            if task.cancelled() or task.exception() is not None:
                await self._give_back(state, request)
            else:
                self._missing.finished(request.span)
        state.requests.clear()
        self._notify()

    # ---- idle channels

    async def _idle(self, state: ChannelState) -> None:
        """Wait while this channel has nothing to move. If it lacks the missing pieces, query it again."""
        await self._wait(IDLE_S)
        if self._missing.num_bytes and not self._missing.has_any_of(state.available):
            if any(each.silent_s for each in self._channels) and not any(each.requests for each in self._channels):
                # The dropped channel may be the only one with the rest. The caller's retry includes it again.
                raise NotYetError(f"{address_from_url(state.channel.url)} has only part of the blob")
            state.must_open = True

    def _take_over(self, state: ChannelState, own_rate: float) -> None:
        """Cancel a silent or very slow request that holds up the transfer, so that another stream resumes its span.

        The bytes in flight are lost, but a slow request has few. One that the local limit holds back has full buffers,
        and another stream would be no faster.
        """
        now = time.monotonic()
        if self._missing.has_any_of(state.available):
            return
        slowest: tuple[float, asyncio.Task[None], ChannelState] | None = None
        for other in self._channels:
            for task, request in other.requests.items():
                is_available = state.available is None or set(request.span.pieces()) <= set(state.available)
                if request.is_taken_over or request.is_held or not is_available:
                    continue
                rate = _sibling_rate(state, request, now) if other is state else own_rate
                if rate is None:
                    continue
                if request.age_s(now) < other.route.grace_s:
                    continue
                if other is not state and now - request.active_at > SILENT_S + 4 * other.route.round_trip_s:
                    request.is_taken_over = request.is_silent = True
                    task.cancel()
                    return
                left = request.size - request.moved
                left_s = request.left_s(now)
                margin_s = max(TAKEOVER_MARGIN_S, 4 * state.route.round_trip_s)
                is_too_slow = left_s > margin_s + (TAKEOVER_FACTOR * left / rate if rate >= 1.0 else UNMEASURED_WAIT_S)
                is_due = request.age_s(now) > 2 * margin_s * 2**request.takeovers
                if is_too_slow and is_due and (slowest is None or left_s > slowest[0]):
                    slowest = (left_s, task, other)
        if slowest is not None:
            _, task, other = slowest
            other.requests[task].is_taken_over = True
            other.takeovers = other.requests[task].takeovers + 1
            task.cancel()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _wait(self, limit_s: float) -> None:
        """Wait until the shared state changes, or for at most `limit_s`."""
        changed = self._changed
        try:
            async with asyncio.timeout(limit_s):
                await changed.wait()
        except TimeoutError:
            return
