"""The relay's rate, delay, queue, resets and stalls, and the network built from relays."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

import pytest

from geo_diloco.bench.harness.network import RelayNetwork
from geo_diloco.bench.harness.relay import PACKET_BYTES, Flow, Flows, LinkQueue, Relay, shaped_flows

virtual_time = pytest.mark.usefixtures("virtual_time")


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(ConnectionError):
        while data := await reader.read(1 << 16):
            writer.write(data)
            await writer.drain()


@asynccontextmanager
async def relayed_echo(flows: Flows) -> AsyncIterator[tuple[Relay, int]]:
    async with await asyncio.start_server(echo, "127.0.0.1", 0) as server, asyncio.timeout(120):
        relay = Relay(server.sockets[0].getsockname()[1], flows)
        async with relay.running() as port:
            yield relay, port


@virtual_time
def test_bulk_waits_for_room_in_the_queue_and_a_short_message_does_not() -> None:
    async def run() -> None:
        link = LinkQueue(200_000.0, queue_s=0.1)
        transfers = asyncio.gather(*(link.enqueue(link.chunk_bytes) for _ in range(50)))
        await asyncio.sleep(0.3)
        began = time.monotonic()
        arrives_at = await link.enqueue(PACKET_BYTES)
        assert time.monotonic() - began < 0.01
        assert 0.09 < arrives_at - began < 0.1 + 2 * link.chunk_bytes / 200_000
        await transfers

    asyncio.run(run())


@virtual_time
@pytest.mark.parametrize("size", [1, 1_000_000])
def test_data_and_its_end_take_the_handshake_the_round_trip_and_the_rate(size: int) -> None:
    async def run() -> None:
        flows, data = shaped_flows(2e6, 0.1), os.urandom(size)
        async with relayed_echo(flows) as (_, port):
            began = time.monotonic()
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                writer.write(data)
                writer.write_eof()
                assert await reader.read() == data
            assert time.monotonic() - began == pytest.approx(0.2 + size / 2e6, rel=0.15)
        assert [flow.passed for flow in flows] == [size, size]

    asyncio.run(run())


def test_a_reset_closes_open_connections_and_accepts_new_ones() -> None:
    async def run() -> None:
        async with relayed_echo((Flow(), Flow())) as (relay, port):
            for _ in range(2):
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(b"x")
                assert await reader.readexactly(1) == b"x"
                relay.reset()
                with closing(writer), pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                    await reader.readexactly(1)

    asyncio.run(run())


@virtual_time
@pytest.mark.parametrize("direction", [0, 1])
@pytest.mark.parametrize("data", [b"", b"held"])
def test_a_stall_holds_data_and_the_end_of_stream(direction: int, data: bytes) -> None:
    async def run() -> None:
        flows = Flow(), Flow()
        flows[direction].is_open.clear()
        async with relayed_echo(flows) as (_, port):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            with closing(writer):
                writer.write(data)
                writer.write_eof()
                reading = asyncio.create_task(reader.read(100))
                await asyncio.sleep(1.0)
                assert not reading.done()
                flows[direction].is_open.set()
                assert await reading == data

    asyncio.run(run())


def test_each_host_has_its_own_link_and_an_unknown_process_is_rejected() -> None:
    with RelayNetwork[str]() as network:
        flags = network.flags("syncer")
        front = "127.0.0.1", int(flags[5].rpartition(":")[2])
        with socket.create_server(("127.0.0.1", int(flags[3]))) as server:
            with socket.create_connection(front, 120) as stranger:
                assert stranger.recv(1) == b""
            for host, size in (("slow", 1_000), ("fast", 3_000)):
                network.started(host, os.getpid())
                network.shape(host, 100 * size, 200 * size, 0.02)
                with socket.create_connection(front, 120) as client, server.accept()[0] as accepted:
                    client.sendall(bytes(size))
                    assert accepted.recv(size, socket.MSG_WAITALL) == bytes(size)
                    accepted.sendall(b"x")
                    assert client.recv(1) == b"x"
        assert network.passed() == {("slow", "syncer"): (1_000, 1), ("fast", "syncer"): (3_000, 1)}
        links = [(flow.link.bytes_per_s, flow.link.delay_s) for flows in network._flows.values() for flow in flows]
        assert links == [(1e5, 0.01), (2e5, 0.01), (3e5, 0.01), (6e5, 0.01)]


def test_a_child_uses_the_link_of_its_parent() -> None:
    with RelayNetwork[str]() as network:
        flags = network.flags("syncer")
        network.started("site", os.getpid())
        program = "import socket, sys; c = socket.create_connection(sys.argv[1].split(':')); c.send(b'ab'); c.recv(1)"
        with (
            socket.create_server(("127.0.0.1", int(flags[3]))) as server,
            subprocess.Popen([sys.executable, "-c", program, flags[5]]),
        ):
            server.settimeout(120)
            with server.accept()[0] as accepted:
                assert accepted.recv(2, socket.MSG_WAITALL) == b"ab"
        assert network.passed() == {("site", "syncer"): (2, 0)}


def test_the_longest_stall_is_reported_once() -> None:
    with RelayNetwork[str]() as network:
        network._loop.call_soon_threadsafe(network._probe_lag, time.monotonic() - 3600)
        assert network.late_s() >= 3600 > network.late_s()
