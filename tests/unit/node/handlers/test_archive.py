"""The archive keeps the best weights and a spread of others, within its budgets."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, DiskShortageError
from geo_diloco.manifest import EvalSpec, StopSpec
from geo_diloco.node.handlers import archive
from geo_diloco.node.handlers.rollback import describe_jump
from geo_diloco.node.resources.estimates import estimate
from geo_diloco.numerics.fragments import layout_from_module
from geo_diloco.runtime.storage.archive import ArchivedSnapshot, SnapshotArchive, marks_ahead, thinned
from geo_diloco.runtime.storage.rollbacks import Rollback, is_discarded
from tests.support.node.contexts import node_context
from tests.support.node.large_run import MANIFEST
from tests.support.script_runs import script_manifest

LAYOUT = layout_from_module(torch.nn.Linear(499, 500), num_fragments=2)
"""1 MB, so one snapshot per second may be written."""


def offer(
    root: Path, at: int, loss: float, *, is_final: bool = False, fails: bool = False, sequences: int = 0, **config: Any
) -> list[int]:
    """Offer weights to a restarted archiver at a time that is also their number; return the numbers kept."""

    def fragments() -> Iterator[torch.Tensor]:
        for size in LAYOUT.num_elements:
            yield torch.full((size,), loss)
            if fails:
                raise OSError(errno.ENOSPC, "No space left on device")

    ctx = node_context("syncer", root, MANIFEST, LAYOUT, **config)
    archive.Archiver(ctx, lambda: at).offer(at, loss, fragments(), is_final=is_final, sequences=sequences)
    ctx.chain.close()
    return sorted(int(each.name) for each in root.glob("snapshots/[0-9]*"))


def test_the_best_and_periodic_snapshots_are_archived(tmp_path: Path) -> None:
    assert offer(tmp_path, 0, 5.0) == [0]
    assert offer(tmp_path, 10, 4.0) == [0, 10]
    assert offer(tmp_path, 20, 3.0) == offer(tmp_path, 30, 9.0) == offer(tmp_path, 40, 1.0, fails=True) == [0, 20]
    assert offer(tmp_path, 600, 9.0) == [0, 20, 600]
    stored = SnapshotArchive(tmp_path / "snapshots")
    assert stored.read(stored.find("best"), 1).unique().tolist() == [3.0]


@pytest.mark.parametrize(("earlier", "best"), [(18, 18), (19, 20)])
def test_an_estimate_in_a_script_runs_last_sweep_does_not_beat_the_final_model(tmp_path, earlier, best):
    ctx = node_context("syncer", tmp_path, script_manifest(), LAYOUT)
    archiver = archive.Archiver(ctx)
    archiver.offer(earlier, 0.6, map(torch.zeros, LAYOUT.num_elements))
    archiver.offer(20, 0.7, map(torch.zeros, LAYOUT.num_elements), is_final=True)
    ctx.chain.close()
    assert SnapshotArchive(tmp_path / "snapshots").find("best").commit == best


@pytest.mark.parametrize("old_allowance", ["", "-2000000000", "1000"])
def test_kept_snapshots_get_half_of_the_free_disk_whatever_a_member_once_allowed(tmp_path, monkeypatch, old_allowance):
    ctx = node_context("syncer", tmp_path / "standby", MANIFEST, LAYOUT)
    (ctx.run_dir.root / "disk-allowance").write_text(old_allowance)
    monkeypatch.setattr(ctx.store, "free_bytes", lambda: 103 * 10**6)
    archiver = archive.Archiver(ctx)
    ctx.chain.close()
    assert archiver.can_keep()
    assert archiver.room(0) == 50  # half of what three copies leave


@pytest.mark.parametrize(
    ("tokens", "end", "every", "at", "count"),
    [(50, 0, 0, 7, 1), (0, 0, 10, 0, 1), (25, 100, 10, 0, 8), (0, 100, 10, 50, 10), (0, 99, 10, 5, 10)],
)
def test_the_snapshots_that_a_run_will_keep_are_counted(tokens, end, every, at, count):
    assert marks_ahead(tokens, end, every, at) == count


@pytest.mark.parametrize(("every", "max_disk"), [(10**3, 0), (10**5, 10**8)])
def test_a_manifest_may_not_ask_for_more_snapshots_than_its_founder_can_keep(tmp_path, every, max_disk):
    def check(keep_every):
        manifest = replace(MANIFEST, stop=StopSpec(tokens=10**7), evaluation=EvalSpec(keep_every=keep_every))
        archive.check_kept_room(manifest, LAYOUT, PeerConfig(max_disk=max_disk), tmp_path)

    with pytest.raises(DiskShortageError, match=f"asks to keep {10**7 // every:,} snapshots"):
        check(every)
    check(10**7)


@pytest.mark.parametrize(
    "snapshots",
    [
        pytest.param([(0, 5.0, 0)], id="only the initial weights"),
        pytest.param([(0, 5.0, 0), (13, None, 1)], id="a kept one without a loss"),
        pytest.param([(0, 5.0, 0), (13, 6.0, 1)], id="a worse one"),
        pytest.param([(0, 5.0, 0), (13, 5.0, 0)], id="restored initial weights"),
        pytest.param([(0, None, 0), (13, None, 1)], id="no losses"),
    ],
)
def test_the_best_snapshot_is_never_untrained_or_unmeasured(tmp_path, snapshots):
    stored = SnapshotArchive(tmp_path)

    def add(commit, loss, weight):
        shape = {"layout_digest": LAYOUT.digest, "num_elements": (4,)}
        record = ArchivedSnapshot(commit=commit, loss=loss, saved_at=0, periodic=True, **shape)
        stored.add(record, [torch.full((4,), float(weight))])

    for each in snapshots:
        add(*each)
    with pytest.raises(ConfigError, match=r"no best snapshot.*one of the numbers 0"):
        stored.find("best")
    assert stored.find(0).commit == 0
    add(20, 4.0, 2)
    assert stored.find("best").commit == 20


def test_the_snapshot_that_a_rollback_restores_outlasts_a_better_one(tmp_path: Path) -> None:
    ctx = node_context("syncer", tmp_path, MANIFEST, LAYOUT)
    now = 0
    archiver = archive.Archiver(ctx, lambda: now)
    archiver.in_use = 10
    for now in (0, 10, 20, 30):
        archiver.offer(now, 100.0 - now, map(torch.zeros, LAYOUT.num_elements))
    ctx.chain.close()
    assert [each.commit for each in SnapshotArchive(ctx.run_dir.snapshots).records()] == [0, 10, 30]


def test_a_full_disk_does_not_cost_the_snapshot_that_was_to_become_a_kept_one(tmp_path: Path) -> None:
    def fragments() -> Iterator[torch.Tensor]:
        yield torch.full((LAYOUT.num_elements[0],), 5.0)
        raise OSError(errno.ENOSPC, "No space left on device")

    offer(tmp_path, 0, 5.0)
    stored = SnapshotArchive(tmp_path / "snapshots")
    with pytest.raises(OSError, match="No space"):
        stored.keep(replace(stored.find(0), marks=(1,)), fragments())
    assert stored.read(stored.find(0), 1).unique().tolist() == [5.0]


def test_losses_on_other_sequences_are_not_compared(tmp_path: Path) -> None:
    offer(tmp_path, 0, 5.0)
    offer(tmp_path, 10, 3.0)
    assert offer(tmp_path, 20, 4.0, sequences=64) == offer(tmp_path, 30, 4.5, sequences=64) == [0, 10, 20]
    assert SnapshotArchive(tmp_path / "snapshots").find("best").commit == 20


def test_after_a_rollback_that_the_peer_missed_only_later_weights_can_be_the_best(tmp_path: Path) -> None:
    offer(tmp_path, 0, 5.0)
    offer(tmp_path, 10, 3.0)
    ctx = node_context("syncer", tmp_path, MANIFEST, LAYOUT)
    archive.Archiver(ctx).rolled_back(seq=25, num_commits=15)
    ctx.chain.close()
    assert offer(tmp_path, 20, 4.0) == [0, 10, 20]
    assert SnapshotArchive(tmp_path / "snapshots").find("best").commit == 20


@pytest.mark.parametrize(
    ("targets", "kept"),
    [((4, 16), [0, 4, 12, 16, 22]), ((4, 8), [0, 4, 8, 22]), ((None, 16), [12, 16, 22]), ((4, None), [22])],
)
def test_only_ancestors_of_the_current_weights_survive_two_rollbacks(
    targets: tuple[int | None, ...], kept: list[int]
) -> None:
    rollbacks = [Rollback(seq=last, last_commit=last, target=to) for last, to in zip((10, 20), targets, strict=True)]
    assert [commit for commit in (0, 4, 8, 12, 16, 20, 22) if not is_discarded(commit, rollbacks)] == kept


def test_the_archive_keeps_to_its_write_rate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "WRITE_BYTES_PER_S", 10_000)
    assert offer(tmp_path, 0, 5.0) == offer(tmp_path, 99, 4.0) == [0]
    assert offer(tmp_path, 100, 3.0) == [0, 100]
    assert offer(tmp_path, 101, 2.0, is_final=True) == [0, 101]


def test_a_lower_disk_limit_keeps_the_best(tmp_path: Path) -> None:
    for at, loss in ((0, 5.0), (600, 3.0), (1200, 4.0)):
        offer(tmp_path, at, loss)
    needed = estimate(MANIFEST, LAYOUT, "syncer").disk_bytes
    assert offer(tmp_path, 1800, 2.0, max_disk=needed - 2_000_000) == [600]
    assert offer(tmp_path, 2400, 2.0, max_disk=needed * 8 // 7 + 10) == [2400]


def test_a_week_of_snapshots_is_thinned_by_age() -> None:
    first = ArchivedSnapshot(
        commit=0, loss=5.0, saved_at=0, periodic=True, layout_digest=LAYOUT.digest, num_elements=()
    )
    kept = [first]
    for commit in range(1, 1009):
        kept = thinned([*kept, replace(first, commit=commit, loss=1.0 if commit == 100 else 5.0)], 8)
    ages = [1008 - each.commit for each in kept]
    assert len(ages) == 8 and {0, 908} <= set(ages)
    assert all(any(low <= age < 10 * low for age in ages) for low in (1, 10, 90))


def test_only_a_large_rise_in_loss_is_a_jump() -> None:
    assert not any(map(describe_jump, ([], [5.0, 2.5, 2.7], [0.01, 0.03], [2.5, 9.0, 2.4], [-2.0, -1.9])))
    assert "from 2.4900 to 2.9700" in describe_jump([5.0, 2.49, 2.7, 2.97])
