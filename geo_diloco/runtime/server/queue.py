"""Share a server's connections and piece buffers among blob transfers, and queue the transfers that do not fit.

Refusing a single stream would not help, because each refusal pauses the whole transfer. The queue therefore admits
whole transfers, each with as many streams as its client is told to open (docs/design/transport.md).
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from aiohttp import web

from geo_diloco.common.retry import at_most
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.budgets import Requester
from geo_diloco.runtime.net.connector import STREAMS_ALLOWED_MAX
from geo_diloco.runtime.net.limits import CLIENTS_MAX, RecentPeers
from geo_diloco.runtime.server.responses import METER, Refusal
from geo_diloco.runtime.storage.partial import PIECE_BUFFER_BYTES_MAX
from geo_diloco.runtime.storage.pieces import PIECE_BYTES
from geo_diloco.runtime.transfer.base import QUEUED_HEADER
from geo_diloco.runtime.transfer.routes import STREAMS_FIRST
from geo_diloco.runtime.transfer.spans import SLOWEST_STREAM_FACTOR, SPAN_BYTES_MIN

STREAMS_FRACTION = 1 / 4
"""The part of the connection limit that learners' streams share."""
HOLDING_FRACTION = 3 / 4
"""While more of the connection limit is busy, a waiting request is answered at once instead of held."""
TRANSFERS_FRACTION = 7 / 8
"""While more of the connection limit is busy, learners' blob requests are refused. The rest is for other requests."""
ADDRESS_FRACTION = 3 / 4
"""The part of the streams and of the piece buffers that one address may take."""
UPLOAD_BYTES_MAX = PIECE_BUFFER_BYTES_MAX * 7 // 8
"""The piece buffers that learners' uploads share. The rest is for small blobs, standbys and own downloads."""
STANDBYS_PREFERRED = 32
"""The most standbys that bypass the queue. In a run that shares one token, every learner has a standby's rights."""
HOLD_S = 20.0
"""How long a request is held for its turn. A client gives up on a request after 30 s without progress."""
UPLOAD_ABSENT_S = 20.0
"""How long an upload keeps its turn or its place without a request. Only a client that has failed stays away."""
DOWNLOAD_ABSENT_S = 2.0
"""The same for a download, whose client may have got the rest from another source."""
RETRIES_PER_S = 256
"""Retry-After grows with the queue, so that about this many waiting transfers return each second."""
RETRY_S_MAX = 20
ANNOUNCEMENT_WAITS_S = (0.002, 0.01, 0.03, 0.06)
"""The pauses after which any upload looks again for its announcement."""
RELAYED_WAITS_S = (0.05,) * 8 + (0.1,) * 25
"""The further pauses of a held upload. An announcement reaches a collector through the syncer, behind the bulk traffic
in three queues.
"""
EARLY_REQUESTS_MAX = 128
"""The most uploads that are held for that long. Each keeps up to half a MiB in its connection's buffer."""


class _TransferKey(NamedTuple):
    requester: Requester
    ref: BlobRef
    is_upload: bool


@dataclass(eq=False)
class _QueuedTransfer:
    key: _TransferKey
    streams: int
    buffer_bytes: int
    remaining: int
    """The bytes that no request has moved yet. It stays positive if the client resumes or has other sources."""
    admitted: asyncio.Event = field(default_factory=asyncio.Event)
    open_requests: int = 0
    expiry: asyncio.TimerHandle | None = None


class _Allowance:
    """Counts one resource in total and by address. The last taker may exceed the limit, so size affects no turn."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._total = 0
        self._by_address: Counter[str] = Counter()

    @property
    def is_used_up(self) -> bool:
        return self._total > self._limit

    def is_used_up_by(self, address: str) -> bool:
        return self._by_address[address] > ADDRESS_FRACTION * self._limit

    def add(self, address: str, amount: int) -> None:
        self._total += amount
        self._by_address[address] += amount
        if not self._by_address[address]:
            del self._by_address[address]


async def _poll(is_done: Callable[[], bool], waits_s: Iterable[float]) -> bool:
    for wait_s in waits_s:
        if is_done():
            return True
        await asyncio.sleep(wait_s)
    return is_done()


class TransferQueue:
    """Admits transfers in order of arrival while streams and buffers last. Use it from the event loop's thread only."""

    def __init__(self, connections_max: int, busy_fraction: Callable[[str], float]) -> None:
        """`busy_fraction` returns how much of the connection limit that applies to an address is serving requests."""
        self.standbys = RecentPeers(STANDBYS_PREFERRED)
        self._peers = RecentPeers(CLIENTS_MAX)
        self._busy_fraction = busy_fraction
        self._streams_max = int(STREAMS_FRACTION * connections_max)
        self._streams, self._buffers = _Allowance(self._streams_max), _Allowance(UPLOAD_BYTES_MAX)
        self._transfers: dict[_TransferKey, _QueuedTransfer] = {}
        self._waiting: dict[_QueuedTransfer, None] = {}
        self._num_early = 0
        self._active: dict[Requester, tuple[int, int]] = {}
        """Each client's number of admitted transfers, and the streams that they share."""

    @property
    def num_waiting(self) -> int:
        return len(self._waiting)

    def count(self, requester: Requester) -> None:
        """Count the sender of any request among the peers that share this server."""
        if requester.peer:
            self._peers.add(requester.peer, requester.network)
        if requester.role == "standby":
            self.standbys.add(requester.peer, requester.network)

    def streams_allowed(self, requester: Requester) -> int:
        """Return how many blob requests a client may have open."""
        if self._is_preferred(requester):
            return STREAMS_ALLOWED_MAX
        return max(1, min(STREAMS_ALLOWED_MAX, self._streams_max // max(1, len(self._peers))))

    def _is_preferred(self, requester: Requester) -> bool:
        return requester.role == "standby" and requester.peer in self.standbys

    async def await_announcement(self, is_announced: Callable[[], bool]) -> None:
        """Wait for the announcement that an upload has overtaken, until it arrives or for about 3 s at most.

        A refusal would come after the request's bytes have passed the link, and the client would send them again.
        """
        if await _poll(is_announced, ANNOUNCEMENT_WAITS_S) or self._num_early >= EARLY_REQUESTS_MAX:
            return
        self._num_early += 1
        try:
            await _poll(is_announced, RELAYED_WAITS_S)
        finally:
            self._num_early -= 1

    @asynccontextmanager
    async def turn(self, request: web.Request, ref: BlobRef, *, is_upload: bool) -> AsyncIterator[bool]:
        """Wait until the request's transfer is admitted, and yield whether it had to wait.

        Raises Refusal if the client must ask again. Its transfer keeps its place meanwhile.
        """
        requester = request[METER].requester
        is_preferred = self._is_preferred(requester)
        if not is_preferred and self._busy_fraction(requester.network) > TRANSFERS_FRACTION:
            raise self._refusal(self._retry_after_s())
        if is_preferred or ref.size <= SPAN_BYTES_MIN:  # such a blob takes one request
            yield False
            return
        key = _TransferKey(requester, ref, is_upload)
        transfer = self._transfers.get(key) or self._enqueue(key)
        transfer.open_requests += 1
        if transfer.expiry is not None:
            transfer.expiry.cancel()
        retry_after_s = 0
        try:
            if has_to_wait := not transfer.admitted.is_set():
                retry_after_s = await self._hold(transfer, request)
            if retry_after_s:
                raise self._refusal(retry_after_s)
            yield has_to_wait
        finally:
            transfer.open_requests -= 1
            if not transfer.open_requests and transfer.remaining <= 0:
                self._remove(transfer)
            elif not transfer.open_requests:  # clients wait up to half as long again as they are asked to
                absent_s = (UPLOAD_ABSENT_S if is_upload else DOWNLOAD_ABSENT_S) + 1.5 * retry_after_s
                transfer.expiry = asyncio.get_running_loop().call_later(absent_s, self._remove, transfer)

    def moved(self, request: web.Request, ref: BlobRef, size: int, *, is_upload: bool) -> None:
        """Count `size` bytes of a transfer as done, so that a complete transfer gives up its turn at once."""
        key = _TransferKey(request[METER].requester, ref, is_upload)
        if (transfer := self._transfers.get(key)) is not None:
            transfer.remaining -= size

    async def _hold(self, transfer: _QueuedTransfer, request: web.Request) -> int:
        """Hold a request until its turn and return 0, or return the seconds after which to repeat it."""
        has_blob_bytes = request.method == "PUT" and "pieces" in request.match_info  # which would pile up in memory
        if has_blob_bytes or self._busy_fraction(transfer.key.requester.network) > HOLDING_FRACTION:
            return self._retry_after_s()
        async with at_most(HOLD_S):
            await transfer.admitted.wait()
        return 0 if transfer.admitted.is_set() else 1

    def _retry_after_s(self) -> int:
        return min(1 + self.num_waiting // RETRIES_PER_S, RETRY_S_MAX)

    def _refusal(self, retry_after_s: int) -> Refusal:
        detail = f"the server is busy, and {self.num_waiting} transfers wait for their turn"
        refusal = Refusal(429, "over-limit", detail, retry_after_s=retry_after_s)
        refusal.headers[QUEUED_HEADER] = str(self.num_waiting)
        return refusal

    def _enqueue(self, key: _TransferKey) -> _QueuedTransfer:
        if len(self._transfers) >= CLIENTS_MAX:
            raise self._refusal(self._retry_after_s())
        size = key.ref.size
        streams = min(STREAMS_FIRST, self.streams_allowed(key.requester))
        # The spans in flight cover a bounded part of the blob, and each fills one piece at a time.
        buffer_bytes = min(size, PIECE_BYTES + min(size // SLOWEST_STREAM_FACTOR, streams * PIECE_BYTES))
        transfer = self._transfers[key] = _QueuedTransfer(key, streams, buffer_bytes * key.is_upload, size)
        self._waiting[transfer] = None
        if self._has_room(key):  # then no earlier transfer waits for the same room
            self._admit(transfer)
        return transfer

    def _has_room(self, key: _TransferKey) -> bool:
        address = key.requester.network
        if key.is_upload and (self._buffers.is_used_up or self._buffers.is_used_up_by(address)):
            return False
        return not self._streams.is_used_up and not self._streams.is_used_up_by(address)

    def _admit(self, transfer: _QueuedTransfer) -> None:
        requester = transfer.key.requester
        del self._waiting[transfer]
        count, streams = self._active.get(requester, (0, transfer.streams))
        self._active[requester] = count + 1, streams
        self._streams.add(requester.network, 0 if count else streams)
        self._buffers.add(requester.network, transfer.buffer_bytes)
        transfer.admitted.set()

    def _remove(self, transfer: _QueuedTransfer) -> None:
        requester = transfer.key.requester
        del self._transfers[transfer.key]
        if not transfer.admitted.is_set():
            del self._waiting[transfer]
            return
        count, streams = self._active.pop(requester)
        if count > 1:
            self._active[requester] = count - 1, streams
        else:
            self._streams.add(requester.network, -streams)
        self._buffers.add(requester.network, -transfer.buffer_bytes)
        for waiting in list(self._waiting):
            if self._streams.is_used_up:
                break
            if self._has_room(waiting.key):
                self._admit(waiting)
