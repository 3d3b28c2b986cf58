"""A blob leaves a relayed server once, and the relay can neither read nor spoil it."""

import asyncio
import itertools
from dataclasses import replace

import pytest

from geo_diloco.errors import TransferError
from geo_diloco.runtime.bootstrap.relay import cache, server
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.server import cache as supplier
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore
from geo_diloco.runtime.transfer import cached
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.routes import TunedStreams
from geo_diloco.runtime.wire.cache import CacheKey
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.relay import Challenge
from geo_diloco.runtime.wire.urls import route_of
from tests.support.runtime.guarded_server import Site
from tests.support.runtime.relays import FAR, NEAR, run_with_relay, until
from tests.support.runtime.samples import bytes_of

pytestmark = pytest.mark.usefixtures("virtual_time")

BLOB = bytes_of(2 * PIECE_BYTES + 5000)
_FOLDERS = itertools.count()


class Origin:
    """A server behind the relay that holds `BLOB`."""

    @classmethod
    async def start(cls, site, tmp_path):
        self = cls()
        self.site = site
        self.tmp_path = tmp_path
        store = self.new_store()
        self.ref = store.put(BLOB)
        self.peer = await site.peer(store._root)
        return self

    def new_store(self):
        return BlobStore(self.tmp_path / str(next(_FOLDERS)))

    @property
    def copies_sent(self):
        return round(self.peer.server.counters.blob_out / len(BLOB), 2)

    async def download(self, source=FAR):
        store = self.new_store()
        transfers = TransferContext(await self.site.session(source))
        await fetch_blob(transfers, [Source(self.site.url_of(self.peer.identity), has_all=True)], self.ref, store)
        assert store.get(self.ref) == BLOB


def held_pieces(site):
    return [piece for each in site.relay.cache._servers.values() for piece in each.held.values()]


def test_a_blob_leaves_its_server_once_for_clients_that_come_together_or_later(tmp_path):
    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await asyncio.gather(*(origin.download() for _ in range(4)))
        await origin.download()
        assert origin.copies_sent == 1
        assert site.relay.bandwidth.num_bytes > 5 * len(BLOB), "the relay's limit covers the cache"
        assert not any(bytes(piece.data[:32]) in BLOB for piece in held_pieces(site))

    run_with_relay(scenario, bytes_per_s=10**8)


def test_a_download_from_the_cache_tunes_its_streams(tmp_path, monkeypatch):
    moved = []
    monkeypatch.setattr(TunedStreams, "moved", lambda self, size, left, round_trip_s: moved.append((size, left)))

    async def scenario(site):
        await (await Origin.start(site, tmp_path)).download()
        assert sum(size for size, _ in moved) >= len(BLOB) and moved[0][1] > moved[-1][1] == 0

    run_with_relay(scenario)


def test_a_neighbour_of_the_server_does_not_use_the_cache(tmp_path):
    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await origin.download(NEAR)
        assert site.relay.bandwidth.num_bytes == site.relay.cache.num_bytes == 0

    run_with_relay(scenario)


def test_a_wrong_piece_is_fetched_from_the_server(tmp_path):
    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await origin.download()
        first, second, _ = sorted(held_pieces(site), key=lambda piece: -piece.size)
        first.data, second.data = second.data, first.data
        await origin.download()
        assert origin.copies_sent >= 1.99

    run_with_relay(scenario)


def test_a_timeout_around_a_download_still_works_after_the_cache_fails(tmp_path):
    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await origin.download()
        first, second, _ = sorted(held_pieces(site), key=lambda piece: -piece.size)
        first.data, second.data = second.data, first.data
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(None) as timeout:
                await origin.download()
                timeout.reschedule(0)
                await asyncio.Event().wait()

    run_with_relay(scenario)


@pytest.mark.parametrize("room", [0, 3 * PIECE_BYTES // 2])
def test_a_full_cache_stays_within_its_bound_and_loses_nothing(tmp_path, monkeypatch, room):
    monkeypatch.setattr(cache, "CACHE_BYTES", room)

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await asyncio.gather(origin.download(), origin.download())
        assert sum(len(piece.data) for piece in held_pieces(site)) <= site.relay.cache.num_bytes <= room

    run_with_relay(scenario)


def test_the_server_that_holds_most_makes_room(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "CACHE_BYTES", len(BLOB) + 8000)

    async def scenario(site):
        small = await site.peer(tmp_path / "small")
        ref = BlobStore(tmp_path / "small").put(BLOB[:6000])

        async def download_small(folder):
            source = Source(site.url_of(small.identity), has_all=True)
            await fetch_blob(TransferContext(await site.session()), [source], ref, BlobStore(tmp_path / folder))

        await download_small("before")
        await (await Origin.start(site, tmp_path)).download()
        await download_small("after")
        assert small.server.counters.blob_out < 2 * ref.size

    run_with_relay(scenario)


def test_a_large_download_returns_to_the_cache_after_the_relay_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr(cached, "LARGE_BYTES", len(BLOB))

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        downloads = asyncio.gather(*(origin.download() for _ in range(3)))
        await until(lambda: site.relay.bandwidth.num_bytes > PIECE_BYTES)
        await site.stop()
        await site.start()
        await downloads
        assert origin.copies_sent <= 2

    run_with_relay(scenario, bytes_per_s=2 * PIECE_BYTES)


def test_a_server_that_does_not_send_a_piece_is_asked_directly(tmp_path, monkeypatch):
    monkeypatch.setattr(supplier, "UPLOADS_MAX", 0)
    monkeypatch.setattr(cache, "ACCEPT_S", 1.0)

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await origin.download()
        assert not site.relay.cache._tickets and not site.relay.cache.num_bytes

    run_with_relay(scenario)


def test_a_relay_without_a_cache_carries_every_copy(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "Challenge", lambda nonce, has_cache: Challenge(nonce=nonce))

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        await asyncio.gather(origin.download(), origin.download())
        assert origin.copies_sent == 2

    run_with_relay(scenario)


def test_the_relay_takes_only_pieces_that_it_asked_for(tmp_path):
    async def scenario(site):
        await site.peer(tmp_path)
        session = await site.session()
        base = f"{site.address.bootstrap_url}/v1/cache"
        async with session.put(f"{base}/{'0' * 32}", data=b"unasked") as response:
            assert response.status == 404
        async with session.get(f"{base}/{route_of(Identity.generate().peer_id)}/{'0' * 32}/0") as response:
            assert response.status == 404
        assert site.relay.cache.num_bytes == 0

    run_with_relay(scenario)


def test_one_client_cannot_take_the_waiting_slots_of_others(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "ASKED_PER_CLIENT_MAX", 3)
    monkeypatch.setattr(cache, "ASKED_MAX", 6)
    monkeypatch.setattr(cache, "ACCEPT_S", 1.0)

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        session = await site.session("127.0.6.9")

        async def status_of(piece):
            url = f"{site.address.bootstrap_url}/v1/cache/{route_of(origin.peer.identity.peer_id)}/{'0' * 32}/{piece}"
            async with session.get(url) as response:
                return response.status

        unknown = asyncio.gather(*(status_of(piece) for piece in range(6)))
        await until(lambda: len(site.relay.cache._tickets) >= 3)
        await origin.download()
        assert len(held_pieces(site)) == 3
        assert sorted(await unknown) == [404] * 3 + [429] * 3

    run_with_relay(scenario)


async def private_origin(site, tmp_path):
    private = Site(tmp_path / "server")
    origin = HttpServer(private.port, private.access.own.identity, private.store, access=private.access)
    await origin.start(NEAR, 0)
    site.stack.push_async_callback(origin.stop)
    await origin.register(site.address)
    return private, origin


@pytest.mark.parametrize(
    ("change", "is_withdrawn"),
    [
        ({"revoked_peers": ("ab" * 32,)}, True),
        ({"revoked_invites": ("ab" * 32,)}, True),
        ({"generation": 1}, True),
        ({"retiring": ("ab" * 32,)}, False),
    ],
)
def test_a_name_from_before_a_revocation_makes_the_server_send_nothing(tmp_path, monkeypatch, change, is_withdrawn):
    monkeypatch.setattr(cache, "ACCEPT_S", 0.5)

    async def scenario(site):
        private, origin = await private_origin(site, tmp_path)
        ref = private.store.put(b"the base model")
        old = origin._offer(ref, private.store)
        private.publish(**change)
        assert (origin._offer(ref, private.store).key != old.key) == is_withdrawn
        url = f"{site.address.bootstrap_url}/v1/cache/{route_of(private.access.own.identity.peer_id)}/{old.name}/0"
        async with (await site.session()).get(url) as response:
            await response.read()
        assert (response.status, origin.counters.blob_out > 0) == ((404, False) if is_withdrawn else (200, True))

    run_with_relay(scenario)


def test_a_download_returns_to_the_cache_after_its_name_is_withdrawn(tmp_path, monkeypatch):
    monkeypatch.setattr(cache, "ACCEPT_S", 0.5)

    async def scenario(site):
        origin = await Origin.start(site, tmp_path)
        own = origin.peer.server._supplier

        def offer_once(ref, store):
            del own.offer
            key = own.offer(ref, store)
            own.withdraw_offers()
            return key

        own.offer = offer_once
        await origin.download()
        assert len(held_pieces(site)) == 3 and origin.copies_sent == 1

    run_with_relay(scenario)


def test_a_revoked_member_gets_no_key_and_its_old_one_opens_nothing_new(tmp_path):
    async def scenario(site):
        private, origin = await private_origin(site, tmp_path)
        identity = private.access.own.identity
        session = await site.stack.enter_async_context(make_session(dial_from=FAR))
        member = private.guest("learner")
        sign_requests(session, member)

        async def key_of(ref):
            async with session.get(f"{site.url_of(identity)}/v1/keys/{ref.digest}") as response:
                return CacheKey.from_bytes((await response.read())[:48])

        old = await key_of(private.store.put(b"the old update"))
        private.publish(revoked_peers=(member.identity.peer_id,))
        ref = private.store.put(b"the new update")
        with pytest.raises(TransferError, match="revoked"):
            await key_of(ref)
        new = origin._offer(ref, private.store)
        url = f"{site.address.bootstrap_url}/v1/cache/{route_of(identity.peer_id)}/{new.name}/0"
        async with session.get(url) as response:
            seen = await response.read()
        assert new.decrypt(0, seen) == b"the new update"
        with pytest.raises(Exception, match="wrong piece"):
            replace(new, key=old.key).decrypt(0, seen)

    run_with_relay(scenario)
