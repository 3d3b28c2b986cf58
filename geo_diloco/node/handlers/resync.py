"""Restores a fragment of the outer state from a snapshot when the next update cannot be applied.

This happens when a peer is far behind, an update is lost, or a local merge never became durable. Local snapshots and
updates are tried first, then any peer's snapshot. The source need not be trusted: the chain gives each version's
digest, and only versions known to be durable are loaded.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Protocol

from geo_diloco.common.retry import Backoff
from geo_diloco.errors import (
    BlobError,
    DigestMismatch,
    FrameError,
    LocalProtocolError,
    RemoteProtocolError,
    TransferError,
)
from geo_diloco.manifest import FragmentId, Seq, Version
from geo_diloco.node.context import NodeContext
from geo_diloco.protocol.chain.fold import apply_effect_for
from geo_diloco.protocol.events import FragmentReplaced
from geo_diloco.protocol.messages import BlobRef, Commit, Snapshot
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.storage.snapshots import load_snapshot
from geo_diloco.runtime.wire.signed import Signed, open_snapshot

QUIET_S = 15.0
"""How long retries are logged only at debug level, because a peer reuses its last snapshot for a few seconds."""
REUSE_S = 5.0
"""Fragments that are fetched within this time share one request for snapshots."""


class SnapshotDonor(Protocol):
    """A source of other peers' snapshots and their blobs."""

    async def signed_snapshots(self) -> list[Signed]: ...
    async def blob(self, blob: BlobRef) -> None: ...


class ResyncHandler:
    """Rebuilds or downloads a fragment for `FetchFragment`. Runs on the event loop."""

    def __init__(self, ctx: NodeContext, driver: Driver, sources: SnapshotDonor) -> None:
        self._ctx, self._driver, self._sources = ctx, driver, sources
        self._downloading = asyncio.Lock()
        """Allows one download at a time. On a slow link, concurrent fragments would all arrive outdated."""
        self._offered: tuple[float, list[Signed]] = -math.inf, []

    async def replace(self, fragment: FragmentId, version: Version) -> FragmentReplaced:
        """Restore a fragment to `version` or a later one, retrying until that succeeds."""
        event = await self._from_own_disk(fragment, version)
        backoff, quiet_until = Backoff(), time.monotonic() + QUIET_S
        while event is None:
            try:
                async with self._downloading:
                    event = await self._from_donor(fragment, version)
            except (TransferError, RemoteProtocolError, BlobError, DigestMismatch) as exc:
                text = f"fragment {fragment} could not be restored, retrying: {exc}"
                self._ctx.log.note(
                    "chain", text, level="warning" if time.monotonic() > quiet_until else "debug", cause=exc
                )
                self._offered = -math.inf, []
                await backoff.wait()
                event = await self._from_own_disk(fragment, version)  # a peer may have sent the missing update
                if event is not None:
                    text = f"fragment {fragment} is repaired, and nothing was lost"
                    self._ctx.log.note("damage", text, resolves=("chain", "damage"))
        return event

    # ---- from local files

    async def _from_own_disk(self, fragment: FragmentId, version: Version) -> FragmentReplaced | None:
        snapshot = self._ctx.snapshots.newest_for(fragment, version)
        if snapshot is None:
            return None
        head = snapshot.heads[fragment]
        producer = next((each for each in self._durable_commits(fragment) if each.version <= head.version), None)
        if producer is not None and (producer.version, producer.state_digest) != (head.version, head.state_digest):
            return None  # the snapshot is from a branch that a reform abandoned
        commits = self._commits(fragment, head.version, version)
        if commits is None:
            return None
        try:
            await self._ctx.worker.call(self._replay, snapshot, fragment, commits)
        except (BlobError, DigestMismatch, FrameError, LocalProtocolError) as exc:
            self._ctx.log.note("chain", f"fragment {fragment} can't be rebuilt from local files: {exc}")
            return None
        state_digest = commits[-1].state_digest if commits else snapshot.heads[fragment].state_digest
        return FragmentReplaced(fragment, version, state_digest)

    def _replay(self, snapshot: Snapshot, fragment: FragmentId, commits: list[Commit]) -> None:
        load_snapshot(snapshot, self._ctx.outer, self._ctx.store.get, only=fragment)
        for commit in commits:
            self._ctx.outer.apply(apply_effect_for(commit), self._ctx.store.get(commit.update))

    def _commits(self, fragment: FragmentId, after: Version, until: Version) -> list[Commit] | None:
        """Return a fragment's durable commits in (`after`, `until`], or None if a commit or its update is missing."""
        found: dict[int, Commit] = {}
        for commit in self._durable_commits(fragment):
            if commit.version <= after:
                break
            if commit.version <= until:
                found[commit.version] = commit
        wanted = range(after + 1, until + 1)
        if any(each not in found or not self._ctx.store.has(found[each].update) for each in wanted):
            return None
        return [found[each] for each in wanted]

    def _durable_commits(self, fragment: FragmentId) -> Iterator[Commit]:
        """Yield a fragment's known durable commits, newest first. Older ones are read from disk."""
        core = self._driver.core
        seq = core.ledger.seq
        while (digest := core.election.digest_at(Seq(seq))) is not None:
            entry = self._ctx.chain.entry(digest)
            if isinstance(entry, Commit) and entry.fragment == fragment:
                yield entry
            seq = Seq(seq - 1)

    # ---- from another peer's snapshot

    async def _from_donor(self, fragment: FragmentId, version: Version) -> FragmentReplaced:
        snapshot = await self._fetch(fragment, version)
        head = snapshot.heads[fragment]
        ledger = self._driver.core.ledger
        await self._driver.wait_until(lambda: ledger.heads[fragment].version >= head.version)
        self._check(snapshot, fragment)
        try:
            await self._download(snapshot.theta[fragment])
            if self._ctx.outer.with_momentum:
                await self._download(snapshot.momentum[fragment])
            await self._ctx.worker.call(load_snapshot, snapshot, self._ctx.outer, self._ctx.store.get, only=fragment)
        finally:
            for blob in (snapshot.theta[fragment], snapshot.momentum[fragment]):
                if blob.digest not in self._ctx.snapshots.named:
                    self._ctx.store.delete(blob)
        self._ctx.snapshots.mark_due()  # save the new state: the updates that lead to it are not stored here
        return FragmentReplaced(fragment, head.version, head.state_digest)

    async def _download(self, blob: BlobRef) -> None:
        """Resume after interruptions until the syncer says that the blob is gone."""
        backoff = Backoff()
        while True:
            try:
                return await self._sources.blob(blob)
            except TransferRefused:
                raise
            except TransferError as exc:
                self._ctx.log.note("chain", f"a download was interrupted, resuming: {exc}", level="warning", cause=exc)
                await backoff.wait()

    async def _fetch(self, fragment: FragmentId, version: Version) -> Snapshot:
        if time.monotonic() - self._offered[0] < REUSE_S:
            with suppress(TransferError):
                return self._choose(self._offered[1], fragment, version)
        offered = await self._sources.signed_snapshots()
        self._offered = time.monotonic(), offered
        return self._choose(offered, fragment, version)

    def _choose(self, offered: list[Signed], fragment: FragmentId, version: Version) -> Snapshot:
        for signed in offered:
            snapshot = open_snapshot(signed)
            sizes = [len(part) for part in (snapshot.heads, snapshot.theta, snapshot.momentum)]
            if snapshot.run != self._ctx.run or sizes != [len(self._ctx.outer.layout.num_elements)] * 3:
                raise RemoteProtocolError("the snapshot is for another run or layout", peer=signed.signer)
            if snapshot.heads[fragment].version >= version:
                return snapshot
        raise TransferError(f"no snapshot has version {version} of the fragment yet")

    def _check(self, snapshot: Snapshot, fragment: FragmentId) -> None:
        """Raise RemoteProtocolError unless the snapshot's fragment matches the layout and the durable chain."""
        head = snapshot.heads[fragment]
        size = 4 * self._ctx.outer.layout.num_elements[fragment]
        if snapshot.theta[fragment].size != size or snapshot.momentum[fragment].size != size:
            raise RemoteProtocolError("the snapshot's size does not match the layout")
        current = self._driver.core.ledger.heads[fragment]
        for commit in self._durable_commits(fragment):
            if commit.version < head.version:
                break
            if commit.version == head.version:
                if (commit.state_digest, commit.momentum_digest) != (head.state_digest, head.momentum_digest):
                    raise RemoteProtocolError(f"the snapshot's version {head.version} differs from the chain's")
                return
        if (current.version, current.state_digest, current.momentum_digest) != (
            head.version,
            head.state_digest,
            head.momentum_digest,
        ):
            raise RemoteProtocolError(f"the snapshot's version {head.version} is not on the chain")
