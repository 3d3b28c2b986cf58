"""Peer and corpus requests through tinyproxy, and the causes named when they fail. All run in one namespace."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from benchmarks.support.namespaces import Namespaces
from geo_diloco.data.sources.stores import client, retries
from geo_diloco.errors import ConsentError, TransferError
from geo_diloco.runtime.net.client import make_session, read_small
from geo_diloco.runtime.net.control import check_peer_at
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from tests.support.corpus_servers import FileServer, file_server
from tests.support.net.tinyproxy import PORT, require_network_tools, tinyproxy
from tests.support.runtime.samples import RememberingPort

pytestmark = pytest.mark.integration
HOST = Namespaces.address(0)
LOGIN = "BasicAuth user hunter2"


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Iterator[Namespaces]:
    require_network_tools()
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ALL_PROXY", f"http://user:hunter2@127.0.0.1:{PORT}")
    with Namespaces(1) as made, made.inside(0):
        yield made


@pytest.fixture
def corpus(network: Namespaces, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FileServer]:
    """A file server at an address that counts as public, and an event loop inside the namespace for the client."""
    (tmp_path / "a.txt").write_text("text")
    with closing(asyncio.new_event_loop()) as loop, file_server(tmp_path, HOST) as server:
        monkeypatch.setattr(client, "get_loop", lambda: loop)
        monkeypatch.setattr(client, "is_public", lambda address: address == HOST)
        monkeypatch.setattr(retries, "RETRY_DELAYS_S", ())
        thread = threading.Thread(target=loop.run_forever)
        thread.start()
        yield server
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(asyncio.wait({*asyncio.all_tasks(loop), loop.create_task(asyncio.sleep(0))}))


async def ask_peer(url: str) -> int:
    async with make_session() as session:
        return await read_small(session, url)


def read_corpus(url: str, *, restricted: bool = True) -> bytes:
    with closing(client.Client(restricted=restricted)) as reader:
        return reader.page(url)


def test_websockets_pass_the_proxy_and_loopback_stays_direct(network: Namespaces, tmp_path: Path) -> None:
    async def scenario() -> None:
        port, identity = RememberingPort(), Identity.generate()
        server = HttpServer(port, identity, BlobStore(tmp_path / "blobs"))
        await server.start("0.0.0.0", 7000)
        try:
            for host in (HOST, "127.0.0.1", "[::1]"):
                await check_peer_at(f"https://peer@{host}:7000", port.run, identity.peer_id)
            with pytest.raises(TransferError, match="another peer"):
                await check_peer_at("https://peer@127.0.0.1:7000", port.run, Identity.generate().peer_id)
        finally:
            await server.stop()

    with tinyproxy(network, 0, tmp_path, LOGIN) as log:
        asyncio.run(scenario())
        assert log.read_text().count(":7000 HTTP") == 1


@pytest.mark.parametrize(
    ("setting", "cause"),
    [("ConnectPort 443", "refused"), ("BasicAuth user other", "needs a valid user"), (LOGIN, "can't reach")],
)
def test_a_refusal_names_the_proxy(network: Namespaces, tmp_path: Path, setting: str, cause: str) -> None:
    with tinyproxy(network, 0, tmp_path, setting), pytest.raises(TransferError) as raised:
        asyncio.run(ask_peer(f"http://{HOST}:7000"))
    assert f"the proxy 127.0.0.1:{PORT} (ALL_PROXY) {cause}" in str(raised.value)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("host", "cause"),
    [(HOST, "can't connect to the proxy"), ("127.0.0.1", "not running"), ("192.168.9.9", "private address")],
)
def test_a_failure_names_its_cause(network: Namespaces, monkeypatch: pytest.MonkeyPatch, host: str, cause: str) -> None:
    monkeypatch.setenv("NO_PROXY", "192.168.0.0/16")
    with pytest.raises(TransferError, match=cause):
        asyncio.run(ask_peer(f"http://{host}:7000"))


def test_netrc_reaches_only_trusted_corpora(
    network: Namespaces, corpus: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "netrc").write_text(f"machine {HOST} login a password b")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    url = f"{corpus.url}/a.txt"
    with tinyproxy(network, 0, tmp_path, LOGIN) as log:
        assert asyncio.run(ask_peer(url)) == 4
        assert read_corpus(url) == read_corpus(url, restricted=False) == b"text"
        assert log.read_text().count(" HTTP/1.1") == 3
    assert [login for _, login in corpus.requests] == [None, None, "Basic YTpi"]


def test_https_corpora_are_tunnelled(
    network: Namespaces, corpus: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = "openssl req -x509 -newkey ed25519 -nodes -keyout key -out cert -subj /CN=a"
    command += f" -addext subjectAltName=IP:{HOST}"
    subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    corpus.socket = context.wrap_socket(corpus.socket, server_side=True)
    url = f"https://{HOST}:{corpus.server_port}/a.txt"
    with tinyproxy(network, 0, tmp_path, LOGIN) as log:
        with pytest.raises(OSError, match="certificate"):
            read_corpus(url)
        trusting = ssl.create_default_context(cafile=tmp_path / "cert")
        monkeypatch.setattr("aiohttp.connector._SSL_CONTEXT_VERIFIED", trusting)
        assert read_corpus(url) == read_corpus(url, restricted=False) == b"text"
        assert log.read_text().count(f"CONNECT {HOST}") == 3


def test_the_address_guard_holds_behind_a_proxy(
    network: Namespaces, corpus: FileServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = socket.getaddrinfo

    def resolve(host: str, *arguments: Any) -> Any:
        if host == "unknown.test":
            raise socket.gaierror(socket.EAI_NONAME, "unknown")
        return real({"public.test": HOST, "private.test": "127.0.0.1"}.get(host, host), *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    with tinyproxy(network, 0, tmp_path, LOGIN), file_server(tmp_path) as private:
        assert read_corpus(f"http://public.test:{corpus.server_port}/a.txt") == b"text"
        for host in ("private.test", "unknown.test", "127.0.0.1"):
            corpus.redirect = f"http://{host}:{private.server_port}"
            for url in (corpus.redirect, corpus.url):
                with pytest.raises(ConsentError, match="--allow-private-urls"):
                    read_corpus(f"{url}/a.txt")
        assert not private.requests


@pytest.mark.parametrize("host", ["a..b", "a" * 64, "[:::]"])
def test_a_mistyped_host_is_a_transfer_error(network: Namespaces, monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    monkeypatch.delenv("ALL_PROXY")
    with pytest.raises(TransferError):
        asyncio.run(check_peer_at(f"https://peer@{host}:7000", RememberingPort().run, Identity.generate().peer_id))
