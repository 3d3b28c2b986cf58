"""Handles the effects of following the chain: stores entries and updates, and applies them to the outer state.

Downloads are retried for as long as the state machine needs them. An update counts as lost only when a syncer has the
chain but not the blob; an elector may also push it in the meantime. On a learner, the newest Theta of each fragment is
kept for adoption.

A learner downloads a whole fragment once that is smaller than the fragment's missing updates, and leaves those out. An
elector does not, because the run may be waiting for it to store them.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Protocol

from torch import Tensor

from geo_diloco.common.retry import DISK_RETRY_S, Backoff, at_most, cancel_all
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
    Tick,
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
SKIPPED_VERSIONS_MIN = 3
"""The fewest versions of a fragment that are worth skipping. A snapshot costs its server work, and is a little old."""


class Donor(Protocol):
    """A source of entries and updates.

    Each method waits without a time limit for a reachable peer, and raises TransferError if an attempt fails.
    """

    async def entries(self, from_seq: int, limit: int) -> Sequence[Signed]: ...
    async def blob(self, blob: BlobRef, fragment: FragmentId | None = None) -> None:
        """Download a blob into the store. Raises TransferRefused if the peer has the chain but not the blob."""

    def download_rate(self) -> tuple[int, bool]:
        """Return the fields of `EntryStored` that describe the link."""


class FragmentSource(Protocol):
    """Brings a fragment to a version when the next update cannot be applied (`resync.py`)."""

    async def replace(self, fragment: FragmentId, version: Version) -> FragmentReplaced: ...


class FollowerHandler:
    """Fetches, stores, applies and prunes chain entries. Every node has one."""

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        sources: Donor,
        resync: FragmentSource,
        skip_ahead: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        """`skip_ahead` is called before entries are fetched, and returns whether it has loaded a chain base."""
        self._ctx, self._driver, self._sources, self._resync = ctx, driver, sources, resync
        self._skip_ahead = skip_ahead
        self._slots = asyncio.Semaphore(FETCHES_MAX)
        self._wanted_from: int | None = None
        self.is_fetching_entries = False
        self._requested = asyncio.Event()
        self.refused = asyncio.Event()
        """Set when the syncer no longer has the entries that this peer needs (`catchup.py`)."""
        self._awaited: dict[Digest, tuple[BlobRef, asyncio.Event]] = {}
        """The updates being downloaded, by digest. Each event is set if another peer pushes the update first."""
        self._newest_theta: dict[FragmentId, tuple[Version, Tensor]] = {}
        self._replacing: dict[FragmentId, asyncio.Task[FragmentReplaced]] = {}
        self._num_replacements: Counter[FragmentId] = Counter()
        """For each fragment, the `FetchFragment` effects that are not answered yet."""
        self._missing: dict[Digest, Commit] = {}
        """On a peer that may skip updates, the commits whose updates it still wants, by entry digest."""
        self._hold_reasons: set[str] = set()
        self._dropped: dict[FragmentId, Version] = {}
        """The newest version of each fragment whose update was given up while downloads were held."""

    def interpreters(self) -> Mapping[type, Interpreter]:
        driver = self._driver
        return {
            FetchEntries: self._fetch_entries,
            KeepEntry: self._keep,
            ApplyUpdate: lambda effect: driver.start(self._apply(effect), name="apply update"),
            FetchFragment: self._start_replacement,
            Prune: self._prune,
        }

    # ---- holding downloads back

    @property
    def is_held(self) -> bool:
        return bool(self._hold_reasons)

    def hold(self, reason: str) -> None:
        """Download no updates or fragments until every reason is released. Entries are still followed."""
        self._hold_reasons.add(reason)

    def release(self, reason: str) -> None:
        if reason in self._hold_reasons:
            self._hold_reasons.remove(reason)
            self._driver.feed(Tick())  # wakes the downloads

    def _drop_replaced(self) -> None:
        """Give up the updates that a held fragment's download will contain, so that their number stays bounded."""
        seq = self._driver.core.ledger.seq
        for digest, commit in list(self._missing.items()):
            if self._num_replacements[commit.fragment] and commit.header.seq <= seq:
                del self._missing[digest]
                self._dropped[commit.fragment] = max(commit.version, self._dropped.get(commit.fragment, Version(0)))

    # ---- how far behind this peer is

    @property
    def num_updates_behind(self) -> int:
        """The number of known commits that the outer state lacks."""
        heads, outer = self._driver.core.ledger.heads, self._ctx.outer
        durable = sum(max(0, head.version - outer.version(FragmentId(p))) for p, head in enumerate(heads))
        return max(durable, len(self._missing))

    @property
    def is_replacing(self) -> bool:
        """Whether the core awaits a whole fragment. The outer state has it a moment before the core is told."""
        return any(self._num_replacements.values())

    @property
    def bytes_behind(self) -> int:
        """The size of the fragments and updates that this peer is waiting for."""
        replaced = +self._num_replacements
        updates = (commit.update.size for commit in self._missing.values() if commit.fragment not in replaced)
        return sum(updates) + sum(map(self._fragment_bytes, replaced))

    def _fragment_bytes(self, fragment: FragmentId) -> int:
        return 4 * self._ctx.outer.layout.num_elements[fragment]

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
        if not self.is_fetching_entries:
            self.is_fetching_entries = True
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
        self.is_fetching_entries = False

    async def _pause(self, backoff: Backoff) -> None:
        """Wait after a failed fetch. A new request ends the wait, because the syncer may have changed."""
        self._requested.clear()
        async with at_most(backoff.next_s()):
            await self._requested.wait()

    async def _fetch_entries_once(self, from_seq: int) -> None:
        if self._skip_ahead is not None and await self._skip_ahead():
            return  # the state machine has asked for the entries after the base
        while True:
            batch = await self._sources.entries(from_seq, ENTRIES_PER_FETCH)
            for signed in batch:
                self.take_entry(signed)
            if not batch:
                return
            from_seq += len(batch)

    # ---- storage

    def _keep(self, effect: KeepEntry) -> None:
        ctx = self._ctx
        ctx.chain.take(effect.digest)
        may_skip = ctx.may_skip_updates and effect.update is not None and not ctx.store.has(effect.update)
        commit = ctx.chain.entry(effect.digest) if may_skip else None
        self._driver.start(self._store(effect, is_skippable=commit is not None), name="keep entry")
        if isinstance(commit, Commit):
            self._missing[effect.digest] = commit

    async def skip_outweighed_updates(self) -> None:
        """Have the state machine download each fragment that becomes smaller than its missing durable updates."""
        ledger = self._driver.core.ledger
        checked_seq = None

        def is_due() -> bool:
            return ledger.seq != checked_seq and len(self._missing) >= SKIPPED_VERSIONS_MIN

        while True:
            await self._driver.wait_until(is_due)
            checked_seq = ledger.seq
            if self.is_held:
                self._drop_replaced()
            sizes: dict[FragmentId, dict[Digest, int]] = defaultdict(dict)
            for digest, commit in self._missing.items():
                if commit.header.seq <= ledger.seq and not self._num_replacements[commit.fragment]:
                    sizes[commit.fragment][digest] = commit.update.size
            for fragment, missing in sizes.items():
                is_outweighed = sum(missing.values()) > self._fragment_bytes(fragment)
                if is_outweighed and len(missing) >= SKIPPED_VERSIONS_MIN and not self._is_elector():
                    oldest = next(iter(missing))
                    del self._missing[oldest]
                    self._driver.feed(UpdateLost(oldest, "", is_skipped=True))

    def _is_elector(self) -> bool:
        core = self._driver.core
        return any(elector.peer == core.peer for elector in core.election.roster)

    async def _store(self, effect: KeepEntry, *, is_skippable: bool) -> None:
        outcome = await self._write_with_update(effect, is_skippable)
        self._missing.pop(effect.digest, None)
        self._driver.feed(outcome)

    async def _write_with_update(self, effect: KeepEntry, is_skippable: bool) -> EntryStored | UpdateLost:
        """Write an entry and download its update. If the disk is full, wait for space."""
        await self._write(effect.digest)
        if effect.update is not None and not self._ctx.store.has(effect.update):
            if (truncated := self._ctx.store.find(effect.update.digest)) is not None:
                with suppress(BlobError):  # reading drops it; otherwise a peer with a copy would see it as complete
                    await asyncio.to_thread(self._ctx.store.get, truncated)
            entry = self._ctx.chain.entry(effect.digest)
            try:
                if not is_skippable:
                    await self._fetch_update(effect.update, entry.fragment if isinstance(entry, Commit) else None)
                elif not await self._fetch_unless_skipped(effect.digest):
                    return UpdateLost(effect.digest, "", is_skipped=True)
            except TransferRefused as exc:
                return UpdateLost(effect.digest, str(exc))
        return EntryStored(effect.digest, *self._sources.download_rate())

    async def _fetch_unless_skipped(self, digest: Digest) -> bool:
        """Download a missing update, and return False if it is no longer wanted. Raises TransferRefused.

        The download rests while its fragment is being replaced, because the snapshot probably contains the update.
        """
        commit = self._missing.get(digest)
        if commit is None:
            return False

        def is_due() -> bool:
            is_resting = (self.is_held or self._num_replacements[commit.fragment] > 0) and not self._is_elector()
            return digest in self._missing and not is_resting

        while True:
            await self._driver.wait_until(lambda: is_due() or digest not in self._missing)
            if digest not in self._missing:
                return False
            fetching = asyncio.ensure_future(self._fetch_update(commit.update, commit.fragment))
            interrupted = asyncio.ensure_future(self._driver.wait_until(lambda: not is_due()))
            try:
                await asyncio.wait({fetching, interrupted}, return_when=asyncio.FIRST_COMPLETED)
                if fetching.done():
                    fetching.result()
                    return True
            finally:
                await cancel_all([fetching, interrupted])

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
                    await cancel_all([fetching])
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

    def _start_replacement(self, effect: FetchFragment) -> None:
        self._num_replacements[effect.fragment] += 1
        self._driver.start(self._replace(effect), name="fetch fragment")

    async def _replace(self, effect: FetchFragment) -> None:
        event = await self._fetch_fragment(effect)
        self._num_replacements[effect.fragment] -= 1
        self._driver.feed(event)

    async def _fetch_fragment(self, effect: FetchFragment) -> FragmentReplaced:
        """Restore a fragment. Cancel any earlier request for it, which is for a version that a reform abandoned."""
        if (earlier := self._replacing.get(effect.fragment)) is not None:
            earlier.cancel()
        task = asyncio.create_task(self._replace_unless_held(effect))
        self._replacing[effect.fragment] = task
        try:
            await asyncio.wait({task})
        finally:
            task.cancel()
        if task.cancelled():  # the state machine counts the answers, and ignores this one
            return FragmentReplaced(effect.fragment, effect.version, Digest(""))
        event = task.result()
        theta = await self._ctx.worker.call(self._ctx.outer.theta, effect.fragment)
        self.keep_theta(effect.fragment, event.version, theta)
        for digest, commit in list(self._missing.items()):
            is_contained = commit.fragment == event.fragment and commit.version <= event.version
            if is_contained and not self._is_elector():
                del self._missing[digest]
        return event

    async def _replace_unless_held(self, effect: FetchFragment) -> FragmentReplaced:
        """Fetch a version that contains the dropped updates, again if a hold has dropped more meanwhile."""
        fragment = effect.fragment
        while True:
            await self._driver.wait_until(lambda: not self.is_held)
            head = self._driver.core.ledger.heads[fragment].version  # a reform may have lowered it
            dropped = min(head, self._dropped.pop(fragment, Version(0)))
            event = await self._resync.replace(fragment, max(effect.version, dropped))
            if fragment not in self._dropped:
                return event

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
