"""Open TLS connections to peers for aiohttp, and check the server's key before a request is sent.

The expected peer id, called the pin, is the user part of the URL (`wire/urls.py`). It is also part of the connection
pool's key, so a connection is reused only for the same pin. The connector also remembers how many streams each server
allows, and keeps no more idle connections than that.

A URL with a route leads through a relay, unless the relay names a local address at which the same key answers.
`relay_choice.py` decides which relay that is.
"""

from __future__ import annotations

import asyncio
import errno
import re
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, cast

import aiohttp
from aiohttp.client_proto import ResponseHandler
from aiohttp.client_reqrep import ConnectionKey
from aiohttp.connector import Connection
from yarl import URL

from geo_diloco.common.proxies import ConnectError, TunnelConnector
from geo_diloco.common.tables import put_newest
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.net.relay import is_dialable, request_circuit, translate_relay_errors
from geo_diloco.runtime.net.relay_choice import RELAYS_HEADER, KnownRelays
from geo_diloco.runtime.net.relay_watch import RelayWatch
from geo_diloco.runtime.net.tls import HANDSHAKE_S, PlainTextError, TlsTransport, peer_of
from geo_diloco.runtime.wire.published import PUBLISHED_HEADER
from geo_diloco.runtime.wire.urls import ANY_PEER, host_port, route_of, split_route
from geo_diloco.system.local_socket import server_socket_address, socket_name

STREAMS_HEADER = "X-Streams-Max"
"""The response header that tells a client how many blob requests it may have open at this server."""
STREAMS_ALLOWED_MAX = 32
"""The highest value of `STREAMS_HEADER`. It restricts no transfer, and is assumed for a server that states none."""
SERVERS_MAX = 1024
DIRECT_S = 5.0
"""The time in which a relayed peer must complete the handshake at its local address."""
DIRECT_CONNECT = aiohttp.ClientTimeout(sock_connect=1.5)
DIRECT_RETRY_S = 120.0
"""How long to use the relay after the local address that it names has failed."""
STALLED_REMEDY = (
    "unless the peer is frozen, the path drops large packets, as some VPNs do: "
    "lower this machine's MTU, for example with `sudo ip link set DEVICE mtu 1280`"
)

ServerKey = tuple[str | None, int | None, str]
"""A server's host and port, and its route if they are a relay's."""

Authorizer = Callable[[aiohttp.ClientRequest, str], None]
"""Adds headers to a request, given the verified server: a peer id, a reverse proxy's origin, or "" without TLS."""


class HandshakeError(ConnectError):
    """The server does not speak TLS 1.3, or is not the expected one."""


class HandshakeStalledError(HandshakeError):
    """The connection opened, but the handshake did not finish."""


class PeerResponse(aiohttp.ClientResponse):
    """A response that knows which peer sent it."""

    peer: PeerId | None = None
    """The peer id that the server proved, or None for plain HTTP or a reverse proxy."""

    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        await super().start(connection)
        connector = cast(PeerConnector, connection._connector)
        if re.fullmatch(r"[1-9][0-9]{0,3}", streams := self.headers.get(STREAMS_HEADER, "")):
            connector.allow_streams(connection._key, int(streams))
        connector.is_published |= PUBLISHED_HEADER in self.headers
        if self.peer is not None and RELAYS_HEADER in self.headers:
            connector.relays.take_statement(route_of(self.peer), self.headers[RELAYS_HEADER])
        return self


class PeerRequest(aiohttp.ClientRequest):
    """A request that treats the URL's user part as the expected peer id, instead of as basic authentication."""

    pin = ""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.route, path = split_route(self.url.raw_path)
        if self.route:
            self.url = self.url.with_path(path, encoded=True, keep_query=True)

    def update_auth(self, auth: aiohttp.BasicAuth | None, trust_env: bool = False) -> None:
        self.pin = auth.login if auth else ""

    def is_ssl(self) -> bool:
        return False  # `PeerConnector` adds TLS itself

    @property
    def connection_key(self) -> ConnectionKey:
        return super().connection_key._replace(server_hostname=f"{self.pin}/{self.route}")

    async def send(self, conn: Connection) -> aiohttp.ClientResponse:
        connector = self.session.connector
        if conn.transport is None or not isinstance(connector, PeerConnector):
            raise aiohttp.ServerDisconnectedError
        peer = peer_of(conn.transport)
        if connector.authorizer is not None:
            connector.authorizer(self, peer or (str(self.url.origin()) if self.url.scheme == "https" else ""))
        response = cast(PeerResponse, await super().send(conn))
        response.peer = peer
        return response


class PeerConnector(TunnelConnector):
    """Adds TLS to direct and tunnelled connections. A failed handshake is never retried in plain text."""

    authorizer: Authorizer | None = None
    middlewares: tuple[aiohttp.ClientMiddlewareType, ...] = ()
    is_published = False
    """Whether a server has said that the run has a public location."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._streams: dict[ServerKey, int] = {}
        self._local: dict[str, str] = {}
        """The local addresses at which relayed peers have answered, by route."""
        self._relayed_until: dict[str, float] = {}
        self.relays = KnownRelays()
        self._watch = RelayWatch(lambda: self.relays.endpoints(), lambda endpoint: self.relays.give_up(endpoint))

    async def close(self, **options: Any) -> None:
        await super().close(**options)
        await self._watch.close()

    def allow_streams(self, key: ConnectionKey, streams: int) -> None:
        put_newest(self._streams, _server_of(key), streams, SERVERS_MAX)
        self._close_surplus(key)

    def streams_allowed(self, url: str) -> int:
        """Return how many blob requests the server at `url` last allowed at once."""
        try:
            parsed = URL(url)
            route, _ = split_route(parsed.raw_path)
            return self._streams.get((parsed.raw_host, parsed.port, route), STREAMS_ALLOWED_MAX)
        except ValueError:  # reported when it is dialed
            return STREAMS_ALLOWED_MAX

    def _release(self, key: ConnectionKey, protocol: ResponseHandler, *, should_close: bool = False) -> None:
        """Reuse the newest connection first, where aiohttp takes the oldest, and close those beyond the stream limit.

        Rotating through the pool keeps every connection of a past burst open, each with an outdated bandwidth estimate.
        """
        super()._release(key, protocol, should_close=should_close)
        if (idle := self._conns.get(key)) and idle[-1][0] is protocol:
            idle.rotate()
            self._close_surplus(key)

    def _close_surplus(self, key: ConnectionKey) -> None:
        kept = max(2, self._streams.get(_server_of(key), STREAMS_ALLOWED_MAX))  # one for each direction
        while (idle := self._conns.get(key)) and len(idle) > kept:
            idle.pop()[0].close()

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
    ) -> ResponseHandler:
        if req.url.scheme == "http":
            handler = await super()._create_connection(req, traces, timeout)
            if handler.transport is not None and _endpoint_of(req.url) in self.relays.stated():  # its cache
                self._watch.add(_endpoint_of(req.url), handler.transport)
            return handler
        request = cast(PeerRequest, req)
        if request.route:
            return await self._connect_relayed(request, timeout)
        if name := socket_name(req.url.raw_host or ""):
            return await _secure(await self._open_socket(request, name), request, _pinning_context())
        context = _pinning_context() if request.pin else await asyncio.to_thread(ca_context)
        return await _secure(await super()._create_connection(req, traces, timeout), request, context)

    async def _open_socket(self, request: PeerRequest, name: str) -> ResponseHandler:
        """Connect to a server on this machine that has no port."""
        loop = asyncio.get_running_loop()
        try:
            _, handler = await loop.create_unix_connection(self._factory, server_socket_address(name))
        except (OSError, NotImplementedError) as exc:
            refusal = ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
            raise aiohttp.ClientConnectorError(request.connection_key, refusal) from exc
        return handler

    async def probe(self, base_url: str, timeout: aiohttp.ClientTimeout) -> None:  # noqa: ASYNC109
        """Open and close a connection to a peer without a handshake, so that only small packets are needed."""
        url = URL(base_url)
        route, _ = split_route(url.raw_path)
        if route:
            opened = await self._open_circuit(_endpoint_of(url), route, timeout)
        else:
            opened = await self.open_handler(url, timeout)
        cast(ResponseHandler, opened).close()

    async def _connect_relayed(self, request: PeerRequest, timeout: aiohttp.ClientTimeout) -> ResponseHandler:  # noqa: ASYNC109
        known = self._local.get(request.route)
        if known and (direct := await self._connect_locally(request, known)) is not None:
            return direct
        attempt = partial(self._connect_through, request, timeout, known)
        return await self.relays.connect(f"{_endpoint_of(request.url)}/{request.route}", attempt, ResponseHandler.close)

    async def _connect_through(
        self,
        request: PeerRequest,
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
        failed_local: str | None,
        endpoint: str,
    ) -> ResponseHandler:
        route = request.route
        prefers_direct = time.monotonic() >= self._relayed_until.get(route, 0.0)
        opened = await self._open_circuit(endpoint, route, timeout, prefers_direct=prefers_direct)
        if isinstance(opened, str):
            if opened != failed_local and (direct := await self._connect_locally(request, opened)) is not None:
                return direct
            put_newest(self._relayed_until, route, time.monotonic() + DIRECT_RETRY_S, SERVERS_MAX)
            opened = await self._open_circuit(endpoint, route, timeout)
        return await _secure(cast(ResponseHandler, opened), request, _pinning_context())

    async def _connect_locally(self, request: PeerRequest, address: str) -> ResponseHandler | None:
        """Return None on failure. Compare with None, because a handler without queued responses is false."""
        if is_dialable(address):
            with suppress(OSError, ConnectError):
                async with asyncio.timeout(DIRECT_S):
                    handler = await self.open_handler(URL(f"http://{address}"), DIRECT_CONNECT)
                    await _secure(handler, request, _pinning_context())
                put_newest(self._local, request.route, address, SERVERS_MAX)
                return handler
        self._local.pop(request.route, None)
        return None

    async def _open_circuit(
        self,
        endpoint: str,
        route: str,
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
        *,
        prefers_direct: bool = False,
    ) -> ResponseHandler | str:
        """Return a connection to the peer through the relay, or the peer's local address if the relay names it."""
        with translate_relay_errors():
            handler = await self.open_handler(URL(f"http://{endpoint}"), timeout)
            if (transport := handler.transport) is None:
                raise EOFError("the connection was closed")
            self._watch.add(endpoint, transport)
            try:
                local = await request_circuit(transport, route, prefers_direct=prefers_direct)
            except BaseException:
                transport.abort()
                raise
        if local is None:
            return handler
        transport.abort()
        return local


def _server_of(key: ConnectionKey) -> ServerKey:
    return key.host, key.port, (key.server_hostname or "").rpartition("/")[2]


def _endpoint_of(url: URL) -> str:
    return host_port(url.raw_host or "", url.port or 0)


async def _secure(handler: ResponseHandler, request: PeerRequest, context: ssl.SSLContext) -> ResponseHandler:
    """Run the TLS handshake on a new connection, and check the server's key."""
    raw = handler.transport
    if raw is None or raw.is_closing():
        raise HandshakeError("the connection was closed before the TLS handshake", "the peer may be full")
    try:
        transport = await _handshake(raw, context, None if request.pin or request.route else request.host.rstrip("."))
        if request.pin or request.route:
            _check_pin(peer_of(transport), request.pin, request.route)
    except BaseException:
        raw.abort()
        raise
    transport.set_protocol(handler)
    handler.connection_made(transport)
    return handler


class _HandshakeWaiter(asyncio.Protocol):
    def __init__(self) -> None:
        self.done = asyncio.Event()
        self.failure: Exception | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.done.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.failure = exc
        self.done.set()


async def _handshake(raw: asyncio.Transport, context: ssl.SSLContext, hostname: str | None) -> TlsTransport:
    waiter = _HandshakeWaiter()
    try:
        transport = TlsTransport(raw, context, waiter, hostname=hostname)
    except ValueError as exc:
        raise HandshakeError("not a valid host name") from exc
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await waiter.done.wait()
    except TimeoutError as exc:
        raise HandshakeStalledError("a connection opens, but the TLS handshake stalls", STALLED_REMEDY) from exc
    if transport.is_closing():
        reason = getattr(waiter.failure, "strerror", None) or "connection closed"
        hint = "the peer may be full, or another service uses that port"
        if hostname:
            hint = "the reverse proxy needs TLS 1.3 and a certificate that this machine trusts (see SSL_CERT_FILE)"
        elif isinstance(waiter.failure, PlainTextError):
            hint = "another service may use that port"
        raise HandshakeError(f"TLS handshake failed ({reason})", hint)
    return transport


def _check_pin(found: PeerId | None, pin: str, route: str) -> None:
    if found is None:
        raise HandshakeError(
            "the certificate is not a peer's",
            "give a reverse proxy's address as https://HOST, and exempt peers from TLS inspection",
        )
    if pin not in (ANY_PEER, found) or not found.startswith(route):
        expected = route if pin == ANY_PEER else pin
        raise HandshakeError(
            f"the server is another peer than {expected[:8]} ({found[:8]})", "the address is outdated or intercepted"
        )


@cache
def _pinning_context() -> ssl.SSLContext:
    """Skip the checks of issuer, name and dates. OpenSSL still verifies that the server holds the certificate's key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@cache
def ca_context() -> ssl.SSLContext:
    """Verify a reverse proxy against the system's certificate authorities. Reads files on the first call."""
    context = ssl.create_default_context()
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context
