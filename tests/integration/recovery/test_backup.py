"""A run is backed up to a folder or to S3, and resumes from there with only the owner's key."""

from __future__ import annotations

import io
import json
import random
import shutil
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.config import PeerConfig, peer_config_from
from geo_diloco.errors import BackupError, BlobError, ConfigError, RefusedError, RunDirError
from geo_diloco.node import export, replay, restore
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.backup.location import PART_BYTES, BackupLocation
from geo_diloco.node.backup.record import open_document, seal_document
from geo_diloco.node.backup.repository import BACKUPS_KEPT, BackupRepository
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import MANIFEST
from tests.support.corpus_servers import S3_KEYS, seaweedfs
from tests.support.node.backed_up import steps, train
from tests.support.owner import Owner, until
from tests.support.stored_runs import copy_run

pytestmark = pytest.mark.integration


@pytest.fixture
def stored(tmp_path):
    """Backups at commits 0 and 4 of a private run with a random token. An invite was revoked between them."""
    return copy_run("backup", tmp_path)


@pytest.fixture
def s3(tmp_path_factory, monkeypatch):
    pytest.importorskip("s3fs")
    if shutil.which("weed") is None:
        pytest.skip("needs SeaweedFS (`weed`, conda-forge package seaweedfs)")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", S3_KEYS["accessKey"])
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", S3_KEYS["secretKey"])
    with seaweedfs(tmp_path_factory.mktemp("s3"), {"other": b"data"}) as endpoint:
        yield f"s3://private/runs/one?endpoint_override={endpoint}&region=us-east-1"


def restore_stored(root):
    return restore(root / "location", root / "owner/key.pem", run_dir=root / "founder", force=True)


def found(root, url, manifest=MANIFEST, **settings):
    (root / "run.toml").write_text('admission = "token"\n' + manifest)
    return geo_diloco.found(root / "run.toml", run_dir=root / "founder", backup=url, **settings)


def keep_only_the_key(root):
    key = shutil.copy(root / "founder/key.pem", root)
    shutil.rmtree(root / "founder")
    return key


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


def test_a_stored_backup_resumes_and_rotates_a_lost_token(stored):
    (stored / "owner/token").unlink()
    result = restore_stored(stored)
    assert (result.commits, result.invites_valid) == (4, False)
    with geo_diloco.found(result.run_dir) as founder:
        assert founder.serves and founder.status()["access"]["generation"] == 1
        assert geo_diloco.fetch_status(founder.info.learner_invite)["commits"] == 4
    assert summary(result.run_dir)["state_digests"] == summary(stored)["state_digests"]
    assert len(list(stored.glob("location/backup-000001-*/record"))) >= 1
    with pytest.raises(RunDirError, match="already holds"):
        restore_stored(stored)


DAMAGE = {
    "flipped": lambda path: path.write_bytes(path.read_bytes()[:-9] + b"123456789"),
    "empty": lambda path: path.write_bytes(b""),
    "missing": Path.unlink,
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("pattern", ["record", "*.0"])
def test_damage_falls_back_without_undoing_a_revocation(stored, pattern, damage):
    DAMAGE[damage](min(max(stored.glob("location/backup-*")).glob(pattern)))
    result = restore_stored(stored)
    assert (result.commits, result.invites_valid) == (0, True)
    revoked = next(each for each in json.loads((result.run_dir / "invites.json").read_text()) if each["name"] == "eve")
    assert revoked["key"] in (result.run_dir / "access.json").read_text()


@pytest.mark.parametrize("damage", ["flipped", "empty"])
def test_a_revocation_that_only_a_damaged_policy_has_is_not_dropped_unasked(stored, damage):
    shutil.rmtree(max(stored.glob("location/backup-*")))
    DAMAGE[damage](max(stored.glob("location/policy-*")))
    with pytest.raises(BackupError, match=r"newest access policy.*is damaged.*--force"):
        restore(stored / "location", stored / "owner/key.pem", run_dir=stored / "founder")
    assert restore_stored(stored).commits == 0


def test_a_record_signed_by_a_stranger_is_skipped(stored):
    record = max(stored.glob("location/backup-*/record"))
    record.write_bytes(seal_document(open_document(record.read_bytes())[0], Identity.generate()))
    assert restore_stored(stored).commits == 0


def test_a_failed_restore_can_be_repeated(stored):
    parts = {path: path.read_bytes() for path in stored.glob("location/backup-*/*.0")}
    for path in parts:
        path.unlink()
    with pytest.raises(BackupError, match=r"every backup .* is damaged"):
        restore_stored(stored)
    for path, data in parts.items():
        path.write_bytes(data)
    assert (export(restore_stored(stored).run_dir, stored / "model") / "model.safetensors").exists()


def test_wrong_keys_and_locations_are_refused(stored):
    Identity.load_or_create(stored / "other.pem")
    for url, key, text in [
        ("location", "other.pem", "not the owner's key"),
        ("location", "absent.pem", "not a file"),
        ("absent", "owner/key.pem", "no complete backup"),
    ]:
        with pytest.raises(BackupError, match=text):
            restore(stored / url, stored / key, run_dir=stored / "founder")
    for url, text in [(stored / "location", "another run"), (stored / "other.pem/x", "can't be"), ("s4://x", "s4")]:
        with pytest.raises(BackupError, match=text):
            found(stored, url)
    assert not (stored / "founder").exists()


@pytest.mark.parametrize("url", ["s3://id:hunter2/x@bucket/run", "s3://bucket?secret=hunter2", "s3:/bucket"])
def test_a_url_with_a_secret_or_a_typo_is_refused(url):
    with pytest.raises(ConfigError) as error:
        peer_config_from({"backup": url})
    assert "hunter2" not in str(error.value)


@pytest.mark.parametrize("scheme", ["file", "memory"])
def test_large_blobs_move_in_verified_parts(tmp_path, scheme):
    location, data, sizes = BackupLocation(f"{scheme}://{tmp_path}/a [1]"), random.randbytes(PART_BYTES + 5), []
    with pytest.raises(BlobError, match="damaged"):
        location.upload("x", blob_ref(data), io.BytesIO(data[::-1]), lambda size: None)
    assert len(location.sizes("x")) == 1
    location.upload("x", blob_ref(data), io.BytesIO(data), sizes.append)
    assert sizes == [PART_BYTES, 5] and b"".join(location.download("x", blob_ref(data))) == data
    location.delete_folder("x", sizes.append)
    assert not location.sizes()


@pytest.mark.slow
@pytest.mark.paced
def test_a_run_with_a_served_corpus_survives_a_failover_and_all_its_machines(tmp_path, s3, monkeypatch):
    owner, corpus, repository = Owner(tmp_path), tmp_path / "corpus.txt", BackupRepository(s3)
    corpus.write_text("".join(f"line {number} of the corpus\n" for number in range(5000)))
    manifest = MANIFEST.replace("data = {", f'data = {{ source = "{corpus}", serve = true,')
    with monkeypatch.context() as patch, pytest.raises(BackupError, match="credentials"):
        patch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        found(tmp_path, s3)
    config = PeerConfig(run_dir=tmp_path / "standby", announce="127.0.0.1", port=0, backup=s3, backup_every=1)
    with found(tmp_path, s3, manifest) as founder, Standby(Invite.parse(founder.invite), config) as standby:
        revoked = owner("invite", "--name", "eve")["invite"]
        owner("revoke", "eve")
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "first", pace_ms=100, elector=False) as peer:
            train(loop := steps(peer), founder, 4)
            until(lambda: founder.status()["election"]["standbys"])
            founder.close()
            train(loop, standby, 12)
        key = keep_only_the_key(tmp_path)
        with pytest.raises(BackupError, match=f"still alive at {standby.info.http}"):
            restore(s3, key, run_dir=owner.folder)
    corpus.unlink()
    assert list(repository.backups().values()) == [True] * BACKUPS_KEPT

    command = ["restore", s3, "--key", key, "--run-dir", str(owner.folder)]
    assert "old invites stay valid" in CliRunner().invoke(app, command, catch_exceptions=False).stdout
    with geo_diloco.found(owner.folder) as restored:
        before, after = standby._node.core.ledger, restored._node.core.ledger
        assert (after.heads, after.tokens) == (before.heads, before.tokens)
        assert after.leases.frontier == before.leases.frontier
        settings = {"contacts": [restored.info.http], "pace_ms": 100, "elector": False}
        with geo_diloco.join(founder.info.learner_invite, run_dir=tmp_path / "second", **settings) as peer:
            train(steps(peer), restored, 2)
        with pytest.raises(RefusedError, match="revoked"):
            geo_diloco.join(revoked, run_dir=tmp_path / "eve", **settings)
    assert replay(owner.folder / "tape.jsonl").divergence is None


@pytest.mark.slow
@pytest.mark.parametrize("trains", [True, False])
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.paced
def test_a_peer_whose_saved_state_is_newer_than_the_backup_joins_again(tmp_path, trains):
    location, folder = tmp_path / "location", tmp_path / ("learner" if trains else "follower")

    def stop_when_connected(peer):
        until(lambda: peer.status()["connected"])
        peer.request_stop("test")

    def take_part(founder, invite, commits):
        settings = {"contacts": founder.info.http, "pace_ms": 50, "elector": False}
        with ExitStack() as stack:
            peer = stack.enter_context(geo_diloco.join(invite, run_dir=tmp_path / "learner", **settings))
            train(steps(peer), founder, commits)
            if not trains:
                peer = stack.enter_context(geo_diloco.join(invite, run_dir=folder, **settings))
                threading.Thread(target=stop_when_connected, args=[peer]).start()
                with pytest.raises(SystemExit):
                    peer.follow()
            assert peer.status()["connected"]
            return peer.status()["peer"]

    with found(tmp_path, location.as_uri()) as founder:
        invite = founder.invite
    shutil.copytree(location, tmp_path / "older")
    with geo_diloco.found(founder.run_dir) as resumed:
        identity = take_part(resumed, invite, 6)
    result = restore(tmp_path / "older", keep_only_the_key(tmp_path), run_dir=tmp_path / "new")
    with geo_diloco.found(result.run_dir) as restored:
        assert take_part(restored, invite, 2) == identity
        kept = sorted((folder / "abandoned" / ("checkpoint" if trains else "state")).iterdir())
        assert kept
        take_part(restored, invite, 2)  # resumes, and sets nothing more aside
        assert sorted(kept[0].parent.iterdir()) == kept
    assert replay(folder / "tape.jsonl").divergence is None


@pytest.mark.slow
@pytest.mark.parametrize("moves", [False, True])
@pytest.mark.paced
def test_a_learner_that_is_ahead_of_the_backup_continues(tmp_path, moves):
    location, settings = tmp_path / "location", {"run_dir": tmp_path / "learner", "pace_ms": 100}
    with ExitStack() as stack:
        founder = stack.enter_context(found(tmp_path, location.as_uri()))
        peer = stack.enter_context(geo_diloco.join(founder.invite, **settings))
        train(loop := steps(peer), founder, 2)
        founder.close()
        shutil.copytree(location, tmp_path / "older")
        with geo_diloco.found(founder.run_dir) as resumed:
            train(loop, resumed, 6)
        result = restore(tmp_path / "older", keep_only_the_key(tmp_path), run_dir=tmp_path / "new")
        assert result.commits < peer.status()["commits"]
        port = 0 if moves else int(founder.info.http.rpartition(":")[2])
        restored = stack.enter_context(geo_diloco.found(result.run_dir, port=port))
        if moves:
            peer.close()
            loop = steps(stack.enter_context(geo_diloco.join(founder.invite, contacts=restored.info.http, **settings)))
        train(loop, restored, 4)
    with geo_diloco.found(result.run_dir) as again:
        assert again.serves and again.status()["lineage"] == 1


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.paced
def test_an_outage_is_retried_and_the_finished_model_is_saved(tmp_path):
    disk, mount, log = tmp_path / "disk", tmp_path / "mount", tmp_path / "founder/log.jsonl"
    disk.mkdir()
    mount.symlink_to(disk)
    found(tmp_path, mount, MANIFEST.replace("commits = 10000", "commits = 4"), backup_every=1).close()
    disk.rename(tmp_path / "away")
    with geo_diloco.found(tmp_path / "founder") as founder:
        with geo_diloco.join(founder.invite, run_dir=tmp_path / "learner", pace_ms=50) as peer:
            any(founder.is_finished for _ in steps(peer))
        until(lambda: "failed, retrying" in log.read_text())
        (tmp_path / "away").rename(disk)
        until(lambda: f"saved commit {founder.status()['commits']}" in log.read_text())
    expected = export(founder.run_dir, tmp_path / "expected") / "model.safetensors"
    key = keep_only_the_key(tmp_path)
    content = b"".join(path.read_bytes() for path in disk.rglob("*") if path.is_file())
    token, secret = Invite.parse(founder.invite).token, Invite.parse(founder.info.learner_invite).secret
    assert not any(each.encode() in content for each in (token, secret, "gd1-", Path(key).read_text().split("\n")[1]))
    result = restore(disk, key, run_dir=tmp_path / "new")
    assert result.finished
    assert (export(result.run_dir, tmp_path / "model") / expected.name).read_bytes() == expected.read_bytes()
    with geo_diloco.found(result.run_dir) as restored:
        assert restored.info.finished
