"""Send messages through a relay to a receiver in this process, to time their delivery."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from geo_diloco.bench.harness.relay import Relay, shaped_flows

_LENGTH_BYTES = 8


class Wire:
    """Send one message at a time, and wait for it to arrive."""

    def __init__(self, writer: asyncio.StreamWriter, arrived: asyncio.Queue[bytes]) -> None:
        self._writer = writer
        self._arrived = arrived

    async def send(self, data: bytes) -> bytes:
        """Send `data`, and return it once it has fully arrived at the receiver."""
        self._writer.write(len(data).to_bytes(_LENGTH_BYTES, "big"))
        self._writer.write(data)
        await self._writer.drain()
        return await self._arrived.get()


@asynccontextmanager
async def wire(*, bytes_per_s: float, round_trip_s: float) -> AsyncIterator[Wire]:
    """Yield a `Wire` over an emulated link, already connected and warmed up."""
    arrived: asyncio.Queue[bytes] = asyncio.Queue()

    async def receive(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while True:
                size = int.from_bytes(await reader.readexactly(_LENGTH_BYTES), "big")
                arrived.put_nowait(await reader.readexactly(size))
        except (asyncio.IncompleteReadError, ConnectionError):
            writer.close()

    async with await asyncio.start_server(receive, "127.0.0.1", 0) as server:
        relay = Relay(server.sockets[0].getsockname()[1], shaped_flows(bytes_per_s, round_trip_s))
        async with relay.running() as port:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            connection = Wire(writer, arrived)
            await connection.send(b"warm")
            yield connection
            writer.transport.abort()
