"""Schedules snapshots of the outer state: periodically, on request and at shutdown.

A snapshot's metadata and tensors must describe the same durable chain position, but a syncer's state runs ahead of what
is durable. A snapshot is therefore captured at an exact position and held until that position becomes durable, or
dropped if it never will. The exception is a sole elector that has lost an update: there, writing the snapshot is what
makes the position durable.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack

from geo_diloco.common.observability import EventLog
from geo_diloco.common.retry import at_most
from geo_diloco.devices.heap import release_free_memory
from geo_diloco.errors import BlobError
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import SnapshotKept
from geo_diloco.protocol.messages import Snapshot
from geo_diloco.runtime.driver import Driver, Worker
from geo_diloco.runtime.storage.snapshots import ChainPosition, SnapshotStore, StoredSnapshot, position_of
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.signed import Signed

AGE_S_MAX = 5.0
"""How long a snapshot is reused for requests. Each new one writes all changed fragments to disk."""
ASKED_S = 10.0
"""How long a request waits for a new snapshot to become durable."""
RETRY_S = 10.0
REST_FACTOR = 4
"""Seconds to pause after a snapshot for each second, beyond the first, that it took to write. This limits disk load."""


class PinnedSnapshot:
    """A durable snapshot and its ledger. The blobs are open files, which stay readable if the store prunes them."""

    def __init__(self, stored: StoredSnapshot, ledger: Ledger, store: BlobStore) -> None:
        self.stored, self.ledger = stored, ledger
        with ExitStack() as stack:
            self.files = {ref: stack.enter_context(store.open(ref)) for ref in dict.fromkeys(stored.blobs)}
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()


class SnapshotKeeper:
    """Decides when `SnapshotStore` captures, writes and hands out snapshots. Runs on the event loop."""

    def __init__(
        self,
        driver: Driver,
        worker: Worker,
        snapshots: SnapshotStore,
        *,
        log: EventLog,
        save_ledger: Callable[[Ledger], Awaitable[None]] | None = None,
    ) -> None:
        """`save_ledger` is given the ledger of each snapshot that is on disk."""
        self._save_ledger = save_ledger
        self._driver = driver
        self._worker = worker
        self._snapshots = snapshots
        self._log = log
        self._making = asyncio.Lock()
        self._refreshed: asyncio.Event | None = None
        """Set when the snapshot being made on request is done. Requests share it, and cancelling one does not stop it.
        """
        self._rest_s = 0.0
        self._last: tuple[StoredSnapshot, Ledger] | None = None

    async def run(self) -> None:
        """Write a snapshot whenever one is due. If that fails, keep the previous one and retry."""
        while True:
            await self._driver.wait_until(lambda: self._is_due() and self._position() is not None)
            try:
                pause_s = self._rest_s if await self.save() else RETRY_S
            except (BlobError, OSError) as exc:
                self._log.note(
                    "snapshot", f"saving failed; keeping the previous one: {exc}", level="warning", cause=exc
                )
                pause_s = RETRY_S
            await asyncio.sleep(pause_s)

    async def save(self) -> bool:
        """Write a snapshot if one is due. False if it never became durable. Raises BlobError or OSError."""
        async with self._making:
            if self._is_due():
                stored, ledger = await self._make_durable()
                if stored is None:
                    return False
                if self._is_due():  # unless `_make_durable` had to write it
                    await self._write(stored)
                if self._save_ledger is not None:
                    await self._save_ledger(ledger)
        await self._worker.call_writer(release_free_memory)
        return True

    async def _write(self, stored: StoredSnapshot) -> None:
        await self._worker.call_writer(self._snapshots.write, stored)
        self._driver.feed(SnapshotKept(stored.snapshot.seq))

    async def newest(self) -> Signed | None:
        """Return the newest durable snapshot of this term, or None. Wait at most `ASKED_S` for a fresh one."""
        if self._recent() is None:
            if self._refreshed is None:
                self._refreshed = asyncio.Event()
                self._driver.start(self._refresh(self._refreshed), name="snapshot")
            async with at_most(ASKED_S):
                await self._refreshed.wait()
        ledger = self._driver.core.ledger
        term = (ledger.before_finish or ledger).term
        stored = self._snapshots.hand_out(lambda snapshot: snapshot.term == term and self._is_durable(snapshot))
        return None if stored is None else stored.signed

    async def _refresh(self, done: asyncio.Event) -> None:
        try:
            async with self._making:
                if self._recent() is None:
                    await self._make_durable()
        except (BlobError, OSError) as exc:
            self._log.note("snapshot", f"a requested snapshot could not be saved: {exc}", level="warning", cause=exc)
        finally:
            self._refreshed = None
            done.set()

    async def save_last(self) -> None:
        """Save a snapshot at shutdown if the state is durable. Otherwise, the next start replays more updates."""
        position = self._position()
        if position is None or self._driver.core.ledger.seq < position.seq:
            return
        ledger = self._copy_ledger()
        try:
            stored = await self._store(position)
            self._last = stored, ledger
            await self._worker.call_writer(self._snapshots.write_last, stored)
            if self._save_ledger is not None:
                await self._save_ledger(ledger)
        except (BlobError, OSError) as exc:
            self._log.note(
                "leave", f"the last snapshot failed, so the next start will take longer: {exc}", level="warning"
            )

    async def pin(self, store: BlobStore) -> PinnedSnapshot | None:
        """Make a snapshot for a backup; None if it never became durable. Raises BlobError or OSError."""
        async with self._making:
            stored, ledger = await self._make_durable()
            return None if stored is None else PinnedSnapshot(stored, ledger, store)

    def pin_last(self, store: BlobStore) -> PinnedSnapshot:
        """Return the snapshot that `save_last` made. Raises BlobError if there is none."""
        if self._last is None:
            raise BlobError("no durable snapshot could be made at shutdown")
        return PinnedSnapshot(*self._last, store)

    def _copy_ledger(self) -> Ledger:
        ledger = self._driver.core.state_ledger()
        assert ledger is not None
        return ledger.copy()

    def _position(self) -> ChainPosition | None:
        """Return the chain position of the outer state, or None while the state matches no single position."""
        core = self._driver.core
        ledger = core.state_ledger()
        return None if ledger is None else position_of(ledger, core.election.digest_at)

    def _is_due(self) -> bool:
        core = self._driver.core
        if core.serves and core.election.first_missing is not None:
            return True
        return core.ledger.opened is not None and self._snapshots.is_due(core.ledger.num_commits)

    def _recent(self) -> StoredSnapshot | None:
        position = self._position()
        young = None if position is None else self._snapshots.recent(position, age_s_max=AGE_S_MAX + self._rest_s)
        return young if young is not None and self._is_durable(young.snapshot) else None

    async def _make_durable(self) -> tuple[StoredSnapshot | None, Ledger]:
        """Return a durable snapshot and its ledger. The snapshot is None if its position was abandoned."""
        while (position := self._position()) is None:
            await self._driver.wait_until(lambda: self._position() is not None)
        ledger, chain = self._copy_ledger(), self._driver.core.chain
        stored = await self._store(position)

        def is_decided() -> bool:
            return self._is_durable(stored.snapshot) or not self._may_become_durable(position)

        await self._driver.wait_until(lambda: is_decided() or chain.awaits_snapshot(position.seq))
        if not is_decided():
            await self._write(stored)
            await self._driver.wait_until(is_decided)
        if self._is_durable(stored.snapshot):
            return stored, ledger
        await self._worker.call_writer(self._snapshots.drop, stored)
        return None, ledger

    async def _store(self, position: ChainPosition) -> StoredSnapshot:
        capture = await self._worker.call(self._snapshots.capture, position)
        began = time.monotonic()
        try:
            stored = await self._worker.call_writer(self._snapshots.store, capture)
        finally:
            capture.is_cancelled = True  # stops the writer if this task is cancelled
        self._rest_s = REST_FACTOR * max(0.0, time.monotonic() - began - 1.0)
        return stored

    def _is_durable(self, snapshot: Snapshot) -> bool:
        core = self._driver.core
        return core.ledger.seq >= snapshot.seq and core.election.digest_at(snapshot.seq) == snapshot.head_digest

    def _may_become_durable(self, position: ChainPosition) -> bool:
        election = self._driver.core.election
        return election.role == "syncer" and election.digest_at(position.seq) == position.head_digest
