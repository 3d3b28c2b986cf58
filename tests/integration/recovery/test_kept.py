"""Real servers keep the snapshots that the owner asks for."""

import json
import re

import pytest
import torch
from transformers import AutoModelForCausalLM

import geo_diloco
from geo_diloco.config import PeerConfig
from geo_diloco.errors import ConfigError, DiskShortageError, ResourceError
from geo_diloco.node import amend, export, hand_over, list_snapshots, replay, rollback
from geo_diloco.node.api.standby import Standby
from geo_diloco.node.handlers import archive, keeping
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.tools.admin.snapshots import delete_snapshot, keep_snapshot
from tests.support.small_run import Trainer, command, found, join
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.paced, pytest.mark.usefixtures("direct_peers")]
EVERY = 3000


def kept(folder):
    return {mark: each for each in SnapshotArchive(folder / "snapshots").records() for mark in each.marks}


def weights(folder, record, to):
    return list(AutoModelForCausalLM.from_pretrained(export(folder, to, snapshot=record.commit)).parameters())


def keep(folder):
    return keep_snapshot(folder, key=None)


def test_a_kept_snapshot_outlasts_better_ones_within_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "KEPT_MAX", 2)
    monkeypatch.setattr(archive, "archive_slots", lambda *_: 1)
    folder = tmp_path / "founder"
    with found(tmp_path) as founder, join(founder.invite, tmp_path / "learner") as peer:
        with pytest.raises(ConfigError, match="nothing is merged"):
            keep(folder)
        trainer = Trainer(peer)
        trainer.train(lambda: founder.status()["commits"] >= 2)
        number = int(re.match(r"snapshot (\d+) is kept", command("snapshots", folder, "--keep"))[1])
        export(folder, tmp_path / "first", snapshot=number)

        trainer.train(lambda: any(each["best"] and each["snapshot"] > number + 4 for each in list_snapshots(folder)))
        listed = {each["snapshot"]: each for each in json.loads(command("snapshots", folder, "--json"))}
        assert listed[number]["kept_tokens"] > 0
        assert "kept snapshots may take up to" in command("snapshots", folder)
        keep(folder)
        merged = founder.status()["commits"]
        trainer.train(lambda: founder.status()["commits"] > merged)
        with pytest.raises(ResourceError, match="--delete N"):
            keep(folder)
        second = max(each.commit for each in kept(folder).values())
        assert "is deleted" in command("snapshots", folder, "--delete", second)
        assert "is kept" in keep(folder)

        rollback(folder, number)
        trainer.wait_for_weights(tmp_path / "first")
        with pytest.raises(DiskShortageError, match="--delete N"):
            amend(str(folder), ["keep_at=1B"])
        for each in kept(folder).values():
            delete_snapshot(folder, each.commit)
        amend(str(folder), ["keep_at=1B"])
        with pytest.raises(ConfigError, match="keep_at=1000000000"):
            keep(folder)
    assert replay(folder / "tape.jsonl").divergence is None


def test_every_server_has_each_mark_although_one_was_away(tmp_path, monkeypatch):
    monkeypatch.setattr(keeping, "COPY_EVERY_S", 1.0)
    folder = tmp_path / "founder"
    others = [tmp_path / "second", tmp_path / "third"]
    with found(tmp_path) as founder:
        invite = geo_diloco.Invite.parse(founder.invite)
        amend(str(folder), ["keep_every=3k"])
        second, third = (Standby(invite, PeerConfig(run_dir=each, announce="127.0.0.1", port=0)) for each in others)
        with second, third, join(founder.invite, tmp_path / "learner") as peer:
            trainer = Trainer(peer)
            trainer.train(lambda: len(founder.status()["election"]["roster"]) == 3)
            trainer.train(lambda: all(EVERY in kept(each) for each in (folder, *others)))
            hand_over(folder)
            founder.close()
            missed = max(kept(folder)) + EVERY
            trainer.train(lambda: all(missed + 3 * EVERY in kept(each) for each in others))
            assert missed not in kept(folder)
            delete_snapshot(folder, kept(folder)[EVERY].commit)

            with geo_diloco.found(folder):
                wait_until(lambda: missed + 3 * EVERY in kept(folder), "the copies")
                wait_until(lambda: missed in kept(folder), "the copies")
    assert EVERY not in kept(folder)
    assert all(mark <= record.tokens < mark + EVERY for mark, record in kept(folder).items())
    copy = kept(folder)[missed]
    source = next(each for each in others if kept(each)[missed].commit == copy.commit)
    pairs = zip(weights(folder, copy, tmp_path / "a"), weights(source, copy, tmp_path / "b"), strict=True)
    assert all(torch.equal(*pair) for pair in pairs)


def test_the_owner_learns_when_asking_that_a_standby_cannot_keep_a_snapshot(tmp_path, monkeypatch):
    folder = tmp_path / "founder"
    room = 0
    real_room = archive.Archiver.room

    def room_of(archiver, marked_bytes):
        return real_room(archiver, marked_bytes) if archiver._ctx.run_dir.root == folder else room

    monkeypatch.setattr(archive.Archiver, "room", room_of)
    config = PeerConfig(run_dir=tmp_path / "site", name="north", announce="127.0.0.1", port=0)
    with found(tmp_path) as founder, Standby(geo_diloco.Invite.parse(founder.invite), config):
        with join(founder.invite, tmp_path / "learner") as peer:
            Trainer(peer).train(lambda: founder.status()["commits"] >= 2 and founder.status()["election"]["standbys"])
        for setting in ("keep_every=1M", "keep_at=1M"):
            with pytest.raises(DiskShortageError, match=r"north.* has room for 0 more"):
                amend(str(folder), [setting])
        assert not founder.status()["amended"]
        assert re.fullmatch(r"snapshot \d+ is kept, .* no room for it on .*north.*", keep(folder))

        room = 5
        with pytest.raises(DiskShortageError, match=r"needs 10; .*a larger keep_every"):
            amend(str(folder), ["tokens=10M", "keep_every=1M"])
        assert not amend(str(folder), ["tokens=10M", "keep_every=2M"])["warnings"]
        with pytest.raises(DiskShortageError, match="needs 6"):
            amend(str(folder), ["tokens=12M"])
        room = 0
        assert amend(str(folder), ["tokens=8M"])["given"] == ["tokens"]  # a shorter run asks for nothing more
