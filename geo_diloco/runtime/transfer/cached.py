"""Download a relayed server's blob from its relay's cache, which spares the server's uplink."""

from __future__ import annotations

import asyncio
from collections import deque
from time import monotonic

from geo_diloco.errors import BlobError, RemoteProtocolError, TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import (
    Deadline,
    TransferRefused,
    known_relays,
    raise_for_status,
    read_bounded,
    translate_http_errors,
)
from geo_diloco.runtime.storage.pieces import PIECE_DIGEST_BYTES, num_pieces, piece_size
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import CACHED_PIECES_MAX, TransferContext, TransferProgress, blob_name
from geo_diloco.runtime.wire.cache import CACHE_KEY_BYTES, TAG_BYTES, CacheKey
from geo_diloco.runtime.wire.urls import address_from_url, is_relayed, split_relayed

CACHED_BYTES_MIN = 4 << 10
"""A smaller blob takes less of the server's uplink than its key and the further requests would."""
PAUSES_S = (0.0, 0.0)
"""A cache fails most often while the server's uplink is full. A copy for each client would then make that worse."""
LARGE_BYTES = 64 << 20
LARGE_PAUSES_S = (2.0, 4.0, 8.0)
"""A large blob waits for a cache that fails, since the server would need much longer to send it to everyone."""


async def fetch_cached(
    transfers: TransferContext, server_url: str, ref: BlobRef, store: BlobStore, *, stall_s: float, what: str
) -> bool:
    """Store as much of the blob as the cache provides, and return whether it was tried.

    After a failure the cache is avoided for a growing time. That includes a server or relay without one, and a server
    that this peer reaches on its own network.
    """
    address = address_from_url(server_url)
    if ref.size < CACHED_BYTES_MIN or not is_relayed(address):
        return False
    cache_url = _cache_url(transfers, server_url)
    if transfers.routes.is_backed_off(cache_url) or transfers.routes.is_backed_off(server_url):
        return False
    registry = transfers.bandwidth.registry
    progress = registry.begin(what or blob_name(ref), "down", ref.size)
    download = _CachedDownload(transfers, ref, store, stall_s, progress)
    try:
        await download.run(server_url)
    except (TransferError, RemoteProtocolError, BlobError) as exc:
        if download.has_key or isinstance(exc, TransferRefused):  # otherwise the server failed, not the cache
            transfers.routes.failed(_cache_url(transfers, server_url))
    else:
        transfers.routes.to(cache_url).backoff.reset()
    finally:
        registry.end(progress)
    return True


def _cache_url(transfers: TransferContext, server_url: str) -> str:
    """Return the server's part of the cache at the relay through which it is reached now."""
    address = address_from_url(server_url)
    endpoint = known_relays(transfers.session).in_use(address)
    return f"http://{endpoint}/v1/cache/{split_relayed(address)[1]}"


class _CachedDownload:
    def __init__(
        self, transfers: TransferContext, ref: BlobRef, store: BlobStore, stall_s: float, progress: TransferProgress
    ) -> None:
        self._transfers = transfers
        self._ref = ref
        self._store = store
        self._stall_s = stall_s
        self._progress = progress
        self.has_key = False

    async def run(self, server_url: str) -> None:
        """Raises TransferError, RemoteProtocolError or BlobError."""
        is_large = self._ref.size >= LARGE_BYTES
        for pause_s in LARGE_PAUSES_S if is_large else PAUSES_S:
            try:
                return await self._attempt(server_url)
            except TransferError as exc:
                if not self.has_key and (isinstance(exc, TransferRefused) or not is_large):
                    raise
            await asyncio.sleep(pause_s)
        await self._attempt(server_url)

    async def _attempt(self, server_url: str) -> None:
        key = await self._fetch_key(server_url)
        self.has_key = True
        cache_url = _cache_url(self._transfers, server_url)
        held = (await asyncio.to_thread(self._store.status, self._ref)).held
        missing = deque(i for i in range(num_pieces(self._ref.size)) if i not in held)
        self._progress.done = sum(piece_size(self._ref.size, i) for i in held)

        async def fetch_in_turn() -> None:
            while missing:
                i = missing.popleft()
                size = piece_size(self._ref.size, i) + TAG_BYTES
                async with self._transfers.cache_streams.take():
                    data = await self._fetch_piece(cache_url, f"{key.name}/{i}", size)
                    await asyncio.to_thread(self._store.append_piece, self._ref, i, 0, key.decrypt(i, data))

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(min(CACHED_PIECES_MAX, len(missing))):
                    group.create_task(fetch_in_turn())
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _fetch_key(self, server_url: str) -> CacheKey:
        """Ask the server for the blob's key, and store the index that follows it."""
        transfers = self._transfers
        url = f"{server_url}/v1/keys/{self._ref.digest}"
        count = num_pieces(self._ref.size)
        began_at = monotonic()
        async with (
            translate_http_errors(url),
            Deadline(self._stall_s) as deadline,
            transfers.session.get(url) as answer,
        ):
            await raise_for_status(answer)
            transfers.routes.to(server_url).answered(monotonic() - began_at)
            body = await read_bounded(answer, CACHE_KEY_BYTES + count * PIECE_DIGEST_BYTES, deadline)
        transfers.counters.control_in += len(body)
        if count > 1:
            await asyncio.to_thread(self._store.set_index, self._ref, body[CACHE_KEY_BYTES:])
        return CacheKey.from_bytes(body[:CACHE_KEY_BYTES])

    async def _fetch_piece(self, cache_url: str, name: str, size: int) -> bytes:
        transfers = self._transfers
        url = f"{cache_url}/{name}"
        route = transfers.routes.to(cache_url)
        await transfers.bandwidth.wait_for_turn(size)
        began_at = monotonic()
        chunks = []
        async with (
            translate_http_errors(url),
            Deadline(self._stall_s) as deadline,
            transfers.session.get(url) as answer,
        ):
            await raise_for_status(answer)
            route.answered(monotonic() - began_at)
            if answer.content_length != size:
                raise RemoteProtocolError(f"the relay sent {answer.content_length} bytes, expected {size}")
            with transfers.meter.receiving():
                async for chunk in transfers.bandwidth.chunks_of(answer):
                    await transfers.receive(len(chunk), deadline)
                    transfers.bandwidth.registry.moved(self._progress, len(chunk), f"http://{answer.url.authority}")
                    left = self._progress.total - self._progress.done
                    transfers.cache_streams.moved(len(chunk), left=left, round_trip_s=route.round_trip_s)
                    chunks.append(chunk)
        return b"".join(chunks)
