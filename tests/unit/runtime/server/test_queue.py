"""A crowded server limits streams, queues transfers and keeps room for standbys and control connections."""

import asyncio
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.limits import RECENT_S, ConnectionLimiter, RecentPeers
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.server import app, queue
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer import scheduler
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.upload import upload_blob
from tests.support.runtime.guarded_server import Site
from tests.support.runtime.samples import bytes_of

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path / "server")
    made.sent = BlobStore(tmp_path / "client")
    return made


@asynccontextmanager
async def client(site, role="learner"):
    async with signed_session(site.guest(role)) as session:
        await fetch_status(session, site.url)
        yield TransferContext(session)


def contribution(site, seed, size=1_200_000):
    ref = site.sent.put(bytes_of(size, seed))
    site.port.announce(ref)
    site.port.brief.add(ref.digest)
    return ref


async def query(site, transfers, ref, **headers):
    """Begin a transfer, which then holds its turn."""
    async with transfers.session.head(f"{site.url}/v1/blobs/{ref.digest}", headers=headers) as response:
        return response.status


async def wait_queued(site, number):
    while site.server._queue.num_waiting != number:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def test_streams_shrink_as_learners_join_and_the_client_obeys(site, monkeypatch):
    monkeypatch.setattr(app, "connections_max", lambda: 32)

    async def scenario():
        async with AsyncExitStack() as stack:
            first = await stack.enter_async_context(client(site))
            assert first.streams_allowed(site.url) == 8
            await upload_blob(first, site.url, contribution(site, 0), site.sent)
            assert sum(map(len, first.session.connector._conns.values())) > 2
            for _ in range(3):
                await stack.enter_async_context(client(site))
            await fetch_status(first.session, site.url)
            assert first.streams_allowed(site.url) == 2
            assert sum(map(len, first.session.connector._conns.values())) == 2, "idle connections are closed"
            dial = first.session.connector._create_connection = Mock(wraps=first.session.connector._create_connection)
            await upload_blob(first, site.url, ref := contribution(site, 1), site.sent)
            assert site.store.has(ref) and not dial.called

    site.serve(scenario)


def test_uploads_wait_in_order_for_buffers_but_standbys_and_downloads_do_not(site, monkeypatch):
    monkeypatch.setattr(queue, "UPLOAD_BYTES_MAX", 1)
    monkeypatch.setattr(scheduler, "BUSY_S", 0.0)
    refs, update = [contribution(site, seed, 100_000) for seed in range(4)], site.store.put(bytes_of(100_000, 9))

    async def scenario():
        async with client(site) as first, client(site) as second, client(site, "standby") as standby:
            assert await query(site, first, refs[0]) == 200
            waiting = []
            for ref, there in ((refs[1], "none"), (refs[2], "likely")):  # one is refused, and the other is held
                waiting.append(asyncio.create_task(upload_blob(second, site.url, ref, site.sent, there=there)))
                await wait_queued(site, len(waiting))
            await upload_blob(standby, site.url, refs[3], site.sent)
            await fetch_blob(second, [Source(site.url)], update, site.sent)
            await upload_blob(first, site.url, refs[0], site.sent)
            await asyncio.gather(*waiting)
            assert list(dict.fromkeys(site.port.arrived)) == [refs[3], *refs[:3]]
            assert not site.server._queue._transfers

    site.serve(scenario)


def test_an_upload_outwaits_the_limit_for_busy_servers_and_an_uploader_that_vanished(site, monkeypatch):
    for name, value in {"UPLOAD_BYTES_MAX": 1, "HOLD_S": 0.0, "UPLOAD_ABSENT_S": 1.6}.items():
        monkeypatch.setattr(queue, name, value)
    monkeypatch.setattr(scheduler, "BUSY_S", 0.0)

    async def scenario():
        async with client(site) as first, client(site) as second:
            assert await query(site, first, contribution(site, 0, 100_000)) == 200
            await upload_blob(second, site.url, ref := contribution(site, 1, 100_000), site.sent)
            assert site.store.has(ref)

    site.serve(scenario)


def test_a_learner_counts_with_the_streams_that_it_is_allowed(site, monkeypatch):
    monkeypatch.setattr(app, "connections_max", lambda: 32)
    monkeypatch.setattr(queue, "HOLD_S", 0.0)

    async def scenario():
        async with AsyncExitStack() as stack:
            learners = [await stack.enter_async_context(client(site)) for _ in range(4)]
            refs = [contribution(site, seed, 100_000) for seed in range(4)]
            statuses = [await query(site, each, ref) for each, ref in zip(learners, refs, strict=True)]
            assert statuses == [200] * 4

    site.serve(scenario)


def test_transfers_leave_room_for_control_connections_and_standbys(site, monkeypatch):
    monkeypatch.setattr(app, "connections_max", lambda: 32)

    async def scenario():
        async with client(site) as learner, client(site, "standby") as standby:
            with ExitStack() as stack:
                for _ in range(14):
                    stack.enter_context(site.server._limiter.serving(Mock(transport=None), "127.0.0.1"))
                assert [await query(site, each, site.blob) for each in (learner, standby)] == [429, 200]
                async with site.link(site.access_of(site.guest("learner"))):
                    await site.port.wait_until(lambda: site.port.heard)
            assert await query(site, learner, site.blob) == 200

    site.serve(scenario)


def test_a_standby_gets_a_control_connection_beyond_the_limit(site, monkeypatch):
    monkeypatch.setattr(app, "LINKS_MAX", 1)
    monkeypatch.setattr(app, "STANDBY_LINKS_FRACTION", 1.0)

    async def scenario():
        async with site.link(site.access_of(site.guest("learner"))):
            with pytest.raises(TransferError, match="503"):
                async with site.link(site.access_of(site.guest("learner"))):
                    pass
            async with site.link(site.access_of(site.guest("standby"))):
                await site.port.wait_until(lambda: len(site.port.heard) == 2)

    site.serve(scenario)


def test_idle_connections_make_way_for_new_ones(site, monkeypatch):
    monkeypatch.setattr(app, "connections_max", lambda: 6)

    async def scenario():
        async with AsyncExitStack() as stack:
            link = await stack.enter_async_context(site.link(site.access_of(site.guest("learner"))))
            learners = [await stack.enter_async_context(client(site)) for _ in range(5)]
            assert await fetch_status(learners[0].session, site.url), "it dials again"
            assert len(site.server._acceptor.connections) == 3
            assert not site.port.ended and not link.close_reason

    site.serve(scenario)


def test_the_reserve_admits_standbys_and_the_first_connection_of_an_address():
    connections = []
    limiter = ConnectionLimiter(
        SimpleNamespace(connections=connections), limit=64, is_preferred=lambda address: address == "standby"
    )

    def admitted(address, attempts):
        before = len(connections)
        for _ in range(attempts):
            if limiter.admits(address):
                connections.append(Mock(**{"transport.get_extra_info.return_value": (address, 1)}))
        return len(connections) - before

    assert [admitted(address, 40) for address in ("a", "b", "new")] == [32, 32, 1]
    assert admitted("standby", 40) == 3


def test_recent_peers_are_bounded_and_expire():
    now = [0.0]
    peers = RecentPeers(2, lambda: now[0])
    for peer in "abca":
        peers.add(peer, f"address {peer}")
    assert "c" not in peers and len(peers) == 2 and peers.has_address("address b")
    now[0] += RECENT_S + 1
    peers.add("c", "address c")
    assert "c" in peers and len(peers) == 1 and not peers.has_address("address b")


def test_only_so_many_uploads_are_held_for_a_late_announcement(monkeypatch):
    monkeypatch.setattr(queue, "EARLY_REQUESTS_MAX", 2)
    transfers = queue.TransferQueue(1024, lambda address: 0.0)

    async def count_held():
        announced = asyncio.Event()
        uploads = [asyncio.create_task(transfers.await_announcement(announced.is_set)) for _ in range(3)]
        _, held = await asyncio.wait(uploads, timeout=0.3)
        announced.set()
        await asyncio.gather(*uploads)
        return len(held)

    assert [asyncio.run(count_held()) for _ in range(2)] == [2, 2]
