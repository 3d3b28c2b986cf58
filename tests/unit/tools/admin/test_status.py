"""`status` queries the syncer's likely addresses first, and the directory only afterwards."""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.config import default_root
from geo_diloco.errors import ConfigError, DirectoryError
from geo_diloco.manifest import RunManifest
from geo_diloco.node import search
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.discovery.contacts import Contacts, write_contacts
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.urls import address_from_url
from geo_diloco.tools.admin import locate, status
from tests.support.node.local_status import LOCAL
from tests.support.runtime.samples import RUN, RememberingPort, served


@pytest.fixture(autouse=True)
def _own_state_and_no_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(status, "LIKELY_S", 60.0)

    async def start(**settings: Any) -> None:
        raise DirectoryError("the directory is asked")

    monkeypatch.setattr(Directory, "start", start)


def ask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[RememberingPort], None]) -> dict[str, Any]:
    """Fetch the status of a run whose syncer listens on the default port of the invite's host."""

    async def go() -> dict[str, Any]:
        async with served(BlobStore(tmp_path / "blobs")) as it:
            change(it.port)
            monkeypatch.setattr(search, "DEFAULT_HTTP_PORT", int(it.url.rpartition(":")[2]))
            return await asyncio.to_thread(status.fetch_status, LOCAL)

    return asyncio.run(go())


def test_a_syncer_at_the_default_port_of_an_invites_machine_is_asked_without_a_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert ask(tmp_path, monkeypatch, lambda port: None)["role"] == "syncer"


@pytest.mark.parametrize(
    "change", [{"role": "follower"}, {"manifest": RunManifest(nonce="11" * 16).canonical_bytes()}], ids=str
)
def test_follower_or_peer_of_another_run_does_not_end_the_search(
    change: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(DirectoryError, match="the directory is asked"):
        ask(tmp_path, monkeypatch, lambda port: [setattr(port, key, value) for key, value in change.items()] and None)


@pytest.mark.parametrize("has_dht", [True, False])
def test_known_addresses_are_asked_again_while_the_directory_has_nothing(has_dht, tmp_path, monkeypatch):
    monkeypatch.setattr(search, "has_dht", lambda: has_dht)
    first = locate.PeerFinder.first
    attempts = []

    async def fails_at_first(finder, *arguments, **options):
        attempts.append(finder)
        return await first(finder, *arguments, **options) if len(attempts) > 3 else None

    async def finds_nothing(*_):
        await asyncio.sleep(status.LIMIT_S)
        raise DirectoryError("no syncer of that run is in the directory")

    monkeypatch.setattr(locate.PeerFinder, "first", fails_at_first)
    monkeypatch.setattr(status, "_from_directory", finds_nothing)
    monkeypatch.setattr(status, "ASK_AGAIN_S", 0)
    assert ask(tmp_path, monkeypatch, lambda port: None)["role"] == "syncer"


@pytest.mark.usefixtures("virtual_time")
def test_silent_peer_only_briefly_delays_the_directory_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "LIKELY_S", 0.05)

    async def go() -> None:
        gone = asyncio.Event()

        async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.read()
            writer.close()
            gone.set()

        listener = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
        monkeypatch.setattr(search, "DEFAULT_HTTP_PORT", listener.sockets[0].getsockname()[1])
        with pytest.raises(DirectoryError, match="the directory is asked"):
            await status._fetch(status.StatusTarget(LOCAL, Contacts()))
        async with asyncio.timeout(120):
            await gone.wait()
        listener.close()

    asyncio.run(go())


def test_likely_urls_are_contacts_the_local_founder_and_default_ports(closed_port: int) -> None:
    maddrs = ("/dns4/b.example/tcp/31330/p2p/Qm1", "/ip6/::2/tcp/4/p2p/Qm2", "/dns4/b.example/tcp/5/p2p/Qm3")
    invite = Invite(run=RUN, bootstraps=maddrs)
    assert search.likely_urls(invite, Contacts()) == [
        f"https://peer@b.example:{closed_port}",
        f"https://peer@[::2]:{closed_port}",
    ]
    root = default_root(RUN)
    root.mkdir(parents=True)
    (root / "ports.json").write_text(json.dumps({"http": 7, "dht": 8, "host": "0.0.0.0"}))
    assert search.likely_urls(invite, Contacts())[0] == "https://peer@127.0.0.1:7"
    known = Contacts(("c.example:9",))
    assert search.likely_urls(invite, known)[:2] == ["https://peer@c.example:9", "https://peer@127.0.0.1:7"]


def ask_through(tmp_path: Path, *ports: RememberingPort, names_next: bool = False) -> dict[str, Any]:
    """Fetch the status with the first peer as a contact. With `names_next`, it names the last peer as the syncer."""

    async def go() -> dict[str, Any]:
        async with AsyncExitStack() as stack:
            urls = []
            for number, port in enumerate(ports):
                store = BlobStore(tmp_path / f"blobs-{number}")
                urls.append(address_from_url((await stack.enter_async_context(served(store, port))).url))
            if names_next:
                ports[0].more_status["election"] = {"syncer": ["ab" * 32, urls[-1]], "offers": [{"address": 7}, None]}
            return await asyncio.to_thread(status.fetch_status, LOCAL, [urls[0]])

    return asyncio.run(go())


def test_a_contact_is_asked_without_a_directory(tmp_path: Path) -> None:
    assert ask_through(tmp_path, RememberingPort())["role"] == "syncer"


def test_syncer_named_by_a_contact_is_queried(tmp_path: Path) -> None:
    assert (
        ask_through(tmp_path, RememberingPort(role="standby"), RememberingPort(), names_next=True)["role"] == "syncer"
    )


def test_contacts_saved_on_this_machine_are_queried(tmp_path: Path) -> None:
    async def go() -> dict[str, Any]:
        async with served(BlobStore(tmp_path / "blobs")) as it:
            folder = RunDir(default_root(RUN))
            folder.root.mkdir(parents=True)
            write_contacts(folder.contacts, Contacts((address_from_url(it.url),)))
            return await asyncio.to_thread(status.fetch_status, LOCAL)

    assert asyncio.run(go())["role"] == "syncer"


def test_damaged_contacts_file_is_ignored() -> None:
    folder = RunDir(default_root(RUN))
    folder.root.mkdir(parents=True)
    folder.contacts.write_bytes(b"\0")
    assert search.known_contacts(RUN, ("a.example:1",)) == Contacts(("a.example:1",))


def test_standby_status_is_returned_if_no_bootstrap_answers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "WITH_STANDBY_S", 0.05)

    class UnreachableDirectory:
        def learn(self, maddrs: object) -> None: ...
        async def close(self) -> None: ...
        async def wait_readable(self) -> None:
            await asyncio.Event().wait()

    async def start(**settings: Any) -> UnreachableDirectory:
        return UnreachableDirectory()

    monkeypatch.setattr(Directory, "start", start)
    assert ask_through(tmp_path, RememberingPort(role="standby"))["role"] == "standby"
    monkeypatch.setattr(status, "LIMIT_S", 0.05)
    with pytest.raises(DirectoryError, match=r"no bootstrap has answered yet; --contact HOST:PORT names a peer"):
        status.fetch_status(LOCAL)


def test_malformed_contact_is_reported() -> None:
    with pytest.raises(ConfigError, match=r"--contact = \[\"a.example\"\]; allowed is up to 16 of the form HOST:PORT"):
        status.fetch_status(LOCAL, ["a.example"])


def test_the_status_of_another_release_is_returned_unchanged(tmp_path: Path) -> None:
    port = RememberingPort(more_status={"new_key": [1], "transfers": {"another": "format"}, "progress": 1})
    assert repr(ask_through(tmp_path, port)) == repr(port.status())


def test_a_silent_peer_does_not_hold_up_an_address_learned_later(tmp_path: Path) -> None:
    async def url_of(peer: locate.LocatedPeer) -> str:
        return peer.url

    async def go() -> None:
        with socket.create_server(("127.0.0.1", 0)) as silent:
            async with served(BlobStore(tmp_path / "blobs")) as it:
                finder = locate.PeerFinder(it.session, LOCAL, timeout_s=60.0)
                finder.learn(f"127.0.0.1:{silent.getsockname()[1]}")
                asyncio.get_running_loop().call_soon(finder.learn, address_from_url(it.url))
                assert address_from_url(await finder.first(url_of)) == address_from_url(it.url)
                assert finder.why_not == "no peer has answered yet", "the silent peer has not timed out"

    asyncio.run(go())
