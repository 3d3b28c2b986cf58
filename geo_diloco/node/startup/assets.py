"""Download assets and corpus chunks by digest from whichever peers hold them."""

from __future__ import annotations

import asyncio
import math
import shutil
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from geo_diloco.common.observability import PROGRESS_EVERY_S, EventLog, Level, TaskProgress, compared_sizes
from geo_diloco.common.retry import Backoff, cancel_all
from geo_diloco.config.peer import other_disk_remedy
from geo_diloco.errors import DiskShortageError, TransferError
from geo_diloco.manifest import Asset
from geo_diloco.node.search import first_answer, try_peer
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import is_published
from geo_diloco.runtime.storage.assets import AssetStore, ref_of
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, SourcesExhaustedError, fetch_blob
from geo_diloco.runtime.transfer.published import OFFER_S, ask_where

PARALLEL_DOWNLOADS = 8
FALLBACK_S = 2.0
"""Delay before each further mirror is asked."""
MIRRORS_REFRESH_S = 60.0
FOLLOW_EVERY_S = 1.0


def check_download(what: str, needed: int, *, max_disk: int, remedy: str = "") -> None:
    """Raise ResourceError if a download would take the peer's folder beyond `max_disk`."""
    if 0 < max_disk < needed:
        need, allowed = compared_sizes(needed, max_disk)
        raise DiskShortageError(
            f"with {what}, this peer needs {need}, and --max-disk allows it {allowed}; pass a higher --max-disk{remedy}"
        )


async def follow_downloads(
    transfers: TransferContext, what: str, finished: Sequence[BlobRef], progress: TaskProgress
) -> None:
    """Update `progress` until cancelled, from the finished blobs and the running downloads that are named `what`."""
    while True:
        await asyncio.sleep(FOLLOW_EVERY_S)
        progress.update(sum(ref.size for ref in finished) + transfers.bandwidth.registry.bytes_done(what))


class Downloader:
    """Downloads blobs from a run's mirrors. Use it only on the event loop's thread."""

    def __init__(
        self, transfers: TransferContext, log: EventLog, first: str, find_mirrors: Callable[[], Awaitable[list[str]]]
    ) -> None:
        """Start with the base URL `first`. `find_mirrors` returns the base URLs of further mirrors."""
        self._transfers, self._log, self._find_mirrors = transfers, log, find_mirrors
        self._mirrors = [first]
        self._found_at = -math.inf if is_published(transfers.session) else time.monotonic()
        """A run that publishes needs a lookup at once, since `first` may not be the server that does."""
        self._refreshing = asyncio.Lock()
        self._is_waiting = False

    async def fetch_assets(self, assets: Sequence[Asset], store: AssetStore) -> None:
        missing = await asyncio.to_thread(store.restore, assets)
        await self.fetch_all([ref_of(asset) for asset in missing], store, "the run's files")
        await asyncio.to_thread(store.restore, missing)

    async def fetch_all(self, refs: Sequence[BlobRef], store: AssetStore, what: str, *, remedy: str = "") -> None:
        """Download the missing blobs in parallel. Raises ResourceError beforehand if the disk is too small."""
        queue = deque(await asyncio.to_thread(lambda: [ref for ref in dict.fromkeys(refs) if not store.blobs.has(ref)]))
        total, free = sum(ref.size for ref in queue), shutil.disk_usage(store.root).free
        if total > free:
            raise DiskShortageError(
                f"downloading {what} needs {total / 1e9:.2f} GB of disk, and {store.root} has {free / 1e9:.2f} GB "
                f"free; free some space or {other_disk_remedy(store.root)}{remedy}"
            )
        if not queue:
            return
        progress = TaskProgress(self._log, "join", f"downloading {what}", total)
        finished: list[BlobRef] = []

        async def work() -> None:
            while queue:
                ref = queue.popleft()
                await self.fetch(ref, store.blobs, what)
                finished.append(ref)

        async with asyncio.TaskGroup() as group:
            following = group.create_task(follow_downloads(self._transfers, what, finished, progress))
            await asyncio.wait([group.create_task(work()) for _ in range(PARALLEL_DOWNLOADS)])
            following.cancel()

    async def fetch_with_progress(self, ref: BlobRef, store: BlobStore, what: str) -> None:
        """Download one blob, and show the time left if that takes a while."""

        async def show() -> None:
            await asyncio.sleep(PROGRESS_EVERY_S)
            progress = TaskProgress(self._log, "download", f"downloading {what}", ref.size)
            await follow_downloads(self._transfers, what, (), progress)

        showing = asyncio.create_task(show(), name="progress")
        try:
            await self.fetch(ref, store, what)
        finally:
            await cancel_all([showing])

    async def fetch(self, ref: BlobRef, store: BlobStore, what: str) -> None:
        """Download one blob, retrying until some peer has it."""
        backoff = Backoff()
        async with self._refreshing:
            if time.monotonic() - self._found_at > MIRRORS_REFRESH_S:
                await self._refresh(ref)
        while True:
            ordered = self._transfers.routes.ordered(self._mirrors)
            sources = [Source(url, delay_s=i * FALLBACK_S, has_all=True) for i, url in enumerate(ordered)]
            try:
                await fetch_blob(
                    self._transfers, sources, ref, store, what=what, publisher=next(iter(self._mirrors), "")
                )
                self._is_waiting = False
                return
            except TransferError as error:
                if not await self._refresh(ref):
                    self._log_wait(what, error)
                    await backoff.wait()

    def _log_wait(self, what: str, error: TransferError) -> None:
        """Warn once until a download succeeds, and show only the first mirror's failure."""
        failures = error.failures.values() if isinstance(error, SourcesExhaustedError) else ()
        waiting = f"waiting for a peer that has {what}"
        brief = f"{waiting}: {next(iter(failures), error)}"
        level: Level = "debug" if self._is_waiting else "warning"
        self._is_waiting = True
        self._log.note("download", f"{waiting}: {error}", level=level, cause=error, brief=brief)

    async def _refresh(self, ref: BlobRef) -> bool:
        """Look up the mirrors again, and return whether there is a new one."""
        self._found_at, known = time.monotonic(), set(self._mirrors)
        self._mirrors = await self._publisher_first(await self._find_mirrors(), ref)
        return not known.issuperset(self._mirrors)

    async def _publisher_first(self, mirrors: list[str], ref: BlobRef) -> list[str]:
        """Only the syncer publishes, and the contacts do not say which mirror that is."""
        if len(mirrors) < 2 or not is_published(self._transfers.session):
            return mirrors

        async def if_publishing(url: str) -> str | None:
            offer = await try_peer(ask_where(self._transfers, url, ref), OFFER_S)
            return None if offer is None else url

        publisher = await first_answer(mirrors, if_publishing)
        return sorted(mirrors, key=lambda url: url != publisher)
