"""Batches from leased shares: read ahead on a background thread, and report to the core what training has taken."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import closing
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.common.observability import EventLog
from geo_diloco.data.streaming import LEFT_OUT
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec
from geo_diloco.node.loader.ahead import NoLongerWanted, Position, ReadAhead
from geo_diloco.protocol.amendments import Amended, DataChanges, data_changes, newest_number
from geo_diloco.protocol.effects import ReadShares
from geo_diloco.protocol.events import SharesRead
from geo_diloco.protocol.messages import ShareCursor
from geo_diloco.protocol.shares.table import END, HELD_MAX
from geo_diloco.runtime.driver import Driver

PREFETCH_BATCHES = 16
"""The most batches that are queued. Reading resumes when half of them are left, which saves thread switches."""
PREFETCH_BYTES = 64 << 20
"""The most that the queue holds, however large a batch is. A larger batch is taken from it in parts."""
_ITEM_BYTES = 256
"""The objects around one queued sequence."""
GRANT_WAIT_S = 10.0
"""How long a learner without shares waits before it reads data without a lease. One that lost its link does not.

That one waits as long for a leased share, whose chunk may have been on its way when the link failed.
"""
POLL_S = 0.1
CLOSE_S = 1.0
_UNLEASED = -1
"""The placeholder number of a share that is read without a lease."""


class SequenceSource(Protocol):
    def sequences(self, share: int, epoch: int, cursor: int) -> Generator[tuple[NDArray[Any], int]]:
        """Yield a share's sequences from `cursor` on, each with the cursor after it. May block."""


class _Item(NamedTuple):
    number: int
    cursor: int
    tokens: NDArray[Any] | None
    """The sequence, or None for one that is left out and at the end of the share."""


class LeasedBatches:
    """A learner's data loader. Call `open` on the node's event loop, and `next_batch` and `close` on other threads."""

    def __init__(self, driver: Driver, source: SequenceSource, spec: DataSpec, log: EventLog) -> None:
        self._driver, self._source, self._spec, self._log = driver, source, spec, log
        self._ahead = source if isinstance(source, ReadAhead) else None
        self._loop = asyncio.get_running_loop()
        self._amended: tuple[Amended, ...] = ()
        self._data_changes = DataChanges()
        """What the source follows. Only the background thread sets these two."""
        self._changed = threading.Condition()
        """Guards everything below."""
        self._taken: dict[int, int] = {}
        """For each leased share, the cursor up to which training has taken it."""
        self._queued: dict[int, int] = {}
        """For each share to read, the cursor up to which it has been queued."""
        self._queue: deque[_Item] = deque()
        self._unreported: dict[int, int] = {}
        self._capacity = self._capacity_for(spec.batch_size)
        self._needed_amendment = 0
        self._spare = random.Random().randrange(spec.leased_shares)
        """The share that was last read without a lease. Those after it are the next."""
        self._epoch = 0
        self._read_in_epoch: set[int] = set()
        """The leased shares that this learner has begun in that epoch."""
        self._was_connected = False
        self._has_lost_link = False
        self._is_closed = False
        self._failure: Exception | None = None
        self._thread = threading.Thread(target=self._prefetch, name="geo_diloco data", daemon=True)

    @classmethod
    async def open(cls, driver: Driver, source: SequenceSource, spec: DataSpec, log: EventLog) -> LeasedBatches:
        """Request shares and start reading. Call this only once for each driver."""
        batches = cls(driver, source, spec, log)
        driver.interpret({ReadShares: batches._set_shares})
        driver.feed(SharesRead(()))
        batches._thread.start()
        return batches

    def next_batch(self, check: Callable[[], None], size: int | None = None) -> Tensor:
        """Return the next int64 batch [size or batch_size, sequence_length]. Re-raises an error of the source.

        `check` is called while waiting for data, and ends the wait by raising.
        """
        rows: list[NDArray[Any]] = []
        with self._changed:
            self._capacity = self._capacity_for(max(size or 0, self._spec.batch_size))
            while len(rows) < (size or self._spec.batch_size):
                if not self._queue:
                    self._changed.notify_all()
                    self._wait_for_item(check)
                number, cursor, tokens = self._queue.popleft()
                if number != _UNLEASED:
                    if not self._unreported:
                        self._loop.call_soon_threadsafe(self._report)
                    self._taken[number] = self._unreported[number] = cursor
                if tokens is not None:
                    rows.append(tokens)
            if 2 * len(self._queue) <= self._capacity:
                self._changed.notify_all()
        return torch.from_numpy(np.array(rows, dtype=np.int64))

    def close(self) -> None:
        """Stop reading. A read that is blocked is left to end in the background."""
        with self._changed:
            self._is_closed = True
            self._queue.clear()
            self._changed.notify_all()
        if self._ahead is not None:
            self._ahead.close()
        self._thread.join(CLOSE_S)

    def _capacity_for(self, batch_size: int) -> int:
        item_bytes = 4 * self._spec.sequence_length + _ITEM_BYTES
        return min(PREFETCH_BATCHES * batch_size, PREFETCH_BYTES // item_bytes)

    def _wait_for_item(self, check: Callable[[], None]) -> None:
        deadline = time.monotonic() + GRANT_WAIT_S
        while not self._queue:
            if self._failure is not None:
                raise self._failure
            if self._is_closed:
                raise DataError("this peer has left the run; join it again for more data")
            is_finished = self._driver.core.ledger.finished is not None
            is_late = time.monotonic() > deadline
            expects_no_grant = is_finished or self._has_lost_link or is_late
            is_cut_off = self._has_lost_link and is_late and _UNLEASED not in self._queued
            if is_cut_off:
                self._set_leases_aside()
            if self._next_share() is None and expects_no_grant:
                if not is_finished:
                    text = "no leased data is left; training on random shares, which may repeat, until more is leased"
                    self._log.forget("data")
                    self._log.note("data", text, level="warning")
                self._queued[_UNLEASED] = 0
                self._changed.notify_all()
            if not self._changed.wait(POLL_S):
                check()

    def _set_leases_aside(self) -> None:
        """Turn to the spare shares, which were buffered earlier. The leases return with the link."""
        self._queued = {}
        self._announce_shares(Position(self._next_spare(), self._spare_epoch(), 0))

    # ---- the node's loop

    def _set_shares(self, effect: ReadShares) -> None:
        with self._changed:
            self._needed_amendment = effect.amendment
            self._was_connected |= effect.connected
            self._has_lost_link = self._was_connected and not effect.connected
            if effect.shares or _UNLEASED not in self._queued:
                self._taken = {n: max(cursor, self._taken.get(n, 0)) for n, cursor in effect.shares}
                self._queued = {n: max(cursor, self._queued.get(n, 0)) for n, cursor in self._taken.items()}
                self._queue = deque(item for item in self._queue if item.cursor > self._taken.get(item.number, END))
                self._announce_shares()
            self._changed.notify_all()

    def _report(self) -> None:
        with self._changed:
            taken, self._unreported = self._unreported, {}
        self._driver.feed(SharesRead(tuple(ShareCursor(*each) for each in taken.items())))

    # ---- the background thread

    def _next_share(self) -> ShareCursor | None:
        return min((ShareCursor(n, cursor) for n, cursor in self._queued.items() if cursor < END), default=None)

    def _announce_shares(self, *unleased: Position) -> None:
        """Leases may cover less than the buffer, so it also takes the shares that would follow them in an outage."""
        if self._ahead is None:
            return
        num_shares = self._spec.leased_shares
        with self._changed:
            unread = sorted((n, cursor) for n, cursor in self._queued.items() if n != _UNLEASED and cursor < END)
            leased = [Position(n % num_shares, n // num_shares, cursor) for n, cursor in unread]
            epoch = self._spare_epoch()
            spare = [Position(share, epoch, 0) for share in self._spare_shares()] if leased or unleased else []
            self._ahead.expect([*(leased or unleased), *spare])

    def _spare_epoch(self) -> int:
        """Return the epoch of the shares that are read without a lease. All of it has the current weights."""
        first_share = max((each.first_share for each in self._data_changes.reweightings), default=0)
        return max(self._epoch, -(-first_share // self._spec.leased_shares))

    def _next_spare(self) -> int:
        return (self._spare + 1) % self._spec.leased_shares

    def _spare_shares(self) -> list[int]:
        """Return the next shares to read without a lease, except those that this learner fetches anyway, or has."""
        num_shares = self._spec.leased_shares
        with self._changed:
            held = {number % num_shares for number in self._queued if number != _UNLEASED}
            following = ((self._spare + n) % num_shares for n in range(1, num_shares + 1))
            others = (each for each in following if each not in held and each not in self._read_in_epoch)
            return list(itertools.islice(others, HELD_MAX))

    def _prefetch(self) -> None:
        try:
            self._read_shares()
        except Exception as exc:  # raised again on the training thread
            with self._changed:
                self._failure = exc
                self._changed.notify_all()

    def _read_shares(self) -> None:
        num_shares = self._spec.leased_shares
        empty: set[int] = set()
        while len(empty) < num_shares:
            with self._changed:
                start = self._wait_for_share()
            if start is None:
                return
            self._follow_amendments()
            if start.number == _UNLEASED:
                epoch = self._spare_epoch()
                share = self._spare = self._next_spare()
                self._announce_shares(Position(share, epoch, start.cursor))
            else:
                epoch, share = divmod(start.number, num_shares)
                if epoch != self._epoch:
                    self._epoch = epoch
                    self._read_in_epoch = set()
                self._read_in_epoch.add(share)
                self._announce_shares()
            try:
                has_sequence = self._read_share(start, share, epoch)
            except NoLongerWanted:
                continue
            if has_sequence:
                empty.clear()
            elif start.cursor == 0:
                empty.add(share)
        raise DataError(
            f"no share of the corpus has a sequence of data.sequence_length = {self._spec.sequence_length} tokens; "
            "shorten the sequences or add data"
        )

    def _wait_for_share(self) -> ShareCursor | None:
        """Return the next share to read, or None once closed. Its grant may have overtaken an amendment."""
        while not self._is_closed:
            start = self._next_share()
            if start is not None and newest_number(self._driver.core.ledger.amended) >= self._needed_amendment:
                return start
            self._changed.wait(None if start is None else POLL_S)
        return None

    def _follow_amendments(self) -> None:
        self._amended = self._driver.core.ledger.amended
        changes = data_changes(self._amended)
        if changes != self._data_changes and self._ahead is not None:
            self._data_changes = changes
            self._ahead.follow(changes)

    def _read_share(self, start: ShareCursor, share: int, epoch: int) -> bool:
        """Queue a share until it ends, it is taken away or the run is amended. Returns whether it had a sequence."""
        number, previous = start
        if self._ahead is not None:
            self._ahead.is_wanted = lambda: number in self._queued
        may_leave_out = self._data_changes != DataChanges()
        with closing(self._source.sequences(share, epoch, previous)) as sequences:
            for tokens, cursor in sequences:
                if self._driver.core.ledger.amended is not self._amended:
                    return True
                is_left_out = may_leave_out and tokens[0] == LEFT_OUT
                if not self._put(_Item(number, cursor, None if is_left_out else tokens), previous):
                    return True
                previous = cursor
        self._put(_Item(number, 0 if number == _UNLEASED else END, None), previous)
        return previous != start.cursor

    def _put(self, item: _Item, previous: int) -> bool:
        with self._changed:
            while not self._is_closed and self._queued.get(item.number) == previous:
                if len(self._queue) < self._capacity:
                    self._queue.append(item)
                    self._queued[item.number] = item.cursor
                    self._changed.notify_all()
                    return True
                self._changed.wait()
        return False
