"""Keep the encrypted pieces that clients download from relayed servers, so that each leaves its server once.

The first request for a piece makes the relay ask the server for it. All readers get its bytes as they arrive. Nothing
depends on the cache: a client that gets no piece, or a wrong one, downloads from the server through a circuit.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field
from functools import partial

from aiohttp import web

from geo_diloco.errors import BlobError
from geo_diloco.runtime.bootstrap.relay.bandwidth import FairBandwidth, RunTraffic
from geo_diloco.runtime.net.client import Deadline
from geo_diloco.runtime.net.limits import address_of, network_of
from geo_diloco.runtime.server.responses import Refusal, read_body, write_response
from geo_diloco.runtime.storage.pieces import PIECE_BYTES
from geo_diloco.runtime.wire.cache import TAG_BYTES
from geo_diloco.runtime.wire.relay import ACCEPT_S, Wanted
from geo_diloco.runtime.wire.urls import ROUTE

CACHE_BYTES = 128 << 20
ENTRY_BYTES = 1 << 10
"""What a piece counts beyond its bytes, so that their number is bounded too."""
ASKED_MAX = 1024
"""The most pieces that one server has been asked for and has not begun to send."""
ASKED_PER_CLIENT_MAX = 128
"""The most of them that one client address has caused. Anyone may ask for a name that does not exist."""
CHUNK_BYTES = 64 << 10

PieceId = tuple[str, int]
"""A blob's name, and the number of one of its pieces."""


@dataclass(eq=False)
class _Piece:
    client: str
    """The address that asked for it first."""
    size: int = 0
    """The length that the server declared; 0 until it begins to send."""
    data: bytearray = field(default_factory=bytearray)
    is_dropped: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()

    async def chunks(self) -> AsyncIterator[memoryview]:
        """Yield the bytes as they arrive. Raises BlobError if the piece is dropped meanwhile."""
        at = 0
        while at < self.size:
            if self.is_dropped:
                raise BlobError("the piece has left the cache")
            if chunk := self.data[at : at + CHUNK_BYTES]:
                at += len(chunk)
                yield memoryview(chunk)
            else:
                await self.changed.wait()


@dataclass(eq=False)
class _ServerCache:
    """The pieces of one registered server."""

    ask: Callable[[Wanted], None]
    traffic: RunTraffic
    asked: dict[PieceId, _Piece] = field(default_factory=dict)
    held: OrderedDict[PieceId, _Piece] = field(default_factory=OrderedDict)
    """The pieces that have begun to arrive, least recently used first."""
    num_bytes: int = 0

    def drop(self, piece_id: PieceId) -> None:
        piece = self.asked.pop(piece_id, None)
        if piece is None:
            piece = self.held.pop(piece_id)
            self.num_bytes -= piece.size + ENTRY_BYTES
        piece.is_dropped = True
        piece.data = bytearray()
        piece.notify()


class PieceCache:
    """The handlers of `/v1/cache/`. When the cache is full, the server that holds the most loses its oldest piece."""

    def __init__(self, bandwidth: FairBandwidth) -> None:
        self._bandwidth = bandwidth
        self._servers: dict[str, _ServerCache] = {}
        self._tickets: dict[str, tuple[_ServerCache, PieceId]] = {}
        """The requests to servers that are not answered yet."""

    @property
    def num_bytes(self) -> int:
        return sum(each.num_bytes for each in self._servers.values())

    def routes(self) -> list[web.RouteDef]:
        piece = f"/v1/cache/{{route:{ROUTE}}}/{{name:[0-9a-f]{{32}}}}/{{piece:[0-9]{{1,7}}}}"
        return [
            web.get(piece, self._read, name="cache_read", allow_head=False),
            web.put("/v1/cache/{ticket:[0-9a-f]{32}}", self._write, name="cache_write"),
        ]

    @contextmanager
    def serving(self, route: str, ask: Callable[[Wanted], None], traffic: RunTraffic) -> Iterator[None]:
        """Cache a server's pieces for as long as its registration lasts. `ask` sends it a request."""
        if (earlier := self._servers.get(route)) is not None:
            _clear(earlier)
        server = self._servers[route] = _ServerCache(ask, traffic)
        try:
            yield
        finally:
            _clear(server)
            if self._servers.get(route) is server:
                del self._servers[route]

    async def _read(self, request: web.Request) -> web.StreamResponse:
        server = self._servers.get(request.match_info["route"])
        if server is None:
            raise Refusal(404, "offline", "no server with a cache is registered under that route")
        piece_id = request.match_info["name"], int(request.match_info["piece"])
        client = network_of(address_of(request.transport))
        piece = server.held.get(piece_id) or server.asked.get(piece_id) or self._ask(server, piece_id, client)
        while not (piece.size or piece.is_dropped):
            await piece.changed.wait()
        if piece.is_dropped:
            raise Refusal(404, "not-held", "the server did not send that piece")
        server.held.move_to_end(piece_id)
        return await write_response(
            request,
            piece.chunks(),
            headers={"Content-Length": str(piece.size), "Cache-Control": "no-store"},
            portion=partial(min, self._bandwidth.chunk_bytes),
            before_chunk=partial(self._pay, server.traffic),
        )

    def _ask(self, server: _ServerCache, piece_id: PieceId, client: str) -> _Piece:
        if sum(piece.client == client for piece in server.asked.values()) >= ASKED_PER_CLIENT_MAX:
            raise Refusal(429, "over-limit", "the server has not answered earlier requests from this address")
        if len(server.asked) >= ASKED_MAX:
            raise Refusal(503, "full", "the server has not answered earlier requests")
        ticket = secrets.token_hex(16)
        piece = server.asked[piece_id] = _Piece(client)
        self._tickets[ticket] = server, piece_id
        asyncio.get_running_loop().call_later(ACCEPT_S, self._expire, ticket)
        server.ask(Wanted(ticket=ticket, name=piece_id[0], piece=piece_id[1]))
        return piece

    def _expire(self, ticket: str) -> None:
        if ticket in self._tickets:
            server, piece_id = self._tickets.pop(ticket)
            if piece_id in server.asked:
                server.drop(piece_id)

    async def _pay(self, traffic: RunTraffic, size: int, deadline: Deadline) -> None:
        paid = asyncio.Event()
        if not self._bandwidth.pay(traffic, size, paid.set):
            await paid.wait()
            deadline.touch()

    async def _write(self, request: web.Request) -> web.StreamResponse:
        size = request.content_length or 0
        if not 0 < size <= PIECE_BYTES + TAG_BYTES:
            raise Refusal(413, "too-large", f"a piece needs a Content-Length of at most {PIECE_BYTES + TAG_BYTES}")
        server, piece_id = self._tickets.pop(request.match_info["ticket"], (None, ("", 0)))
        if server is None or piece_id not in server.asked:
            raise Refusal(404, "unannounced", "the relay has not asked for that piece")
        piece = server.held[piece_id] = server.asked.pop(piece_id)
        piece.size = size
        server.num_bytes += size + ENTRY_BYTES
        piece.notify()
        self._make_room()
        try:
            async with aclosing(read_body(request, size)) as chunks:
                async for chunk in chunks:
                    if piece.is_dropped:
                        raise Refusal(507, "full", "the cache has no room for that piece")
                    piece.data += chunk
                    piece.notify()
        finally:
            if len(piece.data) < size and not piece.is_dropped:
                server.drop(piece_id)
        return web.Response()

    def _make_room(self) -> None:
        while self.num_bytes > CACHE_BYTES:
            largest = max(self._servers.values(), key=lambda each: each.num_bytes)
            largest.drop(next(iter(largest.held)))


def _clear(server: _ServerCache) -> None:
    for piece_id in [*server.asked, *server.held]:
        server.drop(piece_id)
