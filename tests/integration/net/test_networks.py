"""The simulated networks of the partition tests deliver, delay, limit, drop, partition, heal and clean up."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from benchmarks.support.internet import DATA_CENTRE, Internet, Site, why_no_internet
from benchmarks.support.namespaces import Namespaces, why_no_namespaces
from benchmarks.support.switch import SUBNET, Switch
from geo_diloco.bench.harness.network import RelayNetwork
from geo_diloco.runtime.net.sockets import congestion_granted, congestion_in_use
from tests.support import virtual_time
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

needs_namespaces = pytest.mark.usefixtures("namespaces")
PORT = 7777
ECHO = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1])), 300) as link:
    for line in sys.stdin:
        link.sendall(line.encode())
        print(link.recv(100).decode(), end="", flush=True)
"""
"""A script that connects to a port, sends each input line and prints the reply."""

MAKER = """
import time
from geo_diloco.runtime.net.sockets import congestion_granted, congestion_in_use
from benchmarks.support.namespaces import Namespaces
made = Namespaces(2)
print(made.switch_pid, flush=True)
time.sleep(900)
"""


class Echo:
    """An echo server on a given listening socket."""

    def __init__(self, listening: socket.socket) -> None:
        self.listening = listening
        self.num_bytes = 0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                link, _ = self.listening.accept()
            except OSError:
                return
            threading.Thread(target=self._echo, args=(link,), daemon=True).start()

    def _echo(self, link: socket.socket) -> None:
        with link, suppress(OSError):  # the network may be cut or deleted under an open connection
            while data := link.recv(1 << 16):
                self.num_bytes += len(data)
                link.sendall(data)


def listen(address: str) -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    made.bind((address, PORT if address == "0.0.0.0" else 0))
    made.listen()
    return made


def ask(link: socket.socket, text: bytes, limit_s: float = LIMIT_S) -> bytes:
    link.settimeout(limit_s)
    link.sendall(text)
    answer = b""
    while len(answer) < len(text):
        answer += link.recv(1 << 16)
    return answer


@pytest.fixture(scope="module")
def namespaces() -> None:
    """Skip the test if network namespaces are unavailable."""
    if reason := why_no_namespaces():
        pytest.skip(reason)


@pytest.fixture
def lab(namespaces: None) -> Iterator[Namespaces]:
    with Namespaces(3) as made:
        yield made


def dial(lab: Namespaces, host: int, to: int, limit_s: float = LIMIT_S) -> socket.socket:
    with lab.inside(host):
        return socket.create_connection((lab.address(to), PORT), limit_s)


def echo_on(lab: Namespaces, host: int) -> Echo:
    with lab.inside(host):
        return Echo(listen("0.0.0.0"))


PACKET = b"\x40".ljust(16) + (SUBNET + b"\x02").ljust(984)
"""1000 bytes of IPv4, addressed to host 1."""


@pytest.mark.usefixtures("virtual_time")
def test_the_switch_applies_both_delays_and_the_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    switch, began, arrivals = Switch([-1, -1]), time.monotonic(), []
    monkeypatch.setattr(switch, "_write", lambda to, packet: arrivals.append(time.monotonic() - began))
    switch.obey({"do": "line", "host": 0, "delay_s": 0.01, "bytes_per_s": 1e6, "loss": 0})
    switch.obey({"do": "line", "host": 1, "delay_s": 0.03, "bytes_per_s": 0, "loss": 0})
    for _ in range(3):
        switch._send(0, PACKET, began)
    while wait_s := switch.give_out():
        virtual_time.now += wait_s
    assert arrivals == pytest.approx([0.041, 0.042, 0.043], abs=1e-6)


@pytest.mark.usefixtures("virtual_time")
def test_the_switch_reports_once_how_late_packets_were() -> None:
    switch = Switch([-1, -1])
    switch._send(0, PACKET, time.monotonic())
    virtual_time.now += 0.5
    switch.give_out()
    assert [float(switch.obey({"do": "late"})) for _ in range(2)] == pytest.approx([0.5, 0.0])


@pytest.mark.slow
@pytest.mark.alone
@needs_namespaces
def test_hosts_reach_each_other_after_the_delay_of_both(lab: Namespaces) -> None:
    lab.shape(0, delay_ms=10)
    lab.shape(1, delay_ms=30)
    with closing(echo_on(lab, 1).listening), closing(dial(lab, 0, 1)) as link:
        took_s = []
        for _ in range(5):
            began = time.monotonic()
            assert ask(link, b"hello") == b"hello"
            took_s.append(time.monotonic() - began)
    assert 0.08 <= min(took_s) < 0.16


@pytest.mark.slow
@pytest.mark.alone
@needs_namespaces
def test_a_link_carries_no_more_than_its_rate(lab: Namespaces) -> None:
    lab.shape(0, mbit_per_s=8)
    with closing(echo_on(lab, 1).listening), closing(dial(lab, 0, 1)) as link:
        began = time.monotonic()
        for _ in range(25):
            ask(link, bytes(20_000))
        took_s = time.monotonic() - began
    assert 0.5 < took_s < 10.0, "half a megabyte each way, at a megabyte a second"


@needs_namespaces
def test_total_packet_loss_prevents_a_connection(lab: Namespaces) -> None:
    lab.shape(1, loss=1.0)
    with closing(echo_on(lab, 1).listening), pytest.raises(TimeoutError):
        dial(lab, 0, 1, 1.0)


@needs_namespaces
def test_a_partition_affects_only_its_two_sides_and_data_arrives_after_healing(lab: Namespaces) -> None:
    with (
        closing(echo_on(lab, 1).listening),
        closing(dial(lab, 0, 1)) as across,
        closing(dial(lab, 2, 1)) as beside,
    ):
        lab.cut([0], [1])
        with pytest.raises(TimeoutError):
            ask(across, b"lost?", 0.5)
        assert ask(beside, b"hello") == b"hello"
        with pytest.raises(TimeoutError):
            dial(lab, 0, 1, 1.0)
        lab.heal()
        across.settimeout(LIMIT_S)
        assert across.recv(100) == b"lost?"


@needs_namespaces
def test_a_host_has_the_congestion_control_that_it_is_given(lab: Namespaces) -> None:
    lab.set_congestion(1, "reno")
    with lab.inside(1), socket.socket() as made:
        assert congestion_in_use(made) == "reno"
    with socket.socket() as outside:
        assert congestion_in_use(outside) == congestion_granted(()), "this process's own is as it was"
    with lab.inside(0), socket.socket() as beside:
        assert congestion_in_use(beside) == congestion_granted(())


@needs_namespaces
def test_namespaces_clean_up_and_restore_the_threads_namespace() -> None:
    here = os.readlink("/proc/thread-self/ns/net")
    handles = len(os.listdir("/proc/self/fd"))
    with pytest.raises(KeyboardInterrupt), Namespaces(2) as lab:
        with lab.inside(1):
            assert os.readlink("/proc/thread-self/ns/net") != here
            sleeper = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(900)"])
        assert os.readlink(f"/proc/{sleeper.pid}/ns/net") != here
        sleeper.kill()
        sleeper.wait()
        switch = lab.switch_pid
        raise KeyboardInterrupt
    assert os.readlink("/proc/thread-self/ns/net") == here
    assert not Path(f"/proc/{switch}").exists()
    assert len(os.listdir("/proc/self/fd")) <= handles, "fewer if objects of earlier tests were collected"


@needs_namespaces
def test_the_switch_exits_with_its_parent() -> None:
    root = Path(__file__).resolve().parents[3]
    with subprocess.Popen([sys.executable, "-c", MAKER], stdout=subprocess.PIPE, cwd=root) as maker:
        assert maker.stdout is not None
        switch = int(maker.stdout.readline())
        assert Path(f"/proc/{switch}").exists()
        maker.kill()
    wait_until(lambda: not Path(f"/proc/{switch}/exe").exists(), "the switch to end")


@pytest.fixture
def internet() -> None:
    if reason := why_no_internet():
        pytest.skip(reason)


def datagrams_on(network: Internet, host: int) -> socket.socket:
    with network.inside(host):
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.bind(("0.0.0.0", PORT))
    made.settimeout(LIMIT_S)
    return made


@pytest.mark.usefixtures("internet")
def test_the_internet_delays_translates_and_cuts_one_direction() -> None:
    with (
        Internet(DATA_CENTRE, Site(hosts=2, nat=True), jitter_ms=0, loss=0) as network,
        datagrams_on(network, 0) as server,
        datagrams_on(network, 1) as home,
    ):
        began = time.monotonic()
        home.sendto(b"out", (network.address(0), PORT))
        _, router = server.recvfrom(100)
        server.sendto(b"in", router)
        assert home.recv(100) == b"in" and router[0] == network.address(1)
        assert time.monotonic() - began >= 0.14

        network.cut(network.sites[1], [0], one_way=True)
        home.sendto(b"lost", (network.address(0), PORT))
        server.sendto(b"passes", router)
        assert home.recv(100) == b"passes"
        network.heal()
        home.sendto(b"healed", (network.address(0), PORT))
        assert server.recv(100) == b"healed"


@pytest.mark.usefixtures("internet")
def test_the_internet_loses_packets_only_between_sites() -> None:
    with (
        Internet(Site(hosts=2), Site(), round_trip_ms=0, jitter_ms=0, loss=1.0) as network,
        datagrams_on(network, 0) as sender,
        datagrams_on(network, 1) as near,
        datagrams_on(network, 2) as far,
    ):
        for host in (2, 1):
            sender.sendto(b"hello", (network.address(host), PORT))
        assert near.recv(100) == b"hello"
        far.settimeout(0.3)
        with pytest.raises(TimeoutError):
            far.recv(100)


class Dialer:
    """A process that dials a relay."""

    def __init__(self, relays: RelayNetwork[int], *, host: int, to: int) -> None:
        port = relays.flags(to)[-1].rpartition(":")[2]
        self.process = subprocess.Popen(
            [sys.executable, "-S", "-c", ECHO, port], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        relays.started(host, self.process.pid)

    def ask(self, text: str) -> str:
        self.send(text)
        return self.receive()

    def send(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{text}\n".encode())
        self.process.stdin.flush()

    def receive(self) -> str:
        assert self.process.stdout is not None
        return self.process.stdout.readline().decode().strip()

    def close(self) -> None:
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()
        self.process.wait(LIMIT_S)


def test_relays_partition_only_the_named_hosts() -> None:
    with RelayNetwork[int]() as relays:
        echo = Echo(socket.create_server(("127.0.0.1", int(relays.flags(1)[3]))))
        with (
            closing(echo.listening),
            closing(Dialer(relays, host=0, to=1)) as across,
            closing(Dialer(relays, host=2, to=1)) as beside,
        ):
            assert across.ask("a") == "a" and beside.ask("b") == "b"
            relays.cut([0], [1])
            num_bytes = echo.num_bytes
            across.send("waits")
            assert beside.ask("passes") == "passes"
            time.sleep(0.3)
            assert echo.num_bytes == num_bytes + len("passes\n")
            relays.heal()
            assert across.receive() == "waits"


def test_a_relay_closes_connections_from_unknown_processes() -> None:
    with RelayNetwork[int]() as relays, closing(socket.create_server(("127.0.0.1", int(relays.flags(0)[3])))):
        host, _, port = relays.flags(0)[-1].partition(":")
        with socket.create_connection((host, int(port)), LIMIT_S) as stranger:
            assert stranger.recv(1) == b""
