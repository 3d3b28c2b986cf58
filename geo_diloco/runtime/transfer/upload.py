"""Upload an announced blob to a peer. Only the receiver knows what has arrived, and asking costs a round trip."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager
from time import monotonic
from typing import Literal

from geo_diloco.errors import BlobError, TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import STALL_S, Body, Deadline, TransferRefused, translate_http_errors
from geo_diloco.runtime.net.tls import write_size
from geo_diloco.runtime.storage.pieces import (
    COMPLETE_HEADER,
    INLINE_INDEX_HEADER,
    INLINE_INDEX_PIECES_MAX,
    BlobStatus,
    header_from_index,
    num_bytes,
    num_pieces,
    piece_range,
    status_from_headers,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.base import ROUNDS_MAX, Transfer, check, final
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.routes import STREAMS_FIRST
from geo_diloco.runtime.transfer.spans import SPAN_BYTES_MIN, GapReport, MissingRanges, Span
from geo_diloco.runtime.wire.urls import address_from_url

ANNOUNCE_WAIT_S = 10.0
"""How long an upload waits for the receiver to get its announcement, which travels on another connection."""
RemoteCopy = Literal["none", "maybe", "likely"]


async def upload_blob(
    transfers: TransferContext,
    base_url: str,
    ref: BlobRef,
    store: BlobStore,
    *,
    stall_s: float = STALL_S,
    there: RemoteCopy = "maybe",
    on_sent: Callable[[], None] = lambda: None,
) -> int:
    """Upload an announced blob, wait until every piece is confirmed, and return the rate in bytes per second.

    `there` says whether the receiver may already hold part of the blob. With "likely", its status is queried first,
    even if one request could carry the whole blob. `on_sent` is called once all missing bytes are written, so that the
    next upload may begin, and again after any resend. It is not called on a congested route, where overlapping uploads
    would slow each other.

    Raises TransferRefused or TransferError.
    """
    await transfers.bandwidth.up.take(0)  # the wait for earlier bytes is no part of this upload's time
    route = transfers.routes.to(base_url)
    transfer = Transfer(transfers, ref, store, stall_s, MissingRanges(ref.size, [(0, ref.size)]))
    if not route.is_congested:
        transfer.on_sent = on_sent
    channel = _UploadChannel(transfer, base_url, there)
    for _ in range(ROUNDS_MAX):
        failures = await transfer.run([(channel, 0.0)], "up", "")
        for failure in failures.values():
            raise final(failure)
        if channel.is_complete:
            if transfer.sent_at:
                route.confirmed(monotonic() - transfer.sent_at)
            return transfers.bandwidth.up.capped(transfer.upload_bytes_per_s(route))
    raise TransferError(
        f"{address_from_url(transfer.url(base_url))} is still incomplete after {ROUNDS_MAX} upload attempts"
    )


class _UploadChannel:
    """The channel that uploads to the receiving peer."""

    is_download = False

    def __init__(self, transfer: Transfer, base_url: str, there: RemoteCopy) -> None:
        self.url = base_url
        self.confirmed = 0
        self.is_complete = False
        """Whether the receiver has reported the blob as complete."""
        self.patience_s = ANNOUNCE_WAIT_S
        self._transfer = transfer
        self._queries_first = there == "likely"
        self._pieces_without_query = {"none": INLINE_INDEX_PIECES_MAX, "maybe": 1, "likely": 0}[there]
        """A blob of up to this many pieces is sent without querying the receiver first."""
        if transfer.ref.size > SPAN_BYTES_MIN and transfer.transfers.streams_allowed(base_url) < STREAMS_FIRST:
            self._pieces_without_query = 0  # a crowded server holds a query until its turn, but discards early bytes
        self._index_header = ""
        """The encoded index, which accompanies each request until one succeeds."""

    async def open(self) -> None:
        """Learn what the receiver holds, usually in one round trip, because the response to an index upload says so.

        No request is made if the index can accompany the first bytes.
        """
        transfer, total = self._transfer, num_pieces(self._transfer.ref.size)
        pieces_without_query, self._pieces_without_query, self._index_header = self._pieces_without_query, 0, ""
        if 1 <= total <= pieces_without_query:
            self._index_header = header_from_index(await self._index()) if total > 1 else ""
            return
        moved_before = transfer.missing.moved_so_far
        status = (
            await self._transfer.remote_status(self.url)
            if total == 1 or self._queries_first
            else await self._put_index()
        )
        if not status.has_index and total != 1:
            status = await self._put_index()
        self.is_complete = self.is_complete or status.complete
        lacking = status.lacking(transfer.ref.size)
        transfer.missing.apply_report(GapReport(lacking, moved_before))
        self.confirmed = max(self.confirmed, transfer.ref.size - num_bytes(lacking))
        transfer.progress.done = (
            max(transfer.progress.done, self.confirmed) if transfer.progress.whom else self.confirmed
        )

    async def move(self, span: Span) -> None:
        transfer = self._transfer
        first, last, size = transfer.relative_range(span)
        headers = {"Content-Range": f"bytes {first}-{last}/{size}"}
        if self._index_header:
            headers[INLINE_INDEX_HEADER] = self._index_header
        response_headers = await self._put(transfer.url_of(self.url, span), span.num_bytes, headers, span)
        self._index_header = ""
        self.is_complete = self.is_complete or response_headers.get(COMPLETE_HEADER) == "1"
        self.confirmed += span.num_bytes

    async def remaining(self) -> GapReport | None:
        """Return None: only the receiver knows, and it is queried before anything is sent again."""
        return None

    async def _index(self) -> bytes:
        with _translate_store_errors():
            return await asyncio.to_thread(self._transfer.store.index, self._transfer.ref)

    async def _put_index(self) -> BlobStatus:
        transfer, index = self._transfer, await self._index()
        return status_from_headers(
            await self._put(f"{transfer.url(self.url)}/index", len(index), {}, index), transfer.ref
        )

    async def _put(self, url: str, size: int, headers: dict[str, str], sent: Span | bytes) -> Mapping[str, str]:
        """Upload a span or the index, and return the response's headers."""
        transfer = self._transfer
        deadline = Deadline(transfer.stall_s)
        body: Body = Body(self._chunks(sent, deadline, lambda: write_size(body.transport)), size, deadline)
        put = transfer.transfers.session.put(url, data=body, headers=headers, allow_redirects=False)
        try:
            async with translate_http_errors(url), deadline, put as response:
                await check(response)
                if body.written_at:  # otherwise the receiver responded before the end of the body
                    transfer.transfers.routes.to(self.url).answered(monotonic() - body.written_at)
                return response.headers
        except TransferError:
            if body.failure is None:
                raise
        raise body.failure  # it caused the error above, so raising it from that would close a cycle of causes

    async def _chunks(
        self, sent: Span | bytes, deadline: Deadline, chunk_size: Callable[[], int]
    ) -> AsyncIterator[memoryview]:
        transfer, up = self._transfer, self._transfer.transfers.bandwidth.up
        span = sent if isinstance(sent, Span) else None
        async for data in self._parts(sent):
            while data:
                chunk = data[: up.portion(chunk_size())]
                data = data[len(chunk) :]
                with transfer.scheduler.held(span):
                    await up.take(len(chunk), touch=deadline.touch)
                yield chunk
                deadline.touch()
                transfer.transfers.counters.blob_out += len(chunk)
                transfer.moved(self, len(chunk), span)

    async def _parts(self, sent: Span | bytes) -> AsyncIterator[memoryview]:
        if isinstance(sent, bytes):
            yield memoryview(sent)
            return
        store = self._transfer.store
        ref = self._transfer.ref
        for i in sent.pieces():
            begin, end = piece_range(ref.size, i)
            with _translate_store_errors():
                data = store.recent.piece(ref, i) or memoryview(await asyncio.to_thread(store.read_piece, ref, i))
            yield data[max(begin, sent.begin) - begin : min(end, sent.end) - begin]


@contextmanager
def _translate_store_errors() -> Iterator[None]:
    """Convert BlobError to TransferRefused, because a retry can't fix a missing or damaged local blob."""
    try:
        yield
    except BlobError as exc:
        raise TransferRefused(str(exc)) from exc
