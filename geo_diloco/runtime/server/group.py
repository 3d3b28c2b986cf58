"""Serve a group's one route, on a port or through relays."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

from aiohttp import web

from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.errors import ConfigError, RemoteProtocolError
from geo_diloco.runtime.net.limits import ConnectionLimiter, address_of, network_of
from geo_diloco.runtime.net.tls import TlsAcceptor
from geo_diloco.runtime.server.listener import open_listener
from geo_diloco.runtime.server.registrations import OnChange, Registrations
from geo_diloco.runtime.server.relayed import Registration
from geo_diloco.runtime.server.responses import Refusal, read_all, refusals, server_logger
from geo_diloco.runtime.wire.group import CHECK_IN_PATH, MESSAGE_BYTES_MAX, Announcement, CheckIn
from geo_diloco.runtime.wire.identity import Identity

CONNECTIONS_MAX = 512
IDLE_S = 15.0


@asynccontextmanager
async def serving_group(
    owner: Identity,
    answer: Callable[[CheckIn], Announcement],
    place: Sequence[RelayAddress] | int,
    on_relay: OnChange,
    retired: Sequence[RelayAddress] = (),
) -> AsyncIterator[Registrations | None]:
    """Answer verified check-ins at relays or at a port, and yield the registrations. Raises UserError."""

    async def check_in(request: web.Request) -> web.Response:
        with limiter.serving(request.protocol, network_of(address_of(request.transport))):
            message = await _read_check_in(request, owner)
            return web.Response(body=answer(message).signed(owner))

    app = web.Application(middlewares=[refusals])
    app.router.add_post(CHECK_IN_PATH, check_in)
    runner = web.AppRunner(
        app,
        access_log=None,
        logger=server_logger(),
        auto_decompress=False,
        shutdown_timeout=1.0,
        keepalive_timeout=IDLE_S,
    )
    async with AsyncExitStack() as stack:
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        assert runner.server is not None
        acceptor = TlsAcceptor(runner.server, owner)
        stack.callback(acceptor.close)
        limiter = ConnectionLimiter(acceptor, limit=CONNECTIONS_MAX)
        if isinstance(place, int):
            try:
                listener = await open_listener(limiter.make_protocol, "0.0.0.0", place)
            except OSError as exc:
                raise port_error(place, exc) from exc
            stack.callback(listener.close)
            yield None
        else:
            run = owner.peer_id[:40]
            registrations = Registrations(lambda each: Registration(each, owner, run), limiter.make_protocol, on_relay)
            stack.push_async_callback(registrations.stop)
            await registrations.start(place, retired)
            yield registrations


def port_error(port: int, failure: OSError) -> ConfigError:
    remedy = "stop what uses it, or repeat `geo-diloco group create` with its flags and another --port"
    return ConfigError(f"can't listen on port {port}: {failure.strerror or failure}", remedy=remedy)


async def _read_check_in(request: web.Request, owner: Identity) -> CheckIn:
    if not request.secure:
        raise Refusal(403, "needs-tls", "a group answers only over TLS")
    try:
        message = CheckIn.verified(await read_all(request, "a check-in", MESSAGE_BYTES_MAX))
    except RemoteProtocolError as exc:
        raise Refusal(400, "malformed", exc.detail) from exc
    if message.group != owner.peer_id:
        raise Refusal(400, "malformed", "the check-in is for another group")
    return message
