"""Real bootstraps and their clients on loopback."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.errors import ConfigError, TransferError
from geo_diloco.runtime.bootstrap import limits, overlay, server, service
from geo_diloco.runtime.bootstrap.client import check_reachability, fetch_info, fetch_records
from geo_diloco.runtime.bootstrap.fallback import FallbackDirectory
from geo_diloco.runtime.bootstrap.http_directory import HttpDirectory
from geo_diloco.runtime.bootstrap.limits import RequestLimiter
from geo_diloco.runtime.bootstrap.node import BootstrapNode
from geo_diloco.runtime.bootstrap.service import HttpOptions, open_bootstrap
from geo_diloco.runtime.discovery import dht
from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.records import signed_record
from geo_diloco.runtime.net.client import BusyError, Session, make_session
from geo_diloco.runtime.wire.bootstrap import SignedRecord
from geo_diloco.runtime.wire.identity import Identity
from tests.support.ports import free_port
from tests.support.runtime.dht_sites import LOOPBACK, RUN, Site, p2pd_of, record_of, run, wait_until

pytestmark = pytest.mark.integration
FROZEN_LIMITER = partial(RequestLimiter, clock=lambda: 0.0)


@pytest.fixture(autouse=True)
def _timing(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"JOIN_EVERY_S": 0.3, "PRUNE_EVERY_S": 0.3, "LOOKUP_WAIT_S": 60, "LOOKUP_REUSE_S": 0}.items():
        monkeypatch.setattr(f"geo_diloco.runtime.bootstrap.node.{name}", seconds)
    monkeypatch.setattr(dht, "WAIT_S", 60.0)
    for name in ("WITHDRAW_S", "CLOCK_S"):
        monkeypatch.setattr(f"geo_diloco.runtime.discovery.directory.{name}", 60.0)


@asynccontextmanager
async def bootstrap(folder: Path, *others: str, port: int = 0) -> AsyncIterator[tuple[BootstrapNode, str]]:
    http = HttpOptions("127.0.0.1", port)
    async with open_bootstrap(DirectoryAddresses(listen=LOOPBACK), folder, http=http) as (node, urls):
        task = asyncio.create_task(node.maintain(others))
        try:
            yield node, urls[0]
        finally:
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task


async def client(site: Site, *urls: str, identity: Identity | None = None) -> FallbackDirectory:
    site.count += 1
    directory = await FallbackDirectory.start(
        initial_peers=urls,
        addresses=DirectoryAddresses(listen=LOOPBACK),
        identity=identity,
        client_mode=True,
        state_dir=site.folder / f"client-{site.count}",
    )
    site.stack.push_async_callback(directory.close)
    await (directory.wait_joined() if identity else directory.wait_readable())
    return directory


async def request(session: Session, url: str, method: str = "GET", **options: Any) -> tuple[int, str]:
    async with session.request(method, url, **options) as response:
        return response.status, await response.text()


@pytest.mark.slow
def test_bootstraps_join_late_and_after_an_outage(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        ports, identity = (free_port(), free_port()), Identity.generate()
        urls = [f"http://127.0.0.1:{port}" for port in ports]
        async with bootstrap(tmp_path / "a", *urls, port=ports[0]) as (first, _), make_session() as session:
            publisher = await client(site, urls[0], identity=identity)
            for _ in range(2):
                await wait_until(lambda: first.joins == {urls[1]: False} and not first.num_contacts)
                assert await publisher.publish(RUN, record_of(identity))
                async with bootstrap(tmp_path / "b", port=ports[1]) as (second, _):
                    await wait_until(lambda: first.joins[urls[1]] and second.num_contacts > 0)
                    assert len(second.overlay.records) == 0, "connecting alone reveals no run"
                    assert await fetch_records(session, urls[1], RUN) == [record_of(identity)]

    run(scenario, tmp_path)


@pytest.mark.slow
def test_a_multiaddress_is_rejoined_after_failed_dials(tmp_path: Path) -> None:
    async def scenario(site: Site) -> None:
        addresses = DirectoryAddresses(listen=[f"/ip4/127.0.0.1/tcp/{free_port()}"])
        async with open_bootstrap(addresses, tmp_path / "b") as (second, _):
            (maddr,) = second.visible_maddrs
            first, _ = await site.stack.enter_async_context(bootstrap(tmp_path / "a", maddr))
            await wait_until(lambda: first.joins == {maddr: True})
        await wait_until(lambda: not first.joins[maddr] and not first.num_contacts)
        async with open_bootstrap(addresses, tmp_path / "b") as (second, _):
            await wait_until(lambda: first.joins[maddr] and second.num_contacts > 0)
            assert second.visible_maddrs == [maddr]

    run(scenario, tmp_path)


def test_an_unfinished_request_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "IDLE_S", 0.1)

    async def scenario(site: Site) -> None:
        async with bootstrap(tmp_path / "a", port=(port := free_port())):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /healthz HTTP/1.1\r\n")
            assert await reader.read() == b""
            writer.close()

    run(scenario, tmp_path)


def test_records_are_read_over_http_and_never_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def blocked(maddr: str) -> None:
        raise TimeoutError

    async def scenario(site: Site) -> None:
        identity = Identity.generate()
        record = record_of(identity, "syncer", address="syncer.test:1")
        async with bootstrap(tmp_path / "a") as (_, url), make_session() as session:
            publisher = await client(site, url, identity=identity)
            assert await publisher.publish(RUN, record)
            assert await publisher.find(RUN) == [record]
            monkeypatch.setattr(dht, "_probe", blocked)
            reader = await client(site, f"http://127.0.0.1:{free_port()}", url)
            assert await reader.find(RUN) == [record]
            assert reader.can_find and not reader.num_contacts
            for path in ("/", "/v1/runs", f"/v1/runs/{RUN[:12]}/peers", f"/{RUN}"):
                assert (await request(session, url + path))[0] == 404
            for path in ("/healthz", "/v1/bootstrap", f"/v1/runs/{'0' * 40}/peers", "/metrics"):
                status, text = await request(session, url + path)
                assert status == 200
                assert not any(each in text for each in (RUN[:12], identity.peer_id[:12], "syncer.test"))
            assert "geo_diloco_bootstrap_records 1.0" in text
            assert 'http_requests_total{code="404",route="other"} 4.0' in text
            await publisher.close()
            assert await reader.find(RUN) == []

    run(scenario, tmp_path)


@pytest.mark.slow
def test_limits_apply_to_the_dht(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "RECORDS_MAX", 1)
    monkeypatch.setattr(overlay, "RequestLimiter", FROZEN_LIMITER)
    monkeypatch.setattr(overlay, "DHT_RATES", (limits.RequestRate(2), limits.DHT_RATES[1]))

    async def scenario(site: Site) -> None:
        early, late = Identity.generate(), Identity.generate()
        async with bootstrap(tmp_path / "a") as (node, url), make_session() as session:
            first, second = await client(site, url, identity=early), await client(site, url, identity=late)
            await first.publish(RUN, record_of(early))
            for _ in range(20):
                await second.publish(RUN, record_of(late))
            assert node.overlay.records.rejected["full"] and node.overlay.requests["limited"]
            await first.publish(RUN, record_of(early, term=2))
            assert await fetch_records(session, url, RUN) == [record_of(early, term=2)]

    run(scenario, tmp_path)


def test_only_the_source_address_is_dialed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "RequestLimiter", FROZEN_LIMITER)

    async def scenario(site: Site) -> None:
        other = site.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        own, port = site.stack.enter_context(socket.socket()), other.getsockname()[1]
        own.bind(("127.0.0.2", port))
        async with bootstrap(tmp_path / "a") as (_, url), make_session(dial_from="127.0.0.2") as session:
            assert (await check_reachability(session, url, port)).outcome == "refused"
            own.listen()
            result = await check_reachability(session, url, port)
            assert (result.source, result.outcome) == ("127.0.0.2", "open")
            route = f"{url}/v1/reachability?port="
            for name in server.FORWARDING_HEADERS:
                assert (await request(session, f"{route}{port}", "POST", headers={name: "127.0.0.1"}))[0] == 403
            for query in ("", "0", "65536", "x", f"{port}&host=127.0.0.1"):
                assert (await request(session, route + query, "POST"))[0] == 400
            for _ in range(8):
                await check_reachability(session, url, port)
            with pytest.raises(BusyError, match="too many reachability checks"):
                await check_reachability(session, url, port)
            with pytest.raises(BusyError, match="too many requests"):
                for _ in range(200):
                    await fetch_info(session, url)
            assert (await request(session, f"{url}/healthz"))[0] == 200
        other.setblocking(False)
        with pytest.raises(BlockingIOError):
            other.accept()

    run(scenario, tmp_path)


def test_a_public_bootstrap_reports_faults(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(site: Site) -> None:
        addresses, http = DirectoryAddresses(listen=LOOPBACK), HttpOptions("127.0.0.1", free_port(), False)
        async with open_bootstrap(addresses, tmp_path / "a", http=http) as (node, (url,)), make_session() as session:
            with pytest.raises(TransferError, match="403"):
                await check_reachability(session, url, http.port)
            with pytest.raises(ConfigError, match="--http-port"):
                await site.stack.enter_async_context(open_bootstrap(addresses, tmp_path / "b", http=http))
            with pytest.raises(TransferError, match="TLS"):
                await fetch_info(session, url.replace("http", "https"))
            p2pd_of(tmp_path / "a").kill()
            await node.overlay.wait_ended()
            assert (await request(session, f"{url}/healthz"))[0] == 503
            assert await fetch_records(session, url, RUN) == []
            task = asyncio.create_task(node.maintain(()))
            await wait_until(lambda: node.overlay.is_alive)
            assert (await request(session, f"{url}/healthz"))[0] == 200
            task.cancel()

    run(scenario, tmp_path)
    assert not [each for each in caplog.records if each.name == server.__name__]


def test_a_record_that_came_over_http_is_in_the_dht_until_it_is_withdrawn(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("geo_diloco.runtime.bootstrap.http_directory.WITHDRAW_S", 60.0)

    async def scenario(site: Site) -> None:
        identity = Identity.generate()
        record = record_of(identity, "syncer", address="syncer.test:1")
        async with bootstrap(tmp_path / "a") as (node, url):
            publisher = HttpDirectory([f"http://127.0.0.1:{free_port()}", url])
            await publisher.publish(record, identity)
            only_dht = await site.start(*node.visible_maddrs, client_mode=True)
            assert await only_dht.find(RUN) == [record]
            await publisher.close()
            assert await only_dht.find(RUN) == []

    run(scenario, tmp_path)


@pytest.mark.parametrize("obstacle", ["a silent port", "no hivemind"])
def test_a_bootstrap_without_a_usable_dht_is_not_waited_for(obstacle: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(service, "has_dht", lambda: obstacle != "no hivemind")
    monkeypatch.setattr(dht, "_probe", lambda maddr: asyncio.Event().wait())
    monkeypatch.setattr("geo_diloco.runtime.discovery.directory.GREET_S", 1e6)

    async def scenario(site: Site) -> None:
        identity = Identity.generate()
        record = record_of(identity, "syncer", address="syncer.test:1")
        async with bootstrap(tmp_path / "a") as (_, url), make_session() as session:
            peer = await client(site, url)
            await peer.wait_first_attempt()
            await peer.http.publish(record, identity)
            assert await peer.find(RUN) == [record]
            assert peer.can_find and not peer.num_contacts and peer.silent_since is None
            for path in ("/healthz", "/metrics"):
                assert (await request(session, url + path))[0] == 200

    run(scenario, tmp_path)


def test_only_a_current_record_with_its_peers_signature_is_stored(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(service, "has_dht", lambda: False)
    identity = Identity.generate()

    def body(*, signer: Identity = identity, lifetime_s: float = 60.0) -> str:
        expiration = time.time() + lifetime_s
        value = signed_record(record_of(identity, "syncer", address="syncer.test:1"), expiration, sign=signer.sign)
        return SignedRecord(peer=identity.peer_id, value=value, expiration=expiration).model_dump_json()

    async def scenario(site: Site) -> None:
        async with bootstrap(tmp_path / "a") as (node, url), make_session() as session:
            for key, data, status in [
                (RUN, body(signer=Identity.generate()), 400),
                ("cd" * 20, body(), 400),
                (RUN, "{", 400),
                (RUN, " " * 5000, 413),
                (RUN, body(lifetime_s=-1), 409),
                (RUN, body(lifetime_s=1e6), 409),
                (RUN, body(), 200),
            ]:
                assert (await request(session, f"{url}/v1/runs/{key}/peers", "POST", data=data))[0] == status
                assert len(node.overlay.records) == (status == 200)

    run(scenario, tmp_path)
