"""Fetch and tokenise the chunks of leased shares before training needs them.

The source alone decides which sequences follow a cursor, so a wrong forecast costs time but never changes the data.
"""

from __future__ import annotations

import functools
import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from geo_diloco.common.observability import EventLog, duration_text
from geo_diloco.config import PeerConfig
from geo_diloco.data.mixture import Mixture
from geo_diloco.data.streaming import (
    CURSOR_STRIDE,
    ChunkId,
    ChunkSource,
    DataSource,
    Fetched,
    Sequences,
    resume,
)
from geo_diloco.errors import DataError
from geo_diloco.node.resources.estimates import available_memory
from geo_diloco.protocol.amendments import DataChanges
from geo_diloco.runtime.cgroups import num_processors

AHEAD_S = 300.0
"""The buffer aims to hold as much as training takes in this time."""
EXTRAPOLATION_MAX = 8
"""The most parts that are read ahead for each that was taken, so that a short or slow run reads little in vain."""
BYTES_MAX = 1 << 30
MEMORY_SHARE = 0.02
"""The buffer's largest share of the free memory, and of `--max-memory`."""
CHUNKS_MAX = 1024
FETCHES_MAX = 8
EXPLAIN_S = 30.0
CLOSE_S = 1.0


def read_ahead(
    source: DataSource, config: PeerConfig, log: EventLog, has_room: Callable[[int], bool]
) -> DataSource | ReadAhead:
    """Give a source a buffer and workers within this machine's limits, unless all of it is in memory.

    `has_room` says whether this peer may take so many more bytes of memory.
    """
    if not isinstance(source, ChunkSource | Mixture):
        return source
    free = available_memory()
    allowed = min(free, config.max_memory or free)
    limit_bytes = min(BYTES_MAX, int(MEMORY_SHARE * allowed))
    cores = min(num_processors(), config.threads or num_processors())
    warn = functools.partial(log.note, "tokenizer", level="warning")
    source.encoder.use_workers(cores, lambda num_bytes: has_room(num_bytes + limit_bytes), warn)
    return ReadAhead(source, limit_bytes, functools.partial(log.note, "corpus"))


class Position(NamedTuple):
    share: int
    epoch: int
    cursor: int


class NoLongerWanted(Exception):
    """Ends a wait for a chunk whose share the reader has given up."""


@dataclass(eq=False)
class _Job:
    source: ChunkSource
    number: int
    stage: Literal["planned", "fetching", "fetched", "encoding", "done"] = "planned"
    result: Fetched | NDArray[np.uint32] | Exception | None = None
    num_bytes: int = 0


class ReadAhead:
    """The sequences of a source, from a buffer. One thread reads them, and any may call `expect` and `close`."""

    def __init__(
        self,
        source: ChunkSource | Mixture,
        limit_bytes: int = BYTES_MAX,
        say: Callable[[str], None] = lambda text: None,
    ) -> None:
        """While the buffer holds `limit_bytes`, a chunk is fetched only if the reader waits for it.

        `say` is told about a long wait.
        """
        self._say = say
        self.is_wanted: Callable[[], bool] = lambda: True
        """Whether to keep waiting for the share that is being read. It is asked after each `expect`, under a lock."""
        self._last_wait_s: float | None = None
        self._source = source
        self._limit_bytes = limit_bytes
        self._parts_of = functools.lru_cache(2 * CHUNKS_MAX)(source.parts_of)
        self._chunks_of = functools.lru_cache(2 * CHUNKS_MAX)(source.chunks_of)
        self._changed = threading.Condition()
        """Guards everything below, and the jobs."""
        self._expected: Sequence[Position] = ()
        self._current: Position | None = None
        self._awaited: ChunkId | None = None
        self._taken_at: deque[float] = deque(maxlen=CHUNKS_MAX)
        self._began_at = time.monotonic()
        self._jobs: dict[ChunkId, _Job] = {}
        """The buffer, in the order in which its chunks will be needed."""
        self._running: set[_Job] = set()
        self._excluded: frozenset[str] = frozenset()
        self._must_plan = False
        self._is_closed = False
        self._failure: Exception = DataError("this peer has left the run; join it again for more data")
        for each in source.sources if isinstance(source, Mixture) else [source]:
            each.buffered = self._take
        threading.Thread(target=self._dispatch, name="geo_diloco data ahead", daemon=True).start()

    def expect(self, shares: Sequence[Position]) -> None:
        """Name the shares that will be read, in order, with the one that is being read. Others are dropped."""
        with self._changed:
            self._expected = shares
            self._replan()

    def follow(self, changes: DataChanges) -> None:
        """Read as the amendments say from now on. Call it on the reading thread, between two calls of `sequences`."""
        with self._changed:
            self._source.follow(changes)
            self._parts_of.cache_clear()
            self._chunks_of.cache_clear()
            if changes.excluded != self._excluded:
                self._excluded = changes.excluded
                self._jobs = {}
            self._replan()

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        parts = self._parts_of(share, epoch)

        def read(part: int) -> NDArray[Any]:
            with self._changed:
                self._current = Position(share, epoch, parts.index(part) * CURSOR_STRIDE)
                self._taken_at.append(time.monotonic())
                self._replan()
            return self._source.part(part, epoch)

        return resume(parts, read, cursor)

    def close(self) -> None:
        """Stop reading. A fetch that is blocked is left to end in the background. The source stays open."""
        with self._changed:
            self._is_closed = True
            self._jobs = {}
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._running, CLOSE_S)

    def _take(self, chunk: ChunkId) -> NDArray[np.uint32]:
        with self._changed:
            job = self._jobs.setdefault(chunk, _Job(*chunk))
            if job.stage != "done":
                self._awaited = chunk
                self._replan()
                self._wait_until_done(job)
                self._awaited = None
            if isinstance(job.result, np.ndarray):
                return job.result
            if isinstance(job.result, Exception):
                raise job.result
            raise self._failure if self._is_closed else NoLongerWanted

    def _wait_until_done(self, job: _Job) -> None:
        def is_over() -> bool:
            return job.stage == "done" or self._is_closed or not self.is_wanted()

        began = time.monotonic()
        while not self._changed.wait_for(is_over, EXPLAIN_S):
            work = "tokenised" if job.stage in ("fetched", "encoding") else "read"
            waited = duration_text(time.monotonic() - began)
            last = "" if self._last_wait_s is None else f"; the last wait took {duration_text(self._last_wait_s)}"
            self._say(f"training has waited {waited} for a chunk of the corpus to be {work}{last}")
        self._last_wait_s = time.monotonic() - began

    def _replan(self) -> None:
        self._must_plan = True
        self._changed.notify_all()

    # ---- the dispatching thread

    def _dispatch(self) -> None:
        try:
            while (job := self._wait_for_job()) is not None:
                threading.Thread(target=self._advance, args=(job,), name="geo_diloco data chunk", daemon=True).start()
        except Exception as error:  # raised again on the reading thread
            self._failure = error
            self.close()

    def _wait_for_job(self) -> _Job | None:
        with self._changed:
            while not self._is_closed:
                if self._must_plan:
                    self._must_plan = False
                    chunks = itertools.islice(self._forecast(), CHUNKS_MAX)
                    self._jobs = {chunk: self._jobs.get(chunk) or _Job(*chunk) for chunk in chunks}
                if (job := self._next_job()) is not None:
                    job.stage = "fetching" if job.stage == "planned" else "encoding"
                    self._running.add(job)
                    return job
                self._changed.wait()
        return None

    def _forecast(self) -> Iterator[ChunkId]:
        if self._awaited is not None:
            yield self._awaited
        for part, epoch in itertools.islice(self._coming_parts(), self._depth()):
            yield from self._chunks_of(part, epoch)

    def _coming_parts(self) -> Iterator[tuple[int, int]]:
        current = self._current
        for share, epoch, cursor in self._expected:
            reached = current.cursor if current and (current.share, current.epoch) == (share, epoch) else cursor
            for part in self._parts_of(share, epoch)[reached // CURSOR_STRIDE :]:
                yield part, epoch

    def _depth(self) -> int:
        """Return the number of parts to hold, with the current one."""
        if not self._taken_at:
            return 1
        latest = self._taken_at[-1]  # a stall must not shrink the buffer
        while self._taken_at[0] < latest - AHEAD_S:
            self._taken_at.popleft()
        observed_s = min(max(latest - self._began_at, AHEAD_S / EXTRAPOLATION_MAX), AHEAD_S)
        return 2 + round((len(self._taken_at) - 1) * AHEAD_S / observed_s)

    def _next_job(self) -> _Job | None:
        """Return the first job whose next stage may begin."""
        fetching = [job.source for job in self._running if job.stage == "fetching"]
        fetched = [job for job in self._jobs.values() if job.stage == "fetched"]
        num_encoding = len(self._running) - len(fetching)
        if fetched and num_encoding < self._source.encoder.concurrency:
            return fetched[0]
        is_full = sum(job.num_bytes for job in self._jobs.values()) >= self._limit_bytes
        may_fetch_ahead = not is_full and len(fetching) < FETCHES_MAX and len(fetched) < FETCHES_MAX
        for chunk, job in self._jobs.items():
            if not (may_fetch_ahead or chunk == self._awaited):
                break
            if job.stage == "planned" and (job.source.concurrent or job.source not in fetching):
                return job
        return None

    # ---- a thread for each running job

    def _advance(self, job: _Job) -> None:
        result: Fetched | NDArray[np.uint32] | Exception
        # A panic in Rust is no `Exception`, and must not leave training waiting.
        result = DataError(f"a library crashed on chunk {job.number} of the corpus; tell the run's owner")
        num_bytes = 0
        try:
            result = job.source.encode(job.result) if isinstance(job.result, Fetched) else job.source.fetch(job.number)
            num_bytes = len(result.data) if isinstance(result, Fetched) else result.nbytes
        except Exception as error:  # raised again when training reaches this chunk
            result = error
        finally:
            with self._changed:
                job.result = result
                job.num_bytes = num_bytes
                job.stage = "fetched" if isinstance(result, Fetched) else "done"
                self._running.remove(job)
                self._changed.notify_all()
