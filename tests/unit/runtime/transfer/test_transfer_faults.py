"""A fault at any byte leaves no corrupt data in the store, and the transfer resumes from there.

A relay between a real server and client on loopback resets all connections, or changes one byte, after a given number
of bytes. The offsets cover the headers, the first, a middle and the last piece, and piece boundaries.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from geo_diloco.bench.harness.relay import Flow, Relay
from geo_diloco.errors import BlobError, TransferError
from geo_diloco.node.resources.disk import failure_cause
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.storage import partial
from geo_diloco.runtime.storage.disk import StoreFullError
from geo_diloco.runtime.storage.partial import PieceBufferBudget
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore, blob_ref, piece_digests
from geo_diloco.runtime.transfer import routes, scheduler
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.upload import upload_blob
from tests.support.runtime.samples import Served, bytes_of, served
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("virtual_time")

BIG = bytes_of(3 * PIECE_BYTES + 5000, 7)
BIG_REF = blob_ref(BIG)
HEADER = 300
"""The approximate size of a request's or response's headers."""
BOUNDARIES = {
    "in the first header": 20,
    "at the first piece's begin": HEADER,
    "in the first piece": PIECE_BYTES // 2,
    "before its last byte": PIECE_BYTES - 1,
    "between two pieces": PIECE_BYTES + HEADER,
    "in a middle piece": PIECE_BYTES + PIECE_BYTES // 3,
    "in the last piece": 3 * PIECE_BYTES + 2 * HEADER,
    "before the last byte": len(BIG) + HEADER,
}
Direction = str


@pytest.fixture(autouse=True)
def _one_stream_and_no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use one stream, so that each fault hits the intended byte."""
    monkeypatch.setattr(scheduler, "BACKOFF_S", 0.001)
    monkeypatch.setattr(routes, "STREAMS_MAX", 1)
    monkeypatch.setattr("geo_diloco.runtime.transfer.routes.STREAMS_MAX", 1)


@dataclass
class Wire:
    """The faults that a relay injects."""

    cuts: list[int] = field(default_factory=list)
    """Successive byte counts, over all connections and both directions, after which all connections are reset."""
    spoil: int = -1
    """The offset of the byte to corrupt, counted over all connections towards the receiver."""
    towards: Direction = "down"
    passed: int = 0


@asynccontextmanager
async def relay(it: Served, wire: Wire) -> AsyncIterator[str]:
    class Faulty(Flow):
        async def read(self, source: asyncio.StreamReader) -> bytes:
            await asyncio.sleep(0)  # deliver the previous chunk first
            data = bytearray(await super().read(source))
            if wire.cuts:
                wire.cuts[0] -= len(data)
                if wire.cuts[0] <= 0:
                    del wire.cuts[0]
                    link.reset()
                    raise ConnectionResetError
            if self is flows[wire.towards]:
                if wire.passed <= wire.spoil < wire.passed + len(data):
                    data[wire.spoil - wire.passed] ^= 0xFF
                wire.passed += len(data)
            return bytes(data)

    flows = {"up": Faulty(), "down": Faulty()}
    link = Relay(int(it.url.rsplit(":", 1)[1]), (flows["up"], flows["down"]))
    async with link.running() as port:
        yield f"http://127.0.0.1:{port}"
        await it.session.close()


@dataclass
class Ends:
    """Both stores, and a transfer between them."""

    it: Served
    mine: BlobStore
    direction: Direction

    @property
    def receiver(self) -> BlobStore:
        return self.mine if self.direction == "down" else self.it.store

    @property
    def received(self) -> int:
        counters = self.it.transfers.counters if self.direction == "down" else self.it.server.counters
        return counters.blob_in

    async def transfer(self, url: str, ref: BlobRef = BIG_REF) -> None:
        if self.direction == "down":
            await fetch_blob(self.it.transfers, [Source(url)], ref, self.mine)
        else:
            await upload_blob(self.it.transfers, url, ref, self.mine)

    def check_no_corrupt_data(self) -> None:
        """Check that a new process, which sees only the disk, would find no corrupt data."""
        folder = self.receiver._root
        again = BlobStore(folder, is_read_only=True)
        for i in again.status(BIG_REF).held:
            assert again.read_piece(BIG_REF, i) == BIG[i * PIECE_BYTES : (i + 1) * PIECE_BYTES]
        if again.has(BIG_REF):
            assert again.get(BIG_REF) == BIG
        assert not [path for path in folder.iterdir() if path.name.endswith(".tmp")]


def with_ends(tmp_path: Path, direction: Direction, talk: Callable[[Ends], Awaitable[None]]) -> None:
    async def run() -> None:
        mine, theirs = BlobStore(tmp_path / "mine"), BlobStore(tmp_path / "theirs")
        (theirs if direction == "down" else mine).put(BIG)
        async with served(theirs) as it, asyncio.timeout(60):
            it.port.announce(BIG_REF)
            await talk(Ends(it, mine, direction))

    asyncio.run(run())


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("where", BOUNDARIES)
def test_a_cut_anywhere_stores_no_corrupt_data_and_resumes_at_the_same_byte(
    tmp_path: Path, direction: Direction, where: str
) -> None:
    async def talk(ends: Ends) -> None:
        # the link is cut, again in the next header, and once more as far on
        async with relay(ends.it, Wire(cuts=[BOUNDARIES[where], 50, BOUNDARIES[where]])) as url:
            await ends.transfer(url)
        ends.check_no_corrupt_data()
        assert ends.receiver.get(BIG_REF) == BIG
        index = 32 * len(piece_digests(BIG)) * (direction == "up")
        assert ends.received - len(BIG) - 2 * index <= 0.05 * len(BIG), "what came before the cut is not sent again"

    with_ends(tmp_path, direction, talk)


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("where", list(BOUNDARIES)[1:])
def test_a_permanent_cut_stores_no_corrupt_data(tmp_path: Path, direction: Direction, where: str) -> None:
    async def talk(ends: Ends) -> None:
        async with relay(ends.it, Wire(cuts=[BOUNDARIES[where], *[10] * 100])) as url:
            with pytest.raises(TransferError):
                await ends.transfer(url)
            ends.check_no_corrupt_data()
            assert not ends.receiver.has(BIG_REF)

    with_ends(tmp_path, direction, talk)


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("where", ["in the first piece", "in a middle piece", "in the last piece"])
def test_a_byte_that_was_changed_on_the_way_costs_one_piece(tmp_path: Path, direction: Direction, where: str) -> None:
    async def talk(ends: Ends) -> None:
        at = BOUNDARIES[where] + (3000 if where == "in the last piece" else 0)
        async with relay(ends.it, Wire(spoil=at, towards=direction)) as url:
            await ends.transfer(url)
        assert ends.receiver.get(BIG_REF) == BIG
        ends.check_no_corrupt_data()

    with_ends(tmp_path, direction, talk)


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("where", [0, PIECE_BYTES // 2, PIECE_BYTES, 3 * PIECE_BYTES + 10])
def test_a_file_truncated_at_the_sender_yields_no_corrupt_data(
    tmp_path: Path, direction: Direction, where: int
) -> None:
    async def talk(ends: Ends) -> None:
        sender = ends.mine if direction == "up" else ends.it.store
        file = sender._root / BIG_REF.digest
        read = sender.read_piece
        reads = 0

        def shrinking(ref: BlobRef, i: int) -> bytes:
            nonlocal reads
            reads += 1
            if reads == 2:
                with file.open("r+b") as handle:
                    handle.truncate(where)
            return read(ref, i)

        sender.read_piece = shrinking  # type: ignore[method-assign]
        with pytest.raises(TransferError):
            await ends.transfer(ends.it.url)
        assert not ends.receiver.has(BIG_REF)
        ends.check_no_corrupt_data()
        sender.put(BIG)
        await ends.transfer(ends.it.url)
        assert ends.receiver.get(BIG_REF) == BIG

    with_ends(tmp_path, direction, talk)


def test_a_blob_that_is_deleted_during_its_upload_is_an_ordinary_failure(tmp_path: Path) -> None:
    async def talk(ends: Ends) -> None:
        read = ends.mine.read_piece

        def vanishing(ref: BlobRef, i: int) -> bytes:
            (ends.mine._root / ref.digest).unlink(missing_ok=True)
            return read(ref, i)

        ends.mine.read_piece = vanishing  # type: ignore[method-assign]
        with pytest.raises(TransferRefused) as caught:
            await ends.transfer(ends.it.url)
        assert failure_cause(caught.value) == ""
        assert isinstance(caught.value.__cause__, BlobError)

    with_ends(tmp_path, "up", talk)


@pytest.mark.parametrize("direction", ["up", "down"])
@pytest.mark.parametrize("piece", [0, 1, 3])
def test_a_transfer_resumes_after_a_full_disk_has_room_again(
    tmp_path: Path, direction: Direction, piece: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def talk(ends: Ends) -> None:
        check = ends.receiver._check_space
        checks = 0

        def filling(needed: int) -> None:
            nonlocal checks
            checks += 1
            if checks > 1 + piece:
                raise StoreFullError("disk full: 1 bytes wanted")
            check(needed)

        with monkeypatch.context() as patch:
            patch.setattr(ends.receiver, "_check_space", filling)
            with pytest.raises(TransferError, match="disk full"):
                await ends.transfer(ends.it.url)
            ends.check_no_corrupt_data()
        await ends.transfer(ends.it.url)
        assert ends.receiver.get(BIG_REF) == BIG

    with_ends(tmp_path, direction, talk)


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_local_disk_failure_is_not_blamed_on_the_other_peer(
    tmp_path: Path, direction: Direction, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the sender would be blamed for corrupt bytes, and the blob considered lost."""

    def fail(path: Path, offset: int, data: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    async def talk(ends: Ends) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(partial, "write_at", fail)
            with pytest.raises(TransferError, match="Read-only") as caught:
                await ends.transfer(ends.it.url)
            if direction == "down":
                assert ends.it.transfers.counters.blob_in < 2 * len(BIG), "it is not fetched over and over"
                assert not ends.it.transfers.routes.is_backed_off(ends.it.url)
            assert not isinstance(caught.value, TransferRefused) and not getattr(caught.value, "is_final", False)
        await ends.transfer(ends.it.url)
        assert ends.receiver.get(BIG_REF) == BIG

    with_ends(tmp_path, direction, talk)


def test_why_full_reports_a_missing_store_folder(tmp_path: Path) -> None:
    store = BlobStore(tmp_path / "store")
    assert store.why_full() == ""
    (tmp_path / "store").rmdir()
    assert "store can't be used: no such file or directory" in store.why_full()


@pytest.mark.parametrize("direction", ["up", "down"])
def test_two_writers_that_are_cut_at_different_places_end_with_one_right_blob(
    tmp_path: Path, direction: Direction
) -> None:
    async def talk(ends: Ends) -> None:
        async with relay(ends.it, Wire(cuts=[PIECE_BYTES // 2, 2 * PIECE_BYTES, 700_000, 100])) as url:
            await asyncio.gather(ends.transfer(url), ends.transfer(url))
        assert ends.receiver.get(BIG_REF) == BIG
        ends.check_no_corrupt_data()

    with_ends(tmp_path, direction, talk)


@pytest.mark.parametrize("direction", ["up", "down"])
def test_a_receiver_restart_repeats_at_most_one_piece_per_stream(tmp_path: Path, direction: Direction) -> None:
    async def talk(ends: Ends) -> None:
        async with relay(ends.it, Wire(cuts=[2 * PIECE_BYTES + PIECE_BYTES // 2, *[10] * 100])) as url:
            with pytest.raises(TransferError):
                await ends.transfer(url)

        def has_written() -> bool:  # a slow receiver is still writing, and may have missed the last bytes
            held = BlobStore(ends.receiver._root, is_read_only=True).status(BIG_REF).held
            return len(held) == ends.received // PIECE_BYTES

        await asyncio.to_thread(wait_until, has_written, "the complete pieces to be on disk")
        before = ends.received
        assert 0 < before < 3 * PIECE_BYTES
        ends.receiver._partials.clear()  # all that a process forgets when it dies
        ends.receiver._budget = PieceBufferBudget()
        async with served(ends.it.store, ends.it.port) as again:
            restarted = Ends(again, ends.mine, direction)
            await restarted.transfer(again.url)
            assert restarted.receiver.get(BIG_REF) == BIG
            assert before + restarted.received - len(BIG) < PIECE_BYTES

    with_ends(tmp_path, direction, talk)


def test_drop_unfinished_discards_a_pieces_received_bytes(tmp_path: Path) -> None:
    store = BlobStore(tmp_path)
    store.set_index(BIG_REF, b"".join(piece_digests(BIG)))
    store.append_piece(BIG_REF, 1, 0, BIG[PIECE_BYTES : PIECE_BYTES + 100])
    assert store.status(BIG_REF).unverified == ((PIECE_BYTES, PIECE_BYTES + 100),)
    store.drop_unfinished(BIG_REF, 1)
    assert store.status(BIG_REF).unverified == ()
