from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import cast

import pytest

from geo_diloco.bench.harness.relay import Flow, Flows, Relay
from geo_diloco.errors import TransferError
from geo_diloco.manifest import Digest
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import Deadline, Response, TransferRefused, translate_http_errors
from geo_diloco.runtime.server import blobs
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.runtime.storage.pieces import (
    INDEX_WANTED_HEADER,
    INLINE_INDEX_HEADER,
    INLINE_INDEX_PIECES_MAX,
    digest_from_index,
    header_from_index,
    index_from_header,
)
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStatus, BlobStore, blob_ref, piece_digests
from geo_diloco.runtime.transfer import base, fetch, scheduler, upload
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.fetch import Source, SourcesExhaustedError, fetch_blob
from geo_diloco.runtime.transfer.routes import Route
from geo_diloco.runtime.transfer.spans import MissingRanges
from geo_diloco.runtime.transfer.upload import upload_blob
from tests.support.runtime.samples import Served, bytes_of
from tests.support.runtime.servers import with_server

pytestmark = pytest.mark.usefixtures("virtual_time")

BIG = bytes_of(5 * PIECE_BYTES + 1000)
BIG_REF = blob_ref(BIG)
BIG_INDEX = b"".join(piece_digests(BIG))
SMALL = b"a small blob"
SMALL_REF = blob_ref(SMALL)


@pytest.fixture(autouse=True)
def _retry_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "BACKOFF_S", 0.001)


@pytest.fixture
def mine(tmp_path: Path) -> BlobStore:
    return BlobStore(tmp_path / "mine")


@asynccontextmanager
async def relay(it: Served, rest: list[int]) -> AsyncIterator[str]:
    """Yield a relay to the server. Each connection takes a byte budget from `rest`, if any is left, and is cut after
    it.
    """

    async def budgeted(_: asyncio.StreamWriter) -> Flows:
        left = rest.pop(0) if rest else 1 << 40

        class Budgeted(Flow):
            async def read(self, source: asyncio.StreamReader) -> bytes:
                nonlocal left
                if left <= 0:
                    raise ConnectionResetError
                data = await source.read(min(left, 65536))
                left -= len(data)
                return data

        return Budgeted(), Budgeted()

    async with Relay(int(it.url.rsplit(":", 1)[1]), budgeted).running() as port:
        yield f"https://peer@127.0.0.1:{port}"
        await it.session.close()


@contextmanager
def refused(match: str) -> Iterator[None]:
    """Expect a download to fail because every source refuses permanently."""
    with pytest.raises(SourcesExhaustedError, match=match) as caught:
        yield
    assert caught.value.is_final


@pytest.mark.parametrize("size", [0, 1, PIECE_BYTES - 1, PIECE_BYTES, PIECE_BYTES + 1, 5 * PIECE_BYTES + 1000])
def test_a_blob_round_trips_through_upload_and_download(tmp_path: Path, mine: BlobStore, size: int) -> None:
    data = bytes_of(size)
    ref = mine.put(data)
    other = BlobStore(tmp_path / "other")

    async def talk(it: Served) -> None:
        it.port.announce(ref)
        assert await upload_blob(it.transfers, it.url, ref, mine) > 0 or size == 0
        assert set(it.port.arrived) == {ref}
        assert it.store.get(ref) == data
        assert await fetch_blob(it.transfers, [Source(it.url)], ref, other) > 0 or size == 0
        assert other.get(ref) == data

    counters = with_server(tmp_path / "theirs", talk).transfers.counters
    index = 32 * len(piece_digests(data)) if size > PIECE_BYTES else 0
    assert (counters.blob_out, counters.blob_in) == (size + index, size)


def test_a_small_upload_takes_one_request(tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        it.port.announce(SMALL_REF)
        asked: list[str] = []

        async def take_turn() -> None:
            asked.append(SMALL_REF.digest)

        monkeypatch.setattr(it.server._turns, "take", take_turn)
        await upload_blob(it.transfers, it.url, SMALL_REF, mine)
        assert asked == [SMALL_REF.digest]

    with_server(tmp_path / "theirs", talk)


def test_a_large_upload_learns_the_remote_status_from_the_index_request(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def head(transfer: object, url: str) -> BlobStatus:
        raise AssertionError("an extra query costs a round trip")

    monkeypatch.setattr(base.Transfer, "remote_status", head)
    half = BlobStore(tmp_path / "theirs")
    half.set_index(BIG_REF, BIG_INDEX)
    half.append_piece(BIG_REF, 1, 0, BIG[PIECE_BYTES : 2 * PIECE_BYTES])
    mine.put(BIG)

    async def talk(it: Served) -> None:
        it.port.announce(BIG_REF)
        await upload_blob(it.transfers, it.url, BIG_REF, mine)
        assert it.store.get(BIG_REF) == BIG

    assert with_server(tmp_path / "theirs", talk).server.counters.blob_in == len(BIG) - PIECE_BYTES + len(BIG_INDEX)


@pytest.mark.parametrize("data", [SMALL, BIG[: PIECE_BYTES + 1000]])
def test_a_new_small_blob_needs_no_query_and_on_sent_precedes_the_response(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch, data: bytes
) -> None:
    async def ask(*_: object) -> BlobStatus:
        raise AssertionError("an extra query costs a round trip")

    monkeypatch.setattr(base.Transfer, "remote_status", ask)
    monkeypatch.setattr(upload._UploadChannel, "_put_index", ask)
    ref = mine.put(data)

    async def talk(it: Served) -> None:
        it.port.announce(ref)
        sent, may_respond, check = asyncio.Event(), asyncio.Event(), base.check
        times: list[bool] = []

        async def late(response: Response) -> None:
            await may_respond.wait()
            await check(response)

        def on_sent() -> None:
            times.append(may_respond.is_set())
            sent.set()

        monkeypatch.setattr(upload, "check", late)
        uploading = asyncio.ensure_future(upload_blob(it.transfers, it.url, ref, mine, there="none", on_sent=on_sent))
        is_sent = asyncio.ensure_future(sent.wait())
        await asyncio.wait({is_sent, uploading}, timeout=30, return_when=asyncio.FIRST_COMPLETED)
        assert is_sent.done() and not uploading.done()
        may_respond.set()
        await uploading
        assert it.store.get(ref) == data and times == [False]

    with_server(tmp_path / "theirs", talk)


def test_the_index_is_uploaded_separately_if_the_receiver_ignores_the_header(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine.put(BIG)
    monkeypatch.setattr(upload, "INLINE_INDEX_HEADER", "X-Unheard-Of")

    async def talk(it: Served) -> None:
        it.port.announce(BIG_REF)
        await upload_blob(it.transfers, it.url, BIG_REF, mine, there="none")
        assert it.store.get(BIG_REF) == BIG

    with_server(tmp_path / "theirs", talk)


def test_a_source_with_the_whole_blob_is_not_queried_first(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask(channel: object) -> None:
        raise AssertionError("an extra query costs a round trip")

    monkeypatch.setattr(fetch._DownloadChannel, "_get_index", ask)
    BlobStore(tmp_path / "theirs").put(BIG)

    async def talk(it: Served) -> None:
        await fetch_blob(it.transfers, [Source(it.url, has_all=True)], BIG_REF, mine)
        assert mine.get(BIG_REF) == BIG
        assert it.transfers.routes.to(it.url).round_trip_s > 0, "the next bytes are to be asked for in time"

    with_server(tmp_path / "theirs", talk)


def test_the_index_is_fetched_separately_if_the_source_ignores_the_header(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    BlobStore(tmp_path / "theirs").put(BIG)
    monkeypatch.setattr(fetch, "INDEX_WANTED_HEADER", "X-Unheard-Of")

    async def talk(it: Served) -> None:
        await fetch_blob(it.transfers, [Source(it.url, has_all=True)], BIG_REF, mine)
        assert mine.get(BIG_REF) == BIG

    with_server(tmp_path / "theirs", talk)


@pytest.mark.parametrize(
    "header", ["no base64!", b64encode(BIG_INDEX[::-1]).decode(), b64encode(BIG_INDEX[32:]).decode()]
)
def test_a_wrong_inline_index_is_refused_before_any_bytes_are_stored(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch, header: str
) -> None:
    BlobStore(tmp_path / "theirs").put(BIG)
    monkeypatch.setattr(blobs, "header_from_index", lambda index: header)

    async def talk(it: Served) -> None:
        with refused("digests|index"):
            await fetch_blob(it.transfers, [Source(it.url, has_all=True)], BIG_REF, mine)
        status = mine.status(BIG_REF)
        assert not status.has_index and status.lacking(BIG_REF.size) == [(0, BIG_REF.size)]

    with_server(tmp_path / "theirs", talk)


def test_the_longest_inline_index_fits_into_a_header_in_both_directions(tmp_path: Path, mine: BlobStore) -> None:
    piece = bytes_of(PIECE_BYTES)
    index = piece_digests(piece)[0] + bytes_of(32 * (INLINE_INDEX_PIECES_MAX - 1))
    ref = BlobRef(
        digest_from_index(INLINE_INDEX_PIECES_MAX * PIECE_BYTES, index), INLINE_INDEX_PIECES_MAX * PIECE_BYTES
    )

    async def talk(it: Served) -> None:
        it.port.announce(ref)
        url = f"{it.url}/v1/blobs/{ref.digest}/0"
        brought = {INLINE_INDEX_HEADER: header_from_index(index)}
        async with it.session.put(url, data=piece, headers=brought) as response:
            assert response.status == 200 and it.store.index(ref) == index
        async with it.session.get(url, headers={INDEX_WANTED_HEADER: "1"}) as response:
            assert index_from_header(response.headers[INLINE_INDEX_HEADER]) == index
        async with it.session.get(url) as response:
            assert INLINE_INDEX_HEADER not in response.headers, "it is long"

    with_server(tmp_path / "theirs", talk)


def test_consecutive_uploads_report_the_links_throughput(monkeypatch: pytest.MonkeyPatch) -> None:
    """The link carries 1000 bytes per second, with a round trip of 1 s."""
    now = 0.0
    monkeypatch.setattr(base, "monotonic", lambda: now)
    route = Route(round_trip_s=1.0)

    def over(began_at: float, sent_at: float, over_at: float, num_moved: int = 10_000) -> int:
        nonlocal now
        now = over_at
        transfers, nothing = cast("TransferContext", None), MissingRanges(0, [])
        transfer = base.Transfer(transfers, SMALL_REF, cast("BlobStore", None), 1.0, nothing, num_moved=num_moved)
        transfer.began_at, transfer.sent_at = began_at, sent_at
        return transfer.upload_bytes_per_s(route)

    assert over(0.0, 9.0, 11.0) == 1000
    assert over(9.0, 19.0, 21.0) == 1000
    assert over(19.0, 29.0, 29.5) == 1000, "only the previous response was late"
    assert over(100.0, 109.0, 111.0) == 1000, "after a pause"
    assert over(110.5, 110.5, 111.6, num_moved=100) == 1000, "shorter than the round trip that it overlaps"


def test_only_the_index_of_a_complete_blob_is_sent_again(tmp_path: Path, mine: BlobStore) -> None:
    mine.put(BIG)

    async def talk(it: Served) -> None:
        it.store.put(BIG)
        it.port.announce(BIG_REF)
        await upload_blob(it.transfers, it.url, BIG_REF, mine)
        await it.server.stop()
        await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)

    assert with_server(tmp_path / "theirs", talk).server.counters.blob_in == len(BIG_INDEX)


# ---- interruption and resumption


def test_an_upload_resumes_where_the_connection_broke(tmp_path: Path, mine: BlobStore) -> None:
    mine.put(BIG)

    async def talk(it: Served) -> None:
        it.port.announce(BIG_REF)
        async with relay(it, [500_000, 700_000, 1_300_000, 200_000, 900_000, 100_000, 1_500_000]) as url:
            await upload_blob(it.transfers, url, BIG_REF, mine)
        assert it.store.get(BIG_REF) == BIG

    it = with_server(tmp_path / "theirs", talk)
    assert it.server.counters.blob_in < len(BIG) + PIECE_BYTES


def test_a_fetch_resumes_where_the_connection_broke(tmp_path: Path, mine: BlobStore) -> None:
    async def talk(it: Served) -> None:
        it.store.put(BIG)
        async with relay(it, [500_000, 700_000, 1_300_000, 200_000, 900_000, 100_000, 1_500_000]) as url:
            await fetch_blob(it.transfers, [Source(url)], BIG_REF, mine)
        assert mine.get(BIG_REF) == BIG

    counters = with_server(tmp_path / "theirs", talk).transfers.counters
    assert counters.blob_in < len(BIG) + PIECE_BYTES  # a chunk on its way to the store may be asked for again


def test_an_upload_resumes_from_the_pieces_on_the_receivers_disk(tmp_path: Path, mine: BlobStore) -> None:
    half = BlobStore(tmp_path / "theirs")
    half.set_index(BIG_REF, BIG_INDEX)
    for i in (0, 3):
        half.append_piece(BIG_REF, i, 0, BIG[i * PIECE_BYTES : (i + 1) * PIECE_BYTES])
    mine.put(BIG)

    async def talk(it: Served) -> None:
        it.port.announce(BIG_REF)
        await upload_blob(it.transfers, it.url, BIG_REF, mine)
        assert it.store.get(BIG_REF) == BIG

    assert with_server(tmp_path / "theirs", talk).server.counters.blob_in == len(BIG) - 2 * PIECE_BYTES + len(BIG_INDEX)


def test_an_upload_without_progress_fails_and_can_be_retried(tmp_path: Path, mine: BlobStore) -> None:
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        it.port.announce(SMALL_REF)
        budgets = [10] * 100
        async with relay(it, budgets) as url:
            with pytest.raises(TransferError) as caught:
                await upload_blob(it.transfers, url, SMALL_REF, mine)
            assert not isinstance(caught.value, TransferRefused)
            budgets.clear()
            await upload_blob(it.transfers, url, SMALL_REF, mine)
        assert it.store.get(SMALL_REF) == SMALL

    with_server(tmp_path / "theirs", talk)


def test_a_cancelled_fetch_keeps_what_it_has(tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    async def talk(it: Served) -> None:
        it.store.put(BIG)
        append = mine.append_piece
        appended = 0

        def stop_after(ref: BlobRef, i: int, offset: int, chunk: bytes) -> bool:
            nonlocal appended
            appended += len(chunk)
            if appended > 3 * PIECE_BYTES:
                loop.call_soon_threadsafe(task.cancel)
            return append(ref, i, offset, chunk)

        loop = asyncio.get_running_loop()
        with monkeypatch.context() as patch:
            patch.setattr(mine, "append_piece", stop_after)
            task = asyncio.create_task(fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine))
            with pytest.raises(asyncio.CancelledError):
                await task
        assert not mine.has(BIG_REF)
        before = it.transfers.counters.blob_in
        await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)
        assert mine.get(BIG_REF) == BIG
        assert it.transfers.counters.blob_in - before < len(BIG) - PIECE_BYTES

    with_server(tmp_path / "theirs", talk)


def test_two_fetches_of_one_blob_do_no_harm(tmp_path: Path, mine: BlobStore) -> None:
    async def talk(it: Served) -> None:
        it.store.put(BIG)
        await asyncio.gather(*(fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine) for _ in range(3)))
        assert mine.get(BIG_REF) == BIG

    with_server(tmp_path / "theirs", talk)


# ---- the announcement


def test_an_upload_waits_for_its_announcement(tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch) -> None:
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        asked = 0

        def accepts(digest: Digest, uploader: str | None) -> BlobRef | None:
            nonlocal asked
            asked += 1
            return SMALL_REF if asked > 7 else None

        monkeypatch.setattr(it.port, "accepts", accepts)
        await upload_blob(it.transfers, it.url, SMALL_REF, mine)
        assert it.store.get(SMALL_REF) == SMALL

    with_server(tmp_path / "theirs", talk)


def test_an_upload_just_ahead_of_its_announcement_is_sent_once(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        early = iter([None, None])
        monkeypatch.setattr(it.port, "accepts", lambda digest, uploader: next(early, SMALL_REF))
        await upload_blob(it.transfers, it.url, SMALL_REF, mine)
        assert it.store.get(SMALL_REF) == SMALL and it.transfers.counters.blob_out == len(SMALL)

    with_server(tmp_path / "theirs", talk)


def test_an_upload_whose_announcement_waits_behind_bulk_traffic_is_sent_once(tmp_path: Path, mine: BlobStore) -> None:
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        asyncio.get_running_loop().call_later(0.7, it.port.announce, SMALL_REF)
        await upload_blob(it.transfers, it.url, SMALL_REF, mine, there="none")
        assert it.store.get(SMALL_REF) == SMALL and it.transfers.counters.blob_out == len(SMALL)

    with_server(tmp_path / "theirs", talk)


@pytest.mark.parametrize(("congestion", "wanted"), [("bbr", {1}), ("cubic", {8, 9})])
def test_a_one_piece_blob_takes_fewer_requests_with_bbr(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch, congestion: str, wanted: set[int]
) -> None:
    monkeypatch.setattr("geo_diloco.runtime.transfer.context.congestion_granted", lambda asked: congestion)
    ref = mine.put(data := bytes_of(600_001))

    async def talk(it: Served) -> None:
        await fetch_blob(it.transfers, [Source(it.url)], it.store.put(SMALL), mine)  # learns the server's control
        sent: list[BlobRef] = []
        fetched: list[BlobRef] = []
        mine.on_read, it.store.on_read = sent.append, fetched.append
        it.port.announce(ref)
        await upload_blob(it.transfers, it.url, ref, mine)
        mine.delete(ref)
        await fetch_blob(it.transfers, [Source(it.url)], ref, mine)
        assert mine.get(ref) == data and {len(sent), len(fetched)} <= wanted

    with_server(tmp_path / "theirs", talk)


@pytest.mark.parametrize(("answer_s", "overlaps"), [(1.5, True), (4.0, False)])
def test_uploads_overlap_unless_the_route_is_congested(
    tmp_path: Path, mine: BlobStore, answer_s: float, overlaps: bool
) -> None:
    async def talk(it: Served) -> None:
        route = it.transfers.routes.to(it.url)
        route.answered(1.0)
        for _ in range(8):
            route.confirmed(answer_s)
        sent_calls, before = [], route.queue_s
        it.port.announce(mine.put(SMALL))
        await upload_blob(it.transfers, it.url, SMALL_REF, mine, on_sent=lambda: sent_calls.append(True))
        assert bool(sent_calls) == overlaps and route.queue_s != before

    with_server(tmp_path / "theirs", talk)


def test_an_upload_that_is_never_announced_is_refused_for_good(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(upload, "ANNOUNCE_WAIT_S", 0.05)
    mine.put(SMALL)

    async def talk(it: Served) -> None:
        with pytest.raises(TransferRefused, match="404") as caught:
            await upload_blob(it.transfers, it.url, SMALL_REF, mine, there="likely")
        assert (caught.value.method, caught.value.status) == ("HEAD", 404)
        with pytest.raises(TransferRefused, match="404"):
            await upload_blob(it.transfers, it.url, SMALL_REF, mine)

    with_server(tmp_path / "theirs", talk)


# ---- liars and damage


def test_a_blob_that_the_source_lacks_is_refused_at_once(tmp_path: Path, mine: BlobStore) -> None:
    async def talk(it: Served) -> None:
        for ref in (SMALL_REF, BIG_REF):
            with refused("404"):
                await fetch_blob(it.transfers, [Source(it.url)], ref, mine)

    with_server(tmp_path / "theirs", talk)


def test_a_source_is_retried_after_one_corrupt_piece_and_dropped_after_two(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(it: Served) -> None:
        it.store.put(BIG)
        read = it.store.read_piece
        lies = 0

        def lying(ref: BlobRef, i: int) -> bytes:
            nonlocal lies
            if i == 3 and lies < lies_max:
                lies += 1
                return read(ref, i)[::-1]
            return read(ref, i)

        monkeypatch.setattr(it.store, "read_piece", lying)
        lies_max = 1000
        with refused("wrong digest"):
            await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)
        assert not mine.has(BIG_REF)
        lies, lies_max = 0, 1
        await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)
        assert mine.get(BIG_REF) == BIG

    with_server(tmp_path / "theirs", talk)


def test_a_source_with_a_wrong_index_or_length_is_refused(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(it: Served) -> None:
        it.store.put(BIG)
        index = it.store.index(BIG_REF)
        for wrong in (index[::-1], index[:-1], b""):
            with monkeypatch.context() as patch:
                patch.setattr(it.store, "index", lambda ref, wrong=wrong: wrong)
                with refused("index"):
                    await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)
        for wrong in (SMALL[:-1], SMALL + b"x", b""):
            with monkeypatch.context() as patch:
                claimed = BlobRef(SMALL_REF.digest, len(wrong))
                patch.setattr(it.store, "find", lambda digest, claimed=claimed: claimed)
                patch.setattr(it.store, "status", lambda ref: BlobStatus(True, True, frozenset({0})))
                patch.setattr(it.store, "read_piece", lambda ref, i, wrong=wrong: wrong)
                with refused("expected 12|piece 0 is out|pieces 0 to 0"):
                    await fetch_blob(it.transfers, [Source(it.url)], SMALL_REF, mine)

    with_server(tmp_path / "theirs", talk)


def test_an_endless_chunked_response_fails_the_download(tmp_path: Path, mine: BlobStore) -> None:
    async def pour(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        try:
            while True:
                writer.write(b"10000\r\n" + bytes(65536) + b"\r\n")
                await writer.drain()
        except OSError:
            writer.close()

    async def talk(it: Served) -> None:
        listening = await asyncio.start_server(pour, "127.0.0.1", 0)
        async with listening:
            url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
            for ref in (SMALL_REF, BIG_REF):
                with pytest.raises(TransferError):
                    await fetch_blob(it.transfers, [Source(url)], ref, mine)
            await it.session.close()

    with_server(tmp_path / "theirs", talk)
    assert not list((tmp_path / "mine").iterdir())


def test_bytes_corrupted_during_an_upload_are_sent_again(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    mine.put(BIG)

    async def talk(it: Served) -> None:
        it.port.announce(BIG_REF)
        read = mine.read_piece
        spoiled: list[int] = []

        def spoiling(ref: BlobRef, i: int) -> bytes:
            data = read(ref, i)
            if i == 2 and not spoiled:
                spoiled.append(i)
                return data[::-1]
            return data

        monkeypatch.setattr(mine, "read_piece", spoiling)
        await upload_blob(it.transfers, it.url, BIG_REF, mine)
        assert it.store.get(BIG_REF) == BIG
        assert spoiled

    with_server(tmp_path / "theirs", talk)


def test_a_missing_or_damaged_local_blob_is_never_uploaded(tmp_path: Path, mine: BlobStore) -> None:
    async def talk(it: Served) -> None:
        it.port.announce(SMALL_REF)
        with pytest.raises(TransferRefused, match="not held"):
            await upload_blob(it.transfers, it.url, SMALL_REF, mine)
        mine.put(SMALL)
        (tmp_path / "mine" / SMALL_REF.digest).write_bytes(SMALL[::-1])
        with pytest.raises(TransferRefused, match="damaged"):
            await upload_blob(it.transfers, it.url, SMALL_REF, mine)

    assert with_server(tmp_path / "theirs", talk).server.counters.blob_in == 0


def test_a_full_disk_on_either_side_is_a_temporary_failure(
    tmp_path: Path, mine: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(needed: int) -> None:
        raise StoreFullError("disk full: 1 bytes wanted")

    async def talk(it: Served) -> None:
        mine.put(BIG)
        it.port.announce(BIG_REF)
        with monkeypatch.context() as patch:
            patch.setattr(it.store, "_check_space", full)
            with pytest.raises(TransferError, match="disk full") as caught:
                await upload_blob(it.transfers, it.url, BIG_REF, mine)
            assert not isinstance(caught.value, TransferRefused)
        await upload_blob(it.transfers, it.url, BIG_REF, mine)
        mine.delete(BIG_REF)
        with monkeypatch.context() as patch:
            patch.setattr(mine, "_check_space", full)
            with pytest.raises(TransferError, match="disk full") as caught:
                await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)
            assert not isinstance(caught.value, TransferRefused)
        await fetch_blob(it.transfers, [Source(it.url)], BIG_REF, mine)

    with_server(tmp_path / "theirs", talk)


def test_an_oversized_blob_is_refused_without_a_request(mine: BlobStore) -> None:
    async def run() -> None:
        with pytest.raises(TransferRefused, match="at most"):
            await fetch_blob(None, [], BlobRef(SMALL_REF.digest, 1 << 50), mine)  # type: ignore[arg-type]

    asyncio.run(run())


# ---- stalls


def test_a_stalled_transfer_fails(tmp_path: Path, mine: BlobStore) -> None:
    mine.put(BIG)
    silent: list[asyncio.StreamWriter] = []

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        silent.append(writer)

    async def talk(it: Served) -> None:
        listening = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
        async with listening:
            url = f"http://127.0.0.1:{listening.sockets[0].getsockname()[1]}"
            with pytest.raises(TransferError, match="no progress"):
                await upload_blob(it.transfers, url, BIG_REF, mine, stall_s=0.02)
            with pytest.raises(TransferError, match="no progress"):
                await fetch_blob(it.transfers, [Source(url)], SMALL_REF, mine, stall_s=0.02)
            await it.session.close()
            for writer in silent:
                writer.transport.abort()

    with_server(tmp_path / "theirs", talk)


def test_touch_extends_the_deadline_and_is_harmless_after_it_ends() -> None:
    async def run() -> None:
        async with translate_http_errors("x"), Deadline(1000.0) as deadline:
            first = deadline._timeout.when()
            await asyncio.sleep(0.01)
            deadline.touch()
            second = deadline._timeout.when()
        assert first is not None
        assert second is not None
        assert second > first
        deadline.touch()
        with pytest.raises(TransferError, match="no progress"):
            async with translate_http_errors("x"), Deadline(0.0) as deadline:
                await asyncio.Event().wait()
        deadline.touch()

    asyncio.run(run())
