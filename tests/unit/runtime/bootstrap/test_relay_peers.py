"""Real peers talk through a relay, or past it when they are neighbours."""

import asyncio

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.errors import TransferError
from geo_diloco.protocol.messages import Goodbye
from geo_diloco.runtime.bootstrap.metrics import PREFIX
from geo_diloco.runtime.net import connector
from geo_diloco.runtime.net.client import PortClosedError, StalledPathError, explain_timeout, fetch_manifest
from geo_diloco.runtime.net.connector import HandshakeError
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.net.relay import RelayDownError, is_dialable
from geo_diloco.runtime.server import app, relayed
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore, blob_ref
from geo_diloco.runtime.transfer import scheduler
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.upload import upload_blob
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import ANY_PEER, pinned, route_of
from tests.support.runtime.relays import FAR, NEAR, run_with_relay, until
from tests.support.runtime.samples import MANIFEST, RUN, bytes_of, hello
from tests.support.runtime.servers import ME, sealed

pytestmark = pytest.mark.usefixtures("virtual_time")

BLOB = bytes_of(3 * PIECE_BYTES + 5000)
REF = blob_ref(BLOB)


def test_a_blob_goes_up_and_down_through_the_relay(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path / "server")
        it.port.announce(REF)
        transfers = TransferContext(await site.session())
        sender = BlobStore(tmp_path / "sender")
        sender.put(BLOB)
        await upload_blob(transfers, site.url_of(it.identity), REF, sender)
        receiver = BlobStore(tmp_path / "receiver")
        await fetch_blob(transfers, [Source(site.url_of(it.identity))], REF, receiver)
        assert receiver.get(REF) == BLOB
        assert site.relay.bandwidth.num_bytes > 2 * len(BLOB)

    run_with_relay(scenario)


def test_a_control_link_works_both_ways_and_is_listed_as_relayed(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path)
        url = site.url_of(it.identity)
        async with connect_control(await site.session(), url, ME, RUN, expected_peer=it.identity.peer_id) as link:
            link.send(sealed(link, hello()))
            await it.port.wait_until(lambda: bool(it.port.links))
            (theirs,) = it.port.links
            theirs.send(sealed(theirs, Goodbye(reason="bye"), identity=it.identity))
            assert (await anext(link)).message == Goodbye(reason="bye")
            assert list(it.server.relay_status().peers) == [ME.peer_id]

    run_with_relay(scenario)


async def fetch(site, session, identity):
    """Fetch the manifest on a new connection, and return whether it passed through the relay."""
    before = site.relay.bandwidth.num_bytes
    async with session.get(f"{site.url_of(identity)}/v1/run", headers={"Connection": "close"}) as response:
        assert await response.read() == MANIFEST
    await until(lambda: not site.relay.num_circuits)
    return site.relay.bandwidth.num_bytes > before


async def failure_of(session, url):
    with pytest.raises(TransferError) as caught:
        await fetch_manifest(session, url, RUN)
    return caught.value


def test_two_peers_behind_one_relay_do_not_share_connections(tmp_path):
    async def scenario(site):
        session = await site.session()
        peers = [await site.peer(tmp_path / name) for name in "ab"]
        for it in peers * 2:
            async with session.get(pinned(site.url_of(it.identity), ANY_PEER) + "/v1/run") as response:
                await response.read()
                assert response.peer == it.identity.peer_id
        assert site.relay.num_circuits == 2

    run_with_relay(scenario)


def test_the_limits_per_address_count_the_real_client(tmp_path, monkeypatch):
    monkeypatch.setattr(app, "LINKS_PER_ADDRESS_MAX", 1)

    async def scenario(site):
        it = await site.peer(tmp_path)

        async def connect(source):
            link = connect_control(await site.session(source), site.url_of(it.identity), ME, RUN)
            await site.stack.enter_async_context(link)

        await connect(FAR)
        with pytest.raises(TransferError) as caught:
            await connect(FAR)
        assert caught.value.__cause__.status == 503
        await connect("127.0.6.1")
        assert sorted(it.server._all_links.values()) == [FAR, "127.0.6.1"]

    run_with_relay(scenario)


def test_a_server_that_is_full_for_one_address_still_admits_another(tmp_path, monkeypatch):
    monkeypatch.setattr(app, "connections_max", lambda: 2)

    async def scenario(site):
        it = await site.peer(tmp_path)
        await site.open_circuit(route_of(it.identity.peer_id))
        assert isinstance((await failure_of(await site.session(), site.url_of(it.identity))).__cause__, HandshakeError)
        assert await fetch_manifest(await site.session("127.0.6.1"), site.url_of(it.identity), RUN) == MANIFEST

    run_with_relay(scenario)


# ---- neighbours


def test_a_neighbour_connects_directly_even_while_the_relay_is_down(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path)
        session = await site.session("127.0.0.7")
        assert not await fetch(site, session, it.identity)
        await site.stop()
        assert not await fetch(site, session, it.identity)

    run_with_relay(scenario)


@pytest.mark.parametrize("occupant", ["nobody", "another key", "a silent service"])
def test_a_neighbour_uses_the_relay_if_the_local_address_fails(tmp_path, monkeypatch, closed_port, occupant):
    if occupant == "a silent service":
        monkeypatch.setattr(connector, "DIRECT_S", 0.1)

    async def scenario(site):
        it = await site.peer(tmp_path / "server", is_registered=False)
        other = await site.peer(tmp_path / "other", is_registered=False)
        ports = {
            "nobody": closed_port,
            "another key": int(other.url.rpartition(":")[2]),
            "a silent service": (await site.silent_listener())[0],
        }
        await site.register_peer(it, listening=(NEAR, ports[occupant]))
        assert await fetch(site, await site.session(NEAR), it.identity)
        assert other.server.counters.control_out == 0

    run_with_relay(scenario)


def test_a_local_address_that_failed_is_tried_again_only_after_a_pause(tmp_path, monkeypatch):
    monkeypatch.setattr(connector, "DIRECT_RETRY_S", 0.2)

    async def scenario(site):
        dials = []
        port = await site.listener(lambda reader, writer: dials.append(writer.close()))
        it = await site.peer(tmp_path, is_registered=False)
        await site.register_peer(it, listening=(NEAR, port))
        session = await site.session(NEAR)
        assert await fetch(site, session, it.identity)
        assert await fetch(site, session, it.identity)
        assert len(dials) == 1
        await asyncio.sleep(0.2)
        assert await fetch(site, session, it.identity)
        assert len(dials) == 2

    run_with_relay(scenario)


def test_a_neighbour_connects_directly_again_after_the_peer_restarts(tmp_path):
    async def scenario(site):
        first = await site.peer(tmp_path / "first")
        session = await site.session(NEAR)
        assert not await fetch(site, session, first.identity)
        await first.server.stop()
        await site.until_unused()
        assert isinstance(await failure_of(session, site.url_of(first.identity)), PortClosedError)
        await site.peer(tmp_path / "second", identity=first.identity)
        assert not await fetch(site, session, first.identity)

    run_with_relay(scenario)


@pytest.mark.parametrize("endpoint", ["192.168.1.2:31340", "127.0.0.1:1", "[fd00::2]:65535"])
def test_an_ordinary_local_address_is_dialable(endpoint):
    assert is_dialable(endpoint)


@pytest.mark.parametrize(
    "endpoint",
    [
        *("169.254.1.1:80", "[::ffff:169.254.1.1]:80", "[fe80::1]:80", "224.0.0.1:80", "0.0.0.0:80", "[::]:80"),
        *("10.0.0.1:0", "10.0.0.1:65536", "10.0.0.256:80", "[:::]:80", "[10.0.0.1]:80"),
    ],
)
def test_a_special_or_malformed_local_address_is_not_dialable(endpoint):
    assert not is_dialable(endpoint)


# ---- what a relay can do to its peers


@pytest.mark.parametrize("is_pinned", [True, False])
def test_a_circuit_to_another_key_fails_the_handshake(tmp_path, is_pinned):
    async def scenario(site):
        impostor = await site.peer(tmp_path)
        wanted = Identity.generate()
        servers = site.relay._servers
        servers[route_of(wanted.peer_id)] = servers[route_of(impostor.identity.peer_id)]
        url = pinned(site.url_of(wanted), wanted.peer_id if is_pinned else ANY_PEER)
        failure = await failure_of(await site.session(), url)
        del servers[route_of(wanted.peer_id)]
        assert type(failure.__cause__) is HandshakeError
        assert site.relay.bandwidth.num_bytes > 0
        assert impostor.server.counters.control_out == 0

    run_with_relay(scenario)


def test_the_relay_sees_no_plain_text(tmp_path):
    seen = bytearray()

    class Tap(Flow):
        async def read(self, source):
            data = await super().read(source)
            seen.extend(data)
            return data

    async def scenario(site):
        it = await site.peer(tmp_path, is_registered=False)
        await site.register_peer(it, listening=None)
        port = await site.stack.enter_async_context(Relay(site.port, (Tap(), Tap())).running())
        url = site.url_of(it.identity).replace(site.address.endpoint, f"{NEAR}:{port}")
        assert await fetch_manifest(await site.session(), url, RUN) == MANIFEST
        assert len(seen) > site.relay.bandwidth.num_bytes > len(MANIFEST)
        assert b"/v1/run" not in seen
        assert b"HTTP/1.1" not in seen
        assert MANIFEST[:20] not in seen

    run_with_relay(scenario)


# ---- outages


def test_only_a_peer_that_left_counts_as_a_closed_port(tmp_path):
    async def scenario(site):
        it = await site.peer(tmp_path)
        session = await site.session()
        url = site.url_of(it.identity)
        await it.server.stop()
        await site.until_unused()
        assert isinstance(await failure_of(session, url), PortClosedError)
        await site.stop()
        down = await failure_of(session, url)
        assert type(down) is TransferError
        assert isinstance(down.__cause__, RelayDownError)
        await site.start()
        unknown = await failure_of(session, url)
        assert type(unknown) is TransferError
        assert unknown.__cause__.code == "offline"

    run_with_relay(scenario)


@pytest.mark.parametrize(
    "answer", [b"", b"HTTP/1.0 400 Bad Request\r\n\r\n", b"x" * 5000, b'{"type":"ping"}\n'], ids=len
)
def test_another_service_on_the_port_counts_as_a_relay_that_is_down(answer):
    async def reply(reader, writer):
        await reader.readline()
        writer.write(answer)
        writer.close()

    async def scenario(site):
        url = site.url_of(ME).replace(site.address.endpoint, f"{NEAR}:{await site.listener(reply)}")
        failure = await failure_of(await site.session(), url)
        assert type(failure) is TransferError
        assert isinstance(failure.__cause__, RelayDownError)

    run_with_relay(scenario)


def test_a_circuit_that_opens_and_then_stalls_is_named(monkeypatch):
    monkeypatch.setattr(connector, "HANDSHAKE_S", 0.05)

    async def scenario(site):
        await site.stream_server(identity=ME)
        session = await site.session()
        assert isinstance(await failure_of(session, site.url_of(ME)), StalledPathError)
        assert isinstance(await explain_timeout(session, site.url_of(ME)), StalledPathError)

    run_with_relay(scenario)


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_transfer_resumes_after_the_relay_restarts(tmp_path, monkeypatch, direction):
    monkeypatch.setattr(relayed, "RETRY_S_MAX", 0.02)
    monkeypatch.setattr(scheduler, "BACKOFF_S", 0.02)

    async def scenario(site):
        it = await site.peer(tmp_path / "server")
        mine = BlobStore(tmp_path / "mine")
        transfers = TransferContext(await site.session())
        url = site.url_of(it.identity)
        sender, receiver = (mine, it.store) if direction == "up" else (it.store, mine)
        counters = it.server.counters if direction == "up" else transfers.counters
        sender.put(BLOB)
        it.port.announce(REF)
        async with asyncio.TaskGroup() as group:
            if direction == "up":
                group.create_task(upload_blob(transfers, url, REF, mine))
            else:
                group.create_task(fetch_blob(transfers, [Source(url)], REF, mine))
            await until(lambda: counters.blob_in > len(BLOB) // 2)
            await site.stop()
            await site.start()
        assert receiver.get(REF) == BLOB
        assert 0 < site.relay.bandwidth.num_bytes < 0.75 * len(BLOB)

    run_with_relay(scenario, bytes_per_s=8_000_000)


# ---- the bootstrap's HTTP routes


async def scrape(site):
    async with aiohttp.ClientSession() as session, session.get(f"{site.address.bootstrap_url}/metrics") as response:
        families = text_string_to_metric_families(await response.text())
    samples = [sample for family in families for sample in family.samples if sample.name.startswith(f"{PREFIX}_")]
    return {(each.name.removeprefix(f"{PREFIX}_"), *each.labels.values()): each.value for each in samples}


def test_a_bootstrap_without_a_relay_refuses_clients_and_serves_http():
    async def scenario(site):
        assert (await failure_of(await site.session(), site.url_of(ME))).__cause__.code == "off"
        metrics = await scrape(site)
        assert metrics["records",] == 0
        assert not [key for key in metrics if key[0].startswith("relay")]

    run_with_relay(scenario, is_on=False)


def test_the_metrics_count_registrations_circuits_bytes_and_refusals():
    async def scenario(site):
        server = await site.stream_server()
        (_, writer), (reader, _) = await site.circuit(server)
        await site.circuit(server)
        writer.write(b"12345")
        await reader.readexactly(5)
        await failure_of(await site.session(), site.url_of(ME))
        metrics = await scrape(site)
        assert metrics["relay_registrations",] == 1
        assert metrics["relay_circuits",] == 2
        assert metrics["relay_bytes_total",] == 5
        assert metrics["relay_refusals_total", "offline"] == 1
        assert metrics["relay_refusals_total", "full"] == 0

    run_with_relay(scenario)
