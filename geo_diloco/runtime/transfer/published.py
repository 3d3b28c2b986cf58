"""Download a blob from the run's bucket or CDN, which spares the servers' links.

The syncer uploads a blob when the first peer asks where it is, and answers once it is there. So nobody requests a file
too early, and no cache remembers it as missing. Whatever goes wrong, the caller gets the rest from the servers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from time import monotonic

from geo_diloco.common.retry import at_most, cancel_all
from geo_diloco.errors import BlobError, RemoteProtocolError, TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import (
    BUSY_S,
    BusyError,
    Deadline,
    TransferRefused,
    is_published,
    raise_for_status,
    read_bounded,
    translate_http_errors,
)
from geo_diloco.runtime.storage.disk import DiskError
from geo_diloco.runtime.storage.pieces import (
    PART_PIECES,
    PIECE_BYTES,
    PIECE_DIGEST_BYTES,
    num_pieces,
    piece_size,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import CACHED_PIECES_MAX, TransferContext, TransferProgress, blob_name
from geo_diloco.runtime.wire.cache import TAG_BYTES
from geo_diloco.runtime.wire.published import OFFER_HEAD_BYTES_MAX, PublishedBlob, part_name
from geo_diloco.runtime.wire.urls import is_nearby

LOCATION = "the public location"
"""Its name among the routes."""
OFFER_S = 15.0
"""How long the server has to answer. It says earlier than that if an upload goes on."""
REFUSED_S = 2.0
"""How long a server that does not publish now is not asked again."""
SILENT_S = 6.0
"""The location is given up once it has sent nothing for this long."""
WINDOW_S = 2.0
"""The time over which the location's rate is measured, and then the server's."""
GOOD_BYTES_PER_S = 4_000_000
"""A location that delivers this much is kept, even if the server would be faster."""
SLOWER_FACTOR = 3.0
"""The location is given up if the server is this many times as fast."""
COMPARE_EVERY_S = 300.0
"""How long the finding holds that the server is no faster, because this peer's own link is the limit."""
PROBE_PIECES_MAX = 32


class _WrongFileError(TransferError):
    """A published file is missing or damaged."""


async def fetch_published(
    transfers: TransferContext, server_url: str, ref: BlobRef, store: BlobStore, what: str
) -> bool:
    """Store as much of the blob as the public location provides, and return whether it was tried.

    After a failure it is avoided for a growing time.
    """
    routes = transfers.routes
    offers = f"{server_url}/v1/published"
    is_avoided = any(map(routes.is_backed_off, (LOCATION, offers, server_url)))
    if not (ref.size and is_published(transfers.session)) or is_avoided:
        return False
    registry = transfers.bandwidth.registry
    progress = registry.begin(what or blob_name(ref), "down", ref.size)
    download = _PublishedDownload(transfers, server_url, ref, store, progress)
    try:
        await download.run()
    except DiskError:
        pass  # the download from the servers reports it
    except (TransferError, RemoteProtocolError, BlobError) as exc:
        if download.is_offered and not routes.is_backed_off(LOCATION):  # parallel downloads fail together
            routes.failed(LOCATION)
            transfers.published.on_change(str(exc))
        elif not download.is_offered and getattr(exc, "refusal", "") != "unknown-blob":
            routes.pause(offers, REFUSED_S)
    else:
        routes.to(LOCATION).backoff.reset()
        transfers.published.on_change("")
    finally:
        registry.end(progress)
    return True


async def ask_where(transfers: TransferContext, server_url: str, ref: BlobRef, query: str = "") -> bytes:
    """Return the server's offer, which is empty while it uploads the blob. It refuses unless it publishes."""
    url = f"{server_url}/v1/published/{ref.digest}{query}"
    bytes_max = OFFER_HEAD_BYTES_MAX + num_pieces(ref.size) * PIECE_DIGEST_BYTES
    async with translate_http_errors(url), Deadline(OFFER_S) as deadline, transfers.session.get(url) as answer:
        await raise_for_status(answer)
        body = await read_bounded(answer, bytes_max, deadline)
    transfers.counters.control_in += len(body)
    return body


class _PublishedDownload:
    def __init__(
        self, transfers: TransferContext, server_url: str, ref: BlobRef, store: BlobStore, progress: TransferProgress
    ) -> None:
        self._transfers = transfers
        self._server_url = server_url
        self._ref = ref
        self._store = store
        self._progress = progress
        self.is_offered = False
        """Whether the server has named a file, so that a failure is the location's."""

    async def run(self) -> None:
        """Raises TransferError, RemoteProtocolError or BlobError."""
        try:
            await self._attempt("")
        except _WrongFileError:
            await self._attempt("?again")  # the server uploads it anew, under a name that no cache knows

    async def _attempt(self, query: str) -> None:
        self.is_offered = False
        offer = await self._wait_for_offer(query)
        if num_pieces(self._ref.size) > 1:
            await asyncio.to_thread(self._store.set_index, self._ref, offer.index)
        self.is_offered = True
        is_new = self._store.is_new(self._ref)
        held = frozenset[int]() if is_new else (await asyncio.to_thread(self._store.status, self._ref)).held
        self._progress.done = sum(piece_size(self._ref.size, i) for i in held)
        parts: dict[int, list[int]] = {}
        for i in range(num_pieces(self._ref.size)):
            if i not in held:
                parts.setdefault(i // PART_PIECES, []).append(i)
        missing = deque(parts.values())

        async def fetch_in_turn() -> None:
            while missing:
                pieces = missing.popleft()
                async with self._transfers.cache_streams.take():
                    await self._fetch_part(offer, range(pieces[0], pieces[-1] + 1))

        streams = min(CACHED_PIECES_MAX, self._transfers.bandwidth.download_streams_max, len(missing))
        await self._watch([asyncio.create_task(fetch_in_turn(), name="published") for _ in range(streams)])

    async def _wait_for_offer(self, query: str) -> PublishedBlob:
        give_up_at = monotonic() + BUSY_S
        while True:
            try:
                if body := await ask_where(self._transfers, self._server_url, self._ref, query):
                    return PublishedBlob.from_bytes(body)
                await asyncio.sleep(0.1)
            except BusyError as exc:
                if monotonic() > give_up_at:
                    raise
                await asyncio.sleep(exc.wait_s)

    async def _fetch_part(self, offer: PublishedBlob, pieces: range) -> None:
        """Download consecutive pieces of one part. Each is verified before it is stored."""
        transfers = self._transfers
        part, first = divmod(pieces[0], PART_PIECES)
        extra = 0 if offer.key is None else TAG_BYTES
        sizes = deque((i, piece_size(self._ref.size, i) + extra) for i in pieces)
        offset = first * (PIECE_BYTES + extra)
        url = part_name(offer.url, part)
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        await transfers.bandwidth.wait_for_turn(sum(size for _, size in sizes))
        request = transfers.published.web.get(
            url, is_nearby=is_nearby(self._server_url), stall_s=SILENT_S, headers=headers
        )
        buffer = bytearray()
        try:
            async with request as (response, deadline):
                unwanted = offset if response.status == 200 else 0  # some web servers ignore the range
                with transfers.meter.receiving():
                    async for chunk in transfers.bandwidth.chunks_of(response):
                        await transfers.receive(len(chunk), deadline)
                        self._count(len(chunk), url)
                        buffer += chunk[unwanted:]
                        unwanted = max(0, unwanted - len(chunk))
                        while sizes and len(buffer) >= sizes[0][1]:
                            i, size = sizes.popleft()
                            await self._store_piece(offer, i, bytes(buffer[:size]), url)
                            del buffer[:size]
                            deadline.touch()
                        if not sizes and buffer:
                            break
        except TransferRefused as exc:
            raise _WrongFileError(str(exc)) from exc
        if sizes:
            raise _WrongFileError(f"{url} is too short")

    def _count(self, size: int, url: str) -> None:
        transfers = self._transfers
        transfers.published.received += size
        transfers.bandwidth.registry.moved(self._progress, size, "/".join(url.split("/")[:3]))
        transfers.cache_streams.moved(size, left=self._progress.total - self._progress.done, round_trip_s=0.0)

    async def _store_piece(self, offer: PublishedBlob, i: int, data: bytes, url: str) -> None:
        def store() -> None:
            self._store.drop_unfinished(self._ref, i)  # another source's bytes must not be blamed on the location
            self._store.append_piece(self._ref, i, 0, data if offer.key is None else offer.key.decrypt(i, data))

        try:
            await asyncio.to_thread(store)
        except DiskError:
            raise
        except (BlobError, RemoteProtocolError) as exc:
            raise _WrongFileError(f"{url} is damaged") from exc

    # ---- a slow location

    async def _watch(self, tasks: list[asyncio.Task[None]]) -> None:
        """Wait for the downloads. Raises their first failure, or TransferError if the server is much faster."""
        published = self._transfers.published
        try:
            while pending := [task for task in tasks if not task.done()]:
                before = published.received
                began_at = monotonic()
                done, pending_now = await asyncio.wait(pending, timeout=WINDOW_S, return_when=asyncio.FIRST_EXCEPTION)
                for task in done:
                    task.result()
                if pending_now:
                    await self._compare((published.received - before) / (monotonic() - began_at))
            await asyncio.gather(*tasks)
        finally:
            await cancel_all(tasks)

    async def _compare(self, bytes_per_s: float) -> None:
        """`bytes_per_s` is the rate of all downloads from the location. Only the server can tell why it is low."""
        transfers = self._transfers
        if transfers.routes.is_backed_off(LOCATION):
            raise TransferError(f"{LOCATION} has failed another download")
        limit = transfers.bandwidth.down.bytes_per_s
        is_good = bytes_per_s >= min(GOOD_BYTES_PER_S, limit / SLOWER_FACTOR or GOOD_BYTES_PER_S)
        if is_good or monotonic() < transfers.published.compare_at:
            return
        transfers.published.compare_at = monotonic() + COMPARE_EVERY_S
        if await self._server_rate(enough=SLOWER_FACTOR * WINDOW_S * bytes_per_s) > SLOWER_FACTOR * bytes_per_s:
            transfers.published.compare_at = 0.0
            raise TransferError(f"it delivers {8 * bytes_per_s / 1e6:.2g} Mbit/s, and the server is much faster")

    async def _server_rate(self, *, enough: float) -> float:
        """Download the start of the blob from the server, for one window or until there are `enough` bytes."""
        transfers = self._transfers
        last = min(PROBE_PIECES_MAX, num_pieces(self._ref.size), int(enough // PIECE_BYTES) + 1) - 1
        url = f"{self._server_url}/v1/blobs/{self._ref.digest}/{f'0-{last}' if last else 0}"
        began_at = monotonic()
        received = 0
        with suppress(TransferError):
            async with (
                at_most(WINDOW_S),
                translate_http_errors(url),
                Deadline(OFFER_S) as deadline,
                transfers.session.get(url) as response,
            ):
                await raise_for_status(response)
                async for chunk in transfers.bandwidth.chunks_of(response):
                    await transfers.receive(len(chunk), deadline)
                    received += len(chunk)
                    if received > enough:
                        break
        return received / max(monotonic() - began_at, 1e-3)
