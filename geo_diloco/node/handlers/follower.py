"""Handles the effects of following the chain: stores entries and updates, and applies them to the outer state.

Downloads are retried for as long as the state machine needs them. An update counts as lost only when a syncer has the
chain but not the blob; an elector may also push it in the meantime. On a learner, the newest Theta of each fragment is
kept for adoption.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Protocol

from torch import Tensor

from geo_diloco.common.retry import DISK_RETRY_S, Backoff
from geo_diloco.errors import (
    BlobError,
    DigestMismatch,
    FrameError,
    LocalProtocolError,
    RemoteProtocolError,
    RunDirError,
    TransferError,
)
from geo_diloco.manifest import Digest, FragmentId, Version
from geo_diloco.node.context import NodeContext
from geo_diloco.node.resources.disk import failure_cause
from geo_diloco.node.resources.preflight import check_update
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.effects import (
    ApplyUpdate,
    FetchEntries,
    FetchFragment,
    KeepEntry,
    Prune,
)
from geo_diloco.protocol.events import (
    Applied,
    ApplyFailed,
    EntryArrived,
    EntryStored,
    FragmentReplaced,
    UpdateLost,
)
from geo_diloco.protocol.messages import BlobRef, Commit, Reform
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.transfer.sources import LARGE_BYTES
from geo_diloco.runtime.wire.signed import Signed

FETCHES_MAX = 4
"""The most small updates that are downloaded at once. `SourcePool` limits the large ones for each server."""
ENTRIES_PER_FETCH = 256


class Donor(Protocol):
    """A source of entries and updates.

    Each method waits without a time limit for a reachable peer, and raises TransferError if an attempt fails.
    """

    async def entries(self, from_seq: int, limit: int) -> Sequence[Signed]: ...
    async def blob(self, blob: BlobRef, fragment: FragmentId | None = None) -> None:
        """Download a blob into the store. Raises TransferRefused if the peer has the chain but not the blob."""


class FragmentSource(Protocol):
    """Brings a fragment to a version when the next update cannot be applied (`resync.py`)."""

    async def replace(self, fragment: FragmentId, version: Version) -> FragmentReplaced: ...


class FollowerHandler:
    """Fetches, stores, applies and prunes chain entries. Every node has one."""

    def __init__(self, ctx: NodeContext, driver: Driver, sources: Donor, resync: FragmentSource) -> None:
        self._ctx, self._driver, self._sources, self._resync = ctx, driver, sources, resync
        self._slots = asyncio.Semaphore(FETCHES_MAX)
        self._wanted_from: int | None = None
        self._is_fetching = False
        self._requested = asyncio.Event()
        self.refused = asyncio.Event()
        """Set when the syncer no longer has the entries that this peer needs (`catchup.py`)."""
        self._awaited: dict[Digest, tuple[BlobRef, asyncio.Event]] = {}
        """The updates being downloaded, by digest. Each event is set if another peer pushes the update first."""
        self._newest_theta: dict[FragmentId, tuple[Version, Tensor]] = {}
        self._replacing: dict[FragmentId, asyncio.Task[FragmentReplaced]] = {}

    def interpreters(self) -> Mapping[type, Interpreter]:
        driver = self._driver
        return {
            FetchEntries: self._fetch_entries,
            KeepEntry: self._keep,
            ApplyUpdate: lambda effect: driver.start(self._apply(effect), name="apply update"),
            FetchFragment: lambda effect: driver.start(self._fetch_fragment(effect), name="fetch fragment"),
            Prune: self._prune,
        }

    # ---- entries

    def take_entry(self, signed: Signed, sender: Rights | None = None) -> None:
        """Verify an entry and give it to the core. `sender` is the peer that pushed it, if any.

        Raises RemoteProtocolError if the entry is invalid.
        """
        ctx, core = self._ctx, self._driver.core
        role = "standby" if sender is None else sender.role
        if core.election.knows(signed.digest) or (sender is not None and self._may_be_forged(signed, sender)):
            return
        entry = ctx.chain.verify(signed)
        if isinstance(entry, Commit):
            check_update(entry, ctx.outer.layout.num_elements)
        ctx.chain.stage(signed, entry)
        self._driver.feed(EntryArrived(entry, signed.digest, signed.signer, role=role))
        if not (isinstance(entry, Reform) and signed.signer == ctx.manifest.founder):
            ctx.chain.unstage(signed.digest)  # the state machine may park the owner's reform and take it later

    def _may_be_forged(self, signed: Signed, sender: Rights) -> bool:
        """Return whether an entry's signer has lost its rights and its sender is neither a standby nor an elector.

        A revoked syncer could rejoin as a new learner, and send entries that it signs with its old key.
        """
        if sender.role == "standby" or not self._ctx.access.has_lost_role(signed.signer):
            return False
        return all(elector.peer != sender.peer for elector in self._driver.core.election.roster)

    def _fetch_entries(self, effect: FetchEntries) -> None:
        wanted = self._wanted_from
        self._wanted_from = effect.from_seq if wanted is None else min(wanted, effect.from_seq)
        self._requested.set()
        if not self._is_fetching:
            self._is_fetching = True
            self._driver.start(self._fetch_wanted_entries(), name="fetch entries")

    async def _fetch_wanted_entries(self) -> None:
        backoff = Backoff()
        while self._wanted_from is not None:
            from_seq, self._wanted_from = self._wanted_from, None
            try:
                await self._fetch_entries_once(from_seq)
                backoff.reset()
            except (TransferError, RemoteProtocolError) as exc:
                if isinstance(exc, TransferRefused):
                    self.refused.set()
                    from_seq = max(from_seq, self._driver.core.ledger.seq + 1)  # a base may have been loaded since
                requested = self._wanted_from
                self._wanted_from = from_seq if requested is None else min(requested, from_seq)
                if requested is None:
                    await self._pause(backoff)
        self._is_fetching = False

    async def _pause(self, backoff: Backoff) -> None:
        """Wait after a failed fetch. A new request ends the wait, because the syncer may have changed."""
        self._requested.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(backoff.next_s()):
                await self._requested.wait()

    async def _fetch_entries_once(self, from_seq: int) -> None:
        while True:
            batch = await self._sources.entries(from_seq, ENTRIES_PER_FETCH)
            for signed in batch:
                self.take_entry(signed)
            if not batch:
                return
            from_seq += len(batch)

    # ---- storage

    def _keep(self, effect: KeepEntry) -> None:
        self._ctx.chain.take(effect.digest)
        self._driver.start(self._store(effect), name="keep entry")

    async def _store(self, effect: KeepEntry) -> None:
        """Write an entry and download its update. If the disk is full, wait for space."""
        await self._write(effect.digest)
        if effect.update is not None and not self._ctx.store.has(effect.update):
            if (truncated := self._ctx.store.find(effect.update.digest)) is not None:
                with suppress(BlobError):  # reading drops it; otherwise a peer with a copy would see it as complete
                    await asyncio.to_thread(self._ctx.store.get, truncated)
            entry = self._ctx.chain.entry(effect.digest)
            try:
                await self._fetch_update(effect.update, entry.fragment if isinstance(entry, Commit) else None)
            except TransferRefused as exc:
                self._driver.feed(UpdateLost(effect.digest, str(exc)))
                return
        self._driver.feed(EntryStored(effect.digest))

    async def _write(self, digest: Digest) -> None:
        """Write an entry. On an elector it is synced before it counts as stored."""
        ctx = self._ctx
        while not ctx.chain.is_written(digest):
            try:
                await ctx.chain.write(digest, sync=ctx.may_elect)
            except RunDirError as exc:
                ctx.log.note("chain", f"an entry can't be written, trying again: {exc}", level="error", cause=exc)
                await asyncio.sleep(DISK_RETRY_S)

    async def _fetch_update(self, update: BlobRef, fragment: FragmentId | None) -> None:
        """Wait until the update is downloaded, or pushed by a peer. Raises TransferRefused if it is unavailable."""
        _, pushed = self._awaited.setdefault(update.digest, (update, asyncio.Event()))
        arriving = asyncio.ensure_future(pushed.wait())
        try:
            while not self._ctx.store.has(update):
                fetching = asyncio.ensure_future(self._fetch_once(update, fragment))
                try:
                    await asyncio.wait({fetching, arriving}, return_when=asyncio.FIRST_COMPLETED)
                    if fetching.done():
                        fetching.result()
                finally:
                    fetching.cancel()
                    await asyncio.gather(fetching, return_exceptions=True)
                if pushed.is_set() and not self._ctx.store.has(update):
                    pushed.clear()
                    arriving = asyncio.ensure_future(pushed.wait())
        finally:
            arriving.cancel()
            self._awaited.pop(update.digest, None)

    async def _fetch_once(self, update: BlobRef, fragment: FragmentId | None) -> None:
        backoff = Backoff()
        while not self._ctx.store.has(update):
            try:
                async with nullcontext() if update.size >= LARGE_BYTES else self._slots:
                    await self._sources.blob(update, fragment)
            except TransferRefused:
                raise
            except (TransferError, BlobError):
                await backoff.wait()

    def accepts(self, digest: Digest) -> BlobRef | None:
        """Return the update with this digest if it is being downloaded, in which case an elector may push it."""
        awaited = self._awaited.get(digest)
        return None if awaited is None else awaited[0]

    def blob_arrived(self, blob: BlobRef) -> None:
        awaited = self._awaited.get(blob.digest)
        if awaited is not None:
            awaited[1].set()

    # ---- the outer state

    async def _apply(self, effect: ApplyUpdate) -> None:
        ctx = self._ctx
        try:
            theta = await ctx.worker.call_for(
                effect.fragment, lambda: ctx.outer.apply(effect, ctx.store.get(effect.update))
            )
        except (FrameError, BlobError, DigestMismatch, LocalProtocolError) as exc:
            self._driver.feed(ApplyFailed(effect.fragment, effect.version, str(exc), failure_cause(exc)))
            return
        self.keep_theta(effect.fragment, effect.version, theta)
        self._driver.feed(Applied(effect.fragment, effect.version, effect.state_digest))

    async def _fetch_fragment(self, effect: FetchFragment) -> None:
        """Restore a fragment. Cancel any earlier request for it, which is for a version that a reform abandoned."""
        if (earlier := self._replacing.get(effect.fragment)) is not None:
            earlier.cancel()
        task = asyncio.create_task(self._resync.replace(effect.fragment, effect.version))
        self._replacing[effect.fragment] = task
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        if task.cancelled():  # the state machine counts the answers, and ignores this one
            self._driver.feed(FragmentReplaced(effect.fragment, effect.version, Digest("")))
            return
        event = task.result()
        theta = await self._ctx.worker.call(self._ctx.outer.theta, effect.fragment)
        self.keep_theta(effect.fragment, event.version, theta)
        self._driver.feed(event)

    # ---- pruning

    def _prune(self, effect: Prune) -> None:
        self._ctx.chain.evict(effect.entries, effect.updates)
        if effect.updates:
            self._driver.start(self._delete(effect.updates), name="prune")

    async def _delete(self, updates: Sequence[BlobRef]) -> None:
        def delete() -> None:
            for update in updates:
                self._ctx.store.delete(update)

        try:
            await asyncio.to_thread(delete)
        except BlobError as exc:
            self._ctx.log.note("prune", f"old updates could not be deleted: {exc}", level="warning", cause=exc)

    # ---- versions kept for adoption

    def keep_theta(self, fragment: FragmentId, version: Version, theta: Tensor) -> None:
        if self._driver.core.role == "learner":
            self._newest_theta[fragment] = version, theta

    def theta(self, fragment: FragmentId, version: Version) -> Tensor:
        """Return the fragment's newest Theta for an adoption. Raises LocalProtocolError for any other version."""
        reached, theta = self._newest_theta.get(fragment, (None, None))
        if theta is None or reached != version:
            raise LocalProtocolError(f"version {version} of fragment {fragment} is not in memory")
        return theta
