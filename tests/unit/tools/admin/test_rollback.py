"""A running peer replaces its best snapshot while a command works with it."""

import json
import shutil
from contextlib import nullcontext
from importlib import import_module
from unittest.mock import AsyncMock, Mock

import pytest

from geo_diloco.errors import ConfigError, RefusedError, RunDirError
from geo_diloco.node import export, rollback
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.locate import LocatedPeer
from tests.support.stored_runs import copy_run

command = import_module("geo_diloco.tools.admin.rollback")


@pytest.fixture
def folder(tmp_path):
    """A founder whose best snapshot is 6, at commit 10."""
    return copy_run("revision3/recovered", tmp_path) / "first"


def improve(folder):
    """Replace the best snapshot with a better one, which is 11 at first. Return True, as a confirmation does."""
    best = SnapshotArchive(folder / "snapshots").records()[-1]
    commit = max(11, best.commit + 1)
    record = shutil.move(folder / "snapshots" / str(best.commit), folder / "snapshots" / str(commit)) / "snapshot.json"
    record.write_text(json.dumps(json.loads(record.read_text()) | {"commit": commit, "loss": 1 / commit}))
    return True


@pytest.fixture
def syncer(folder, monkeypatch, as_if_running):
    """Stand in for the folder's running peer. It calls `before_order` and then looks for the ordered snapshot."""
    peer = Mock(restored=[])
    status = RunStatus(peer=read_manifest(RunDir(folder)).founder, seq=1)

    async def send_order(session, url, run, wish, signed):
        peer.before_order()
        if not (folder / "snapshots" / signed).exists():
            raise TransferRefused("it has no such snapshot")
        peer.restored.append(signed)

    monkeypatch.setattr(command, "POLL_S", 0)
    monkeypatch.setattr(command, "open_finder", lambda run, **options: nullcontext(Mock(scaled=float)))
    monkeypatch.setattr(command, "wait_syncer", AsyncMock(return_value=LocatedPeer(url="", status=status)))
    monkeypatch.setattr(command, "_status_of", AsyncMock(return_value=status.model_copy(update={"rollback": 2})))
    monkeypatch.setattr(command, "send_order", send_order)
    return peer


def test_a_stopped_peer_is_reported_before_any_question(folder):
    with pytest.raises(RunDirError, match=r"is not running.*--snapshot 6 --merge"):
        rollback(folder, confirm=pytest.fail)


def test_best_is_looked_up_again_after_the_question(folder, syncer):
    assert "continues from snapshot 11 " in rollback(folder, confirm=lambda plan: improve(folder))
    assert syncer.restored == ["11"]


def test_best_is_ordered_again_if_it_is_replaced_on_the_way(folder, syncer):
    syncer.before_order = lambda: (folder / "snapshots/6").exists() and improve(folder)
    assert "continues from snapshot 11 " in rollback(folder)
    syncer.before_order = lambda: improve(folder)
    with pytest.raises(RefusedError, match=r"nothing is rolled back.*give a number"):
        rollback(folder)
    assert syncer.restored == ["11"]


def test_a_number_is_never_replaced_by_another(folder, syncer):
    with pytest.raises(ConfigError, match="no snapshot '6'; choose from best, 0, 11"):
        rollback(folder, 6, confirm=lambda plan: improve(folder))
    assert not syncer.before_order.called


def test_another_refusal_is_reported_at_once(folder, syncer):
    syncer.before_order.side_effect = TransferRefused("another rollback is in progress")
    with pytest.raises(TransferRefused, match="in progress"):
        rollback(folder)
    assert syncer.before_order.call_count == 1


def test_export_follows_a_best_snapshot_that_is_replaced_while_it_loads(folder, tmp_path, monkeypatch):
    read = SnapshotArchive.read

    def late_read(archive, record, fragment):
        if record.commit == 6:
            improve(folder)
        return read(archive, record, fragment)

    monkeypatch.setattr(SnapshotArchive, "read", late_read)
    assert (
        json.loads((export(folder, tmp_path / "out", snapshot="best") / "geo_diloco.json").read_text())["commit"] == 11
    )
