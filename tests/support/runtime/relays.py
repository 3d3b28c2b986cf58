"""Run a relay on loopback, with peers behind it, and speak its protocol by hand."""

import asyncio
import os
import socket
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.runtime.bootstrap.node import HttpOnlyNode
from geo_diloco.runtime.bootstrap.relay.server import RelayServer
from geo_diloco.runtime.bootstrap.server import BootstrapServer
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.net.relay import RelayChannel, RelayRefusedError, request_circuit
from geo_diloco.runtime.server.relayed import Registration
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import Challenge, Introduce, Register, RelayReport
from geo_diloco.runtime.wire.urls import route_of, url_from_address
from tests.support.runtime.samples import RUN, served

SECRET = "the-secret-of-this-relay"
NEAR = "127.0.0.1"
FAR = "127.0.5.9"
"""Outside the servers' /24, so a client that dials from here is always relayed."""
HANG_S = 60.0


async def until(condition):
    async with asyncio.timeout(HANG_S / 2):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.002)


def run_with_relay(scenario, **options):
    """Run `scenario(site)`, and check that it leaves no slot, socket or task behind, and that no callback raises."""

    async def main():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
        before = _open_sockets()
        async with asyncio.timeout(HANG_S), _site(options) as site:
            await scenario(site)
        await until(lambda: len(asyncio.all_tasks()) == 1 and _open_sockets() <= before)
        assert not errors

    asyncio.run(main())


def _open_sockets():
    targets = {os.path.realpath(entry) for entry in Path("/proc/self/fd").iterdir()}
    return {each for each in targets if "socket:" in each}


@asynccontextmanager
async def _site(options):
    with socket.socket() as reserved:  # keeps the port while the relay is down
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((NEAR, 0))
        site = RelaySite(reserved.getsockname()[1])
        await site.start(**options)
        try:
            async with site.stack:
                yield site
            await site.until_unused()
        finally:
            await site.stop()


async def another_site(site):
    """Start a second relay, which ends with the first."""
    return await site.stack.enter_async_context(_site({}))


def _abort(writer):
    """asyncio's `abort` fails on a transport that has finished a delayed close."""
    if not writer.is_closing() or writer.transport.get_write_buffer_size():
        writer.transport.abort()


@dataclass
class StreamServer:
    """A registered server whose relayed connections are plain streams."""

    route: str
    registration: Registration
    accepted: asyncio.Queue
    changes: list
    """What the registration has reported: a failure, or None for each success."""


class RelaySite:
    """A bootstrap's HTTP server. What its methods open is closed when the scenario ends."""

    def __init__(self, port):
        self.port = port
        self.address = RelayAddress(f"{NEAR}:{port}", SECRET)
        self.stack = AsyncExitStack()
        self._listening = AsyncExitStack()

    async def start(self, *, is_on=True, secret=SECRET, bytes_per_s=0):
        self.relay = RelayServer(secret, bytes_per_s=bytes_per_s) if is_on else None
        server = BootstrapServer(HttpOnlyNode(), dials_loopback=False, relay=self.relay)
        await self._listening.enter_async_context(server.listening(NEAR, self.port))

    async def stop(self):
        await self._listening.aclose()

    async def until_unused(self):
        if (relay := self.relay) is not None:
            await until(lambda: not relay.num_circuits and not relay.num_registrations)
            assert not (relay._runs or relay._clients or relay._tickets or relay._circuits)

    # ---- real peers

    async def peer(self, folder, *, is_registered=True, **options):
        it = await self.stack.enter_async_context(served(BlobStore(folder), **options))
        if is_registered:
            await it.server.register(self.address)
        return it

    async def register_peer(self, it, *, listening):
        """Register a peer that names `listening` as its local address."""
        registration = Registration(self.address, it.identity, RUN, listening=listening)
        self.stack.push_async_callback(registration.stop)
        await registration.start(it.server._limiter.make_protocol, lambda failure: None)

    async def session(self, source=FAR):
        return await self.stack.enter_async_context(make_session(dial_from=source))

    def url_of(self, identity):
        return url_from_address(f"{self.address.endpoint}/{route_of(identity.peer_id)}", peer=identity.peer_id)

    async def stream_server(self, *, identity=None, run=RUN, address=None, **options):
        identity = identity or Identity.generate()
        registration = Registration(address or self.address, identity, run, **options)
        server = StreamServer(route_of(identity.peer_id), registration, asyncio.Queue(), [])

        def on_connection(reader, writer):
            self.stack.callback(_abort, writer)
            server.accepted.put_nowait((reader, writer))

        self.stack.push_async_callback(registration.stop)
        await registration.start(
            lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), on_connection), server.changes.append
        )
        return server

    async def circuit(self, server, source=FAR):
        """Return the client's and the server's end of a new circuit, each a reader and a writer."""
        return await self.open_circuit(server.route, source), await server.accepted.get()

    async def open_circuit(self, route, source=FAR):
        reader, writer = await self.stream(source)
        await request_circuit(writer.transport, route, prefers_direct=False)
        return reader, writer

    async def listener(self, on_connection):
        """Return the port of a new listener."""
        listener = await asyncio.start_server(on_connection, NEAR, 0)
        self.stack.callback(listener.close)
        return listener.sockets[0].getsockname()[1]

    async def silent_listener(self):
        """Return the port of a listener that never answers, and the list of its connections."""
        writers = []
        self.stack.callback(lambda: [writer.close() for writer in writers])
        return await self.listener(lambda reader, writer: writers.append(writer)), writers

    # ---- the protocol by hand

    async def stream(self, source=FAR):
        reader, writer = await asyncio.open_connection(NEAR, self.port, local_addr=(source, 0))
        self.stack.callback(_abort, writer)
        return reader, writer

    async def channel(self, message, source=FAR):
        """Open a connection to the relay, and send its first message."""
        loop = asyncio.get_running_loop()
        transport, _ = await loop.create_connection(asyncio.Protocol, NEAR, self.port, local_addr=(source, 0))
        self.stack.callback(transport.abort)
        channel = RelayChannel(transport)
        channel.send(message)
        return channel

    async def challenge(self, source=NEAR):
        channel = await self.channel(Introduce(), source)
        return channel, (await channel.answer(Challenge)).nonce

    async def register(self, identity, *, source=NEAR, **fields):
        """Return a registration that sends no pings and never dials back. Raises RelayRefusedError."""
        channel, nonce = await self.challenge(source)
        channel.send(claim(identity, nonce, **fields))
        await channel.answer(RelayReport)
        return channel


def claim(identity, nonce, *, secret=SECRET, run=RUN, process="0" * 32, local=None):
    return Register.create(identity, secret, nonce, run=run, process=process, local=local)


async def refusal_of(attempt):
    with pytest.raises(RelayRefusedError) as caught:
        await attempt
    return caught.value.code
