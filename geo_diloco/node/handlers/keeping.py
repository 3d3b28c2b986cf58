"""Keep the snapshots that the owner has asked for, on every server.

A *mark* is a count of merged tokens: `keep_at`, or a multiple of `keep_every`. A server that sees the run pass a mark
saves its own weights, which costs no traffic. One that was away copies the snapshot of another server.
The weights that a rollback replaces get a mark of their own, on the syncer.
"""

from __future__ import annotations

import asyncio
import math
import os
import threading
import time
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import torch
from torch import Tensor

from geo_diloco.common.observability import size_text
from geo_diloco.common.retry import at_most
from geo_diloco.errors import BlobError, DiskShortageError, RemoteProtocolError, TransferError
from geo_diloco.manifest import EvalSpec
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.archive import RESERVE_COPIES
from geo_diloco.node.handlers.evaluation import EvaluationHandler
from geo_diloco.protocol.amendments import amended_at
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.messages import BlobRef, is_partly_restored
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import Session, fetch_kept, fetch_status
from geo_diloco.runtime.storage.archive import (
    ArchivedSnapshot,
    Shortfall,
    SnapshotArchive,
    list_to_json,
    marks_to_come,
    new_mark,
    room_remedy,
)
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.status import KeptInfo, RunStatus

LATE_COMMITS = 1
SYNCER_LATE_COMMITS = 32
"""Weights stand for a mark until this many commits have followed it. A standby that is later can copy the syncer's."""
COPY_EVERY_S = 60.0
LAST_ATTEMPTS = 3
ANSWER_S = 10.0
LISTS_KEPT = 4
REPLACED_MARK_GAP = 1000
"""The mark of weights that a rollback replaces lies this far below their tokens.

The tokens do not go back, and the owner's next request must not find those weights under its own mark.
"""


def reached_marks(spec: EvalSpec, tokens: int) -> set[int]:
    """Return the newest multiple of `keep_every`, and `keep_at`, as far as the run has reached them."""
    multiple = tokens - tokens % spec.keep_every if spec.keep_every else 0
    return {mark for mark in (multiple, spec.keep_at) if 0 < mark <= tokens}


def _is_short(info: KeptInfo, wanted: int, syncers_count: int) -> bool:
    """Return whether a server lacks room for the snapshots to come, or for one that it has already refused."""
    lacks_one = info.refused > 0 and info.count < syncers_count
    return info.room is not None and info.room < wanted + lacks_one


def commits_since(mark: int, spec: EvalSpec, ledger: Ledger) -> float:
    """Return the commits since a mark fell due, or infinity if the ledger does not reach back so far."""
    totals = ledger.totals
    due = bisect_left(totals, mark, key=lambda each: each.tokens)
    if mark == spec.keep_at and (ordered_at := amended_at(ledger.amended).get("keep_at")):
        due = max(due, bisect_left(totals, ordered_at, key=lambda each: each.seq) - 1)
    is_known = due < len(totals) and (due > 0 or totals[0].commits <= 1)
    return ledger.num_commits - totals[due].commits if is_known else math.inf


class _Listings:
    """A `BlobOrigin` for the newest lists of kept snapshots. A status may still name an earlier one."""

    def __init__(self) -> None:
        self._lists: dict[str, bytes] = {}

    def add(self, data: bytes) -> BlobRef:
        ref = blob_ref(data)
        earlier = [each for each in self._lists.items() if each[0] != ref.digest]
        self._lists = dict([*earlier[1 - LISTS_KEPT :], (ref.digest, data)])
        return ref

    def size_of(self, digest: str) -> int | None:
        data = self._lists.get(digest)
        return None if data is None else len(data)

    def read(self, digest: str) -> bytes:
        if (data := self._lists.get(digest)) is None:
            raise BlobError("this list of kept snapshots is out of date")
        return data


class KeepHandler:
    """Runs on the event loop of a founder or standby."""

    def __init__(
        self, ctx: NodeContext, driver: Driver, evaluation: EvaluationHandler, sources: SourcePool, session: Session
    ) -> None:
        self._ctx = ctx
        self._driver = driver
        self._archiver = evaluation.archiver
        self._thetas = evaluation.thetas
        self._sources = sources
        self._session = session
        self._archive = SnapshotArchive(ctx.run_dir.snapshots)
        self._held: set[int] = set()
        """The marks whose snapshots this server has, or that its user has deleted."""
        self._passed: set[int] = set()
        """The marks that it has last saved, refused or missed."""
        self._published: tuple[list[ArchivedSnapshot], BlobRef] | None = None
        """The kept snapshots, and the blob that lists them."""
        self._refused = 0
        self._short_servers: list[str] = []
        self._listings = _Listings()
        ctx.assets.blobs.origins.append(self._listings)
        self._publishing = threading.Lock()
        self._saving = asyncio.Lock()
        self._copying = asyncio.Lock()

    def status(self) -> KeptInfo | None:
        """Describe the kept snapshots and the room for more, which the user may just have made."""
        if self._published is None:
            return None
        listed, listing = self._published
        kept = [each for each in listed if os.path.exists(self._archive.path(each, 0))]
        size = sum(each.size for each in kept)
        return KeptInfo(
            count=len(kept),
            size=size,
            limit=self._archiver.keep_limit(size),
            room=self._archiver.room(size),
            refused=self._refused,
            short_servers=self._short_servers,
            list_digest=listing.digest,
            list_size=listing.size,
        )

    async def settle(self) -> None:
        """Complete the kept snapshots of a finished run, whose other servers may be about to leave."""
        if not self.is_used():
            return
        await self._save_due()
        for _ in range(LAST_ATTEMPTS):
            if Shortfall.DOWNLOAD_FAILED not in await self._copy_missed():
                return

    def is_used(self) -> bool:
        """Whether the owner has ever asked for a kept snapshot."""
        core = self._driver.core
        spec = core.rules.evaluation
        was_amended = any({each.changes.keep_every, each.changes.keep_at} != {None} for each in core.ledger.amended)
        return bool(spec.keep_every or spec.keep_at or was_amended)

    # ---- this server's own weights

    async def keep_due(self) -> None:
        while True:
            await self._driver.wait_until(lambda: self._due() is not None)
            await self._save_due()

    def _due(self) -> Ledger | None:
        """Return the ledger of the current weights, if it has reached a new mark."""
        core = self._driver.core
        spec = core.rules.evaluation
        ledger = core.state_ledger() if spec.keep_every or spec.keep_at else None
        if ledger is None or is_partly_restored(ledger.heads):
            return None
        return ledger if reached_marks(spec, ledger.tokens_total()) - self._passed else None

    async def _save_due(self) -> None:
        async with self._saving:
            if (ledger := self._due()) is None:
                return
            spec = self._driver.core.rules.evaluation
            tokens = ledger.tokens_total()
            reached = reached_marks(spec, tokens)
            allowed = SYNCER_LATE_COMMITS if self._driver.core.serves else LATE_COMMITS
            marks = {mark for mark in reached - self._passed if commits_since(mark, spec, ledger) <= allowed}
            self._passed = reached
            commit, thetas = await self._ctx.worker.begin(self._thetas)
            await asyncio.to_thread(self._publish)
            if marks := marks - self._held:
                record = self._record(commit, tuple(sorted(marks)), tokens)
                await asyncio.to_thread(self._store, record, map(thetas.pop, [0] * len(thetas)))

    @asynccontextmanager
    async def replacing_weights(self, target: int) -> AsyncIterator[None]:
        """Keep the current weights, and hold on to the snapshot that is to replace them. Raises DiskShortageError."""
        self._archiver.in_use = target
        try:
            if not is_partly_restored(self._driver.core.ledger.heads):  # an interrupted rollback has kept its own
                await self._keep_current()
            yield
        finally:
            self._archiver.in_use = None

    async def _keep_current(self) -> None:
        core = self._driver.core
        async with self._saving:
            tokens = core.ledger.tokens_total()
            due = reached_marks(core.rules.evaluation, tokens)
            commit, thetas = await self._ctx.worker.begin(self._thetas)
            await asyncio.to_thread(self._store_replaced, commit, thetas, tokens, due)

    def _record(self, commit: int, marks: tuple[int, ...], tokens: int) -> ArchivedSnapshot:
        return ArchivedSnapshot(
            commit=commit,
            loss=None,
            saved_at=time.time(),
            periodic=False,
            layout_digest=self._ctx.layout.digest,
            num_elements=self._ctx.layout.num_elements,
            marks=marks,
            tokens=tokens,
        )

    # ---- the archive; these methods block

    def _store(self, record: ArchivedSnapshot, fragments: Iterable[Tensor]) -> None:
        log = self._ctx.log
        try:
            if self._has_room(record):
                self._archiver.keep(record, fragments)
                log.forget("kept")
                log.note("kept", f"snapshot {record.commit} is kept, with {record.tokens:,} tokens")
        except (OSError, BlobError) as exc:
            self._refused = max(record.marks)
            log.note("kept", f"snapshot {record.commit} could not be kept: {exc}", level="warning", cause=exc)
        self._publish()

    def _store_replaced(self, commit: int, thetas: list[Tensor], tokens: int, due: set[int]) -> None:
        if not all(theta.isfinite().all() for theta in thetas):  # such weights are of no use
            return
        kept = [each for each in self._archive.records() if each.marks]
        if all(each.commit != commit for each in kept):
            mark = new_mark(tokens - REPLACED_MARK_GAP, self._archive.used_marks() | due)
            record = self._record(commit, (mark,), tokens)
            problem = "the current weights must be kept first, and the syncer has no room for them"
            needed = RESERVE_COPIES * record.size
            if self._ctx.store.why_full(needed):
                deleting_helps = not self._ctx.store.why_full(needed - len(kept) * record.size)
                remedy = room_remedy(deleting_helps=deleting_helps)
                raise DiskShortageError(f"{problem}: it needs {size_text(needed)} free", remedy=remedy)
            try:
                self._archiver.keep(record, thetas)
            except OSError as exc:
                raise DiskShortageError(f"{problem}: {exc}", remedy=room_remedy(deleting_helps=False)) from exc
            self._publish()
        self._ctx.log.forget("kept")
        self._ctx.log.note("kept", f"the weights that the rollback replaces are kept as snapshot {commit}")

    def _has_room(self, record: ArchivedSnapshot) -> bool:
        if self._archiver.can_keep():
            return True
        self._refused = max(record.marks)
        limit = self._archiver.keep_limit()
        remedy = room_remedy(deleting_helps=limit >= record.size)
        text = f"no more snapshots are kept here, since they may take {size_text(limit)}; {remedy}"
        self._ctx.log.note("kept", text, level="warning", cause="disk_full")
        return False

    def _publish(self) -> None:
        """Read the archive, and offer its kept snapshots and their list as blobs."""
        with self._publishing:
            kept = [each for each in self._archive.records() if each.marks]
            self._held = self._archive.used_marks()
            self._ctx.assets.blobs.files = {
                blob.digest: self._archive.path(each, p) for each in kept for p, blob in enumerate(each.blobs)
            }
            self._published = kept, self._listings.add(list_to_json(kept))

    # ---- other servers' snapshots

    async def copy_periodically(self) -> None:
        """Also look whenever the syncer changes, as when this server has come back."""
        core = self._driver.core
        await asyncio.to_thread(self._publish)  # the owner asks for the room before the first request
        await self._driver.wait_until(self.is_used)
        while True:
            term = core.ledger.term
            await self._copy_missed()
            await self.find_short_servers()
            async with at_most(COPY_EVERY_S):
                await self._driver.wait_until(lambda: core.ledger.term != term)  # noqa: B023

    async def find_short_servers(self) -> None:
        """On the syncer, find the servers that lack room. A standby may have been away when the owner asked."""
        core = self._driver.core
        own = self.status()
        if own is None or not core.serves:
            self._short_servers = []
            return
        infos = {self._ctx.identity.peer_id: own}
        for peer in [each.elector.peer for each in core.election.standbys(self._driver.now()) if each.here]:
            with suppress(TimeoutError, TransferError, RemoteProtocolError):
                if (url := self._sources.url_of(peer)) and (info := await self._info_of(url)):
                    infos[peer] = info
        wanted = marks_to_come(core.rules, core.ledger.tokens_total())
        short: list[str] = [peer for peer, info in infos.items() if _is_short(info, wanted, own.count)]
        for server in set(short) - set(self._short_servers):
            text = f"server {server[:8]} can't keep all the requested snapshots; {room_remedy(deleting_helps=False)}"
            self._ctx.log.note("room", text, level="warning")
        self._short_servers = short

    async def _info_of(self, url: str) -> KeptInfo | None:
        async with asyncio.timeout(ANSWER_S):
            return RunStatus.parse(await fetch_status(self._session, url)).kept

    async def _copy_missed(self) -> set[Shortfall]:
        await asyncio.to_thread(self._publish)  # for the others, even if this server knows none of them
        return {shortfall for url in self._other_servers() if (shortfall := await self.copy_from(url))}

    async def copy_from(self, url: str) -> Shortfall | None:
        """Copy the snapshots that another server keeps. Return None once this one has all of them."""
        async with self._copying:
            await asyncio.to_thread(self._publish)
            try:
                info = await self._info_of(url)
            except (TimeoutError, TransferError, RemoteProtocolError):
                return Shortfall.SILENT
            try:
                records = await fetch_kept(self._session, url, info)
                are_here = [await self._copy(url, record) for record in records]
            except (TransferError, RemoteProtocolError, BlobError) as exc:
                text = f"a kept snapshot was not copied from another server: {exc}"
                self._ctx.log.note("kept", text, level="warning", cause=exc)
                return Shortfall.DOWNLOAD_FAILED
        return None if all(are_here) else Shortfall.NO_ROOM

    def _other_servers(self) -> list[str]:
        ledger = self._driver.core.ledger
        peers = {each.peer for each in ledger.roster if each.address} | {self._ctx.manifest.founder}
        if ledger.opened is not None:
            peers.add(ledger.opened.syncer)
        return [url for peer in sorted(peers - {self._ctx.identity.peer_id}) if (url := self._sources.url_of(peer))]

    async def _copy(self, url: str, record: ArchivedSnapshot) -> bool:
        """Return False if there is no room for a snapshot that this server lacks."""
        ledger = self._driver.core.ledger
        spec = self._driver.core.rules.evaluation
        async with self._saving:
            will_save = reached_marks(spec, ledger.tokens_total()) - self._passed
            marks = {mark for mark in record.marks if 0 < mark <= ledger.tokens_total()} - self._held - will_save
        if not marks or record.commit > ledger.num_commits:
            return True
        self._check(record)
        own = replace(self._record(record.commit, tuple(sorted(marks)), record.tokens or 0), saved_at=record.saved_at)
        if not await asyncio.to_thread(self._has_room, own):
            return False
        for blob in record.blobs:
            await self._sources.blob_from(url, blob)
        await asyncio.to_thread(self._store, own, map(self._downloaded, record.blobs))
        for blob in record.blobs:
            if blob.digest not in self._ctx.snapshots.named:
                self._ctx.store.delete(blob)
        return marks <= self._held

    def _check(self, record: ArchivedSnapshot) -> None:
        layout = self._ctx.layout
        has_sizes = [blob.size for blob in record.blobs] == [4 * count for count in layout.num_elements]
        if record.layout_digest != layout.digest or not has_sizes or record.commit < 0:
            raise RemoteProtocolError(f"its snapshot {record.commit} does not fit this run's model")

    def _downloaded(self, blob: BlobRef) -> Tensor:
        return torch.frombuffer(bytearray(self._ctx.store.get(blob)), dtype=torch.float32)
