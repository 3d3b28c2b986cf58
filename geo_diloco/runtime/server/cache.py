"""Fill the caches of this server's relays: give clients the keys of blobs, and send the pieces that they ask for."""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import suppress

from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import BlobError, TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import (
    STALL_S,
    Body,
    ByteCounters,
    Deadline,
    make_session,
    raise_for_status,
    translate_http_errors,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits
from geo_diloco.runtime.wire.cache import KEY_BYTES, CacheKey
from geo_diloco.runtime.wire.relay import Wanted

OFFERS_MAX = 4096
"""The relay can ask for this many blobs: those whose keys were requested last."""
UPLOADS_MAX = 64
"""The most pieces that are sent at once. The relay tells the readers of further ones to ask this server."""
CHUNK_BYTES = 64 << 10
KEEP_ALIVE_S = 5.0
"""Shorter than a bootstrap keeps an idle connection, because an upload that meets its close can't be repeated."""


class CacheSupplier:
    """Use it from the event loop's thread only."""

    def __init__(self, bandwidth: BandwidthLimits, counters: ByteCounters) -> None:
        self._bandwidth = bandwidth
        self._counters = counters
        self._secret = secrets.token_bytes(KEY_BYTES)
        self._offers: OrderedDict[str, tuple[CacheKey, BlobRef, BlobStore]] = OrderedDict()
        self._uploads: set[asyncio.Task[None]] = set()
        self._session = make_session(congestion=bandwidth.controls, keep_alive_s=KEEP_ALIVE_S)

    def offer(self, ref: BlobRef, store: BlobStore) -> CacheKey:
        """Return the key of a blob in `store`, and let the relay ask for its pieces."""
        key = CacheKey.derive(self._secret, ref.digest)
        self._offers[key.name] = key, ref, store
        self._offers.move_to_end(key.name)
        if len(self._offers) > OFFERS_MAX:
            self._offers.popitem(last=False)
        return key

    def withdraw_offers(self) -> None:
        """Give every blob a new name and key, so that the names which clients know make this server send nothing."""
        self._secret = secrets.token_bytes(KEY_BYTES)
        self._offers.clear()

    def supply(self, relay: RelayAddress, wanted: Wanted) -> None:
        """Send a piece in the background. The relay gives up by itself on one that does not come."""
        if wanted.name in self._offers and len(self._uploads) < UPLOADS_MAX:
            upload = asyncio.create_task(self._upload(relay, wanted, *self._offers[wanted.name]), name="cached piece")
            self._uploads.add(upload)
            upload.add_done_callback(self._uploads.discard)

    async def close(self) -> None:
        await cancel_all(self._uploads)
        await self._session.close()

    async def _upload(self, relay: RelayAddress, wanted: Wanted, key: CacheKey, ref: BlobRef, store: BlobStore) -> None:
        url = f"{relay.bootstrap_url}/v1/cache/{wanted.ticket}"
        with suppress(BlobError, TransferError):  # its readers then come to this server, which explains any failure
            data = await asyncio.to_thread(lambda: key.encrypt(wanted.piece, store.read_piece(ref, wanted.piece)))
            deadline = Deadline(STALL_S)
            body = Body(self._chunks(relay, ref, memoryview(data), deadline), len(data), deadline)
            async with translate_http_errors(url), deadline, self._session.put(url, data=body) as response:
                await raise_for_status(response)

    async def _chunks(
        self, relay: RelayAddress, ref: BlobRef, data: memoryview, deadline: Deadline
    ) -> AsyncIterator[memoryview]:
        up = self._bandwidth.up
        registry = self._bandwidth.registry
        progress = registry.served(f"blob {ref.digest[:12]}", "up", ref.size, relay.endpoint)
        while data:
            chunk = data[: up.portion(CHUNK_BYTES)]
            data = data[len(chunk) :]
            await up.take(len(chunk), touch=deadline.touch)
            yield chunk
            deadline.touch()
            self._counters.blob_out += len(chunk)
            registry.moved(progress, len(chunk), relay.endpoint)
