"""The blob store keeps to `max_disk`, and a lack of space is reported once."""

from __future__ import annotations

import errno
import io
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import TransferError
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.resources.disk import RECOVERY_POLLS, DiskMonitor, failure_cause
from geo_diloco.runtime.net.client import BusyError
from geo_diloco.runtime.storage.disk import DiskQuota, StoreFullError
from geo_diloco.runtime.storage.partial import BuffersFullError
from geo_diloco.runtime.storage.store import PIECE_BYTES, BlobStore, blob_ref
from geo_diloco.runtime.transfer.fetch import SourcesExhaustedError


def test_the_limit_covers_the_folder_and_is_reported_once(tmp_path: Path) -> None:
    folder, console = RunDir(tmp_path), io.StringIO()
    store, log = BlobStore(folder.blobs), EventLog(stream=console)
    folder.chain.write_bytes(bytes(PIECE_BYTES))
    store.quota = DiskQuota(3 * PIECE_BYTES, folder.num_bytes)
    monitor = DiskMonitor(store, log, may_serve=True)
    held = store.put(bytes(2 * PIECE_BYTES))
    for size in range(1, 10):
        with pytest.raises(StoreFullError, match="--max-disk") as refusal:
            store.put(bytes(size))
        with pytest.raises(StoreFullError):
            store.append_piece(blob_ref(bytes(size)), 0, 0, bytes(size))
        log.note("merge", f"fragment {size}: {refusal.value}", level="warning", cause=refusal.value)
        log.note(
            "snapshots", "no room for a rollback snapshot; free some disk space", level="warning", cause="disk_full"
        )
        monitor.poll()
    assert folder.num_bytes() == 3 * PIECE_BYTES
    store.delete(held)
    assert store.has(store.put(b"fits"))
    for _ in range(2 * RECOVERY_POLLS):
        monitor.poll()
    full, recovered = console.getvalue().splitlines()
    assert "refuses contributions" in full
    assert "space again" in recovered


@pytest.mark.parametrize(("before", "after"), [(10, 35), (35, 20)])
def test_measurements_that_overlap_count_a_change_once(before, after):
    """The monitor polls while a learner that has just written a checkpoint measures too."""
    both_measure, size = threading.Barrier(2), before

    def measure():
        if size == after:
            with suppress(threading.BrokenBarrierError):  # the other one waits for its turn
                both_measure.wait(timeout=0.2)
        return size

    quota = DiskQuota(50, measure)
    size = after
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(DiskQuota.refresh, [quota, quota]))
    assert quota.free_bytes == 50 - after


def test_a_blob_is_counted_while_the_folder_is_measured():
    sizes = [10, 20]

    def measure():
        if len(sizes) == 1:
            quota.add(5)
        return sizes.pop(0)

    quota = DiskQuota(50, measure)
    quota.refresh()
    assert quota.free_bytes == 25


def test_only_repeats_and_other_peers_disks_are_hidden(tmp_path: Path) -> None:
    console = io.StringIO()
    log = EventLog(stream=console)
    DiskMonitor(BlobStore(tmp_path), log, may_serve=False)
    for number in range(3):
        log.note("upload", f"piece {number}", level="warning", cause=TransferError(status=507, refusal="full"))
        log.note("save", f"save-{number}", level="warning", cause=OSError(errno.ENOSPC, ""))
    log.note("save", "denied", level="warning", cause=OSError(errno.EACCES, ""))
    log.note("save", "disk full", level="warning")
    assert console.getvalue().splitlines() == ["save: save-0", "save: denied", "save: disk full"]


def test_a_failure_is_classified_by_its_type_and_its_causes() -> None:
    wrapped = TransferError()
    wrapped.__cause__ = OSError(errno.EDQUOT, "")
    assert failure_cause(wrapped) == failure_cause(SourcesExhaustedError({"url": wrapped})) == "disk_full"
    assert failure_cause(TransferError(status=507, refusal="full")) == "peer_disk_full"
    for other in (
        TransferError("disk full", status=507, refusal="disk"),
        BuffersFullError(),
        BusyError("", 1, method="PUT", status=507),
    ):
        assert failure_cause(other) == ""
