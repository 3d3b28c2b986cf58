"""A TCP relay on loopback that limits, delays, resets or stalls connections. It needs no privileges.

Connections on one link share a queue of fixed length in time, as on a home router, so control messages wait behind
bulk data. Packets are never lost (that takes network namespaces), and DHT traffic does not pass through the relay.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

PACKET_BYTES = 2048
"""Data of up to this many bytes is queued at once, even if the link's queue is full."""
_CHUNK_BYTES_MAX = 16 << 10
_CHUNK_S = 0.005


@dataclass
class LinkQueue:
    """The rate, delay and queue of one direction of a link."""

    bytes_per_s: float = math.inf
    delay_s: float = 0.0
    queue_s: float = 0.1
    room: asyncio.Lock = field(default_factory=asyncio.Lock)
    free_at: float = 0.0

    @property
    def chunk_bytes(self) -> int:
        """The number of bytes to read from a socket at a time.

        It must exceed `PACKET_BYTES`: smaller reads never wait for room, so a slow link's queue would grow without
        bound.
        """
        return int(max(2 * PACKET_BYTES, min(_CHUNK_BYTES_MAX, self.bytes_per_s * _CHUNK_S)))

    async def enqueue(self, size: int) -> float:
        """Wait for room in the queue, and return the time at which `size` bytes arrive at the other end."""
        if size > PACKET_BYTES:
            async with self.room:
                if (excess_s := self.free_at - time.monotonic() - self.queue_s) > 0.0:
                    await asyncio.sleep(excess_s)
        self.free_at = max(self.free_at, time.monotonic()) + size / self.bytes_per_s
        return self.free_at + self.delay_s


class Flow:
    """Traffic in one direction between two hosts. Clear `is_open` to stall it; override `read` to inject faults."""

    def __init__(self, link: LinkQueue | None = None) -> None:
        self.link = link or LinkQueue()
        self.passed = 0
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def read(self, source: asyncio.StreamReader) -> bytes:
        return await source.read(self.link.chunk_bytes)

    async def forward(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        """Copy one connection's data, and then its end of stream."""
        in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        sink.transport.set_write_buffer_limits(0)  # leave nothing buffered for the final abort to drop

        async def receive() -> None:
            data = None
            while data != b"":
                data = await self.read(source)
                await self.is_open.wait()
                in_flight.put_nowait((await self.link.enqueue(len(data)), data))
                self.passed += len(data)

        async with asyncio.TaskGroup() as group:
            group.create_task(receive())
            while True:
                arrives_at, data = await in_flight.get()
                if (early_s := arrives_at - time.monotonic()) > 0.0:
                    await asyncio.sleep(early_s)
                if not data:
                    return sink.write_eof()
                sink.write(data)
                await sink.drain()


Flows = tuple[Flow, Flow]
"""The flow from the client to the server, and the flow back."""


def shaped_flows(bytes_per_s: float, round_trip_s: float) -> Flows:
    return Flow(LinkQueue(bytes_per_s, round_trip_s / 2)), Flow(LinkQueue(bytes_per_s, round_trip_s / 2))


class Relay:
    """Forward connections to a loopback port. Use it from the event loop's thread.

    `flows` is shared by all connections, or is a function that picks the flows for a client, or None to reject it.
    """

    def __init__(
        self, target_port: int, flows: Flows | Callable[[asyncio.StreamWriter], Awaitable[Flows | None]]
    ) -> None:
        self.target_port, self._flows = target_port, flows
        self._connections: set[asyncio.Task[None]] = set()

    def reset(self) -> None:
        """Close all connections and drop their data in flight. New connections are still accepted."""
        for task in self._connections:
            task.cancel()

    @asynccontextmanager
    async def running(self, port: int = 0) -> AsyncIterator[int]:
        """Listen on the port, by default a free one, and yield it."""
        server = await asyncio.start_server(self._accept, "127.0.0.1", port)
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            server.close()
            self.reset()
            await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._forward(reader, writer))
        self._connections.add(task)
        task.add_done_callback(self._connections.discard)
        task.add_done_callback(lambda _: writer.transport.abort())

    async def _forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        flows = await self._flows(writer) if callable(self._flows) else self._flows
        if flows is None:
            return
        up, down = flows
        await up.is_open.wait()
        await asyncio.sleep(up.link.delay_s + down.link.delay_s)  # the handshake
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target_port)
        except OSError:
            return
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(up.forward(reader, far_writer))
                group.create_task(down.forward(far_reader, writer))
        except* OSError:
            pass  # one end is gone, so the other is closed too
        finally:
            far_writer.transport.abort()
