"""The data loader on a real driver and learner core. The test plays the syncer."""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Iterator

import numpy as np
import pytest
import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, Seq
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.node.loader import batches
from geo_diloco.node.loader.ahead import ReadAhead
from geo_diloco.protocol.effects import PersistAccounts, ReadShares
from geo_diloco.protocol.events import Disconnected, Event, Received, Saved
from geo_diloco.protocol.messages import ShareCursor, ShareGrant
from geo_diloco.protocol.shares.table import END
from geo_diloco.runtime.driver import Driver
from tests.support.node.chunks import chunks, listed
from tests.support.protocol.chains import FOUNDER, FOUNDER_BOOT, ChainBuilder
from tests.support.protocol.single import begun
from tests.support.waiting import wait_until


class Loader:
    """Four shares whose sequences are [epoch, share, index], in batches of two."""

    def __init__(self, is_connected=True, source=None) -> None:
        self.source = source or self
        self.is_connected = is_connected
        self.lengths = [3, 0, 10**9, 10**9]
        self.num_read = 0
        self.is_full = threading.Event()
        self.saves: list[PersistAccounts] = []
        self.seq = itertools.count()
        self.thread = NodeThread("test")
        self.batches = self.thread.wait(self._open())

    async def _open(self) -> batches.LeasedBatches:
        self.driver = Driver(begun()[0].core, log=EventLog())
        if not self.is_connected:
            self.driver.feed(Disconnected(FOUNDER, "not yet"))
        self.driver.interpret({PersistAccounts: self.saves.append})
        spec = DataSpec(batch_size=2, leased_shares=4)
        return await batches.LeasedBatches.open(self.driver, self.source, spec, EventLog())

    def sequences(self, share: int, epoch: int, cursor: int) -> Iterator[tuple[np.ndarray, int]]:
        if self.lengths[share] < 0:
            raise DataError("unreadable")
        for index in range(cursor, self.lengths[share]):
            self.num_read += 1
            if self.num_read > 2 * batches.PREFETCH_BATCHES - 2:  # the end of a share also takes a place
                self.is_full.set()
            yield np.array([epoch, share, index], dtype=np.uint16), index + 1

    def feed(self, event: Event) -> None:
        async def on_loop() -> None:
            self.driver.feed(event)

        self.thread.wait(on_loop())

    def grant(self, cursors: dict[int, int], amendment: int = 0) -> None:
        shares = tuple(ShareCursor(*each) for each in cursors.items())
        grant = ShareGrant(seq=Seq(next(self.seq)), shares=shares, amendment=amendment)
        ledger = self.driver.core.ledger
        self.feed(Received(FOUNDER, ledger.branch, ledger.term, FOUNDER_BOOT, grant))

    def take(self) -> list[list[int]]:
        batch = self.batches.next_batch(lambda: None)
        assert batch.dtype == torch.int64
        return batch.tolist()


@pytest.fixture
def loader(request) -> Iterator[Loader]:
    made = Loader(**getattr(request, "param", {}))
    yield made
    made.batches.close()
    made.thread.stop()


def test_batches_span_shares_and_a_checkpoint_counts_only_what_was_taken(loader: Loader) -> None:
    loader.grant({0: 2, 1: 0, 6: 0})
    assert loader.take() == [[0, 0, 2], [1, 2, 0]]
    assert loader.is_full.wait(60)
    loader.feed(Saved(1, 1, 6))
    assert dict(loader.saves[0].shares) == {0: END, 1: END, 6: 1}
    assert loader.num_read <= 2 * batches.PREFETCH_BATCHES + 3


def test_a_restart_with_a_full_buffer_neither_repeats_nor_skips_data() -> None:
    cursors = {0: 0, 1: 0, 2: 0}
    trained = []
    for steps in (23, 30, 67):
        reads: list[int] = []
        loader = Loader(source=ReadAhead(chunks(reads.append, count=80)))
        try:
            loader.grant(cursors)
            trained += [row for _ in range(steps) for row in loader.take()]
            wait_until(lambda reads=reads: 59 in reads, "the last leased chunk")
            loader.feed(Saved(1, 1, 6))
            cursors |= dict(loader.saves[0].shares)
        finally:
            loader.batches.close()
            loader.thread.stop()
        assert len(reads) == len(set(reads))
    assert trained == [row for row, _ in listed(chunks(count=80), [(share, 0, 0) for share in range(3)])]


def test_reading_resumes_after_the_queue_was_full(loader: Loader) -> None:
    loader.grant({2: 0})
    assert loader.is_full.wait(60)
    count = 3 * batches.PREFETCH_BATCHES
    assert [row[2] for _ in range(count) for row in loader.take()] == list(range(2 * count))


def test_a_large_batch_does_not_enlarge_the_queue(loader: Loader, monkeypatch: pytest.MonkeyPatch) -> None:
    sequence_bytes = 4 * DataSpec().sequence_length
    monkeypatch.setattr(batches, "PREFETCH_BYTES", 40 * sequence_bytes)
    loader.grant({2: 0})
    batch = loader.batches.next_batch(lambda: None, 500)
    assert batch[:, 2].tolist() == list(range(500))
    assert 0 < loader.batches._capacity <= 40
    assert loader.num_read <= 500 + 40 + 1


def test_prefetched_data_of_a_revoked_share_is_dropped(loader: Loader) -> None:
    loader.grant({2: 0})
    assert loader.is_full.wait(60)
    loader.grant({3: 5})
    assert loader.take() == [[0, 3, 5], [0, 3, 6]]
    loader.grant({3: 5})
    assert loader.take() == [[0, 3, 7], [0, 3, 8]]


def test_training_goes_on_without_a_syncer(loader: Loader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 1e9)
    loader.lengths = [2, 0, 2, 2]
    loader.grant({0: 0})
    loader.feed(Disconnected(FOUNDER, "cut"))
    assert loader.take() == [[0, 0, 0], [0, 0, 1]]
    assert {loader.take()[0][1] for _ in range(3)} == {0, 2, 3}


@pytest.mark.parametrize("loader", [{"is_connected": False}], indirect=True)
def test_a_learner_that_is_still_connecting_waits_for_its_first_grant(loader, monkeypatch):
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 1e9)
    with pytest.raises(SystemExit):
        loader.batches.next_batch(sys.exit)
    assert loader.num_read == 0
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 0)
    assert loader.take()


def test_a_late_grant_ends_the_unleased_data(loader: Loader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 0)
    loader.take()
    loader.grant({11: 4})
    assert loader.take() == [[2, 3, 4], [2, 3, 5]]


@pytest.mark.parametrize(("length", "text"), [(0, "no share of the corpus has a sequence"), (-1, "unreadable")])
def test_unusable_data_is_an_error_on_the_training_thread(loader: Loader, length: int, text: str) -> None:
    loader.lengths = [length] * 4
    loader.grant(dict.fromkeys(range(4), 0))
    with pytest.raises(DataError, match=text):
        loader.take()


def test_a_wait_for_shares_can_be_interrupted(loader: Loader) -> None:
    def check() -> None:
        raise SystemExit

    with pytest.raises(SystemExit):
        loader.batches.next_batch(check)


def test_the_shares_that_follow_the_leases_in_an_outage_are_read_ahead_too() -> None:
    reads: list[int] = []
    loader = Loader(source=ReadAhead(chunks(reads.append, count=80)))
    try:
        loader.grant({0: 0})
        for _ in range(20):
            loader.take()
        wait_until(lambda: max(reads) >= 20, "a chunk of a share that is not leased")
    finally:
        loader.batches.close()
        loader.thread.stop()


@pytest.fixture
def stalled(monkeypatch):
    """A loader that waits for the second chunk of its lease, and the event that lets that chunk arrive."""
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 1e9)
    arrives = threading.Event()
    loader = Loader(source=ReadAhead(chunks(lambda number: number == 1 and arrives.wait(), count=80)))
    loader.batches._spare = 1
    loader.grant({0: 0})
    assert [chunk_of(loader.take()) for _ in range(2)] == [0, 0]
    wait_until(lambda: loader.source._awaited is not None and loader.source._awaited[1] == 1, "the reader to wait")
    yield loader, arrives
    arrives.set()
    loader.batches.close()
    loader.thread.stop()


def chunk_of(batch):
    return int(bytes(batch[0][1:5]))


def test_a_lease_whose_chunk_an_outage_cut_off_is_read_after_the_outage(stalled, monkeypatch):
    loader, arrives = stalled
    loader.feed(Disconnected(FOUNDER, "cut"))
    with pytest.raises(SystemExit):
        loader.batches.next_batch(sys.exit)
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 0)
    assert [chunk_of(loader.take()) for _ in range(4)] == [40, 40, 41, 41]
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 1e9)
    arrives.set()
    loader.batches._set_shares(ReadShares((ShareCursor(0, 0),), connected=True))
    assert [chunk_of(loader.take()) for _ in range(4)] == [1, 1, 2, 2]


def test_a_connected_learner_waits_for_its_chunk_until_the_share_is_revoked(stalled, monkeypatch):
    loader, _ = stalled
    monkeypatch.setattr(batches, "GRANT_WAIT_S", 0)
    with pytest.raises(SystemExit):
        loader.batches.next_batch(sys.exit)
    loader.grant({3: 0})
    assert chunk_of(loader.take()) == 60


def test_shares_that_overtake_their_amendment_wait_for_it(loader: Loader) -> None:
    def give_up() -> None:
        raise TimeoutError

    loader.grant({2: 0}, amendment=1)
    with pytest.raises(TimeoutError):
        loader.batches.next_batch(give_up)
    assert loader.num_read == 0
    chain = ChainBuilder.opened()
    chain.amendment(1, quorum=2)
    loader.driver.core.ledger.amended = chain.ledger().amended
    assert loader.take() == [[0, 2, 0], [0, 2, 1]]
