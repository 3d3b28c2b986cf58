"""Share a bootstrap's HTTP port with its relay. The first byte of a connection says which of the two it wants."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from geo_diloco.common.retry import cancel_all
from geo_diloco.runtime.bootstrap.relay.server import FIRST_MESSAGE_S, RelayServer
from geo_diloco.runtime.net.limits import ConnectionLimiter, Handlers, address_of, network_of
from geo_diloco.runtime.net.relay import RelayChannel
from geo_diloco.runtime.wire.relay import FIRST_BYTE, RelayRefusal


class RelayAcceptor:
    """Wraps an HTTP server's protocol factory. Until the relay admits a connection, `limiter` counts it."""

    def __init__(self, handlers: Handlers, relay: RelayServer | None, *, limit: int) -> None:
        self._handlers = handlers
        self._relay = relay
        self._pending: set[_NewConnection] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self.limiter = ConnectionLimiter(self, limit=limit, is_preferred=self._has_server_at)

    @property
    def connections(self) -> list[Any]:
        return [*self._handlers.connections, *self._pending]

    def __call__(self) -> asyncio.Protocol:
        connection = _NewConnection(self._route, self._release)
        self._pending.add(connection)
        return connection

    async def close(self) -> None:
        for connection in self._pending:  # first, because a task that has not started closes nothing
            connection.transport.abort()
        await cancel_all(self._tasks)
        if self._relay is not None:
            self._relay.close()

    def _has_server_at(self, network: str) -> bool:
        return self._relay is not None and self._relay.has_server_at(network)

    def _route(self, connection: _NewConnection, data: bytes) -> None:
        transport = connection.transport
        if not data.startswith(FIRST_BYTE):
            self._pending.discard(connection)
            handler = self._handlers()
            transport.set_protocol(handler)
            handler.connection_made(transport)
            handler.data_received(data)
        elif self._relay is None:
            transport.write(RelayRefusal(code="off").to_line())
            transport.close()
        else:
            channel = RelayChannel(transport)
            channel.data_received(data)
            task = asyncio.create_task(self._relay.serve(channel, partial(self._release, connection)))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            task.add_done_callback(lambda _: self._release(connection))

    def _release(self, connection: _NewConnection) -> None:
        if connection in self._pending:
            self._pending.remove(connection)
            self.limiter.release(network_of(address_of(connection.transport)))


class _NewConnection(asyncio.Protocol):
    """Holds a connection until its first bytes arrive."""

    def __init__(
        self, on_data: Callable[[_NewConnection, bytes], None], on_lost: Callable[[_NewConnection], None]
    ) -> None:
        self._on_data = on_data
        self._on_lost = on_lost

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(FIRST_MESSAGE_S, self.transport.abort)

    def data_received(self, data: bytes) -> None:
        self._timer.cancel()
        self._on_data(self, data)

    def connection_lost(self, exc: Exception | None) -> None:
        self._timer.cancel()
        self._on_lost(self)
