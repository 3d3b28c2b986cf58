"""Serve a bootstrap's HTTP routes. None needs credentials, and none lists runs."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from aiohttp import web
from aiohttp.typedefs import Handler

from geo_diloco.errors import ConfigError, RemoteProtocolError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.limits import CACHE_RATES, DIAL_RATES, HTTP_RATES, RequestLimiter
from geo_diloco.runtime.bootstrap.metrics import CONTENT_TYPE, BootstrapMetrics
from geo_diloco.runtime.bootstrap.node import BootstrapNode, ServedDirectory
from geo_diloco.runtime.bootstrap.relay.acceptor import RelayAcceptor
from geo_diloco.runtime.bootstrap.relay.server import RelayServer
from geo_diloco.runtime.discovery.records import hashed_key, verified_body
from geo_diloco.runtime.net.limits import ConnectionLimiter, address_of, connections_max, network_of
from geo_diloco.runtime.net.sockets import prepare
from geo_diloco.runtime.server.listener import close_listener, open_listener
from geo_diloco.runtime.server.responses import Refusal, number, read_all, refusals, server_logger, write_response
from geo_diloco.runtime.wire.bootstrap import (
    BootstrapDescription,
    BootstrapResponse,
    DialOutcome,
    ReachabilityResult,
    SignedRecord,
)
from geo_diloco.runtime.wire.identity import verify
from geo_diloco.version import __version__

CONNECTIONS_MAX = 1024
IDLE_S = 10.0
DIAL_S = 5.0
RECORD_BYTES_MAX = 4096
FORWARDING_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")


class BootstrapServer:
    """The HTTP server of one bootstrap."""

    def __init__(self, node: ServedDirectory, *, dials_loopback: bool, relay: RelayServer | None = None) -> None:
        self._node, self._dials_loopback = node, dials_loopback
        self._relay = relay
        self._requests, self._dials = RequestLimiter(*HTTP_RATES), RequestLimiter(*DIAL_RATES)
        self._monitoring = RequestLimiter(*HTTP_RATES)
        self._cached = RequestLimiter(*CACHE_RATES)
        self._app = web.Application(middlewares=[self._count, refusals, self._throttle])
        router = self._app.router
        router.add_get("/healthz", self._health, name="healthz")
        router.add_get("/metrics", self._scrape, name="metrics")
        router.add_get("/v1/bootstrap", self._describe, name="bootstrap")
        router.add_get("/v1/runs/{run:[0-9a-f]{40}}/peers", self._records, name="peers", allow_head=False)
        router.add_post("/v1/runs/{run:[0-9a-f]{40}}/peers", self._store, name="publish")
        router.add_post("/v1/reachability", self._reachability, name="reachability")
        if relay is not None:
            router.add_routes(relay.cache.routes())
        self._metrics = BootstrapMetrics(node, router.named_resources(), relay)

    @asynccontextmanager
    async def listening(self, host: str, port: int) -> AsyncIterator[int]:
        """Serve until the context ends, and yield the port. Raises ConfigError."""
        runner = web.AppRunner(
            self._app,
            access_log=None,
            logger=server_logger(),
            keepalive_timeout=IDLE_S,
            shutdown_timeout=0.5,
            lingering_time=0,
            auto_decompress=False,
            max_headers=32,
        )
        await runner.setup()
        assert runner.server is not None
        acceptor = RelayAcceptor(runner.server, self._relay, limit=min(CONNECTIONS_MAX, connections_max()))
        try:
            listener = await listen(acceptor.limiter, host, port)
            try:
                for each in listener.sockets:  # for cached pieces; accepted sockets inherit the options
                    prepare(each, congestion=("bbr",))
                yield listener.sockets[0].getsockname()[1]
            finally:
                await close_listener(listener)
        finally:
            await acceptor.close()
            await runner.cleanup()

    @web.middleware
    async def _count(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        response = await handler(request)
        self._metrics.requests.labels(request.match_info.route.name or "other", response.status).inc()
        return response

    @web.middleware
    async def _throttle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Apply the rate limits. Monitoring routes have a separate budget, so that a busy bootstrap looks alive."""
        if request.path.startswith("/v1/cache/"):  # the relay's bandwidth limits its bytes
            _admit(self._cached, request, "requests")
            return await handler(request)
        limiter = self._monitoring if request.match_info.route.name in ("healthz", "metrics") else self._requests
        client = _admit(limiter, request, "requests")
        response = await handler(request)
        limiter.charge(client, size=response.content_length or 0)
        if request.match_info.route.name != "peers":
            return response
        # A listing can exceed the socket's buffer, so it is written with a deadline.
        assert isinstance(response, web.Response) and isinstance(response.body, bytes)
        headers = {"Cache-Control": "no-store"}
        return await write_response(request, [response.body], headers=headers, content_type=response.content_type)

    async def _health(self, request: web.Request) -> web.Response:
        if isinstance(self._node, BootstrapNode) and not self._node.overlay.is_alive:
            raise Refusal(503, "dht-down", "p2pd is not running; see the bootstrap's log")
        return web.json_response({"status": "ok"})

    async def _scrape(self, request: web.Request) -> web.Response:
        return web.Response(body=self._metrics.render(), headers={"Content-Type": CONTENT_TYPE})

    async def _describe(self, request: web.Request) -> web.Response:
        overlay = self._node.overlay
        return _json(
            BootstrapDescription(
                version=__version__,
                time=overlay.time(),
                maddrs=tuple(overlay.visible_maddrs),
                source=str(_source(request)),
                dht_up=overlay.is_alive,
                dht_peers=overlay.num_contacts,
            )
        )

    async def _records(self, request: web.Request) -> web.Response:
        return _json(await self._node.listing(RunId(request.match_info["run"])))

    async def _store(self, request: web.Request) -> web.Response:
        """Keep a record under the rules of the DHT, whose lookups then return it too."""
        run = RunId(request.match_info["run"])
        with suppress(RemoteProtocolError):
            record = SignedRecord.parse(await read_all(request, "a record", RECORD_BYTES_MAX), "")
            if verified_body(run, record.peer, record.value, record.expiration, verify=verify):
                if self._node.overlay.records.put(hashed_key(run), record):
                    return web.json_response({})
                raise Refusal(409, "not-stored", "the record's lifetime is implausible, or there is no room for it")
        raise Refusal(400, "bad-record", "send a record of this run that its peer has signed")

    async def _reachability(self, request: web.Request) -> web.Response:
        source, port = _source(request), number(request.query.get("port", ""), "port")
        if list(request.query) != ["port"]:
            raise Refusal(400, "bad-query", "give only a port; the host is always the request's source address")
        if port not in (80, 443) and not 1024 <= port <= 65535:
            raise Refusal(400, "bad-port", f"port {port} can't be checked; use 80, 443 or 1024 to 65535")
        is_forwarded = any(name in request.headers for name in FORWARDING_HEADERS)
        if is_forwarded or (source.is_loopback and not self._dials_loopback):
            detail = "the request came from a proxy or the bootstrap's own machine; connect directly from another"
            raise Refusal(403, "proxied", detail)
        _admit(self._dials, request, "reachability checks")
        outcome = await _dial(str(source), port)
        self._metrics.dials.labels(outcome).inc()
        return _json(ReachabilityResult(source=str(source), port=port, outcome=outcome))


async def listen(limiter: ConnectionLimiter, host: str, port: int) -> asyncio.Server:
    """Raises ConfigError."""
    try:
        return await open_listener(limiter.make_protocol, host, port, CONNECTIONS_MAX)
    except OSError as exc:
        raise ConfigError(f"can't listen on {host}:{port}: {exc.strerror or exc}; choose another --http-port") from exc


def _admit(limiter: RequestLimiter, request: web.Request, what: str) -> str:
    client = network_of(address_of(request.transport))
    if wait_s := limiter.admit(client):
        raise Refusal(429, "over-limit", f"too many {what}; try again later", retry_after_s=wait_s)
    return client


def _source(request: web.Request) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Read the socket's remote address. Headers are never consulted."""
    if not (text := address_of(request.transport)):
        raise Refusal(400, "truncated", "the connection is closed")
    address = ipaddress.ip_address(text)
    return getattr(address, "ipv4_mapped", None) or address


async def _dial(host: str, port: int) -> DialOutcome:
    """Open and close a TCP connection without sending or reading data."""
    try:
        async with asyncio.timeout(DIAL_S):
            transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port)
    except TimeoutError:
        return "timeout"
    except ConnectionRefusedError:
        return "refused"
    except OSError:
        return "unreachable"
    transport.close()
    return "open"


def _json(body: BootstrapResponse) -> web.Response:
    return web.json_response(text=body.model_dump_json())
