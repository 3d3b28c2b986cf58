"""Run the protocol core on an event loop: record each event, then dispatch its effects in order.

The core never waits. Handlers do the slow work and report back with another event. Events are queued, so a handler may
feed one from inside an effect without re-entering the core. An exception from the core or from a job stops the driver,
and `wait_closed` raises it again.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from geo_diloco import system
from geo_diloco.common.observability import EventLog
from geo_diloco.common.wording import brief_text_of, text_of
from geo_diloco.errors import LocalProtocolError
from geo_diloco.manifest import MonoMs
from geo_diloco.protocol.effects import Effect, Note
from geo_diloco.protocol.events import Event, Tick
from geo_diloco.protocol.peer import PeerMachine
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.tape import TapeWriter

Interpreter = Callable[[Any], None]
"""A function that starts one type of effect and returns without blocking."""

READONLY_THREADS_MAX = 4
"""Maximum number of threads for read-only work. More would be idle, and each one holds scratch buffers."""
JOBS_MAX = 65_536
"""Maximum number of concurrent jobs. Reaching it means that jobs start faster than they finish, which is a bug."""


def now_ms() -> MonoMs:
    """Return the monotonic time in milliseconds, including system suspend if the platform supports that."""
    return MonoMs(system.uptime_ns() // 1_000_000)


class Worker:
    """Runs tensor work off the event loop, in an order that keeps the outer state consistent.

    `call` and `begin` run alone, after everything that was queued before them. Calls for one fragment run in order, and
    in parallel with those for other fragments. Read-only work and disk writes have threads of their own.
    """

    def __init__(self, name: str, fragment_threads: int = 1) -> None:
        self.num_readonly_threads = min(READONLY_THREADS_MAX, num_processors())
        self._pool = ThreadPoolExecutor(1, thread_name_prefix=name)
        count = fragment_threads if fragment_threads > 1 else 0
        self._fragment_pools = [ThreadPoolExecutor(1, thread_name_prefix=f"{name}-{i}") for i in range(count)]
        self._unfinished: list[tuple[int, ThreadPoolExecutor, Future[Any]]] = []
        """The fragment, thread and future of each call for a fragment that may be unfinished."""
        self._readonly = ThreadPoolExecutor(self.num_readonly_threads, thread_name_prefix=f"{name}-readonly")
        self._writer = ThreadPoolExecutor(1, thread_name_prefix=f"{name}-writer")

    async def call[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        return await asyncio.wrap_future(self._submit(None, partial(function, *args, **kwargs)))

    async def call_for[**P, T](self, fragment: int, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function that touches the state of this fragment only."""
        return await asyncio.wrap_future(self._submit(fragment, partial(function, *args, **kwargs)))

    def begin[T](self, function: Callable[[], T], fragment: int | None = None) -> asyncio.Future[T]:
        """Like `call` or `call_for`, but queue the function now. It still runs if the future is cancelled."""
        return asyncio.shield(asyncio.wrap_future(self._submit(fragment, function)))

    def _submit[T](self, fragment: int | None, function: Callable[[], T]) -> Future[T]:
        if not self._fragment_pools:
            return self._pool.submit(function)
        own, others = (
            (self._pool, self._fragment_pools) if fragment is None else (self._pool_for(fragment), [self._pool])
        )
        # A marker completes when its thread has finished all earlier work, even if some of that was cancelled.
        markers = [pool.submit(int) for pool in others]

        def run() -> T:
            for marker in markers:
                marker.result()
            return function()

        future = own.submit(run)
        if fragment is not None:
            self._unfinished.append((fragment, own, future))
        return future

    def _pool_for(self, fragment: int) -> ThreadPoolExecutor:
        """Return the thread that has unfinished calls for this fragment, or else the least busy one."""
        self._unfinished = [each for each in self._unfinished if not each[2].done()]
        current = next((pool for other, pool, _ in self._unfinished if other == fragment), None)
        return current or min(self._fragment_pools, key=lambda pool: sum(each[1] is pool for each in self._unfinished))

    async def call_readonly[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a function on the read-only pool, in no particular order. It may read only state that never changes."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._readonly, lambda: function(*args, **kwargs))

    async def call_writer[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a long disk write on the writer thread. Writes run in order, and do not delay merges or checks."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._writer, lambda: function(*args, **kwargs))

    def close(self) -> None:
        """Drop the queued calls. Running calls finish in the background."""
        for pool in (self._pool, *self._fragment_pools, self._writer, self._readonly):
            pool.shutdown(wait=False, cancel_futures=True)


class Driver:
    """Feeds events to the core. Other threads than the event loop's must use `feed_from_thread`."""

    def __init__(
        self,
        core: PeerMachine,
        *,
        log: EventLog,
        tape: TapeWriter | None = None,
        now: Callable[[], MonoMs] = now_ms,
    ) -> None:
        self.core = core
        self.now = now
        self.before_event: Callable[[], None] = lambda: None
        """Called before an event from outside is handled. It may feed events that must come first."""
        self._log = log
        self._tape = tape
        self._interpreters: dict[type, Interpreter] = {Note: self._note}
        self._events: deque[Event] = deque()
        self._handling = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_deadline: MonoMs | None = None
        self._loop = asyncio.get_running_loop()
        self._jobs: set[asyncio.Task[None]] = set()
        self._closed = asyncio.Event()
        self._failure: BaseException | None = None
        self._waiting: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    def interpret(self, interpreters: Mapping[type, Interpreter]) -> None:
        """Register an interpreter for each effect type. Raises LocalProtocolError if a type already has one."""
        for kind, interpreter in interpreters.items():
            if kind in self._interpreters:
                raise LocalProtocolError(f"an interpreter for the effect {kind.__name__} is already registered")
            self._interpreters[kind] = interpreter

    # ---- events

    def feed(self, event: Event) -> None:
        """Pass an event to the core and dispatch its effects. Does nothing once the driver is closed."""
        if self._closed.is_set():
            return
        if self._handling:
            self._events.append(event)
            return
        self.before_event()
        self._events.append(event)
        self._handling = True
        try:
            while self._events and not self._closed.is_set():
                self._handle(self._events.popleft())
        except Exception as exc:
            self.fail(exc)
        finally:
            self._handling = False
        self._set_timer()

    def feed_from_thread(self, event: Event) -> None:
        """Call `feed` from another thread, keeping that thread's order. Does nothing once the loop is closed."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self.feed, event)

    def _handle(self, event: Event) -> None:
        now = self.now()
        if self._tape is not None:
            self._tape.event(event, now)
        effects = self.core.handle(event, now)
        if self._tape is not None:
            self._tape.handled(self.core, event, effects)
        for effect in effects:
            self._dispatch(effect)
        self._wake()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` returns true. It is called after every event, and must have no side effects."""
        if condition():
            return
        waiting = condition, self._loop.create_future()
        self._waiting.append(waiting)
        try:
            await waiting[1]
        finally:
            self._waiting.remove(waiting)

    def _wake(self) -> None:
        for condition, future in self._waiting:
            if not future.done() and condition():
                future.set_result(None)

    def _dispatch(self, effect: Effect) -> None:
        interpreter = self._interpreters.get(type(effect))
        if interpreter is None:
            # An effect for the tape only (TokensMerged, TokensDropped), or one of another role.
            return
        interpreter(effect)

    def _note(self, note: Note) -> None:
        """Log a `Note` effect of the core.

        Once the run is finished, notes about elections are logged at debug level, because peers are expected to leave.
        """
        is_over = note.topic == "election" and self.core.ledger.finished is not None
        level = "debug" if is_over else note.level
        brief = brief_text_of(note.reason)
        self._log.note(note.topic, text_of(note.reason), level=level, cause=note.reason.get("cause"), brief=brief)

    # ---- time

    def _set_timer(self) -> None:
        deadline = self.core.deadline
        if self._timer is not None:
            if deadline == self._timer_deadline and (deadline or 0) > self.now():  # a suspend delays the timer
                return
            self._timer.cancel()
            self._timer = None
        self._timer_deadline = deadline
        if deadline is None or self._closed.is_set():
            return
        wait_s = max(0, deadline - self.now()) / 1000
        self._timer = self._loop.call_later(wait_s, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self.feed(Tick())

    # ---- jobs

    def start(self, job: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run a coroutine as a job. Closing the driver cancels it, and an exception in it stops the driver."""
        if self._closed.is_set() or len(self._jobs) >= JOBS_MAX:
            job.close()
            if not self._closed.is_set():
                self.fail(LocalProtocolError(f"{JOBS_MAX} jobs in flight, the next is {name}"))
            return
        task = self._loop.create_task(job, name=name)
        self._jobs.add(task)
        task.add_done_callback(self._job_done)

    def _job_done(self, task: asyncio.Task[None]) -> None:
        self._jobs.discard(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            self.fail(failure)

    def fail(self, failure: BaseException) -> None:
        """Stop the driver because of an unexpected exception. The first one is logged, and `wait_closed` raises it."""
        if self._failure is None:
            self._failure = failure
            self._log.failure("driver", failure)
        self._stop()

    # ---- the end

    def _stop(self) -> None:
        self._closed.set()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for task in list(self._jobs):
            task.cancel()

    async def wait_closed(self) -> None:
        """Wait until the driver is closed. If an exception stopped it, raise that exception."""
        await self._closed.wait()
        if self._failure is not None:
            raise self._failure

    async def close(self) -> None:
        """Cancel all jobs and close the tape. Safe to call more than once."""
        self._stop()
        if self._jobs:
            await asyncio.wait(list(self._jobs))
        if self._tape is not None:
            self._tape.close()

    @property
    def failure(self) -> BaseException | None:
        return self._failure


EVERY_S = 0.02
_BUCKETS_PER_DECADE = 20
"""Histogram buckets per factor of ten, so each bound is about 12% above the previous one."""


class LagProbe:
    """Measures event loop lag, in two histograms that accumulate over the probe's lifetime.

    `late` is how late a short sleep woke up, and `busy` is the part of that delay which this process spent computing. A
    long stall also adds the samples that would have been taken during it, so that stalls are not under-represented.
    """

    def __init__(self) -> None:
        self._late: Counter[int] = Counter()
        self._busy: Counter[int] = Counter()

    async def run(self) -> None:
        """Sample the lag until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            began_at, computed_s = loop.time(), time.process_time()
            await asyncio.sleep(EVERY_S)
            passed_s = loop.time() - began_at
            late_s = passed_s - EVERY_S
            self.note(late_s, late_s * min(1.0, (time.process_time() - computed_s) / passed_s))

    def note(self, late_s: float, busy_s: float) -> None:
        """Record a wake-up that was `late_s` late, of which the process spent `busy_s` computing.

        One further sample is added for each wake-up that was missed during the delay.
        """
        for counts, left_s in ((self._late, late_s), (self._busy, min(late_s, busy_s))):
            while left_s > 0.0:
                counts[_bucket_of(left_s * 1000)] += 1
                left_s -= EVERY_S

    def status(self) -> dict[str, dict[str, int]]:
        """Return both histograms as counts, keyed by each bucket's upper bound in milliseconds."""
        return {"late_ms": _counts(self._late), "busy_ms": _counts(self._busy)}


def _counts(steps: Counter[int]) -> dict[str, int]:
    return {f"{10 ** (step / _BUCKETS_PER_DECADE):.3g}": steps[step] for step in sorted(steps)}


def _bucket_of(late_ms: float) -> int:
    return max(0, math.ceil(_BUCKETS_PER_DECADE * math.log10(max(late_ms, 1e-3))))
