"""Handles the effects of a syncer or collector: checks and merges contributions, and signs and stores entries.

The write order ensures that a crash loses nothing that another peer has seen. An update is in the blob store before
`Merged` is fed, and an entry is signed, appended and fsynced before `Sealed`. Only then does the visible state advance
and the entry go out.

Merges and state changes use the worker's main thread; checks and disk writes do not. A commit does not wait for its
state change, which is queued before `Sealed` and so precedes any work that the event causes.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import Protocol

from geo_diloco.common.observability import Counters
from geo_diloco.common.retry import DISK_RETRY_S
from geo_diloco.errors import BlobError, RunDirError, TransferError
from geo_diloco.manifest import Digest, FragmentId, PeerId, Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.resources.disk import failure_cause
from geo_diloco.numerics.codecs.frame import frame_bytes_max
from geo_diloco.numerics.fragments import BYTES_PER_ELEMENT
from geo_diloco.protocol.chain.fold import apply_effect_for
from geo_diloco.protocol.effects import (
    AcceptBlob,
    Announce,
    CheckContribution,
    FetchContribution,
    ForgetBlob,
    Merge,
    Seal,
    StageUpdate,
)
from geo_diloco.protocol.events import (
    BlobArrived,
    ContributionChecked,
    FetchFailed,
    Merged,
    MergeFailed,
    Sealed,
)
from geo_diloco.protocol.messages import BlobRef, Commit, Entry
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.outer_state import MergeError
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.signed import Signed, pack_line, seal_entry

ANNOUNCED_KEPT = 64
CHECKED_AT_ONCE = 16
"""The most contributions in one batch of checks. Batching saves thread switches, which are slow under load."""
CHECKED_BYTES = 256 << 10
"""The most bytes in one batch of checks. Larger contributions are spread over several threads."""
UNCAPPED_BYTES = 64 << 10
"""The size up to which an upload is always accepted, so that the learner gets the result of its check."""


class Broadcast(Protocol):
    """The part of `Links` that the syncer's handler uses."""

    def broadcast(self, line: str | bytes) -> None:
        """Send a plain or packed line to every connected peer."""


class SyncerHandler:
    """Interprets the syncer's effects. Every electable peer has one, idle until it is elected or collects."""

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        links: Broadcast,
        counters: Counters,
        on_sealed: Callable[[Entry], None],
        sources: SourcePool,
    ) -> None:
        """`on_sealed` is called with each entry once it is on disk."""
        self._sources = sources
        self._newest_merges: dict[FragmentId, Merge | StageUpdate] = {}
        """Each fragment's newest request. An earlier one must not replace its staged result, nor be answered."""
        self._downloads: dict[FragmentId, asyncio.Future[None]] = {}
        """The newest download of each fragment's update from a collector."""
        self._last_updates: dict[FragmentId, BlobRef] = {}
        self._ctx, self._driver, self._links, self._counters = ctx, driver, links, counters
        self._on_sealed = on_sealed
        self._accepted: dict[Digest, dict[PeerId, BlobRef]] = {}
        """For each digest, the blob that each peer announced. Several peers may announce the same digest."""
        self._sealed: OrderedDict[Seq, str | bytes] = OrderedDict()
        """The newest sealed entries, packed for broadcast."""
        self._updates: set[Digest] = set()
        """Digests of the updates that this peer has produced but not yet committed."""
        self._merged: set[Digest] = set()
        """Digests of merged contributions, which stay on disk with `keep_contributions`."""
        if ctx.config.keep_contributions:
            for _, entry in ctx.chain.entries():
                self._keep_merged(entry)
        self._to_delete: dict[Digest, BlobRef] = {}
        """Blobs that are queued for deletion or being deleted."""
        self._to_check: OrderedDict[tuple[PeerId, FragmentId], CheckContribution] = OrderedDict()
        self._newest_checks: dict[tuple[PeerId, FragmentId], CheckContribution] = {}
        """The newest queued or running check for each peer and fragment. Only this one is answered, because a learner
        may reuse an id for other bytes.
        """
        self._num_checking = 0

    def interpreters(self) -> Mapping[type, Interpreter]:
        return {
            Seal: lambda effect: self._driver.start(self._seal(effect), name=f"seal {effect.entry.header.seq}"),
            Announce: self._announce,
            AcceptBlob: self._accept,
            ForgetBlob: self._forget,
            CheckContribution: self._queue_check,
            FetchContribution: lambda effect: self._driver.start(self._fetch(effect.blob), name="fetch contribution"),
            Merge: self._start_merge,
            StageUpdate: self._start_merge,
        }

    # ---- the chain

    async def _seal(self, effect: Seal) -> None:
        ctx = self._ctx
        signed, line = await asyncio.to_thread(self._sign, effect.entry)  # tens of ms with a thousand participants
        await self._append(signed, effect.entry)
        if isinstance(effect.entry, Commit):
            self._updates.discard(effect.entry.update.digest)
        if ctx.config.keep_contributions:
            self._keep_merged(effect.entry)
        fragment = effect.entry.fragment if isinstance(effect.entry, Commit) else 0
        advanced = ctx.worker.begin(lambda: self._advance(effect.entry), fragment)  # before any later use of the state
        self._sealed[effect.entry.header.seq] = line
        if len(self._sealed) > ANNOUNCED_KEPT:
            self._sealed.popitem(last=False)
        self._on_sealed(effect.entry)
        self._driver.feed(Sealed(effect.entry.header.term, effect.entry.header.seq, signed.digest))
        await advanced

    def _sign(self, entry: Entry) -> tuple[Signed, str | bytes]:
        signed = seal_entry(entry, self._ctx.identity)
        return signed, pack_line(signed.to_line())

    async def _append(self, signed: Signed, entry: Entry) -> None:
        """Append an entry to the chain file. Log and retry a failed write, so that a full disk only pauses the run."""
        while True:
            try:
                return await self._ctx.chain.append(signed, entry)
            except RunDirError as exc:
                text = f"entry {entry.header.seq} can't be written, trying again: {exc}"
                self._ctx.log.note("chain", text, level="error", cause=exc)
            await asyncio.sleep(DISK_RETRY_S)

    def _advance(self, entry: Entry) -> None:
        """Apply a sealed commit to the outer state.

        Do nothing if another syncer's commit has replaced it meanwhile. The core detects that case by itself.
        """
        if isinstance(entry, Commit) and entry.restores:
            if self._ctx.outer.version(entry.fragment) == entry.version - 1:
                self._ctx.outer.apply(apply_effect_for(entry), self._ctx.store.get(entry.update))
        elif isinstance(entry, Commit) and self._ctx.outer.is_staged(entry.fragment, entry.version):
            self._ctx.outer.commit(entry.fragment, entry.version)

    def _announce(self, effect: Announce) -> None:
        line = self._sealed.get(effect.seq)
        if line is not None:
            self._links.broadcast(line)

    # ---- contributions

    def _keep_merged(self, entry: Entry) -> None:
        if isinstance(entry, Commit):
            self._merged.update(each.contribution.digest for each in entry.participants)

    def accepts(self, digest: Digest, uploader: PeerId | None = None) -> BlobRef | None:
        """Return the blob that `uploader` announced with this digest, if its pieces may come.

        Without an uploader, any announcement counts. That admits unsigned uploads in an open run, where anyone could
        announce the digest too.
        """
        claims = self._accepted.get(digest, {})
        blob = claims.get(uploader) if uploader else next(iter(claims.values()), None)
        if blob is None or digest in self._to_delete:
            return None
        return None if self._is_protected(blob) and not self._ctx.store.has(blob) else blob

    def blob_arrived(self, blob: BlobRef) -> None:
        """Report a completed upload to the core. The HTTP server may call this more than once for a blob."""
        if blob.digest in self._accepted:
            self._driver.feed(BlobArrived(blob))

    def _accept(self, effect: AcceptBlob) -> None:
        if effect.blob.size > UNCAPPED_BYTES and effect.blob.size > (limit := self._contribution_bytes_max()):
            text = f"contributions over {limit} bytes are refused: the run's codecs produce none that large"
            self._ctx.log.note("oversized", text, level="warning")
            return
        self._accepted.setdefault(effect.blob.digest, {})[effect.peer] = effect.blob
        if effect.blob.digest not in self._to_delete and self._ctx.store.has(effect.blob):
            self._driver.feed(BlobArrived(effect.blob))

    async def _fetch(self, blob: BlobRef) -> None:
        """Download a contribution that a learner has uploaded to the syncer instead of this collector."""
        try:
            await self._sources.blob_from(await self._sources.base_url(), blob)
        except (TransferError, BlobError) as exc:
            self._driver.feed(FetchFailed(blob, str(exc)))
        else:
            self.blob_arrived(blob)
        if blob.digest not in self._accepted:  # it was dropped during the download
            self._forget(ForgetBlob(blob))

    def _contribution_bytes_max(self) -> int:
        layout = self._ctx.layout
        frame = max(frame_bytes_max(max(layout.num_elements), spec) for spec in self._driver.core.codecs_up)
        return frame + BYTES_PER_ELEMENT * max(layout.num_buffer_elements)  # buffers follow the frame in float32

    def _forget(self, effect: ForgetBlob) -> None:
        """Queue a blob for deletion in the background, because one commit can release a thousand blobs."""
        blob = effect.blob
        others = {peer: other for peer, other in self._accepted.pop(blob.digest, {}).items() if other != blob}
        if others:
            self._accepted[blob.digest] = others
        if blob.digest in self._merged or self._is_protected(blob):
            return
        if self._driver.core.is_audited(blob):
            self._driver.start(self._forget_after_audit(effect), name="forget")
            return
        if others or self._to_delete.get(blob.digest, blob) != blob:  # the files are named by the digest alone
            self._ctx.store.release(blob)
            return
        if not self._to_delete:
            self._driver.start(self._delete_all(), name="forget")
        self._to_delete[blob.digest] = blob

    async def _forget_after_audit(self, effect: ForgetBlob) -> None:
        await self._driver.wait_until(lambda: not self._driver.core.is_audited(effect.blob))
        if effect.blob.digest not in self._accepted:
            self._forget(effect)

    async def _delete_all(self) -> None:
        while batch := list(self._to_delete.values()):
            unused = [blob for blob in batch if blob.digest not in self._accepted]
            await asyncio.to_thread(self._delete, unused)
            for blob in batch:
                wanted = set(self._accepted.get(blob.digest, {}).values())
                if wanted or blob in unused:
                    del self._to_delete[blob.digest]
                if wanted and blob not in wanted:
                    self._ctx.store.release(blob)
                for each in filter(self._ctx.store.has, wanted):
                    self._driver.feed(BlobArrived(each))

    def _delete(self, blobs: list[BlobRef]) -> None:
        for blob in blobs:
            if self._is_protected(blob):  # may have changed since the blob was queued
                continue
            try:
                self._ctx.store.delete(blob)
            except BlobError as exc:
                self._ctx.log.note("blob", f"not deleted: {exc}", level="warning", cause=exc)

    def _is_protected(self, blob: BlobRef) -> bool:
        """Return whether the blob is an update or part of a snapshot.

        Any learner can announce such a digest, and deleting its contribution must not delete that blob.
        """
        ctx = self._ctx
        return blob.digest in self._updates or blob.digest in ctx.chain.updates or blob.digest in ctx.snapshots.named

    def _queue_check(self, effect: CheckContribution) -> None:
        """Queue a contribution's check.

        Small contributions share one job, because each extra thread competes with the event loop for the GIL. Large
        ones release the GIL while they are decoded, so they may use all threads of the pool.
        """
        key = effect.id.peer, effect.id.fragment
        self._to_check[key] = self._newest_checks[key] = effect
        jobs_max = self._ctx.worker.num_readonly_threads if effect.blob.size > CHECKED_BYTES // CHECKED_AT_ONCE else 1
        if self._num_checking < jobs_max:
            self._num_checking += 1
            self._driver.start(self._check_all(), name="check")

    async def _check_all(self) -> None:
        while self._to_check:
            await self._check(self._next_to_check())
        self._num_checking -= 1

    def _next_to_check(self) -> list[CheckContribution]:
        batch = [self._to_check.popitem(last=False)[1]]
        while self._to_check and len(batch) < CHECKED_AT_ONCE:
            if sum(each.blob.size for each in batch) + next(iter(self._to_check.values())).blob.size > CHECKED_BYTES:
                break
            batch.append(self._to_check.popitem(last=False)[1])
        return batch

    async def _check(self, effects: list[CheckContribution]) -> None:
        ctx, codecs = self._ctx, self._driver.core.codecs_up

        def check(effect: CheckContribution) -> ContributionChecked:
            if effect.blob.digest in ctx.snapshots.named:
                return ContributionChecked(effect.id, False, "a snapshot's blob is not a frame", 0.0)
            try:
                frame = ctx.store.get(effect.blob)
            except BlobError as exc:
                return ContributionChecked(effect.id, False, str(exc), 0.0, cause=failure_cause(exc))
            return ctx.outer.check(effect, frame, codecs)

        events = await ctx.worker.call_readonly(lambda: [check(effect) for effect in effects])
        for effect, event in zip(effects, events, strict=True):
            self._counters.up_params += ctx.outer.layout.num_elements[event.id.fragment]
            if self._newest_checks.get(key := (event.id.peer, event.id.fragment)) is effect:
                del self._newest_checks[key]
                self._driver.feed(event)
        self._counters.up_bytes += sum(effect.blob.size for effect in effects)

    # ---- merges

    def _start_merge(self, effect: Merge | StageUpdate) -> None:
        merge = effect if isinstance(effect, Merge) else effect.merge
        self._newest_merges[merge.fragment] = effect
        if (abandoned := self._downloads.pop(merge.fragment, None)) is not None:
            abandoned.cancel()
        self._driver.start(self._answer(effect, merge), name=f"merge {merge.fragment}")

    async def _answer(self, effect: Merge | StageUpdate, merge: Merge) -> None:
        answer: Merged | MergeFailed
        try:
            answer = await (self._merge(effect) if isinstance(effect, Merge) else self._stage(effect))
        except (MergeError, BlobError, TransferError) as exc:
            culprit = exc.culprit if isinstance(exc, MergeError) else None
            answer = MergeFailed(merge.fragment, merge.round, merge.attempt, str(exc), culprit, failure_cause(exc))
        if self._newest_merges[merge.fragment] is effect:
            self._driver.feed(answer)

    async def _merge(self, effect: Merge) -> Merged:
        ctx = self._ctx
        outcome = await ctx.worker.call_for(effect.fragment, ctx.outer.merge, effect, ctx.store.get, ctx.manifest)
        update = await ctx.worker.call_readonly(self.put_update, outcome.frame)
        self._record_update(effect, update)
        return outcome.answer(effect, update)

    async def _stage(self, effect: StageUpdate) -> Merged:
        ctx, merge, result = self._ctx, effect.merge, effect.result
        self._updates.add(result.update.digest)
        self._record_update(effect, result.update)
        await self._download_update(effect)
        if self._newest_merges[merge.fragment] is effect:
            await ctx.worker.call_for(
                merge.fragment, lambda: ctx.outer.stage(merge, result, ctx.store.get(result.update))
            )
        self._counters.up_bytes += sum(each.blob.size for each in merge.inputs)
        self._counters.up_params += len(merge.inputs) * ctx.layout.num_elements[merge.fragment]
        return result

    async def _download_update(self, effect: StageUpdate) -> None:
        """Download a collector's update. Raises TransferError, also if the fragment's next merge cancels it."""
        url = self._sources.collector_url(effect.collector, effect.address)
        download = asyncio.ensure_future(self._sources.blob_from(url, effect.result.update))
        self._downloads[effect.merge.fragment] = download
        try:
            await asyncio.wait({download})
        finally:
            download.cancel()
        if download.cancelled():
            raise TransferError("the download was cancelled, because the syncer gave up this merge")
        download.result()

    def _record_update(self, effect: Merge | StageUpdate, update: BlobRef) -> None:
        """Count a fragment's new update, and delete its previous one unless that was committed."""
        fragment = effect.fragment if isinstance(effect, Merge) else effect.merge.fragment
        self._counters.down_bytes += update.size
        self._counters.down_params += self._ctx.layout.num_elements[fragment]
        unused: BlobRef | None = update
        if self._newest_merges[fragment] is effect:
            unused, self._last_updates[fragment] = self._last_updates.get(fragment), update
        if unused is not None and unused != self._last_updates.get(fragment) and unused.digest in self._updates:
            self._updates.discard(unused.digest)
            self._forget(ForgetBlob(unused))

    def put_update(self, frame: bytes) -> BlobRef:
        """Store an update, and protect it from deletion from the moment it exists."""
        update = self._ctx.store.put(frame, claim=lambda blob: self._updates.add(blob.digest))
        self._ctx.store.recent.add(update, frame)
        return update
