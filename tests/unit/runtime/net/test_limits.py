"""Limits on connections, response sizes and message rates at a listening peer."""

from __future__ import annotations

import asyncio
import resource
import time
from pathlib import Path

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.protocol.messages import Goodbye
from geo_diloco.runtime.net.client import fetch_entries, fetch_status
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.net.limits import CONNECTIONS_MAX, CONNECTIONS_MIN, RateLimit, connections_max
from geo_diloco.runtime.server import app, responses
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.system import raise_file_limit
from tests.support.runtime.samples import RUN, RememberingPort, Served, chain_of, hello
from tests.support.runtime.servers import sealed, with_server

pytestmark = pytest.mark.usefixtures("virtual_time")

ME = Identity.generate()


async def dial(it: Served) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = address_from_url(it.url).rpartition(":")
    return await asyncio.open_connection(host, int(port))


def test_the_connection_limit_is_within_its_bounds() -> None:
    assert CONNECTIONS_MIN <= connections_max() <= CONNECTIONS_MAX


@pytest.mark.parametrize(
    ("soft", "hard", "wanted", "granted"),
    [
        (1024, 4096, 3000, 3000),
        (1024, 4096, 9000, 4096),
        (1024, resource.RLIM_INFINITY, 9000, 9000),
        (8000, 9000, 3000, 8000),
        (resource.RLIM_INFINITY, resource.RLIM_INFINITY, 3000, 3000),
    ],
)
def test_a_low_limit_of_open_files_is_raised_as_far_as_the_system_lets_it(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, wanted: int, granted: int
) -> None:
    limits = [(soft, hard)]
    monkeypatch.setattr(resource, "getrlimit", lambda what: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", lambda what, limit: limits.append(limit))
    assert raise_file_limit(wanted) == granted
    assert limits[1:] in ([], [(granted, hard)])


def test_a_limit_of_open_files_that_can_not_be_raised_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(what: int, limit: tuple[int, int]) -> None:
        raise ValueError("not allowed to raise maximum limit")

    monkeypatch.setattr(resource, "getrlimit", lambda what: (1024, 4096))
    monkeypatch.setattr(resource, "setrlimit", refuse)
    assert raise_file_limit(3000) == 1024


def test_one_address_gets_half_of_the_connections_and_no_more(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "connections_max", lambda: 6)

    async def talk(it: Served) -> None:
        first = [await dial(it) for _ in range(3)]
        await fetch_status_fails(it)
        for _, writer in first[:1]:
            writer.close()
            await writer.wait_closed()
        async with asyncio.timeout(10):
            while True:
                try:
                    assert await fetch_status(it.session, it.url) == {"name": "run", "role": "syncer"}
                    break
                except TransferError:
                    await asyncio.sleep(0.01)
        for _, writer in first[1:]:
            writer.close()

    with_server(tmp_path, talk)


async def fetch_status_fails(it: Served) -> None:
    with pytest.raises(TransferError):
        await fetch_status(it.session, it.url)


@pytest.mark.parametrize("said", [b"", b"GET /v1/status HTTP/1.1\r\nHost: a"], ids=["nothing", "half a header"])
def test_an_idle_connection_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, said: bytes) -> None:
    monkeypatch.setattr(app, "IDLE_S", 0.2)
    monkeypatch.setattr("geo_diloco.runtime.net.tls.HANDSHAKE_S", 0.2)

    async def talk(it: Served) -> None:
        reader, writer = await dial(it)
        writer.write(said)
        async with asyncio.timeout(10):
            assert await reader.read() == b""
        writer.close()

    with_server(tmp_path, talk)


def test_a_client_that_does_not_read_its_response_is_disconnected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "STALL_S", 0.2)

    async def talk(it: Served) -> None:
        reader, writer = await dial(it)
        writer.write(b"GET /v1/run HTTP/1.1\r\nHost: a\r\n\r\n")
        transport = writer.transport
        assert isinstance(transport, asyncio.Transport)
        transport.pause_reading()
        await asyncio.sleep(0.6)
        transport.resume_reading()
        async with asyncio.timeout(10):
            with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
                await reader.readexactly(32 << 20)
        writer.close()

    with_server(tmp_path, talk, RememberingPort(manifest=bytes(32 << 20)))


def test_a_chain_below_the_size_limit_is_sent_in_one_response(tmp_path: Path) -> None:
    chain = chain_of(ME, 40)

    async def talk(it: Served) -> None:
        it.port.entries = chain
        assert await fetch_entries(it.session, it.url, 0, limit=512) == chain

    with_server(tmp_path, talk)


def test_a_single_entry_above_the_size_limit_is_still_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "ENTRY_RESPONSE_BYTES_MAX", 10)
    chain = chain_of(ME, 3)

    async def talk(it: Served) -> None:
        it.port.entries = chain
        assert await fetch_entries(it.session, it.url, 0) == chain[:1]

    with_server(tmp_path, talk)


# ---- message rates --- ----------------------------------------------------------------------------------------------


def rate_limit(now: list[float]) -> RateLimit:
    return RateLimit(messages_per_s=8, bytes_per_s=1000, burst_s=2, clock=lambda: now[0])


def test_a_burst_passes_at_once_and_later_messages_wait() -> None:
    now = [0.0]
    one = rate_limit(now)
    assert [one.wait_s(1) for _ in range(16)] == [0.0] * 16
    assert one.wait_s(1) == pytest.approx(1 / 8)
    now[0] += 100.0
    assert [one.wait_s(1) for _ in range(16)] == [0.0] * 16, "the allowance comes back, but no more than a burst"
    assert one.wait_s(1) == pytest.approx(1 / 8)


def test_large_messages_wait_for_the_byte_rate() -> None:
    now = [0.0]
    one = rate_limit(now)
    assert one.wait_s(2_000) == 0.0
    assert one.wait_s(500) == pytest.approx(0.5)


def test_a_fast_sender_is_delayed_and_no_message_is_dropped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "RateLimit", lambda: RateLimit(messages_per_s=100, bytes_per_s=1e9, burst_s=0.1))

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            began = time.monotonic()
            link.send(sealed(link, hello()))
            for _ in range(49):
                link.send(sealed(link, Goodbye(reason="")))
            await it.port.wait_until(lambda: len(it.port.heard) == 50)
            assert time.monotonic() - began > 0.3

    with_server(tmp_path, talk)


def test_one_address_gets_half_of_the_control_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "LINKS_PER_ADDRESS_MAX", 1)

    async def talk(it: Served) -> None:
        async with connect_control(it.session, it.url, ME, RUN) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.heard))
            with pytest.raises(TransferError, match="503"):
                async with connect_control(it.session, it.url, Identity.generate(), RUN):
                    pass

    with_server(tmp_path, talk)
