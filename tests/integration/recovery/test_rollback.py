"""Real nodes spoil a model and return to a snapshot."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import geo_diloco
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, RefusedError
from geo_diloco.node import export, hand_over, list_snapshots, replay, rollback
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.handlers import archiving, evaluation_model
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage import snapshots
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.storage.chain import read_entries
from tests.fixtures.generate import MANIFEST
from tests.support.small_run import Trainer, command, found, join
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.paced]


def best(folder: Path) -> dict[str, Any]:
    return next((each for each in list_snapshots(folder) if each["best"]), {"snapshot": -1})


def commits(folder: Path) -> list[Commit]:
    return [each for each in read_entries(folder / "chain.jsonl") if isinstance(each, Commit)]


def loss_after_rollback(peer: Any) -> float | None:
    status = peer.status()
    return next((loss for seq, loss, _ in status["heldout"] if seq >= status["rollback"]), None)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_spoiled_run_continues_from_its_best_snapshot(tmp_path: Path) -> None:
    folder = tmp_path / "founder"
    with found(tmp_path, keep_contributions=True) as founder, join(founder.invite, tmp_path / "learner") as peer:
        trainer = Trainer(peer)
        # This model soon ends at a loss of 3.7, and after that only chance would give a better snapshot.
        trainer.optimizer.param_groups[0]["lr"] = 0.003
        trainer.train(lambda: best(folder)["snapshot"] >= 6, floor=4.5)
        trainer.optimizer.param_groups[0]["lr"] = 0.02
        # A small rise can come from noise, and be gone at the next measurement.
        trainer.train(lambda: founder.status()["heldout"][-1][1] > best(folder)["heldout_loss"] + 1, sign=-1)
        wait_until(lambda: "geo-diloco rollback" in (folder / "log.jsonl").read_text(), "the warning in the log")
        assert "warning: the held-out loss rose" in status_text(founder.status())
        kept = best(folder)
        assert f"{kept['heldout_loss']:.4f} (best)" in command("snapshots", folder)
        assert kept in json.loads(command("snapshots", folder, "--json"))
        command("export", folder, "--snapshot", "best", "--to", tmp_path / "best")

        with pytest.raises(ConfigError, match="choose from best, 0"):
            rollback(folder, 10**6)
        with pytest.raises(ConfigError, match="owner"):
            rollback(folder, key=tmp_path / "learner" / "identity.key")
        (folder / "snapshots" / "0" / "1.f32").write_bytes(b"damaged")
        with pytest.raises(RefusedError, match="damaged"):
            rollback(folder, 0)
        assert not any(each.restores for each in commits(folder))

        assert not founder.status()["rollback_progress"]
        assert f"continues from snapshot {kept['snapshot']}" in command("rollback", folder, "--yes")
        wait_until(lambda: "rolled back; merging resumes" in founder.status()["rollback_progress"], "the explanation")
        trainer.wait_for_weights(tmp_path / "best")
        trainer.wait_for_weights(export(tmp_path / "learner", tmp_path / "newest"))
        assert peer.status()["rollback"] == founder.status()["rollback"] > 0
        wait_until(lambda: loss_after_rollback(founder), "a measurement")
        assert loss_after_rollback(founder) == kept["heldout_loss"]
        wait_until(lambda: not founder.status().get("loss_warning"), "the warning to end")
        trainer.train(lambda: best(folder)["heldout_loss"] < kept["heldout_loss"])
        assert not founder.status()["rollback_progress"]
    results = [replay(tmp_path / name / "tape.jsonl") for name in ("founder", "learner")]
    assert [(each.divergence, each.merges_missing) for each in results] == [(None, 0)] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_after_a_rollback_the_best_snapshot_is_not_a_discarded_one(tmp_path: Path) -> None:
    folder = tmp_path / "founder"
    with found(tmp_path) as founder:
        with join(founder.invite, tmp_path / "learner") as peer:
            Trainer(peer).train(lambda: best(folder)["snapshot"] >= 6)
        rollback(folder, 0)
        wait_until((folder / "snapshots/rollbacks.json").exists, "the founder's record of the rollback")
        assert not any(each["best"] for each in list_snapshots(folder))
    with pytest.raises(ConfigError, match="no best snapshot"):
        SnapshotArchive(folder / "snapshots").find("best")  # without the chain
    facts = json.loads((export(folder, tmp_path / "model") / "geo_diloco.json").read_text())
    assert (facts["tokens"], facts["unmerged_fragments"]) == (0, [0, 1])


@pytest.mark.slow
def test_rollback_after_compaction_restart_and_handover(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "ENTRIES_KEPT", 48)
    monkeypatch.setattr(compaction, "COMPACT_FROM", 0)
    monkeypatch.setattr(snapshots, "SAVE_EVERY_COMMITS", 8)
    monkeypatch.setattr(archiving, "ARCHIVE_POLL_S", 0.2)
    monkeypatch.setattr(evaluation_model, "MAPPED_BYTES_MIN", 0)
    folder, second = tmp_path / "founder", tmp_path / "standby"
    config = PeerConfig(run_dir=second, announce="127.0.0.1", port=0)

    def is_compacted(version: int) -> bool:
        return all(each.version > version for name in (folder, second) for each in commits(name))

    with found(tmp_path) as founder, Standby(geo_diloco.Invite.parse(invite := founder.invite), config):
        with join(invite, tmp_path / "absent") as peer:
            trainer = Trainer(peer)
            trainer.train(lambda: best(second)["snapshot"] >= 6)
            trainer.train(lambda: founder.status().get("loss_warning"), sign=-1)
            version = max(founder.status()["versions"])
            trainer.train(lambda: is_compacted(version), sign=-1)
        kept = best(second)

    with geo_diloco.found(folder) as founder, Standby(geo_diloco.Invite.parse(invite), config) as standby:
        wait_until(lambda: founder.status()["election"]["standbys"], "the standby")
        assert best(second) == kept and standby.status()["loss_warning"]
        with join(invite, tmp_path / "learner") as peer, ThreadPoolExecutor() as pool:
            trainer = Trainer(peer)
            done = pool.submit(rollback, second, kept["snapshot"], key=folder / "key.pem")
            record = SnapshotArchive(second / "snapshots").find("best")
            trainer.train(done.done)
            assert done.result() and standby.serves
            assert tuple(each.state_digest for each in commits(second) if each.restores) == record.digests
            version = max(standby.status()["versions"])
            hand_over(second)
            trainer.train(lambda: is_compacted(version))
        losses = [loss for _, loss, _ in founder.status()["heldout"]]
        assert losses[-1] < losses[0] < max(losses)
        with join(invite, tmp_path / "absent") as peer:  # its checkpoint predates the rollback and the chain
            Trainer(peer).wait_for_weights(export(folder, tmp_path / "newest"))


@pytest.mark.usefixtures("direct_peers")
def test_a_loss_that_is_not_finite_is_reported_and_not_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geo_diloco.learner.evaluation.heldout.heldout_loss", lambda *_: float("nan"))
    with found(tmp_path) as founder:
        wait_until(lambda: founder.status().get("loss_warning"), "the warning")
        assert "the held-out loss is not finite" in status_text(founder.status())
        assert list_snapshots(founder.run_dir) == []


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_private_run_with_defences_trains_on_from_its_first_snapshot(tmp_path: Path) -> None:
    (tmp_path / "run.toml").write_text('admission = "token"\n' + MANIFEST)
    folder = tmp_path / "founder"
    with (
        geo_diloco.found(tmp_path / "run.toml", run_dir=folder) as founder,
        join(founder.info.learner_invite, tmp_path / "learner") as peer,
    ):
        trainer = Trainer(peer)
        trainer.train(lambda: founder.status()["commits"] >= 24 and list_snapshots(folder))
        rollback(folder, 0)
        trainer.wait_for_weights(export(folder, tmp_path / "first", snapshot=0))
        restored = founder.status()["commits"]
        trainer.train(lambda: founder.status()["commits"] >= restored + 24)
        assert all(each.participants and each.rollback for each in commits(folder)[restored:])
