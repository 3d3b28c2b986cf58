"""No command replaces a model before its copy is safe, also when the disk is full."""

import errno
import json
import shutil

import pytest
import torch
from safetensors.torch import load_file

import geo_diloco
from geo_diloco.errors import RefusedError, ResourceError, RunDirError
from geo_diloco.node import export, extend, list_snapshots, rollback
from geo_diloco.node.folder.extension import EXTENSION_FILE
from geo_diloco.node.handlers import archive as archiving
from geo_diloco.node.handlers import keeping
from geo_diloco.runtime.storage import archive
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.tools.admin import final_model
from geo_diloco.tools.admin.finish import finish
from geo_diloco.tools.admin.snapshots import delete_snapshot, keep_snapshot
from tests.support.small_run import Trainer, found, join
from tests.support.stored_runs import commits_of, copy_run
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]


@pytest.fixture
def cooled(tmp_path, monkeypatch):
    """A finished run's founder. Its final model is among its snapshots, but is not a kept one."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return copy_run("release014/steered/cooled", tmp_path) / "founder"


def kept_in(folder):
    return [each for each in SnapshotArchive(folder / "snapshots").records() if each.marks]


def newest_digests(folder):
    newest = {each.fragment: each.state_digest for each in commits_of(folder)}
    return tuple(newest[p] for p in sorted(newest))


def fill_disk(monkeypatch, folder):
    monkeypatch.setattr(final_model, "free_bytes", lambda folder: 0)


def limit_disk(monkeypatch, folder):
    stored = json.loads((folder / "addresses.json").read_text())
    (folder / "addresses.json").write_text(json.dumps(stored | {"max_disk": 1_000_000}))
    (folder / "log.jsonl").write_bytes(b"\n" * 1_000_000)


def fail_writes(monkeypatch, folder):
    def fail(*arguments):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(archive, "atomic_write", fail)


@pytest.mark.parametrize("has_snapshot", [True, False])
def test_extend_keeps_the_finished_model_although_kept_snapshots_are_at_their_limit(
    cooled, tmp_path, monkeypatch, has_snapshot
):
    monkeypatch.setattr(archiving, "KEPT_MAX", 1)
    number = len(commits_of(cooled))
    if not has_snapshot:
        shutil.rmtree(cooled / "snapshots" / str(number))
    with pytest.raises(ResourceError, match="room for 0 more kept snapshots, and needs 2"):
        extend(cooled, ["keep_at=1B"])
    extend(cooled, ["keep_every=0"])
    SnapshotArchive(cooled / "snapshots").prune(0)
    saved = load_file(export(cooled, tmp_path / "model", snapshot=number) / "model.safetensors")
    torch.testing.assert_close(saved, load_file(cooled.parent / "expected.safetensors"), rtol=0, atol=0)


def test_extend_refuses_more_snapshots_than_the_founder_can_keep(cooled):
    with pytest.raises(ResourceError, match=r"nothing was changed: .* room for .* --set keep_every=N"):
        extend(cooled, ["tokens=1B", "keep_every=1000"])
    assert not (cooled / EXTENSION_FILE).exists()
    assert extend(cooled, ["tokens=1B", "keep_every=500M"]).tokens == 10**9


@pytest.mark.parametrize("obstruct", [fill_disk, limit_disk, fail_writes])
def test_extend_without_room_changes_nothing_until_the_model_is_exported(cooled, tmp_path, monkeypatch, obstruct):
    before = list_snapshots(cooled)
    obstruct(monkeypatch, cooled)
    with pytest.raises(ResourceError, match="geo-diloco export"):
        extend(cooled, [])
    assert not (cooled / EXTENSION_FILE).exists()
    assert list_snapshots(cooled) == before

    export(cooled, tmp_path / "model")
    extend(cooled, [])
    assert (cooled / EXTENSION_FILE).exists()


@pytest.mark.slow
def test_a_founder_keeps_to_the_disk_limit_that_it_remembers_until_it_gets_another(cooled, monkeypatch):
    limit_disk(monkeypatch, cooled)
    with geo_diloco.found(cooled, port=0, dht_port=0) as founder:
        assert founder.wait_finished(LIMIT_S)
        assert founder.status()["kept"]["limit"] == 0
    with pytest.raises(ResourceError, match="--max-disk SIZE"):
        extend(cooled, [])

    geo_diloco.found(cooled, port=0, dht_port=0, max_disk="1GB").close()
    extend(cooled, [])
    assert kept_in(cooled)[-1].digests == newest_digests(cooled)


def test_extend_refuses_a_founder_that_lacks_the_finished_model(cooled):
    shutil.rmtree(cooled / "state")
    (cooled / "blobs" / commits_of(cooled)[-1].update.digest).unlink()
    with pytest.raises(RunDirError, match="lacks the run's last updates"):
        extend(cooled, [])
    assert not (cooled / EXTENSION_FILE).exists()


@pytest.mark.slow
def test_a_cooldown_begins_only_once_its_snapshot_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(archiving, "KEPT_MAX", 1)
    folder = tmp_path / "founder"
    with found(tmp_path) as founder, join(founder.invite, tmp_path / "learner") as peer:
        trainer = Trainer(peer)
        trainer.train(lambda: founder.status()["commits"] >= 2)
        keep_snapshot(folder, key=None)
        (first,) = kept_in(folder)
        trainer.train(lambda: founder.status()["commits"] >= first.commit + 2)
        with pytest.raises(ResourceError, match=r"the cooldown has not begun.*--delete N"):
            finish(str(folder), cooldown=1000)
        rules = founder.status()["rules"]
        assert (rules["cooldown_from"]["value"], rules["tokens"]["value"]) == (0, 0)

        delete_snapshot(folder, first.commit)
        finish(founder.invite, key=folder / "key.pem", cooldown=1000)
        (second,) = kept_in(folder)
        wait_until(lambda: founder.status()["rules"]["cooldown_from"]["value"] in second.marks, "the cooldown")


@pytest.mark.slow
def test_a_rollback_keeps_the_weights_that_it_replaces_or_is_refused(tmp_path, monkeypatch):
    folder = tmp_path / "founder"
    with found(tmp_path) as founder:
        with join(founder.invite, tmp_path / "learner") as peer:
            Trainer(peer).train(lambda: founder.status()["commits"] >= 4 and list_snapshots(folder))
        with monkeypatch.context() as full_disk:
            full_disk.setattr(keeping, "RESERVE_COPIES", 1 << 50)
            with pytest.raises(RefusedError, match="current weights must be kept first") as refusal:
                rollback(folder, 0)
        assert "--delete" not in str(refusal.value)
        assert not any(each.restores for each in commits_of(folder))

        trained = newest_digests(folder)
        with monkeypatch.context() as at_limit:
            at_limit.setattr(archiving, "KEPT_MAX", 0)
            outcome = rollback(folder, 0)
        (replaced,) = kept_in(folder)
        assert outcome.endswith(f"kept as snapshot {replaced.commit}")
        assert replaced.digests == trained

        finish(founder.invite, key=folder / "key.pem", cooldown=1000)
        wait_until(lambda: founder.status()["rules"]["cooldown_from"]["value"], "the cooldown")
        assert founder.status()["rules"]["cooldown_from"]["value"] not in replaced.marks
