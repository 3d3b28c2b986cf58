"""Snapshots are consistent, are rebuilt when necessary, and hold what a joining peer needs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.errors import BlobError, LocalProtocolError
from geo_diloco.manifest import BootId, BranchId, Digest, FragmentId, RunId, Seq, Term, Version
from geo_diloco.numerics.fragments import Layout, TensorSpec, fragment_digest
from geo_diloco.protocol.ballots import Elector, Opened
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.messages import FragmentHead
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.snapshots import (
    KEPT_S,
    SAVE_EVERY_COMMITS,
    SLOTS_MAX,
    ChainPosition,
    SnapshotStore,
    position_of,
    snapshot_loaded_event,
)
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import open_snapshot
from tests.support.runtime.snapshots import make_snapshot

N = 8
LAYOUT = Layout((TensorSpec("w", (2, 4), "float32", 0, 0, N, False),))
ME = Identity.generate()
RUN = RunId("1" * 40)
P0 = FragmentId(0)


class SnapshotFixture:
    """A snapshot store in a folder, with an outer state of one fragment."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.now = 0.0
        self.store = BlobStore(root / "blobs")
        self.outer = OuterState(LAYOUT, with_momentum=True, with_residual=False)
        self.set_theta(0.0)
        (root / "state").mkdir(exist_ok=True)
        self.snapshots = SnapshotStore(
            root / "state", run=RUN, outer=self.outer, store=self.store, identity=ME, clock=lambda: self.now
        )

    def set_theta(self, value: float) -> None:
        self.outer.start_fragment(P0, torch.full((N,), value))

    def position(self, seq: int = 1, **changed: Any) -> ChainPosition:
        theta, momentum = self.outer.theta(P0), self.outer.momentum(P0)
        head = FragmentHead(
            version=Version(0),
            base=Digest(f"{seq:064d}"),
            state_digest=fragment_digest(theta),
            momentum_digest=fragment_digest(momentum),
        )
        made = ChainPosition(
            branch=BranchId("2" * 64),
            term=Term(1),
            seq=Seq(seq),
            head_digest=Digest(f"{seq:064d}"),
            heads=(head,),
            tokens_per_fragment=(7,),
            num_elements=(N,),
            layout_digest=LAYOUT.digest,
            progress=0.5,
            roster=(Elector(ME.peer_id, "ab", "machine", "a:1"),),
            roster_seq=Seq(0),
            opened=Opened(ME.peer_id, BootId("3" * 16), "a:1", ()),
            amended=(),
            lineage=0,
            num_commits=0,
        )
        return replace(made, **changed)


@pytest.fixture
def fixture(tmp_path: Path) -> Iterator[SnapshotFixture]:
    yield SnapshotFixture(tmp_path)


def test_a_snapshot_records_its_chain_position_and_syncer(fixture: SnapshotFixture) -> None:
    kept = make_snapshot(fixture.snapshots, fixture.position())
    assert open_snapshot(kept.signed) == kept.snapshot
    loaded = snapshot_loaded_event(kept.snapshot, whole_chain=True)
    position = fixture.position()
    for name in ("branch", "term", "seq", "head_digest", "heads", "roster", "roster_seq", "opened", "progress"):
        assert getattr(loaded, name) == getattr(position, name)
    assert loaded.whole_chain


def test_an_unchanged_snapshot_is_reused_and_a_damaged_one_is_rebuilt(fixture: SnapshotFixture) -> None:
    fixture.set_theta(2.0)
    first = make_snapshot(fixture.snapshots, fixture.position())
    assert make_snapshot(fixture.snapshots, fixture.position()) is first
    blob = first.snapshot.theta[0]
    (fixture.root / "blobs" / blob.digest).write_bytes(bytes(blob.size))
    with pytest.raises(BlobError, match="damaged"):
        fixture.store.read_piece(blob, 0)
    assert make_snapshot(fixture.snapshots, fixture.position()).signed.digest == first.signed.digest
    assert fixture.store.get(blob)


def test_a_recent_snapshot_is_reused_only_within_its_term(fixture: SnapshotFixture) -> None:
    first = make_snapshot(fixture.snapshots, fixture.position(1))
    fixture.now = 4.0
    assert fixture.snapshots.recent(fixture.position(2), age_s_max=5.0) is first
    assert fixture.snapshots.recent(fixture.position(2, term=Term(2)), age_s_max=5.0) is None
    fixture.now = 6.0
    assert fixture.snapshots.recent(fixture.position(2), age_s_max=5.0) is None


def test_a_fragment_is_stored_again_if_another_entry_produced_its_version(fixture: SnapshotFixture) -> None:
    """After a fork, the same version number can stand for different weights."""
    first = make_snapshot(fixture.snapshots, fixture.position(1))
    fixture.set_theta(1.0)
    second = make_snapshot(fixture.snapshots, fixture.position(2))
    assert first.snapshot.theta != second.snapshot.theta


def test_a_position_that_does_not_match_the_outer_state_raises(fixture: SnapshotFixture) -> None:
    position = fixture.position()
    ahead = replace(position, heads=(replace(position.heads[0], version=Version(1)),))
    with pytest.raises(LocalProtocolError, match="the state is at 0"):
        make_snapshot(fixture.snapshots, ahead)


def test_a_written_snapshot_is_restored_and_a_dropped_one_is_not(fixture: SnapshotFixture) -> None:
    assert fixture.snapshots.is_due(0)
    written = make_snapshot(fixture.snapshots, fixture.position(1))
    fixture.snapshots.write(written)
    assert not fixture.snapshots.is_due(SAVE_EVERY_COMMITS - 1) and fixture.snapshots.is_due(SAVE_EVERY_COMMITS)
    fixture.set_theta(1.0)
    fixture.snapshots.drop(make_snapshot(fixture.snapshots, fixture.position(2)))
    again = SnapshotFixture(fixture.root)
    assert again.snapshots.restore() == written.snapshot
    assert again.snapshots.newest_for(P0, Version(0)) == written.snapshot
    fixture.snapshots.mark_due()
    assert fixture.snapshots.is_due(0)


def test_the_older_snapshot_survives_a_restart_as_a_fallback(fixture: SnapshotFixture) -> None:
    written = []
    for seq in (1, 2):
        fixture.set_theta(float(seq))
        written.append(make_snapshot(fixture.snapshots, fixture.position(seq)))
        fixture.snapshots.write(written[-1])
    again = SnapshotFixture(fixture.root)
    assert again.snapshots.restore() == written[1].snapshot
    again.store.sweep(again.snapshots.blobs())  # as every start does
    for blob in written[1].snapshot.theta:
        (fixture.root / "blobs" / blob.digest).write_bytes(bytes(blob.size))
    after = SnapshotFixture(fixture.root)
    assert after.snapshots.restore() == written[0].snapshot
    assert after.outer.theta(P0).tolist() == [1.0] * N


def test_snapshots_abandoned_by_a_reform_are_not_restored(fixture: SnapshotFixture) -> None:
    """The abandoned snapshots have higher sequence numbers than the new ones."""
    for seq in (7, 8):
        fixture.set_theta(float(seq))
        fixture.snapshots.write(make_snapshot(fixture.snapshots, fixture.position(seq)))
    fixture.set_theta(1.0)
    after_reform = make_snapshot(fixture.snapshots, fixture.position(5, lineage=1, term=Term(2)))
    fixture.snapshots.write(after_reform)
    assert SnapshotFixture(fixture.root).snapshots.restore() == after_reform.snapshot
    fixture.set_theta(2.0)
    later = make_snapshot(fixture.snapshots, fixture.position(6, lineage=1, term=Term(2)))
    fixture.snapshots.write(later)
    assert SnapshotFixture(fixture.root).snapshots.restore() == later.snapshot


def test_a_snapshot_is_due_after_the_chain_is_rolled_back(fixture: SnapshotFixture) -> None:
    fixture.outer.load_fragment(
        P0,
        Version(100),
        theta=bytes(4 * N),
        momentum=bytes(4 * N),
        state_digest=fragment_digest(torch.zeros(N)),
        momentum_digest=fragment_digest(torch.zeros(N)),
    )
    heads = (replace(fixture.position().heads[0], version=Version(100)),)
    fixture.snapshots.write(make_snapshot(fixture.snapshots, fixture.position(1, heads=heads)))
    assert not fixture.snapshots.is_due(100) and fixture.snapshots.is_due(99)


def test_a_finished_ledgers_position_excludes_the_finished_entry() -> None:
    ledger = Ledger()
    assert position_of(ledger, lambda seq: None) is None
    ledger.opened = Opened(ME.peer_id, BootId("3" * 16), "", ())
    ledger.heads = [
        FragmentHead(
            version=Version(0), base=Digest("a" * 64), state_digest=Digest("b" * 64), momentum_digest=Digest("c" * 64)
        )
    ]
    ledger.seq, ledger.finished = Seq(9), "done"
    position = position_of(ledger, lambda seq: Digest(f"{seq:064d}"))
    assert position is not None and (position.seq, position.head_digest) == (8, f"{8:064d}")


def advance(fixture: SnapshotFixture, seq: int) -> None:
    fixture.now += 10.0
    fixture.set_theta(float(seq))
    fixture.snapshots.write(make_snapshot(fixture.snapshots, fixture.position(seq)))


def num_thetas(fixture: SnapshotFixture) -> int:
    return len(list((fixture.root / "blobs").iterdir())) - 1  # all share one momentum


def test_only_two_snapshots_are_kept_without_downloads(fixture: SnapshotFixture) -> None:
    for seq in range(1, 8):
        advance(fixture, seq)
    assert num_thetas(fixture) == 2


@pytest.mark.parametrize("others_download", [False, True])
def test_downloads_keep_their_snapshots_and_the_disk_stays_bounded(
    fixture: SnapshotFixture, others_download: bool
) -> None:
    downloads = set()
    for seq in range(1, 70):  # longer than KEPT_S
        advance(fixture, seq)
        kept = fixture.snapshots.hand_out(lambda snapshot: True)
        assert kept is not None
        if seq == 1 or others_download:
            downloads.add(kept.snapshot.theta[0])
        assert all(fixture.store.read_piece(blob, 0) for blob in downloads)
        assert num_thetas(fixture) <= 2 + SLOTS_MAX
    fixture.now += KEPT_S
    advance(fixture, 70)
    assert num_thetas(fixture) == 2


def test_a_failed_snapshot_leaves_no_blobs(fixture: SnapshotFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    fixture.set_theta(1.0)
    answers = iter(["", "disk full"])
    monkeypatch.setattr(fixture.store, "why_full", lambda needed: next(answers))
    with pytest.raises(BlobError, match="disk full"):
        make_snapshot(fixture.snapshots, fixture.position())
    assert not list((fixture.root / "blobs").iterdir())
