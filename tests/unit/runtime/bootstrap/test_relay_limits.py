"""A relay bounds what its users hold, shares it among runs, and outlasts whatever they send."""

import asyncio
import socket
import struct
from contextlib import suppress
from random import Random

import pytest

from geo_diloco.runtime.bootstrap import server as bootstrap_server
from geo_diloco.runtime.bootstrap.limits import RequestRate
from geo_diloco.runtime.bootstrap.relay import acceptor, circuit
from geo_diloco.runtime.bootstrap.relay import server as relay_server
from geo_diloco.runtime.net.client import Deadline
from geo_diloco.runtime.net.sockets import prepare
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import LINE_BYTES_MAX, Connect, Introduce, RelayReport
from tests.fuzz.mutations import mutate_bytes, mutate_json
from tests.fuzz.targets import TARGETS
from tests.support.runtime.relays import FAR, NEAR, claim, refusal_of, run_with_relay, until
from tests.support.runtime.samples import bytes_of

pytestmark = pytest.mark.usefixtures("virtual_time")

OTHER_RUN = "b" * 40


async def read_to_end(reader):
    with suppress(ConnectionError):
        return await reader.read()
    return b""


async def assert_carries(client, server):
    for (_, writer), (reader, _) in ((client, server), (server, client)):
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"hello"


# ---- slots


def test_a_run_gets_half_of_the_free_registrations(monkeypatch):
    monkeypatch.setattr(relay_server, "REGISTRATIONS_MAX", 4)

    async def scenario(site):
        first = Identity.generate()
        await site.register(first)
        await site.register(Identity.generate())
        assert await refusal_of(site.register(Identity.generate())) == "full"
        await site.register(Identity.generate(), run=OTHER_RUN)
        await site.register(Identity.generate(), run="c" * 40)
        assert await refusal_of(site.register(Identity.generate(), run="d" * 40)) == "full"
        await site.register(first)
        assert site.relay.num_registrations == 4

    run_with_relay(scenario)


def test_a_run_gets_half_of_the_free_circuits(monkeypatch):
    monkeypatch.setattr(relay_server, "CIRCUITS_MAX", 8)

    async def scenario(site):
        greedy = await site.stream_server()
        same_run = await site.stream_server()
        other = await site.stream_server(run=OTHER_RUN)
        held = [await site.circuit(greedy, f"127.0.5.{n}") for n in range(1, 5)]
        assert await refusal_of(site.circuit(greedy)) == "full"
        assert await refusal_of(site.circuit(same_run)) == "full"
        await assert_carries(*await site.circuit(other))
        for _, writer in (*held[0], *held[1]):
            writer.close()
        await until(lambda: site.relay.num_circuits == 3)
        await assert_carries(*await site.circuit(greedy))

    run_with_relay(scenario)


def test_one_address_gets_a_quarter_of_the_circuits(monkeypatch):
    monkeypatch.setattr(relay_server, "CIRCUITS_MAX", 8)

    async def scenario(site):
        server = await site.stream_server()
        await site.circuit(server)
        await site.circuit(server)
        assert await refusal_of(site.circuit(server)) == "over-limit"
        await assert_carries(*await site.circuit(server, "127.0.6.1"))

    run_with_relay(scenario)


def test_an_address_that_connects_too_often_is_refused_alone(monkeypatch):
    monkeypatch.setattr(relay_server, "CONNECT_RATES", (RequestRate(0.01, burst_s=250), relay_server.CONNECT_RATES[1]))

    async def scenario(site):
        server = await site.stream_server()
        codes = [await refusal_of(site.open_circuit("0" * 32)) for _ in range(3)]
        assert codes == ["offline", "offline", "over-limit"]
        for n in range(1, 4):  # the server's dial-backs are not counted
            await site.circuit(server, f"127.0.6.{n}")

    run_with_relay(scenario)


def test_circuits_do_not_use_up_the_bootstraps_connections(monkeypatch):
    monkeypatch.setattr(bootstrap_server, "CONNECTIONS_MAX", 4)

    async def scenario(site):
        server = await site.stream_server()
        for _ in range(6):
            await assert_carries(*await site.circuit(server))
        reader, writer = await site.stream()
        writer.write(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert (await reader.readline()).split()[1] == b"200"

    run_with_relay(scenario)


def test_unfinished_greetings_count_as_connections_of_their_address(monkeypatch):
    monkeypatch.setattr(bootstrap_server, "CONNECTIONS_MAX", 4)

    async def scenario(site):
        server = await site.stream_server()
        await site.challenge(FAR)
        await site.challenge(FAR)
        with pytest.raises((EOFError, ConnectionError)):
            await site.challenge(FAR)
        await assert_carries(*await site.circuit(server, "127.0.6.1"))

    run_with_relay(scenario)


@pytest.mark.parametrize("sent", [b"", b'{"type":', Introduce().to_line()], ids=["nothing", "a part", "no claim"])
def test_a_connection_that_does_not_finish_its_greeting_is_closed(monkeypatch, sent):
    monkeypatch.setattr(acceptor, "FIRST_MESSAGE_S", 0.03)
    monkeypatch.setattr(relay_server, "FIRST_MESSAGE_S", 0.03)

    async def scenario(site):
        reader, writer = await site.stream()
        writer.write(sent)
        assert (await read_to_end(reader)).count(b"\n") == sent.count(b"\n")

    run_with_relay(scenario)


def test_an_endless_line_is_refused():
    async def scenario(site):
        reader, writer = await site.stream()
        writer.write(b"{" * (LINE_BYTES_MAX + 1))
        await read_to_end(reader)
        assert site.relay.refusals == {"malformed": 1}

    run_with_relay(scenario)


@pytest.mark.parametrize("iterations", range(6))
def test_stopping_the_relay_closes_a_connection_at_any_stage(iterations):
    async def scenario(site):
        with socket.create_connection((NEAR, site.port)) as client:
            await asyncio.sleep(0.001)
            client.sendall(Introduce().to_line())
            client.setblocking(False)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await site.stop()
            received = b""
            with suppress(ConnectionResetError):
                while data := await asyncio.get_running_loop().sock_recv(client, 1024):
                    received += data
            assert received.count(b"\n") <= 1

    run_with_relay(scenario)


# ---- circuits


def test_an_answer_arrives_whole_after_the_client_has_finished_sending():
    answer = bytes_of(3_000_000)

    async def scenario(site):
        (client_reader, client_writer), (reader, writer) = await site.circuit(await site.stream_server())
        client_writer.write(b"question")
        client_writer.write_eof()
        assert await reader.read() == b"question"
        writer.write(answer)
        writer.close()
        await asyncio.sleep(0.02)  # fills the buffers, so that the relay can send only parts of its chunks
        assert await client_reader.read() == answer
        await until(lambda: not site.relay.num_circuits)

    run_with_relay(scenario)


@pytest.mark.parametrize("end", [0, 1], ids=["client", "server"])
def test_a_reset_at_one_end_frees_the_circuit_while_the_other_is_sending(end):
    async def scenario(site):
        ends = await site.circuit(await site.stream_server())
        (_, leaving), (reader, staying) = ends[end], ends[1 - end]
        staying.write(bytes(8_000_000))
        await asyncio.sleep(0.02)
        leaving.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        leaving.transport.abort()
        assert await read_to_end(reader) == b""
        await until(lambda: not site.relay.num_circuits)

    run_with_relay(scenario)


def test_only_an_idle_circuit_is_closed(monkeypatch):
    monkeypatch.setattr(circuit, "IDLE_S", 0.1)

    async def scenario(site):
        client, server = await site.circuit(await site.stream_server())
        for _ in range(5):
            await asyncio.sleep(0.03)
            await assert_carries(client, server)
        assert await client[0].read() == await server[0].read() == b""
        assert site.relay.num_circuits == 0

    run_with_relay(scenario)


async def send_and_await_answer(client, size, stall_s):
    """Send as an upload does: only acknowledged bytes count as progress."""
    reader, writer = client
    prepare(writer.get_extra_info("socket"), congestion=())
    async with Deadline(stall_s) as deadline:
        deadline.watch(writer.transport)
        writer.write(bytes(size))
        return await reader.readexactly(2)


def test_a_reader_that_stopped_stalls_its_sender_and_nobody_else():
    async def scenario(site):
        server = await site.stream_server(receive_bytes=64 << 10)
        client, _ = await site.circuit(server)
        with pytest.raises(TimeoutError):
            await send_and_await_answer(client, 32 << 20, stall_s=0.2)
        assert site.relay.bandwidth.num_bytes < 1 << 20
        assert client[1].transport.get_write_buffer_size() > 0
        await assert_carries(*await site.circuit(server))

    run_with_relay(scenario)


def test_a_slow_second_hop_is_no_stall():
    size = 3_000_000

    async def read_slowly(reader, writer):
        for _ in range(size // 20_000):
            await reader.readexactly(20_000)
            await asyncio.sleep(0.01)
        writer.write(b"ok")

    async def scenario(site):
        client, server = await site.circuit(await site.stream_server(receive_bytes=32 << 10))
        answer, _ = await asyncio.gather(send_and_await_answer(client, size, stall_s=0.9), read_slowly(*server))
        assert answer == b"ok"

    run_with_relay(scenario)


# ---- bandwidth


def test_runs_share_the_bandwidth_evenly_whatever_their_number_of_circuits():
    rate = 1_000_000

    async def scenario(site):
        loop = asyncio.get_running_loop()
        greedy = await site.stream_server()
        modest = await site.stream_server(run=OTHER_RUN)
        circuits = [await site.circuit(greedy) for _ in range(8)]
        (_, writer), (reader, _) = await site.circuit(modest)
        began_at = loop.time()
        for (_, each), _ in circuits:
            each.write(bytes(150_000))
        writer.write(bytes(200_000))
        await reader.readexactly(200_000)
        total = site.relay.bandwidth.num_bytes
        assert 300_000 < total < 550_000
        assert total == pytest.approx(rate * (loop.time() - began_at), abs=120_000)

    run_with_relay(scenario, bytes_per_s=rate)


# ---- arbitrary input


def damaged(line, random):
    kind = random.randrange(5)
    if kind == 0:
        return b"{" + random.randbytes(random.choice((1, 50, 5000)))
    if kind == 1:
        return mutate_json(line, random) + b"\n"
    if kind == 2:
        return line + random.choice(TARGETS["relay"].seeds)
    return line if kind == 3 else b"{" + mutate_bytes(line[1:], random)


async def send_in_pieces(transport, data, random):
    while data and not transport.is_closing():
        size = random.choice((1, 7, 100, len(data)))
        transport.write(data[:size])
        data = data[size:]
        await asyncio.sleep(0)


async def misbehave(site, route, random):
    """Follow the protocol up to a random stage, and send something else there."""
    source = f"127.0.8.{random.randrange(1, 255)}"
    stage = random.choice(("first", "first", "claim", "registered"))
    line = random.choice([*TARGETS["relay"].seeds, *[Connect(route=route).to_line()] * 4])
    if stage == "first":
        transport = (await site.stream(source))[1].transport
    else:
        channel, nonce = await site.challenge(source)
        transport = channel.transport
        valid = claim(Identity.generate(), nonce, run=OTHER_RUN)
        if stage == "claim":
            line = valid.to_line()
        else:
            channel.send(valid)
            await channel.answer(RelayReport)
    await send_in_pieces(transport, damaged(line, random), random)
    for _ in range(random.randrange(20)):
        await asyncio.sleep(0)
    transport.abort()


@pytest.mark.parametrize("seed", range(2))
def test_the_relay_goes_on_working_after_arbitrary_bytes_in_arbitrary_pieces(seed):
    async def scenario(site):
        server = await site.stream_server()
        bystander = await site.circuit(server)
        target = await site.stream_server()
        for batch in range(15):
            await asyncio.gather(*(misbehave(site, target.route, Random(f"{seed} {batch} {n}")) for n in range(10)))
            await assert_carries(*bystander)
        await assert_carries(*await site.circuit(server))
        assert site.relay.refusals["malformed"] > 20
        assert server.changes == target.changes == [None]

    run_with_relay(scenario)
