"""Download a blob from several peers in parallel, verify it, and identify sources of corrupt data."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from time import monotonic

from geo_diloco.errors import BlobError, TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import (
    STALL_S,
    Deadline,
    Response,
    TransferRefused,
    read_bounded,
    translate_http_errors,
)
from geo_diloco.runtime.storage.disk import DiskError
from geo_diloco.runtime.storage.pieces import (
    CONGESTION_HEADER,
    HELD_HEADER,
    INDEX_WANTED_HEADER,
    INLINE_INDEX_HEADER,
    INLINE_INDEX_PIECES_MAX,
    PIECE_DIGEST_BYTES,
    BlobStatus,
    by_piece,
    check_size,
    index_from_header,
    num_bytes,
    num_pieces,
    piece_range,
    status_from_headers,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.base import ROUNDS_MAX, Transfer, check, final
from geo_diloco.runtime.transfer.cached import fetch_cached
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.published import fetch_published
from geo_diloco.runtime.transfer.scheduler import SILENT_S, LocalDiskError, NotYetError, QueryNeededError
from geo_diloco.runtime.transfer.spans import GapReport, MissingRanges, Span
from geo_diloco.runtime.wire.urls import address_from_url

_NOTHING_HELD = BlobStatus(complete=False, has_index=False, held=frozenset())


class SourcesExhaustedError(TransferError):
    """No remaining source has the rest of the blob. Gives the reason for each address."""

    def __init__(self, failures: Mapping[str, TransferError]) -> None:
        super().__init__("; ".join(str(failure) for failure in failures.values()) or "no source is known for the blob")
        self.failures = failures

    @property
    def is_final(self) -> bool:
        """Whether every source refused permanently."""
        return bool(self.failures) and all(isinstance(each, TransferRefused) for each in self.failures.values())


@dataclass(frozen=True, slots=True)
class Source:
    """A peer to download from."""

    url: str
    delay_s: float = 0.0
    """If positive, this source is a fallback, used once the others have made little progress for this long."""
    patience_s: float = 0.0
    """How long to wait for this source to obtain the blob if it does not have it yet."""
    has_all: bool = False
    """Whether the source is assumed to hold the whole blob, so that bytes and index are requested without a query."""


async def fetch_blob(
    transfers: TransferContext,
    sources: Sequence[Source],
    ref: BlobRef,
    store: BlobStore,
    *,
    stall_s: float = STALL_S,
    what: str = "",
    publisher: str = "",
) -> int:
    """Download a blob into `store` from peers that hold all or part of it, and return the rate in bytes per second.

    If the run has a public location, the server at the base URL `publisher` is first asked to put the blob there. Next,
    if the first source that has all of it is behind a relay, that relay's cache is tried.

    Raises SourcesExhaustedError with each source's failure, which is TransferRefused if the source lacks the blob or
    sent corrupt bytes, and otherwise TransferError. Raises TransferRefused directly if the blob's size is invalid.
    """
    try:
        check_size(ref)
    except BlobError as exc:
        raise TransferRefused(str(exc)) from exc
    status = await _status(store, ref)
    if status.complete:
        return 0
    began_at = monotonic()
    if publisher and await fetch_published(transfers, publisher, ref, store, what):
        status = await _status(store, ref)
    origin = None if status.complete else next((source for source in sources if source.has_all), None)
    patience_s = stall_s if len(sources) == 1 else min(stall_s, 2 * SILENT_S)
    if origin is not None and await fetch_cached(transfers, origin.url, ref, store, stall_s=patience_s, what=what):
        status = await _status(store, ref)
    if status.complete:
        return int(ref.size / max(monotonic() - began_at, 1e-3))
    lacking = status.lacking(ref.size)
    transfer = Transfer(transfers, ref, store, stall_s, MissingRanges(ref.size, lacking))
    transfer.held = ref.size - num_bytes(lacking)
    begun = {i for begin, end in status.unverified for i in Span(begin, end).pieces()}
    job = _DownloadJob(transfer, has_index=status.has_index, begun=begun)
    channels = [(_DownloadChannel(job, source), source.delay_s) for source in sources]
    failures: Mapping[str, TransferError] = {}
    for _ in range(ROUNDS_MAX):
        failures = await transfer.run(channels, "down", what)
        if failures or store.has(ref):
            break
        with _translate_store_errors():
            transfer.missing.apply_report(await job.gaps())
    if failures or not store.has(ref):
        raise SourcesExhaustedError({url: final(failure) for url, failure in failures.items()})
    return transfer.bytes_per_s()


async def _status(store: BlobStore, ref: BlobRef) -> BlobStatus:
    with _translate_store_errors():
        return _NOTHING_HELD if store.is_new(ref) else await asyncio.to_thread(store.status, ref)


class _DownloadJob:
    """The state that all sources of one download share."""

    def __init__(self, transfer: Transfer, *, has_index: bool, begun: Collection[int]) -> None:
        self.transfer = transfer
        self.has_index = has_index or num_pieces(transfer.ref.size) == 1
        self.index_lock = asyncio.Lock()
        self.senders: dict[int, set[str]] = {i: {"before"} for i in begun}
        """The sources of each unfinished piece's bytes. A corrupt piece is blamed on a source that sent all of it."""
        self.single_source_pieces: set[int] = set()
        """Pieces that were corrupt after several sources contributed. Each is now fetched whole from one source."""

    def add_sender(self, i: int, url: str) -> None:
        self.senders.setdefault(i, set()).add(url)

    def mark_stored(self, i: int) -> None:
        self.senders.pop(i, None)
        self.transfer.missing.moved(piece_range(self.transfer.ref.size, i))

    def is_to_blame(self, i: int, url: str) -> bool:
        """Return whether `url` alone sent the corrupt piece `i`. If not, fetch the piece from one source next time."""
        senders = self.senders.pop(i, {url})
        if senders == {url}:
            return True
        self.single_source_pieces.add(i)
        self.transfer.missing.keep_whole(i)
        return False

    async def gaps(self) -> GapReport:
        """Return the ranges that the local store lacks. Raises BlobError."""
        transfer, moved_before = self.transfer, self.transfer.missing.moved_so_far
        status = await asyncio.to_thread(transfer.store.status, transfer.ref)
        return GapReport(status.lacking(transfer.ref.size), moved_before)


class _DownloadChannel:
    """The channel that downloads from one source."""

    is_download = True

    def __init__(self, job: _DownloadJob, source: Source) -> None:
        self.url = source.url
        self.patience_s = source.patience_s
        self.confirmed = 0
        self._job = job
        self._transfer = job.transfer
        self._sent_corrupt_piece = False
        self._may_skip_query = source.has_all and num_pieces(self._transfer.ref.size) <= INLINE_INDEX_PIECES_MAX
        """Whether the next `open` may skip the status query. This is allowed only once."""
        self._skipped_query = False

    async def open(self) -> Collection[int] | None:
        self._skipped_query, self._may_skip_query = self._may_skip_query, False
        if self._skipped_query:
            return None
        if not self._job.has_index:  # ask every source, because the first may be unreachable
            return await self._get_index()
        if num_pieces(self._transfer.ref.size) == 1:
            return None
        return self._available_pieces(await self._transfer.remote_status(self.url))

    def _available_pieces(self, status: BlobStatus) -> Collection[int] | None:
        return None if len(status.held) == num_pieces(self._transfer.ref.size) else status.held

    async def _get_index(self) -> Collection[int] | None:
        transfer, url = self._transfer, self._transfer.url(self.url)
        wanted = num_pieces(transfer.ref.size) * PIECE_DIGEST_BYTES
        async with (
            transfer.timed(self.url),
            translate_http_errors(url),
            Deadline(transfer.stall_s) as deadline,
            transfer.transfers.session.get(url, allow_redirects=False) as response,
        ):
            await check(response)
            has_status = HELD_HEADER in response.headers
            available = (
                self._available_pieces(status_from_headers(response.headers, transfer.ref)) if has_status else None
            )
            index = await read_bounded(response, wanted, deadline)
        async with self._job.index_lock:
            if not self._job.has_index:
                await self._store_index(index)
        return available

    async def _store_index(self, index: bytes) -> None:
        try:
            await asyncio.to_thread(self._transfer.store.set_index, self._transfer.ref, index)
        except DiskError as exc:
            raise LocalDiskError(str(exc)) from exc
        except BlobError as exc:
            raise TransferRefused(f"{address_from_url(self.url)}: {exc}") from exc
        self._job.has_index = True

    async def move(self, span: Span) -> None:
        transfer, url = self._transfer, self._transfer.url_of(self.url, span)
        first, last, size = transfer.relative_range(span)
        headers = {} if span.num_bytes == size else {"Range": f"bytes={first}-{last}"}
        if is_single_source := not self._job.single_source_pieces.isdisjoint(span.pieces()) and span.num_bytes == size:
            await asyncio.to_thread(transfer.store.drop_unfinished, transfer.ref, span.pieces()[0])
            self._job.senders.pop(span.pieces()[0], None)
        with transfer.scheduler.held(span):
            await transfer.transfers.bandwidth.wait_for_turn(span.num_bytes)
        if not self._job.has_index:
            headers[INDEX_WANTED_HEADER] = "1"
        skipped_query, requested_at = self._skipped_query, monotonic()
        async with (
            translate_http_errors(url),
            Deadline(transfer.stall_s) as deadline,
            transfer.transfers.session.get(url, headers=headers, allow_redirects=False) as response,
        ):
            await self._check_response(response, skipped_query=skipped_query)
            route = transfer.transfers.routes.to(self.url)
            route.answered(monotonic() - requested_at)
            route.congestion = response.headers.get(CONGESTION_HEADER, "")[:16]
            at, expected = (span.begin - first, size) if response.status == 200 else (span.begin, span.num_bytes)
            if response.content_length != expected:
                raise TransferRefused(
                    f"{address_from_url(url)} sent {response.content_length} bytes, expected {expected}"
                )
            with transfer.transfers.meter.receiving():
                async for chunk in transfer.transfers.bandwidth.chunks_of(response):
                    with transfer.scheduler.held(span):
                        await transfer.transfers.receive(len(chunk), deadline)
                    transfer.moved(self, len(chunk), span)
                    at = await self._store_chunk(at, chunk, is_single_source=is_single_source)

    async def _check_response(self, response: Response, *, skipped_query: bool) -> None:
        """Check a response's status, and store the index from its headers if the index is still needed."""
        try:
            await check(response)
        except NotYetError as exc:
            if skipped_query:
                raise QueryNeededError(str(exc)) from exc
            raise
        if self._job.has_index:
            return
        text = response.headers.get(INLINE_INDEX_HEADER)
        if text is None:
            raise QueryNeededError(f"{response.url} did not send the piece digests")
        index = index_from_header(text)
        async with self._job.index_lock:
            if not self._job.has_index:
                await self._store_index(index)

    async def _store_chunk(self, at: int, chunk: bytes, *, is_single_source: bool) -> int:
        """Write `chunk`, which starts at offset `at` of the blob, into its pieces, and return the next offset."""
        for i, offset, part in by_piece(self._transfer.ref.size, at, chunk):
            if is_single_source or i not in self._job.single_source_pieces:
                self._job.add_sender(i, self.url)
                await self._append(i, offset, part)
                self.confirmed += len(part)
        return at + len(chunk)

    async def _append(self, i: int, offset: int, part: memoryview) -> None:
        transfer = self._transfer
        try:
            if not transfer.store.is_piece_filled_by(transfer.ref, i, offset, len(part)):
                is_held = transfer.store.append_piece(transfer.ref, i, offset, part)
            else:  # hashing and writing the piece would block the event loop
                is_held = await asyncio.to_thread(transfer.store.append_piece, transfer.ref, i, offset, part)
        except DiskError as exc:
            raise LocalDiskError(str(exc)) from exc
        except BlobError as exc:
            if self._job.is_to_blame(i, self.url):
                if self._sent_corrupt_piece:
                    raise TransferRefused(f"{address_from_url(self.url)}: {exc}") from exc
                self._sent_corrupt_piece = True
            raise TransferError(f"{address_from_url(self.url)}: {exc}") from exc
        if is_held:
            self._job.mark_stored(i)

    async def remaining(self) -> GapReport | None:
        try:
            return await self._job.gaps()
        except BlobError:
            return None


@contextmanager
def _translate_store_errors() -> Iterator[None]:
    try:
        yield
    except BlobError as exc:
        raise TransferError(str(exc)) from exc
