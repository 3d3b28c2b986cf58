"""Provide the logic that blob uploads and downloads share.

A transfer has a progress deadline but no total timeout, and resumes from what the receiver holds, even within a piece.
After `TransferError` a retry continues where it stopped. `TransferRefused` is permanent.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from time import get_clock_info, monotonic

from geo_diloco.errors import TransferError
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import (
    BusyError,
    Deadline,
    Response,
    TransferRefused,
    raise_for_status,
    translate_http_errors,
)
from geo_diloco.runtime.storage.pieces import PIECE_BYTES, BlobStatus, piece_range, status_from_headers
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import Direction, TransferContext, TransferProgress, blob_name
from geo_diloco.runtime.transfer.routes import STREAMS_MAX, Route
from geo_diloco.runtime.transfer.scheduler import Channel, NotYetError, QueuedError, TransferScheduler
from geo_diloco.runtime.transfer.spans import MissingRanges, Span
from geo_diloco.runtime.wire.urls import public_url

QUEUED_HEADER = "X-Transfers-Waiting"
"""The length of the server's queue. It marks a response 429 as a request to wait for a turn."""
ROUNDS_MAX = 5
"""Maximum passes over a blob. Another pass is needed if a piece was corrupt or was evicted from the buffers."""
_SHORTEST_S = max(1e-6, get_clock_info("monotonic").resolution)


@dataclass
class Transfer:
    """The state of one blob's upload or download."""

    transfers: TransferContext
    ref: BlobRef
    store: BlobStore
    stall_s: float
    missing: MissingRanges
    held: int = 0
    """The bytes that the receiver already had when the transfer began."""
    num_moved: int = 0
    began_at: float = field(default_factory=monotonic)
    on_sent: Callable[[], None] = lambda: None
    sent_at: float = 0.0

    async def run(
        self, channels: Sequence[tuple[Channel, float]], direction: Direction, what: str
    ) -> dict[str, TransferError]:
        registry = self.transfers.bandwidth.registry
        self.progress: TransferProgress = registry.begin(
            what or blob_name(self.ref), direction, self.ref.size, done=self.held
        )
        bandwidth = self.transfers.bandwidth
        streams_max = bandwidth.download_streams_max if direction == "down" else STREAMS_MAX
        self.scheduler = TransferScheduler(
            self.missing,
            routes=self.transfers.routes,
            streams_max=streams_max,
            streams_allowed=self.transfers.streams_allowed,
            on_sent=self._sent,
            congestion=bandwidth.granted_congestion,
            limit=(bandwidth.down if direction == "down" else bandwidth.up).bytes_per_s,
        )
        try:
            return await self.scheduler.run(channels)
        finally:
            registry.end(self.progress)

    def moved(self, channel: Channel, size: int, span: Span | None = None) -> None:
        """Record that `size` bytes were transferred. `span` is None if they belong to the index."""
        self.num_moved += size
        if span is not None:
            self.scheduler.moved(channel, size, span)
            self.transfers.bandwidth.registry.moved(self.progress, size, public_url(channel.url))
            self.progress.resumed = max(self.progress.resumed, self.scheduler.resumed)

    def _sent(self) -> None:
        self.sent_at = monotonic()
        self.on_sent()

    def bytes_per_s(self) -> int:
        return int(self.num_moved / max(monotonic() - self.began_at, _SHORTEST_S))

    def upload_bytes_per_s(self, route: Route) -> int:
        """Estimate from this upload the rate that the link would sustain over consecutive uploads.

        One round trip of waiting is subtracted. If this upload overlapped the previous one, it is timed from the
        response to the previous one if that is shorter. The duration is never less than the time spent sending.
        """
        now = monotonic()
        took_s = now - max(self.began_at + route.round_trip_s, route.upload_ended_at)
        took_s = max(took_s, self.sent_at - self.began_at, _SHORTEST_S)
        route.upload_ended_at = now
        return int(self.num_moved / took_s)

    @asynccontextmanager
    async def timed(self, base_url: str) -> AsyncIterator[None]:
        """Measure the enclosed small request as a sample of the route's round-trip time."""
        begin = monotonic()
        yield
        self.transfers.routes.to(base_url).answered(monotonic() - begin)

    async def remote_status(self, base_url: str) -> BlobStatus:
        """Ask a peer which parts of the blob it holds. Raises TransferError, NotYetError or TransferRefused."""
        url = self.url(base_url)
        async with (
            self.timed(base_url),
            translate_http_errors(url),
            Deadline(self.stall_s),
            self.transfers.session.head(url, allow_redirects=False) as response,
        ):
            await check(response)
            return status_from_headers(response.headers, self.ref)

    def url(self, base_url: str) -> str:
        return f"{base_url}/v1/blobs/{self.ref.digest}"

    def url_of(self, base_url: str, span: Span) -> str:
        """Return the URL of the pieces that a span overlaps."""
        pieces = span.pieces()
        name = str(pieces[0]) if len(pieces) == 1 else f"{pieces[0]}-{pieces[-1]}"
        return f"{self.url(base_url)}/{name}"

    def relative_range(self, span: Span) -> tuple[int, int, int]:
        """Return a span's first and last byte relative to the pieces that it overlaps, and their total size."""
        pieces = span.pieces()
        base = pieces[0] * PIECE_BYTES
        return span.begin - base, span.end - 1 - base, piece_range(self.ref.size, pieces[-1])[1] - base


async def check(response: Response) -> None:
    """Raise as `raise_for_status` does, but with QueuedError for a transfer that must wait for its turn.

    A 404 raises NotYetError, because the blob may still arrive.
    """
    try:
        await raise_for_status(response)
    except BusyError as exc:
        if QUEUED_HEADER in response.headers:
            retry_after_s = int(response.headers["Retry-After"])
            raise QueuedError(str(exc), retry_after_s, method=exc.method, status=exc.status) from exc
        raise
    except TransferRefused as exc:
        if response.status == 404:
            raise NotYetError(str(exc), method=exc.method, status=exc.status) from exc
        raise


def final(failure: TransferError) -> TransferError:
    """Convert NotYetError to TransferRefused once the wait is over. Other failures are returned unchanged."""
    if isinstance(failure, NotYetError):
        return TransferRefused(str(failure), method=failure.method, status=failure.status)
    return failure
