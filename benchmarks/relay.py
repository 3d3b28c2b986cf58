"""Measure a bootstrap's relay against direct transfers and against socat, and its memory under load.

    python -m benchmarks.relay [--parts link loopback memory] [--rounds 3]

`link` needs root. Each of three hosts has a 50 Mbit/s link, and the two peers have a round trip of 80 ms. The relay is
either midway, or 80 ms from both, which doubles the round trip. The times include connection setup. `loopback` sends
one stream of zeros to the same reader through either forwarder. `memory` fills 500 connections whose reader stops.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import median

import psutil

from benchmarks.link_use import CLIENT, ROOT, SERVER, Bench, Link
from benchmarks.support.namespaces import Namespaces
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.runtime.server.relayed import Registration
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import CircuitOpen, Connect, parse_line
from geo_diloco.runtime.wire.urls import route_of
from geo_diloco.system import raise_file_limit

RELAY = 2
LINK = Link(mbit_per_s=50.0, round_trip_ms=80.0, loss=0.0, blob_bytes=100_000_000)
RELAY_DELAYS_MS = {"midway": 0.0, "80 ms from both": LINK.round_trip_ms / 4}
SOCAT_BUFFERS = (8 << 10, 256 << 10)
"""socat's default, and a size that suits loopback."""
STREAM_S = 4.0
CONNECTIONS = 500
CONNECT_PAUSE_S = 0.012
"""Keeps below the relay's limit on new connections from one address."""
STOPPED_S = (10, 30, 60)
ZEROS = bytes(1 << 20)


class _Discard(asyncio.BufferedProtocol, asyncio.Protocol):
    """Reads and drops everything."""

    _buffer = bytearray(len(ZEROS))

    def get_buffer(self, sizehint: int) -> bytearray:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        pass


async def _read(relay: str) -> None:
    """Accept connections on a port and through the relay, and print the port and the route."""
    identity = Identity.generate()
    registration = Registration(RelayAddress.parse(relay), identity, "0" * 40)
    await registration.start(_Discard, lambda failure: None)
    server = await asyncio.get_running_loop().create_server(_Discard, "127.0.0.1", 0)
    print(server.sockets[0].getsockname()[1], route_of(identity.peer_id), flush=True)
    await server.serve_forever()


@contextmanager
def process_of(*command: str) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGCONT)
            process.terminate()


def first_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


@contextmanager
def relay_process(*flags: str) -> Iterator[tuple[int, str]]:
    """Yield the process id and the address of a relay."""
    with tempfile.TemporaryDirectory() as state:
        own = "--relay", "--json", "--no-port-mapping", "--state-dir", state
        with process_of(sys.executable, "-m", "geo_diloco", "bootstrap", *own, *flags) as process:
            yield process.pid, json.loads(first_line(process))["relay"]


def measure_link(rounds: int) -> None:
    with Namespaces(3) as network, tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        bench = Bench(network, LINK, "bbr", Path(folder))
        for host in (SERVER, CLIENT):
            network.shape(host, delay_ms=LINK.round_trip_ms / 4, mbit_per_s=LINK.mbit_per_s)
        with network.inside(RELAY):
            _, relay = stack.enter_context(relay_process(*network.flags(RELAY), "--http-port", "31331"))

        def mbit_per_s(direction: str, relay: str = "", delay_ms: float = 0.0) -> float:
            network.shape(RELAY, delay_ms=delay_ms, mbit_per_s=LINK.mbit_per_s)
            return float(8e-6 * LINK.blob_bytes / bench.ours(direction, relay=relay)["seconds"])

        for direction in ("up", "down"):
            direct = []
            relayed: dict[str, list[float]] = {place: [] for place in RELAY_DELAYS_MS}
            for _ in range(rounds):
                direct.append(mbit_per_s(direction))
                for place, delay_ms in RELAY_DELAYS_MS.items():
                    relayed[place].append(mbit_per_s(direction, relay, delay_ms))
            print(f"{direction}, direct: {_list(direct)} Mbit/s")
            for place, rates in relayed.items():
                print(f"{direction}, relay {place}: {_list(rates)} Mbit/s, {median(rates) / median(direct):.1%}")


@contextmanager
def _loopback() -> Iterator[tuple[int, int, subprocess.Popen[str], int, str]]:
    """Yield the relay's process id and port, and the reader's process, port and route."""
    with (
        relay_process("--port", "0", "--http-port", "0", "--max-up", "none") as (pid, relay),
        process_of(sys.executable, "-m", "benchmarks.relay", "--read", relay) as reader,
    ):
        port, route = first_line(reader).split()
        yield pid, int(relay.rpartition(":")[2]), reader, int(port), route


def _open_circuit(port: int, route: str) -> socket.socket:
    connection = socket.create_connection(("127.0.0.1", port))
    connection.sendall(Connect(route=route).to_line())
    answer = parse_line(connection.recv(1024).strip())
    assert isinstance(answer, CircuitOpen), answer
    return connection


def _gbit_per_s(connection: socket.socket) -> float:
    with connection:
        began = time.monotonic()
        sent = 0
        while (seconds := time.monotonic() - began) < STREAM_S:
            sent += connection.send(ZEROS)
    return 8e-9 * sent / seconds


def _through_socat(target: int, buffer_bytes: int) -> float:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    ends = f"TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr", f"TCP:127.0.0.1:{target}"
    with process_of("socat", "-b", str(buffer_bytes), *ends) as socat:
        while socat.poll() is None:
            with suppress(ConnectionRefusedError):
                return _gbit_per_s(socket.create_connection(("127.0.0.1", port)))
            time.sleep(0.02)
    raise RuntimeError("socat has ended")


def measure_loopback(rounds: int) -> None:
    ours = []
    socat: dict[int, list[float]] = {size: [] for size in SOCAT_BUFFERS}
    with _loopback() as (_, relay_port, _, reader_port, route):
        for _ in range(rounds):
            ours.append(_gbit_per_s(_open_circuit(relay_port, route)))
            for size, values in socat.items():
                values.append(_through_socat(reader_port, size))
    print(f"relay: {_list(ours)} Gbit/s")
    for size, values in socat.items():
        print(f"socat -b {size}: {_list(values)} Gbit/s; the relay carries {median(ours) / median(values):.2f} of it")


def measure_memory(rounds: int) -> None:
    """One round is enough."""
    with _loopback() as (pid, port, reader, _, route), ExitStack() as stack:

        def report(when: str) -> None:
            resident = psutil.Process(pid).memory_info().rss
            print(f"{when}: {resident / 1e6:.1f} MB resident, {_queued_bytes(port) / 1e6:.0f} MB in socket queues")

        _gbit_per_s(_open_circuit(port, route))
        report("no connections")
        poller = select.poll()
        connections = {}
        for _ in range(CONNECTIONS):
            connection = stack.enter_context(_open_circuit(port, route))
            connection.setblocking(False)
            connections[connection.fileno()] = connection
            poller.register(connection, select.POLLOUT)
            time.sleep(CONNECT_PAUSE_S)
        report(f"{CONNECTIONS} connections")
        reader.send_signal(signal.SIGSTOP)
        began = time.monotonic()
        for seconds in STOPPED_S:
            while time.monotonic() < began + seconds:
                for number, _ in poller.poll(100):
                    with suppress(BlockingIOError):
                        connections[number].send(ZEROS)
            report(f"reader stopped for {seconds} s")


def _queued_bytes(port: int) -> int:
    """Return the bytes that the kernel holds in the queues of the IPv4 sockets with this local port."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text("ascii").splitlines()[1:]]
    return sum(int(size, 16) for row in rows if row[1].endswith(f":{port:04X}") for size in row[4].split(":"))


def _list(values: Sequence[float]) -> str:
    return " / ".join(f"{each:.1f}" for each in values)


PARTS = {"link": measure_link, "loopback": measure_loopback, "memory": measure_memory}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--read", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    raise_file_limit(4 * CONNECTIONS)
    if asked.read:
        asyncio.run(_read(asked.read))
        return
    for part in asked.parts:
        PARTS[part](asked.rounds)


if __name__ == "__main__":
    main()
