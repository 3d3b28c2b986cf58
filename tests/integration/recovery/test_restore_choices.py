"""An interrupted rollback and a revoked signer: the command that each message names gets the run going again."""

import json
import re
import shlex
import shutil
from dataclasses import replace

import pytest
from typer.testing import CliRunner

import geo_diloco
from geo_diloco.cli.app import app
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.config import PeerConfig
from geo_diloco.errors import BackupError, RefusedError
from geo_diloco.monitoring.health import assess
from geo_diloco.node import hand_over, list_snapshots, restore, rollback
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.backup import scheduler as backups
from geo_diloco.node.backup.record import open_record, seal_document
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.node.handlers import archiving
from geo_diloco.protocol.messages import is_partly_restored
from geo_diloco.protocol.syncer.rollback import RollbackQueue
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import open_amendment, seal_amendment
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.doctor import diagnose as doctor
from tests.support.owner import STEADY_MANIFEST, Owner, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def found(owner, **settings):
    (owner.root / "run.toml").write_text('admission = "token"\n' + STEADY_MANIFEST)
    return geo_diloco.found(owner.root / "run.toml", run_dir=owner.folder, port=0, **settings)


def standby(owner, invite, **settings):
    config = PeerConfig(run_dir=owner.root / "standby", announce="127.0.0.1", port=0, **settings)
    return Standby(geo_diloco.Invite.parse(invite), config)


def records(location):
    (run,) = BackupRepository(str(location)).runs()
    return {path: open_record(path.read_bytes(), run) for path in sorted(location.glob("backup-*/record"))}


def run_named(message, flag, *more, folder=""):
    (command,) = (each for each in re.findall(r"`geo-diloco ([^`]+)`", message) if flag in each)
    arguments = [*shlex.split(command.replace("RUN_DIR", str(folder))), *more]
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def interrupt_rollback(owner, founder, monkeypatch):
    """Commit only the first fragment, as a syncer that crashes after it would."""
    owner.train(founder.invite, "learner")
    until(lambda: list_snapshots(owner.folder))
    take, node = RollbackQueue.take_drafts, founder._node
    with monkeypatch.context() as patch:
        patch.setattr(RollbackQueue, "take_drafts", lambda queue: take(queue)[:1])
        founder._thread.call(lambda: node.rollback.order(str(list_snapshots(owner.folder)[0]["snapshot"])))
        until(lambda: is_partly_restored(node.core.ledger.heads))


def cancel_as_advised(owner, syncer, folder, *more):
    until(lambda: syncer.status().get("rollback_interrupted"))
    problem = assess(RunStatus.model_validate_json(json.dumps(syncer.status()))).problems[0]
    assert (problem.code, problem.severity) == ("rollback_interrupted", "stalled")
    assert problem.cause in status_text(syncer.status())
    before = [head.state_digest for head in syncer._node.core.ledger.heads]
    run_named(problem.remedy, "--cancel", "--yes", *more, folder=folder)
    assert [head.state_digest for head in syncer._node.core.ledger.heads] == before
    assert not syncer.status().get("rollback_interrupted")
    owner.train(syncer.info.invite, "later")


def test_partly_rolled_back_model_is_not_backed_up_but_can_be_restored(tmp_path, monkeypatch):
    monkeypatch.setattr(archiving, "ARCHIVE_POLL_S", 0.2)
    owner, location = Owner(tmp_path), tmp_path / "location"
    with found(owner, backup=str(location)) as founder:
        with pytest.raises(RefusedError, match="nothing to cancel"):
            rollback(owner.folder, cancel=True)
        until(lambda: any(location.glob("backup-*/record")))
        interrupt_rollback(owner, founder, monkeypatch)
    complete = records(location)
    assert complete and not any(is_partly_restored(each.snapshot.heads) for each in complete.values())

    with monkeypatch.context() as patch:  # as version 0.1.0
        patch.setattr(backups, "is_partly_restored", lambda heads: False)
        with geo_diloco.found(owner.folder, backup=str(location)):
            until(lambda: records(location).keys() - complete.keys())
    key = owner.folder / "key.pem"
    preferred = restore(location, key, run_dir=tmp_path / "preferred", force=True)
    assert preferred.commits == sum(head.version for head in complete[max(complete)].snapshot.heads)

    for path in complete:
        shutil.rmtree(path.parent, ignore_errors=True)
    folder = restore(location, key, run_dir=tmp_path / "restored", force=True).run_dir
    with geo_diloco.found(folder) as founder:
        assert list_snapshots(folder) == []
        monkeypatch.setattr(doctor, "check_machine", lambda *args, **kwargs: [])
        findings = doctor.diagnose(geo_diloco.Invite.parse(founder.invite), PeerConfig(run_dir=tmp_path / "guest"))
        assert "rollback RUN_DIR --cancel" in str(findings)
        cancel_as_advised(owner, founder, folder)


def test_a_standby_without_snapshots_cancels_the_rollback_of_its_predecessor(tmp_path, monkeypatch):
    monkeypatch.setattr(archiving, "ARCHIVE_POLL_S", 0.2)
    owner, folder = Owner(tmp_path), tmp_path / "standby"
    with found(owner) as founder, standby(owner, founder.invite) as successor:
        until(lambda: founder.status()["election"]["standbys"])
        interrupt_rollback(owner, founder, monkeypatch)
        shutil.rmtree(folder / "snapshots", ignore_errors=True)
        until(lambda: founder.status()["election"]["standbys"])
        hand_over(owner.folder)
        cancel_as_advised(owner, successor, folder, "--key", str(owner.folder / "key.pem"))


def test_restore_asks_before_it_uses_a_revoked_signers_backup(tmp_path):
    owner, location = Owner(tmp_path), tmp_path / "location"
    with found(owner, backup=str(location)) as founder:
        invite = owner("invite", "--role", "standby", "--name", "sam")["invite"]
        owner("invite", "--role", "learner", "--name", "lea")
        owner("revoke", "lea")
        with standby(owner, invite, backup=str(location)) as sam:
            until(lambda: any(location.glob("backup-*/record")) and founder.status()["election"]["standbys"])
            hand_over(owner.folder)
            until(lambda: sam.serves and max(records(location).items())[1].signer == sam.status()["peer"])
            shutil.copytree(location, copy := tmp_path / "a copy")
    key = owner.folder / "key.pem"
    _, newest = max(records(copy).items())
    assert restore(copy, key, run_dir=tmp_path / "unrevoked", force=True).created_at == newest.record.created_at

    order, _ = open_amendment(PolicyStore(newest.manifest, owner.folder).signed)
    identity, policy = Identity.load_or_create(key), order.changes.access
    invites = {each["name"]: each["key"] for each in json.loads((owner.folder / "invites.json").read_text())}
    losses = [{"revoked_peers": (newest.signer,)}, {"revoked_invites": (invites["sam"],)}, {"generation": 1}]
    for serial, loss in enumerate(losses, policy.serial + 1):
        changes = replace(order.changes, access=replace(policy, serial=serial, **loss))
        signed = seal_amendment(replace(order, changes=changes), identity).encode()
        BackupRepository(str(copy)).add_document("policy", serial, seal_document(signed, identity))
        with pytest.raises(BackupError, match=f"signed by peer {newest.signer[:8]}") as error:
            restore(copy, key, run_dir=tmp_path / "chosen", force=True)
        assert not (tmp_path / "chosen").exists()
    for flag in ("--skip-revoked", "--use-revoked"):
        run_named(str(error.value), flag)
        is_newest = (tmp_path / f"chosen/state/snapshot-{newest.snapshot.seq:012d}.json").exists()
        assert is_newest == (flag == "--use-revoked")
        shutil.rmtree(tmp_path / "chosen")
