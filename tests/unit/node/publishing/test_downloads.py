"""Peers download through a folder behind a web server, and from the run's server when that fails them."""

import asyncio
import gc
import tempfile
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from aiohttp import web

from geo_diloco.errors import TransferError
from geo_diloco.node.publishing import blobs as blobs_module
from geo_diloco.node.publishing.blobs import PublishedBlobs
from geo_diloco.node.publishing.location import PublicLocation
from geo_diloco.node.startup.assets import Downloader
from geo_diloco.runtime.net import web as web_module
from geo_diloco.runtime.net.client import read_small
from geo_diloco.runtime.net.web import WebClient
from geo_diloco.runtime.storage.pieces import PART_BYTES, PIECE_BYTES
from geo_diloco.runtime.storage.store import BlobStore, piece_digests
from geo_diloco.runtime.transfer import published
from geo_diloco.runtime.transfer.context import make_transfer_context
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.throttle import Shaper
from tests.support.runtime.samples import bytes_of, served

LARGE = bytes_of(PART_BYTES + PIECE_BYTES + 1000, 1)
SMALL = bytes_of(3000, 2)


class Run:
    def __init__(self, root, server, url, is_private, bytes_max, is_bucket):
        self.folder = root / "www"
        self.server = server
        self.uploaded = 0
        self.failures = []
        self.problems = []
        self.kind = "weights"
        self.handle = None
        self.requests = []
        self._root = root
        self.blobs = PublishedBlobs(
            PublicLocation(f"s3://bucket?endpoint_override={url}&region=us-east-1" if is_bucket else str(self.folder)),
            f"{url}/bucket" if is_bucket else url,
            state_bytes_max=bytes_max,
            is_private=is_private,
            up=Shaper(),
            on_uploaded=self._count,
            on_failure=self.failures.append,
        )

    def _count(self, size):
        self.uploaded += size

    async def offer(self, ref, store, *, again):
        return await self.blobs.offer(ref, store, self.kind, again=again)

    @property
    def sent_directly(self):
        return self.server.server.counters.blob_out

    def files(self):
        return sorted(self.folder.glob("*/*"))

    async def download(self, *contents, prepare=lambda store, ref: None, **limits):
        """Be a new peer that downloads these blobs, and return the bytes that it has received."""
        store = BlobStore(Path(tempfile.mkdtemp(dir=self._root)))
        transfers = make_transfer_context(**limits)
        transfers.published.on_change = self.problems.append
        url = self.server.url
        try:
            await read_small(transfers.session, f"{url}/v1/layout")
            for content in contents:
                ref = self.server.store.put(content)
                prepare(store, ref)
                await fetch_blob(transfers, [Source(url, has_all=True)], ref, store, publisher=url)
                assert store.get(ref) == content
        finally:
            await transfers.close()
        return transfers.counters.blob_in


@asynccontextmanager
async def published_run(root, *, is_private=False, bytes_max=1 << 30, is_bucket=False):
    async def serve(request):
        run.requests.append(request)
        path = run.folder / request.match_info["path"]
        return await run.handle(request, path) if run.handle else web.FileResponse(path)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", serve)
    runner = web.AppRunner(app, shutdown_timeout=0.01)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    try:
        async with served(BlobStore(root / "server")) as server, asyncio.timeout(120):
            run = Run(root, server, f"http://127.0.0.1:{runner.addresses[0][1]}", is_private, bytes_max, is_bucket)
            if not is_bucket:
                await run.blobs.load()
            server.server.is_published = True
            server.server.use_publisher(run)
            yield run
    finally:
        await runner.cleanup()


def scenario(**options):
    def decorate(talk):
        async def run(root):
            async with published_run(root, **options) as it:
                await talk(it)

        def test(tmp_path):
            asyncio.run(run(tmp_path))

        return test

    return decorate


@scenario()
async def test_each_blob_is_uploaded_once_for_any_number_of_peers(run):
    received = await asyncio.gather(*(run.download(LARGE, SMALL) for _ in range(3)))
    assert received == [len(LARGE) + len(SMALL)] * 3
    assert (run.uploaded, run.sent_directly) == (len(LARGE) + len(SMALL), 0)
    digest = run.server.store.put(SMALL).digest
    assert (run.folder / "state" / f"{digest}.0.bin").read_bytes() == SMALL
    assert not any("Authorization" in each.headers for each in run.requests)


def test_a_bucket_that_fails_one_request_in_twenty_sends_nobody_to_the_server(tmp_path, monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    objects, failed = {}, []

    async def talk():
        async def bucket(request, path):
            body = await request.read()
            if len(run.requests) % 20 == 0:
                failed.append(request.method)
                return web.Response(status=(500, 503, 429)[len(failed) % 3])
            if request.method == "PUT":
                assert "X-Amz-Trailer" not in request.headers and "X-Amz-Checksum-Crc32" not in request.headers  # GCS
                objects[path] = body
            return web.Response(body=objects[path] if request.method == "GET" else b"")

        async with published_run(tmp_path, is_bucket=True) as run:
            run.handle = bucket
            contents = [bytes_of(100, seed) for seed in range(35)]
            await run.download(*contents)
            await run.download(*contents)
            assert (run.sent_directly, run.failures, any(run.problems)) == (0, [], False)
            run.blobs = None
            gc.collect()
            assert not any("__aexit__" in each.get_coro().__name__ for each in asyncio.all_tasks()), "not on this loop"

    asyncio.run(talk())
    assert {"PUT", "GET"} <= set(failed) and len(failed) >= 5


@scenario()
async def test_a_newcomer_finds_the_publisher_behind_a_standby(run):
    ref = run.server.store.put(SMALL)
    store = BlobStore(run.folder.with_name("newcomer"))
    transfers = make_transfer_context()
    async with served(BlobStore(run.folder.with_name("standby"))) as standby:
        standby.store.put(SMALL)

        async def find_mirrors():
            return [standby.url, run.server.url]

        try:
            await read_small(transfers.session, f"{run.server.url}/v1/layout")
            await Downloader(transfers, Mock(), standby.url, find_mirrors).fetch(ref, store, "the run's files")
        finally:
            await transfers.close()
    assert store.get(ref) == SMALL
    assert (len(run.requests), run.sent_directly, standby.server.counters.blob_out) == (1, 0, 0)


@scenario(is_private=True)
async def test_a_private_run_publishes_neither_content_nor_digests(run):
    await run.download(LARGE, SMALL)
    assert run.sent_directly == 0
    stored = b"".join(path.name.encode() + path.read_bytes() for path in run.files())
    assert len(stored) > len(LARGE)
    for content in (LARGE, SMALL):
        assert content[:16] not in stored and content[-16:] not in stored
        assert run.server.store.put(content).digest[:12].encode() not in stored


@pytest.mark.parametrize("is_private", [False, True])
@pytest.mark.parametrize("damage", [lambda data: data[:-1] + b"!", lambda data: data[:100], lambda data: None])
def test_a_damaged_file_is_uploaded_again(tmp_path, damage, is_private):
    async def talk():
        async with published_run(tmp_path, is_private=is_private) as run:
            await run.download(SMALL)
            (path,) = run.files()
            intact = path.read_bytes()
            damaged = damage(intact)

            async def cache_that_ignores_queries(request, wanted):
                if wanted != path:
                    return web.FileResponse(wanted)
                return web.Response(status=200 if damaged else 404, body=damaged)

            run.handle = cache_that_ignores_queries
            await run.download(SMALL)
            await run.download(SMALL)
            await run.blobs.prune()
            assert [each.read_bytes() for each in run.files()] == [intact]
            assert (run.uploaded, run.sent_directly) == (2 * len(intact), 0)

    asyncio.run(talk())


@pytest.mark.parametrize("status", [200, 403, 404, 502])
def test_a_location_that_stays_wrong_is_avoided(tmp_path, monkeypatch, status):
    monkeypatch.setattr(web_module, "RETRY_WAITS_S", (0, 0))

    async def answer(request, path):
        return web.Response(status=status, body=bytes(len(SMALL)))

    async def talk():
        async with published_run(tmp_path) as run:
            run.handle = answer
            for _ in range(3):
                await run.download(SMALL, SMALL[1:])
            assert run.sent_directly == 3 * (2 * len(SMALL) - 1)
            assert run.uploaded <= 2 * len(SMALL)  # one repair, and nothing of the second blob
            assert len(run.problems) == 3 and all(run.problems)

    asyncio.run(talk())


async def trickle(request, path):
    response = web.StreamResponse()
    await response.prepare(request)
    for byte in path.read_bytes():
        await response.write(bytes([byte]))
        await asyncio.sleep(0.05)
    return response


def test_a_slow_location_is_given_up_for_a_faster_server(tmp_path, monkeypatch):
    monkeypatch.setattr(published, "WINDOW_S", 0.5)

    async def talk():
        async with published_run(tmp_path) as run:
            run.handle = trickle
            await run.download(LARGE)
            assert run.sent_directly >= len(LARGE)
            assert "the server is much faster" in run.problems[0]

    asyncio.run(talk())


def test_a_location_is_kept_if_the_server_is_no_faster(tmp_path, monkeypatch):
    monkeypatch.setattr(published, "WINDOW_S", 0.05)
    comparisons = []

    async def server_rate(self, *, enough):
        comparisons.append(enough)
        return 0.0

    monkeypatch.setattr(published._PublishedDownload, "_server_rate", server_rate)

    async def talk():
        async with published_run(tmp_path) as run:
            run.handle = trickle
            await run.download(SMALL[:6], SMALL[:7])
            assert (run.sent_directly, len(comparisons)) == (0, 1)

    asyncio.run(talk())


@pytest.mark.parametrize("honours_ranges", [True, False])
def test_an_interrupted_download_continues(tmp_path, honours_ranges):
    def prepare(store, ref):
        store.set_index(ref, b"".join(piece_digests(LARGE)))
        for i in range(3):
            store.append_piece(ref, i, 0, LARGE[i * PIECE_BYTES : (i + 1) * PIECE_BYTES])
        store.append_piece(ref, 3, 0, b"wrong bytes of another source")

    async def whole(request, path):
        return web.Response(body=path.read_bytes())

    async def talk():
        async with published_run(tmp_path) as run:
            run.handle = None if honours_ranges else whole
            assert await run.download(LARGE, prepare=prepare) == len(LARGE) - 3 * PIECE_BYTES * honours_ranges
            assert (run.uploaded, run.sent_directly) == (len(LARGE), 0)

    asyncio.run(talk())


@scenario(bytes_max=3 * len(SMALL))
async def test_the_least_wanted_weights_go_and_the_files_stay(run):
    run.kind = "file"
    await run.download(LARGE)
    run.kind = "update"
    contents = [bytes_of(len(SMALL), seed) for seed in range(5)]
    await run.download(*contents)
    await run.download(contents[0])
    await run.blobs.prune()
    assert {path.read_bytes() for path in run.folder.glob("state/*")} == {contents[0], *contents[-2:]}
    assert run.blobs.num_bytes == sum(path.stat().st_size for path in run.files()) == len(LARGE) + 3 * len(SMALL)


@pytest.mark.parametrize("becomes_private", [False, True])
def test_the_next_syncer_takes_the_files_over_unless_the_run_is_now_private(tmp_path, becomes_private):
    async def talk():
        async with published_run(tmp_path) as run:
            await run.download(LARGE, SMALL)
        run.files()[-1].unlink()
        lacking = len(LARGE) + len(SMALL) - sum(path.stat().st_size for path in run.files())
        async with published_run(tmp_path, is_private=becomes_private) as run:
            await run.blobs.prune()
            if becomes_private:
                assert not run.files()
                return
            await run.download(LARGE, SMALL)
            assert run.uploaded == (len(SMALL) if lacking == len(SMALL) else len(LARGE))

    asyncio.run(talk())


def test_a_write_that_hangs_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(blobs_module, "WRITE_S", 0.0)
    monkeypatch.setattr(blobs_module, "HOLD_S", 0.2)
    monkeypatch.setattr(blobs_module, "off_loop", lambda function: asyncio.sleep(3600))

    async def talk():
        failures = []
        store = BlobStore(tmp_path / "server")
        settings = {"state_bytes_max": 1, "is_private": False, "up": Shaper(), "on_uploaded": print}
        blobs = PublishedBlobs(PublicLocation(str(tmp_path)), "http://x", on_failure=failures.append, **settings)
        while not failures:
            assert await blobs.offer(store.put(SMALL), store, "update", again=False) is None
        assert "to accept a file" in str(failures[0])
        await blobs.close()

    asyncio.run(talk())


@scenario()
async def test_a_distant_run_cannot_send_its_peers_to_a_private_address(run):
    await run.download(SMALL)
    url = str(run.requests.pop().url)
    for allows_private in (False, True):
        client = WebClient(allows_private=allows_private)
        try:
            assert await client.read(url, len(SMALL), is_nearby=False) == SMALL
            assert allows_private
        except TransferError as error:
            assert "--allow-private-urls" in str(error)
            assert not (allows_private or run.requests)
        await client.close()
