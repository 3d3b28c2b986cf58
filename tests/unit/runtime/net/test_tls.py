"""Pinning, downgrade refusal, handshake limits and reverse proxies, on real sockets."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from yarl import URL

from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.config import peer_config_from
from geo_diloco.errors import ConfigError, RemoteProtocolError, TransferError
from geo_diloco.node.addresses.settings import address_warning, http_address
from geo_diloco.runtime.net import connector, tls
from geo_diloco.runtime.net.client import fetch_status, read_small, set_authorizer
from geo_diloco.runtime.net.control import connect_control, greeting
from geo_diloco.runtime.server import app
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.upload import upload_blob
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import (
    address_from_url,
    is_address,
    pinned,
    public_url,
    url_from_address,
    url_from_host,
)
from tests.support.net.nginx import nginx
from tests.support.runtime.iterations import LoopIterations
from tests.support.runtime.samples import RUN, Served, bytes_of, served

pytestmark = pytest.mark.usefixtures("virtual_time")
OTHER = Identity.generate()


def with_server(folder: Path, scenario: Callable[[Served, int], Awaitable[None]]) -> None:
    async def run() -> None:
        async with served(BlobStore(folder / "server")) as it, asyncio.timeout(120):
            await scenario(it, URL(it.url).port)

    asyncio.run(run())


def test_a_pooled_connection_does_not_bypass_the_pin(tmp_path: Path) -> None:
    async def scenario(it: Served, port: int) -> None:
        sent = []
        set_authorizer(it.session, lambda request, server: sent.append((server, "Authorization" in request.headers)))
        for url in (url_from_host("127.0.0.1", port), it.url):
            await fetch_status(it.session, url)
        with pytest.raises(TransferError, match=f"another peer than {OTHER.peer_id[:8]}"):
            await fetch_status(it.session, pinned(it.url, OTHER.peer_id))
        assert sent == [(it.identity.peer_id, False)] * 2

    with_server(tmp_path, scenario)


def test_an_unknown_server_must_name_its_own_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        app,
        "greeting",
        lambda access, *more: greeting(access, *more).replace(access.own.identity.peer_id, OTHER.peer_id),
    )

    async def scenario(it: Served, port: int) -> None:
        url, it.port.more_status = url_from_host("127.0.0.1", port), {"peer": OTHER.peer_id}
        with pytest.raises(RemoteProtocolError, match="status of another peer"):
            await fetch_status(it.session, url)
        with pytest.raises(RemoteProtocolError, match="its TLS key"):
            async with connect_control(it.session, url, Identity.generate(), RUN):
                pass

    with_server(tmp_path, scenario)


@pytest.mark.parametrize("kind", ["plain", "TLS 1.2", "redirect"])
def test_a_client_never_downgrades(tmp_path: Path, kind: str) -> None:
    context = OTHER.tls_context()
    if kind == "TLS 1.2":
        context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_2

    async def scenario(it: Served, port: int) -> None:
        async def redirect(request: web.BaseRequest) -> web.Response:
            raise web.HTTPTemporaryRedirect(public_url(it.url) + request.path_qs)

        server = RawTestServer(redirect)
        await server.start_server(ssl=None if kind == "plain" else context)
        try:
            with pytest.raises(TransferError, match="redirects" if kind == "redirect" else "TLS handshake failed"):
                async with connect_control(it.session, url_from_host("127.0.0.1", server.port), OTHER, RUN):
                    pass
        finally:
            await server.close()

    with_server(tmp_path, scenario)


def test_a_standard_client_needs_tls_1_3(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    async def scenario(it: Served, port: int) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=context)
        writer.write(b"GET /v1/run HTTP/1.0\r\n\r\n")
        assert (await reader.read()).endswith(it.port.manifest)
        writer.close()
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
            await asyncio.open_connection("127.0.0.1", port, ssl=context)

    with_server(tmp_path, scenario)


def test_pending_handshakes_count_and_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "connections_max", lambda: 4)
    monkeypatch.setattr(tls, "HANDSHAKE_S", 0.3)
    monkeypatch.setattr("geo_diloco.runtime.net.limits.RECOUNT_S", 0.0)

    async def scenario(it: Served, port: int) -> None:
        pending = [await asyncio.open_connection("127.0.0.1", port) for _ in range(2)]
        pending[0][1].write(b"\x16\x03\x01")
        with pytest.raises(TransferError):
            await fetch_status(it.session, it.url)
        for reader, writer in pending:
            with suppress(ConnectionError):
                assert await reader.read() == b""
            writer.close()
        assert await fetch_status(it.session, it.url)

    with_server(tmp_path, scenario)


def test_a_changed_byte_ends_the_connection(tmp_path: Path) -> None:
    class Damaging(Flow):
        async def read(self, source: asyncio.StreamReader) -> bytes:
            data = bytearray(await super().read(source))
            if 0 <= (index := 500_000 - self.passed) < len(data):
                data[index] ^= 1
            return bytes(data)

    async def scenario(it: Served, port: int) -> None:
        it.port.manifest = bytes(1_000_000)
        async with Relay(port, (Flow(), Damaging())).running() as front:
            with pytest.raises(TransferError):
                await read_small(it.session, url_from_host("127.0.0.1", front) + "/v1/run")
            async with it.session.get(url_from_host("127.0.0.1", front) + "/v1/run") as response:
                assert await response.read() == it.port.manifest

    with_server(tmp_path, scenario)


def test_a_reverse_proxy_carries_blobs_and_is_verified(tmp_path: Path) -> None:
    async def scenario(it: Served, port: int) -> None:
        source, copy, data = BlobStore(tmp_path / "source"), BlobStore(tmp_path / "copy"), bytes_of(3_000_000)
        it.port.announce(ref := source.put(data))
        with nginx(tmp_path, port) as address:
            url = url_from_address(address, peer=it.identity.peer_id)
            await upload_blob(it.transfers, url, ref, source)
            await fetch_blob(it.transfers, [Source(url, has_all=True)], ref, copy)
            assert copy.get(ref) == data
            for wrong, cause in (
                (address.replace("127.0.0.1", "localhost"), "Hostname mismatch"),
                (f"https://127.0.0.1:{port}", "untrusted certificate"),
                (address.removeprefix("https://"), "not a peer's"),
            ):
                with pytest.raises(TransferError, match=cause):
                    await fetch_status(it.session, url_from_address(wrong))

    with_server(tmp_path, scenario)


@pytest.mark.parametrize(
    ("given", "published"),
    [("https://Run.Example:443", "https://run.example"), ("https://[::1]:8443", "https://[::1]:8443")],
)
def test_an_https_address_is_normalized(given: str, published: str) -> None:
    config = peer_config_from({"announce": given, "contacts": (given,)})
    assert http_address(config, 31340) == published == address_from_url(url_from_address(published))
    assert not address_warning(config, published)


@pytest.mark.parametrize(
    "text", ["https://", "https://a/b", "https://peer@a", "https://a:0", "https://a?b", "http://a:1"]
)
def test_a_malformed_https_address_is_refused(text: str) -> None:
    assert not is_address(text)
    with pytest.raises(ConfigError, match="announce"):
        http_address(peer_config_from({"announce": text}), 31340)


def test_a_burst_of_handshakes_is_spread_over_loop_iterations(tmp_path, monkeypatch):
    async def scenario(it, port):
        iterations, started = LoopIterations(), Counter()

        class Counted(tls.TlsTransport):
            def __init__(self, *args):
                started[iterations.number] += 1
                super().__init__(*args)

        monkeypatch.setattr(tls, "TlsTransport", Counted)
        await asyncio.gather(*(fetch_status(it.session, it.url) for _ in range(20)))
        iterations.end()
        assert started.total() == 20
        assert max(started.values()) <= tls.HANDSHAKES_AT_ONCE

    with_server(tmp_path, scenario)


def test_blob_status_requests_share_one_handshake(tmp_path, monkeypatch):
    ref = BlobStore(tmp_path / "server").put(b"held")
    handshake = Mock(wraps=tls.TlsTransport.__init__)
    monkeypatch.setattr(tls.TlsTransport, "__init__", lambda *args, **named: handshake(*args, **named))

    async def scenario(it, port):
        for _ in range(3):
            async with it.session.head(f"{it.url}/v1/blobs/{ref.digest}") as response:
                assert response.status == 200
        assert handshake.call_count == 2  # one at each end

    with_server(tmp_path, scenario)


def test_the_connection_used_last_is_reused_first(tmp_path):
    async def scenario(it, port):
        it.port.manifest = bytes(1_000_000)

        async def local_port():
            async with it.session.get(f"{it.url}/v1/run") as response:
                address = response.connection.transport.get_extra_info("sockname")
                await response.read()
                return address[1]

        assert len(set(await asyncio.gather(*(local_port() for _ in range(4))))) == 4
        assert len({await local_port() for _ in range(4)}) == 1

    with_server(tmp_path, scenario)


def test_reads_are_batched_within_a_message_without_overriding_backpressure(monkeypatch):
    monkeypatch.setattr(tls, "BATCH_S", 0)

    async def scenario():
        server, client, sent = connected_pair()
        client_raw = client._raw
        for size, is_held, pauses, resumes in [(5000, False, 0, 0), (4096, False, 1, 1), (4096, True, 2, 0)]:
            client_raw.reset_mock()
            server.write(bytes(size))
            client.data_received(sent())
            if is_held:
                client.pause_reading()
            await asyncio.sleep(0.001)
            assert (client_raw.pause_reading.call_count, client_raw.resume_reading.call_count) == (pauses, resumes)
        client.resume_reading()
        client_raw.resume_reading.assert_called_once()

    asyncio.run(scenario())


def connected_pair():
    """Return a server's and a client's transport after the handshake, and a function for the server's output."""
    server_raw, client_raw = Mock(), Mock()
    for raw in (server_raw, client_raw):
        raw.is_closing.return_value = False
        raw.get_write_buffer_size.return_value = 0
    server = tls.TlsTransport(server_raw, OTHER.tls_context(), Mock())
    client = tls.TlsTransport(client_raw, connector._pinning_context(), Mock())

    def sent(raw=server_raw):
        data = b"".join(call.args[0] for call in raw.write.call_args_list)
        raw.write.reset_mock()
        return data

    for _ in range(2):
        server.data_received(sent(client_raw))
        client.data_received(sent())
    return server, client, sent


def record_size(wire):
    return int.from_bytes(wire[3:5]) - 17  # the content type and the tag


@pytest.mark.parametrize(("kbit_per_s", "record"), [(64, 4096), (1000, 4096), (5000, 16384)])
def test_only_a_fast_connection_gets_large_records_and_writes(monkeypatch, kbit_per_s, record):
    clock = SimpleNamespace(now=1000.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(tls, "time", clock)

    async def scenario():
        server, _, sent = connected_pair()
        for _ in range(40):
            size = tls.write_size(server)
            server.write(bytes(size))
            wire = sent()
            server.pause_writing()
            clock.now += 8 * size / 1000 / kbit_per_s
            server.resume_writing()
        assert record_size(wire) == record
        assert size == 16 * record

        server.pause_writing()
        clock.now += tls.FAST_S + 1
        server.resume_writing()
        server.write(bytes(tls.write_size(server)))
        assert record_size(sent()) == 4096

    asyncio.run(scenario())


def test_bytes_that_the_kernel_has_not_taken_do_not_make_a_connection_fast():
    async def scenario():
        server, _, _ = connected_pair()
        server._raw.get_write_buffer_size.return_value = 4_000_000
        server.write(bytes(4_000_000))
        assert tls.write_size(server) == tls.WRITE_BYTES

    asyncio.run(scenario())


@pytest.mark.parametrize("packet", [1448, 17 << 10, 100_000, 10_000_000])
def test_records_of_both_sizes_arrive_whole_however_they_are_cut(packet):
    async def scenario():
        server, client, sent = connected_pair()
        data = bytes_of(900_001)
        server.write(data[:600_000])
        server.write(data[600_000:])
        wire = sent()
        for start in range(0, len(wire), packet):
            client.data_received(wire[start : start + packet])
        assert b"".join(call.args[0] for call in client.get_protocol().data_received.call_args_list) == data

    asyncio.run(scenario())


@pytest.mark.parametrize("size", [1000, 2_500_000])
def test_a_recent_blob_is_uploaded_and_served_without_reading_the_disk(tmp_path, size):
    async def scenario(it, port):
        source, copy, data = BlobStore(tmp_path / "source"), BlobStore(tmp_path / "copy"), bytes_of(size)
        it.port.announce(ref := source.put(data))
        source.recent.add(ref, data)
        source.read_piece = it.store.read_piece = None
        await upload_blob(it.transfers, it.url, ref, source)
        it.store.recent.add(ref, data)
        await fetch_blob(it.transfers, [Source(it.url, has_all=True)], ref, copy)
        assert copy.get(ref) == data

    with_server(tmp_path, scenario)
