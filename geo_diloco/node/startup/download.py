"""Download a snapshot's blobs in parallel from the peers that have them.

Only the proven syncer's snapshot is trusted, but its blobs are addressed by digest and can come from any peer with the
same fragment version. Pieces already on disk are not fetched again. An interrupted download continues with its original
snapshot if that leaves less to fetch, however old it is: on an unreliable link, starting over might never end.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from geo_diloco.common.observability import EventLog, TaskProgress
from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import BlobError, RemoteProtocolError, TransferError
from geo_diloco.manifest import Digest
from geo_diloco.node.startup.assets import follow_downloads
from geo_diloco.protocol.messages import BlobRef, Snapshot
from geo_diloco.runtime.net.client import fetch_snapshot
from geo_diloco.runtime.storage.pieces import piece_size
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.sources import MIRRORS_AT_ONCE
from geo_diloco.runtime.wire.signed import Signed, open_snapshot

ASKED_MAX = 8
"""The most mirrors that are asked which blobs they have."""
BLOBS_AT_ONCE = 4
"""The number of concurrent downloads. A small blob occupies only one source, so several keep all sources busy."""
HEAD_START_S = 1.0
"""How long to wait for the mirrors' answers before starting to download from the syncer alone."""
_WHAT = "the run's state"


class SnapshotDownload:
    """Asks mirrors which blobs they have, then fetches from them and the syncer. Runs on the event loop."""

    def __init__(
        self, transfers: TransferContext, store: BlobStore, *, syncer: str, others: Sequence[str], log: EventLog
    ) -> None:
        """Download from the base URL `syncer` and from the mirrors' base URLs in `others`."""
        self._transfers = transfers
        self._store = store
        self._syncer = syncer
        self._others = [url for url in dict.fromkeys(others) if url != syncer][:ASKED_MAX]
        self._log = log
        self._blobs_by_mirror: dict[str, Collection[Digest]] = {}

    async def fetch(self, blobs: Iterable[BlobRef]) -> None:
        """Download the blobs that the store lacks. Raises TransferError if no peer provides one of them."""
        missing = [blob for blob in dict.fromkeys(blobs) if not self._store.has(blob)]
        if not missing:
            return
        queries = [asyncio.create_task(self._ask(url), name=f"ask {url}") for url in self._others]
        try:
            if queries:
                await asyncio.wait(queries, timeout=HEAD_START_S)
            await self._fetch_all(missing)
        finally:
            await cancel_all(queries)

    async def _fetch_all(self, missing: Sequence[BlobRef]) -> None:
        """Download the blobs. After a failure, finish the running downloads but start no more."""
        queue = deque(missing)
        total = sum(blob.size for blob in missing)
        progress = TaskProgress(self._log, "download", f"fetching {_WHAT}", total)
        finished: list[BlobRef] = []

        async def fetch_in_turn() -> None:
            while queue:
                blob = queue.popleft()
                try:
                    sources = self._sources(blob)
                    await fetch_blob(self._transfers, sources, blob, self._store, what=_WHAT, publisher=self._syncer)
                except TransferError:
                    queue.clear()
                    raise
                finished.append(blob)

        tasks = [asyncio.create_task(fetch_in_turn(), name="download") for _ in range(BLOBS_AT_ONCE)]
        following = asyncio.create_task(follow_downloads(self._transfers, _WHAT, finished, progress), name="progress")
        try:
            await asyncio.wait(tasks)
            await asyncio.gather(*tasks)
            self._log.note("download", f"fetched {total / 1e6:.1f} MB")
        finally:
            await cancel_all([following, *tasks])

    async def _ask(self, url: str) -> None:
        """Record which blobs a mirror's current snapshot lists. Nothing else in that snapshot is trusted."""
        try:
            signed = await fetch_snapshot(self._transfers.session, url, counters=self._transfers.counters)
            if signed is not None:
                snapshot = open_snapshot(signed)
                self._blobs_by_mirror[url] = {blob.digest for blob in (*snapshot.theta, *snapshot.momentum)}
        except (TransferError, RemoteProtocolError) as exc:
            self._log.note("download", f"skipping a mirror: {exc}", level="debug")

    def _sources(self, blob: BlobRef) -> list[Source]:
        """Return the mirrors that have the blob, sampled by their rates, and the syncer. All are used at once."""
        mirrors = [url for url, digests in self._blobs_by_mirror.items() if blob.digest in digests]
        donors = self._transfers.routes.ordered(mirrors)[:MIRRORS_AT_ONCE]
        return [*map(Source, donors), Source(self._syncer, has_all=not donors)]


def blobs_of(snapshot: Snapshot, *, with_momentum: bool) -> tuple[BlobRef, ...]:
    return (*snapshot.theta, *snapshot.momentum) if with_momentum else snapshot.theta


def bytes_left(blobs: Iterable[BlobRef], store: BlobStore) -> int:
    """Return how many bytes of the blobs are still missing. Reads partial downloads from the disk."""
    left = 0
    for blob in set(blobs):
        if store.has(blob):
            continue
        try:
            left += blob.size - sum(piece_size(blob.size, i) for i in store.status(blob).held)
        except BlobError:
            left += blob.size
    return left


def should_resume(interrupted: Snapshot, newest: Snapshot, store: BlobStore, *, with_momentum: bool) -> bool:
    """Return whether finishing an interrupted download needs fewer bytes than the newest snapshot. Reads the disk."""
    if (interrupted.branch, interrupted.lineage) != (newest.branch, newest.lineage):
        return False
    if interrupted.seq >= newest.seq:
        return False
    remaining = [bytes_left(blobs_of(each, with_momentum=with_momentum), store) for each in (interrupted, newest)]
    return remaining[0] < remaining[1]


def interrupted_snapshot(path: Path) -> Signed | None:
    """Return the signed snapshot that an interrupted join was downloading, if any."""
    try:
        return Signed.from_line(path.read_bytes())
    except (OSError, RemoteProtocolError):
        return None
