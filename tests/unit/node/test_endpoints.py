"""Who may upload what to a listening node, and that no request disturbs another transfer or the node."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import Counters, EventLog
from geo_diloco.manifest import BootId, CodecSpec, RunManifest
from geo_diloco.node.endpoints import Endpoints
from geo_diloco.node.handlers import links as links_module
from geo_diloco.node.handlers.links import Links, Sealer
from geo_diloco.node.handlers.syncer import SyncerHandler
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.ballots import Need
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import AcceptBlob, ForgetBlob, Send
from geo_diloco.protocol.events import BlobArrived
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import fetch_entries, fetch_manifest, make_session
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.storage.disk import DiskQuota
from geo_diloco.runtime.storage.pieces import UNVERIFIED_HEADER
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore, blob_ref, piece_digests
from geo_diloco.runtime.transfer.context import BandwidthLimits, TransferContext
from geo_diloco.runtime.transfer.upload import upload_blob
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed
from geo_diloco.runtime.wire.urls import url_from_host
from tests.support.node.contexts import node_context

pytestmark = pytest.mark.usefixtures("virtual_time")

MANIFEST = RunManifest(
    admission="open", founder=Identity.generate().peer_id, token_key=Identity.generate().peer_id, tls=True
)
N = 3_000_000
LAYOUT = Layout((TensorSpec("w", (N,), "float32", 0, 0, N, False),))
SMALL, LARGE = b"a small blob", b"\1" * (PIECE_BYTES + 100)


class Site:
    """The upload path of an open run's standby, with a core that only records events."""

    deadline = None
    publisher = None
    serves = True
    rules = MANIFEST.rules()
    ledger = Ledger()
    codecs_up = (CodecSpec(name="int4"),)

    def __init__(self, folder):
        self.heard, self.awaited, self.stack = [], {}, AsyncExitStack()
        self.ctx = ctx = node_context("syncer", folder / "node", MANIFEST, LAYOUT, host="127.0.0.1")
        self.store, self.source = ctx.store, BlobStore(folder / "source")
        self.is_audited = lambda blob: False
        self.core, self.driver = self, Driver(self, log=EventLog())
        sealer = Sealer(ctx.identity, run=ctx.run, boot=BootId("0" * 16))
        self.links = Links(self.driver, sealer, connect=None, url_of=None, take_entry=None, heard=None, log=ctx.log)
        self.follower = SimpleNamespace(accepts=self.awaited.get, blob_arrived=lambda ref: None)
        self.transfers = SimpleNamespace(bandwidth=BandwidthLimits())
        self.syncer = SyncerHandler(ctx, self.driver, self.links, Counters(), lambda entry: None, None)

    def handle(self, event, now):
        self.heard.append(event)
        return []

    def do(self, effect):
        {**self.links.interpreters(), **self.syncer.interpreters()}[type(effect)](effect)

    def send_need(self, peer):
        link = SimpleNamespace(peer=peer, is_closing=False, rights=Rights(peer=peer, role="learner"))
        link.send_sealed = lambda seal: None
        self.links._add(link, seeking=False)
        self.do(Send(peer, "", 1, Need(points=())))

    async def client(self, *, signs=True):
        session, identity = await self.stack.enter_async_context(make_session()), Identity.generate()
        if signs:
            sign_requests(session, Principal(self.ctx.run, identity))
        await fetch_manifest(session, self.url, self.ctx.run)

        async def put(ref, data, at=0):
            size = min(ref.size, PIECE_BYTES)
            headers = {"Content-Range": f"bytes {at}-{at + len(data) - 1}/{size}"}
            async with session.put(f"{self.url}/v1/blobs/{ref.digest}/0", data=data, headers=headers) as response:
                return response.status

        async def upload(data):
            await upload_blob(TransferContext(session), self.url, self.source.put(data), self.source)

        return SimpleNamespace(peer=identity.peer_id, session=session, put=put, upload=upload)

    async def settle(self):
        await asyncio.gather(*self.driver._jobs)


@pytest.fixture
def serve(tmp_path):
    async def main(scenario):
        site = Site(tmp_path)
        site.endpoints = endpoints = Endpoints(site.ctx, site.transfers, None)
        site.url = url_from_host("127.0.0.1", await endpoints.listen(0))
        endpoints.begin(site, "north")
        async with site.stack:
            site.stack.push_async_callback(site.ctx.close)
            site.stack.push_async_callback(endpoints.stop)
            await scenario(site)

    return lambda scenario: asyncio.run(main(scenario))


@pytest.mark.slow
def test_an_update_is_taken_only_from_a_peer_that_was_recently_asked(serve, monkeypatch):
    async def scenario(site):
        ref = site.awaited[blob_ref(LARGE).digest] = blob_ref(LARGE)
        learner, anonymous = await site.client(), await site.client(signs=False)
        site.do(AcceptBlob(learner.peer, ref))  # announcing it as a contribution does not help
        assert [await each.put(ref, b"\1") for each in (learner, anonymous)] == [404, 404]
        site.send_need(learner.peer)
        assert await anonymous.put(ref, b"\1") == 404
        with monkeypatch.context() as patch:
            patch.setattr(links_module, "ASKED_MS", 0)
            assert await learner.put(ref, b"\1") == 404
        await learner.upload(LARGE)
        assert site.store.get(ref) == LARGE

    serve(scenario)


def test_pushed_bytes_do_not_touch_a_download(serve):
    async def scenario(site):
        ref = site.awaited[blob_ref(SMALL).digest] = blob_ref(SMALL)
        asked = await site.client()
        site.send_need(asked.peer)
        site.store.append_piece(ref, 0, 0, SMALL[:5])
        assert await asked.put(ref, b"?") == 200
        assert await asked.put(ref, b"?" * len(SMALL)) == 422
        assert await asked.put(ref, b"?", at=7) == 200
        assert site.store.status(ref).unverified == ((0, 5),)
        assert site.store.append_piece(ref, 0, 5, SMALL[5:]) and site.store.get(ref) == SMALL
        assert not site.store._budget._open

    serve(scenario)


def test_an_uploader_cannot_spoil_anothers_contribution(serve):
    async def scenario(site):
        ref = blob_ref(SMALL)
        honest, other, anonymous = await site.client(), await site.client(), await site.client(signs=False)
        site.do(AcceptBlob(honest.peer, ref))
        assert await honest.put(ref, SMALL[:5]) == 200
        assert await other.put(ref, b"?") == 404
        site.do(AcceptBlob(other.peer, ref))
        assert [await each.put(ref, b"?" * 7) for each in (other, anonymous)] == [200, 200]
        async with honest.session.head(f"{site.url}/v1/blobs/{ref.digest}") as response:
            assert response.headers[UNVERIFIED_HEADER] == "0-4"
        assert await honest.put(ref, SMALL[5:], at=5) == 200
        assert await (await site.client()).put(ref, b"?") == 200  # complete, so nothing happens
        assert site.store.get(ref) == SMALL and site.heard == [BlobArrived(ref)]

    serve(scenario)


def test_a_false_size_for_anothers_digest_neither_blocks_nor_deletes_it(serve):
    async def scenario(site):
        ref = blob_ref(LARGE)
        false = BlobRef(ref.digest, 10)
        honest, other = await site.client(), await site.client()
        site.do(AcceptBlob(honest.peer, ref))
        site.store.set_index(ref, b"".join(piece_digests(LARGE)))
        assert await honest.put(ref, LARGE[:5]) == 200
        site.do(AcceptBlob(other.peer, false))
        assert await other.put(false, b"?") == 200
        site.do(ForgetBlob(false))
        await site.settle()
        assert list(site.store._partials) == [ref]
        assert await honest.put(ref, LARGE[5:PIECE_BYTES], at=5) == 200
        assert site.store.status(ref).held == {0}
        await honest.upload(LARGE)
        site.do(AcceptBlob(other.peer, false))
        site.do(ForgetBlob(false))
        await site.settle()
        assert site.store.get(ref) == LARGE

    serve(scenario)


def test_an_upload_that_outlives_its_announcement_leaves_nothing(serve):
    async def scenario(site):
        ref, client, begun = blob_ref(SMALL), await site.client(), asyncio.Event()
        site.transfers.bandwidth.registry.moved = lambda *progress: begun.set()
        site.do(AcceptBlob(client.peer, ref))

        async def body():
            yield SMALL[:1]
            await begun.wait()
            site.do(ForgetBlob(ref))
            await site.settle()
            yield SMALL[1:]

        url, length = f"{site.url}/v1/blobs/{ref.digest}/0", {"Content-Length": str(len(SMALL))}
        async with client.session.put(url, data=body(), headers=length) as response:
            assert response.status == 404
        assert not site.store.has(ref) and not site.store._partials

    serve(scenario)


def test_the_chain_route_reads_little_more_than_it_returns(serve):
    async def scenario(site):
        read, entry = [], Signed("x" * 400_000, "a" * 64, "b" * 128)
        site.election = SimpleNamespace(digest_at=str)
        site.ctx.chain.signed = lambda digest: read.append(digest) or entry
        assert await fetch_entries((await site.client()).session, site.url, 0, limit=256) == [entry] * 2
        assert read == ["0", "1", "2"]

    serve(scenario)


def test_a_contribution_is_no_larger_than_the_agreed_codecs_allow(serve):
    async def scenario(site):
        client, ref = await site.client(), BlobRef("a" * 64, N)  # 8 bits per element
        site.do(AcceptBlob(client.peer, ref))
        assert await client.put(ref, b"?") == 404
        site.codecs_up += (CodecSpec(name="int8"),)
        site.do(AcceptBlob(client.peer, ref))
        assert await client.put(ref, b"?") == 409  # admitted, and its index must come first

    serve(scenario)


def test_contributions_leave_room_for_a_snapshot_and_status_says_so(serve):
    async def scenario(site):
        client, blobs = await site.client(), [bytes([i]) * 1000 for i in range(5)]
        site.store.quota = DiskQuota(8 * N + 3000, lambda: 0)
        for data in blobs:
            site.do(AcceptBlob(client.peer, blob_ref(data)))
        assert [await client.put(blob_ref(data), data) for data in blobs] == [200, 200, 507, 507, 507]
        assert site.store.why_full(8 * N) == "" == site.endpoints._why_full(idle_s=1)
        assert "24.0 MB for the next snapshot; free some space" in site.endpoints._why_full(idle_s=60)
        site.store.quota = None
        assert [await client.put(blob_ref(data), data) for data in blobs] == [200] * 5

    serve(scenario)
