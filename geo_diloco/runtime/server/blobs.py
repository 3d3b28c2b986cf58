"""Serve and accept blobs by piece or range, from any offset.

A blob can be written only by a peer from which the node expects it. Incomplete blobs are served too, so a peer can be a
source while it is still downloading.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import Protocol

from aiohttp import web

from geo_diloco.errors import BlobError, RemoteProtocolError
from geo_diloco.manifest import Digest, PeerId
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.cgroups import num_processors
from geo_diloco.runtime.net.client import ByteCounters, Deadline
from geo_diloco.runtime.net.limits import RequestQueue, address_of
from geo_diloco.runtime.server.queue import TransferQueue
from geo_diloco.runtime.server.responses import (
    METER,
    Refusal,
    check_length,
    number,
    read_body,
    write_response,
)
from geo_diloco.runtime.server.uploads import RELEASE_S, UploadReservations
from geo_diloco.runtime.storage.disk import DiskError, StoreFullError
from geo_diloco.runtime.storage.partial import BuffersFullError
from geo_diloco.runtime.storage.pieces import (
    COMPLETE_HEADER,
    CONGESTION_HEADER,
    INDEX_WANTED_HEADER,
    INLINE_INDEX_HEADER,
    INLINE_INDEX_PIECES_MAX,
    PIECE_BYTES,
    PIECE_DIGEST_BYTES,
    SIZE_HEADER,
    IndexMissingError,
    by_piece,
    header_from_index,
    headers_from_status,
    index_from_header,
    num_pieces,
    piece_range,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits
from geo_diloco.runtime.transfer.spans import Span
from geo_diloco.runtime.wire.cache import CacheKey
from geo_diloco.runtime.wire.published import PublishedBlob

SPAN_PIECES_MAX = 64
"""Maximum pieces in one request."""
READS_MAX = 16
"""Maximum threads that read blobs for clients. The rest of asyncio's pool stays free to write votes and entries."""
_CONTENT_RANGE = re.compile(r"bytes ([0-9]{1,8})-([0-9]{1,8})/([0-9]{1,8})")
_RANGE = re.compile(r"bytes=([0-9]{1,8})-([0-9]{0,8})")


_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_BlobHandler = Callable[[web.Request, BlobRef, BlobStore], Awaitable[web.StreamResponse]]


class BlobPort(Protocol):
    """The interface through which the blob routes query their node."""

    def accepts(self, digest: Digest, uploader: PeerId | None) -> BlobRef | None:
        """Return the blob with this digest if `uploader` may send it now. An `uploader` of None stands for any peer.

        `uploader` is empty for an unsigned request, which only an open run admits.
        """

    def must_sync(self, digest: Digest) -> bool:
        """Return whether an announced blob must be synced to disk to survive a machine crash.

        An update must be. A contribution need not be, because its learner can upload it again.
        """

    def blob_arrived(self, ref: BlobRef) -> None:
        """Handle a completed upload. May be called more than once for the same blob."""

    def why_no_mirror(self) -> str:
        """Return why this peer is not serving blobs now, or "" if it is."""


class BlobPublisher(Protocol):
    async def offer(self, ref: BlobRef, store: BlobStore, *, again: bool) -> PublishedBlob | None:
        """Return where a blob is published, or None while it is being uploaded. Raises Refusal."""


class BlobRoutes:
    """The handlers of `/v1/blobs/`."""

    def __init__(
        self,
        stores: Sequence[BlobStore],
        *,
        port: BlobPort,
        reservations: UploadReservations,
        counters: ByteCounters,
        bandwidth: BandwidthLimits,
        turns: RequestQueue,
        queue: TransferQueue,
        offer: Callable[[BlobRef, BlobStore], CacheKey | None] = lambda ref, store: None,
    ) -> None:
        """Every request waits in `turns`, and every transfer in `queue`. Uploads go to the first of `stores`.

        `offer` returns a blob's key in the cache of this server's relay, or None if there is no such cache.
        """
        self._offer = offer
        self._queue = queue
        self._stores = stores
        self._store = stores[0]
        self._port = port
        self._counters = counters
        self._bandwidth = bandwidth
        self._turns = turns
        self._reads = asyncio.Semaphore(min(READS_MAX, num_processors() + 1))
        self._reservations = reservations
        self.publisher: BlobPublisher | None = None

    def routes(self) -> list[web.RouteDef]:
        blob = "/v1/blobs/{digest}"
        return [
            web.head(blob, self._queued(self._status)),
            web.get(blob, self._queued(self._index), allow_head=False),
            web.put(f"{blob}/index", self._queued(self._put_index)),
            web.get(f"{blob}/{{pieces}}", self._queued(self._get_pieces), allow_head=False),
            web.put(f"{blob}/{{pieces}}", self._queued(self._put_pieces)),
            web.get("/v1/keys/{digest}", self._cache_key, allow_head=False),
            web.get("/v1/published/{digest}", self._published, allow_head=False),
        ]

    def _queued(self, handler: _BlobHandler) -> _Handler:
        async def handle(request: web.Request) -> web.StreamResponse:
            await self._turns.take()
            ref, store = await self._requested(request)
            is_upload = self._is_upload(request, ref)
            async with self._queue.turn(request, ref, is_upload=is_upload) as has_waited:
                try:
                    if has_waited:  # the blob may be gone by now
                        ref, store = await self._requested(request)
                    return await handler(request, ref, store)
                finally:
                    if is_upload and (self._expected(request) != ref or store.has(ref)):
                        self._queue.moved(request, ref, ref.size, is_upload=True)

        return handle

    async def _requested(self, request: web.Request) -> tuple[BlobRef, BlobStore]:
        if request.method != "PUT":
            return self._readable(request)
        is_index = "pieces" not in request.match_info
        return self._writable(request) if is_index else await self._wait_writable(request), self._store

    def _is_upload(self, request: web.Request, ref: BlobRef) -> bool:
        """Return whether a request belongs to an upload. That of a contribution may begin with a status query."""
        if request.method != "HEAD":
            return request.method == "PUT"
        return self._expected(request) == ref and not self._port.must_sync(ref.digest)

    async def _read[T](self, function: Callable[..., T], *args: object) -> T:
        async with self._reads:
            return await asyncio.to_thread(function, *args)

    async def _status(self, request: web.Request, ref: BlobRef, store: BlobStore) -> web.StreamResponse:
        with _translate_write_errors():
            status = await self._read(store.status, ref, _sender(request))
        # The length that GET would send. Without one, the client does not reuse the connection.
        length = {"Content-Length": str(num_pieces(ref.size) * PIECE_DIGEST_BYTES)}
        return web.Response(headers=headers_from_status(ref, status) | length)

    async def _index(self, request: web.Request, ref: BlobRef, store: BlobStore) -> web.StreamResponse:
        with _translate_read_errors():
            index = await self._read(store.index, ref)
            status = await self._read(store.status, ref)
        return await self._send(request, ref, [index], headers=headers_from_status(ref, status))

    async def _cache_key(self, request: web.Request) -> web.StreamResponse:
        """Send a blob's key and index. A client on this server's own network is better off without the cache."""
        await self._turns.take()
        ref, store = self._readable(request)
        is_relayed = request.get_extra_info("is_relayed")
        key = self._offer(ref, store) if is_relayed and store.has(ref) else None
        if key is None:
            raise Refusal(404, "no-cache", f"download blob {ref.digest[:12]} from this server")
        with _translate_read_errors():
            body = key.to_bytes() + await self._read(store.index, ref)
        self._counters.control_out += len(body)
        return await write_response(request, [body], headers={})

    async def _published(self, request: web.Request) -> web.StreamResponse:
        """Say where a blob is published. An empty answer means that its upload goes on."""
        await self._turns.take()
        if self.publisher is None:
            raise Refusal(404, "not-publishing", "this peer has no public location")
        ref, store = self._readable(request)
        offer = await self.publisher.offer(ref, store, again="again" in request.query)
        body = b"" if offer is None else offer.to_bytes()
        self._counters.control_out += len(body)
        return await write_response(request, [body], headers={})

    async def _get_pieces(self, request: web.Request, ref: BlobRef, store: BlobStore) -> web.StreamResponse:
        span = self._span(request, ref)
        size = span.num_bytes
        status, headers = 200, {SIZE_HEADER: str(ref.size), CONGESTION_HEADER: self._bandwidth.granted_congestion}
        if (range_header := request.headers.get("Range")) is not None:
            match = _RANGE.fullmatch(range_header)
            first = int(match[1]) if match else size
            last = min(int(match[2]) if match and match[2] else size - 1, size - 1)
            if first > last:
                raise Refusal(416, "bad-range", f"range {range_header[:40]!r} is invalid for {size} bytes")
            status, headers["Content-Range"] = 206, f"bytes {first}-{last}/{size}"
        else:
            first, last = 0, size - 1
        if (meter := request.get(METER)) is not None:
            meter.reserve(min(size, PIECE_BYTES))

        def read_first() -> bytes | memoryview:
            if not store.status(ref).held.issuperset(span.pieces()):
                raise BlobError(f"not all of pieces {request.match_info['pieces']} are held")
            if INDEX_WANTED_HEADER in request.headers and num_pieces(ref.size) <= INLINE_INDEX_PIECES_MAX:
                headers[INLINE_INDEX_HEADER] = header_from_index(store.index(ref))
            i = (span.begin + first) // PIECE_BYTES
            return store.recent.piece(ref, i) or store.read_piece(ref, i)

        with _translate_read_errors():
            begin = read_first() if store.recent.get(ref) else await self._read(read_first)
        parts = self._parts(store, ref, Span(span.begin + first, span.begin + last + 1), begin)
        del begin  # a slow reader holds only its current piece
        headers["Content-Length"] = str(last + 1 - first)
        self._queue.moved(request, ref, last + 1 - first, is_upload=False)
        return await self._send(request, ref, parts, status=status, headers=headers)

    async def _parts(
        self, store: BlobStore, ref: BlobRef, wanted: Span, data: bytes | memoryview
    ) -> AsyncIterator[memoryview]:
        """Yield the bytes of `wanted`, piece by piece. `data` is the first piece, which is already read."""
        at = wanted.begin
        while True:
            offset = at % PIECE_BYTES
            part = memoryview(data)[offset : offset + wanted.end - at]
            if not part:
                raise BlobError(f"a piece of blob {ref.digest[:12]} is truncated")
            yield part
            at += len(part)
            if at >= wanted.end:
                return
            i = at // PIECE_BYTES
            data = store.recent.piece(ref, i) or memoryview(await self._read(store.read_piece, ref, i))

    async def _send(
        self,
        request: web.Request,
        ref: BlobRef,
        parts: AsyncIterator[memoryview] | list[bytes],
        *,
        status: int = 200,
        headers: dict[str, str],
    ) -> web.StreamResponse:
        up, registry = self._bandwidth.up, self._bandwidth.registry
        address = address_of(request.transport)
        progress = registry.served(f"blob {ref.digest[:12]}", "up", ref.size, address)

        def on_abort() -> None:
            progress.was_interrupted = True

        async def before_chunk(size: int, deadline: Deadline) -> None:
            await up.take(size, touch=deadline.touch)
            self._counters.blob_out += size
            registry.moved(progress, size, address)

        return await write_response(
            request,
            parts,
            status=status,
            headers=headers,
            portion=up.portion,
            before_chunk=before_chunk,
            on_abort=on_abort,
        )

    async def _put_index(self, request: web.Request, ref: BlobRef, store: BlobStore) -> web.StreamResponse:
        wanted = num_pieces(ref.size) * PIECE_DIGEST_BYTES
        check_length(request, wanted)
        async with aclosing(read_body(request, wanted, on_chunk=self._count_received)) as chunks:
            index = b"".join([chunk async for chunk in chunks])
        with _translate_write_errors():
            if self._is_wanted(request, ref):
                await asyncio.to_thread(store.set_index, ref, index)
            status = await asyncio.to_thread(store.status, ref, _sender(request))
        return self._upload_response(request, ref, headers_from_status(ref, status))

    async def _put_pieces(self, request: web.Request, ref: BlobRef, store: BlobStore) -> web.StreamResponse:
        span = self._span(request, ref)
        size = span.num_bytes
        match = _CONTENT_RANGE.fullmatch(request.headers.get("Content-Range", f"bytes 0-{size - 1}/{size}"))
        if match is None or int(match[3]) != size or not int(match[1]) <= int(match[2]) < size:
            raise Refusal(416, "bad-range", f"Content-Range must lie within {size} bytes")
        at, length = int(match[1]), int(match[2]) - int(match[1]) + 1
        check_length(request, length)
        if (index := request.headers.get(INLINE_INDEX_HEADER)) is not None and self._is_wanted(request, ref):
            await self._store_index(ref, index)
        address, registry = address_of(request.transport), self._bandwidth.registry
        progress = registry.served(f"blob {ref.digest[:12]}", "down", ref.size, address)
        try:
            async with aclosing(read_body(request, length, on_chunk=self._count_received)) as chunks:
                async for chunk in chunks:
                    registry.moved(progress, len(chunk), address)
                    await self._store_chunk(request, ref, span.begin + at, chunk)
                    at += len(chunk)
        except Refusal:
            progress.was_interrupted = True
            raise
        return self._upload_response(request, ref)

    async def _wait_writable(self, request: web.Request) -> BlobRef:
        """Return the blob to upload, waiting in case the upload has arrived before its announcement."""
        digest = request.match_info["digest"]
        await self._queue.await_announcement(lambda: bool(self._expected(request) or self._store.find(digest)))
        return self._writable(request)

    async def _store_index(self, ref: BlobRef, text: str) -> None:
        """Store the blob's piece digests from an upload's header. Sending them there saves a round trip."""
        try:
            index = index_from_header(text)
        except RemoteProtocolError as exc:
            raise Refusal(400, "bad-index", str(exc)) from exc
        with _translate_write_errors():
            await asyncio.to_thread(self._store.set_index, ref, index)

    async def _store_chunk(self, request: web.Request, ref: BlobRef, at: int, chunk: bytes) -> None:
        """Write `chunk`, which starts at offset `at` of the blob, into the pieces that it covers."""
        sender = _sender(request)
        for i, offset, part in by_piece(ref.size, at, chunk):
            if not self._is_wanted(request, ref):
                return
            with _translate_write_errors():
                if self._store.is_piece_filled_by(ref, i, offset, len(part), sender):  # too slow for the event loop
                    syncs = self._port.must_sync(ref.digest)
                    await asyncio.to_thread(self._store.append_piece, ref, i, offset, part, syncs=syncs, sender=sender)
                else:
                    self._store.append_piece(ref, i, offset, part, sender=sender)

    async def _count_received(self, size: int) -> None:
        self._counters.blob_in += size
        await self._bandwidth.down.take(size)

    def _expected(self, request: web.Request) -> BlobRef | None:
        """Return the requested blob if this client may upload it now."""
        return self._port.accepts(Digest(request.match_info["digest"]), PeerId(_sender(request)[1]))

    def _is_wanted(self, request: web.Request, ref: BlobRef) -> bool:
        """Return True to store a request's next bytes, or False to discard them because the blob is complete.

        Raises Refusal if the blob is no longer expected, because nothing would delete bytes written after that.
        """
        if self._expected(request) == ref:
            return True
        if self._store.has(ref):
            return False
        raise Refusal(404, "unannounced", f"blob {ref.digest[:12]} is no longer expected")

    def _upload_response(
        self, request: web.Request, ref: BlobRef, headers: dict[str, str] | None = None
    ) -> web.Response:
        is_complete = self._store.has(ref)
        if is_complete and self._expected(request) == ref:
            self._port.blob_arrived(ref)
        return web.Response(headers={COMPLETE_HEADER: str(int(is_complete)), **(headers or {})})

    def _readable(self, request: web.Request) -> tuple[BlobRef, BlobStore]:
        """Return a stored or announced blob and its store. Uploaders may query it even if mirroring is off."""
        digest = request.match_info["digest"]
        why_not = self._port.why_no_mirror()
        if why_not and not (request.method == "HEAD" and self._expected(request)):
            raise Refusal(404, "no-mirror", f"this peer is not mirroring now: {why_not}")
        for store in self._stores:
            if ref := store.find(digest):
                return ref, store
        ref = self._expected(request) or self._port.accepts(Digest(digest), None)
        if ref is None:
            raise Refusal(404, "unknown-blob", f"blob {digest[:12]} is neither held nor announced")
        return ref, self._store

    def _writable(self, request: web.Request) -> BlobRef:
        """Return the blob to upload, if it is expected from this client or already complete. Raises Refusal."""
        digest = request.match_info["digest"]
        ref = self._expected(request) or self._store.find(digest)
        if ref is None:
            raise Refusal(404, "unannounced", f"blob {digest[:12]} is not expected from this client")
        if "Content-Encoding" in request.headers:
            raise Refusal(415, "encoded", "Content-Encoding is not supported")
        with _translate_write_errors():
            is_exempt = self._port.must_sync(ref.digest) or self._store.has(ref)
            if not is_exempt and not self._reservations.reserve(ref, *_sender(request)):
                detail = "the syncer's disk has no room for more undecided contributions from this address"
                raise Refusal(507, "over-quota", detail, retry_after_s=RELEASE_S)
        return ref

    def _span(self, request: web.Request, ref: BlobRef) -> Span:
        """Return the span of the pieces that the request's path names, such as `3` or `3-7`."""
        name, _, other = request.match_info["pieces"].partition("-")
        first, last = number(name, "piece"), number(other or name, "piece")
        if not first <= last < num_pieces(ref.size) or last - first >= SPAN_PIECES_MAX:
            text = f"can't serve pieces {first} to {last} of {num_pieces(ref.size)}; at most {SPAN_PIECES_MAX} at once"
            raise Refusal(404, "no-such-piece", text)
        return Span(first * PIECE_BYTES, piece_range(ref.size, last)[1])


def _sender(request: web.Request) -> tuple[str, str]:
    meter = request.get(METER)
    return ("", "") if meter is None else (meter.requester.network, meter.requester.peer)


@contextmanager
def _translate_write_errors() -> Iterator[None]:
    try:
        yield
    except IndexMissingError as exc:
        raise Refusal(409, "index-missing", str(exc)) from exc
    except BuffersFullError as exc:
        raise Refusal(507, "full", str(exc), retry_after_s=1.0) from exc
    except DiskError as exc:
        raise Refusal(507, "full" if isinstance(exc, StoreFullError) else "disk", str(exc)) from exc
    except BlobError as exc:
        raise Refusal(422, "wrong-bytes", str(exc)) from exc


@contextmanager
def _translate_read_errors() -> Iterator[None]:
    try:
        yield
    except BlobError as exc:
        raise Refusal(404, "not-held", str(exc)) from exc
