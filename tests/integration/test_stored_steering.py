"""A run that 0.14.0 has amended, cooled down and extended keeps its snapshots, and goes on."""

import json

import pytest
import torch
from safetensors.torch import load_file

from geo_diloco.learner.loop.builtin import make_optimizer
from geo_diloco.node import export, extend, list_snapshots, replay
from geo_diloco.runtime.storage.archive import SnapshotArchive
from tests.fixtures.steered import ALPHABETS, AMENDMENTS, serving
from tests.support.small_run import join
from tests.support.stored_runs import ROLES, commits_of, copy_run
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration
on_fixed_ports = pytest.mark.xdist_group("fixture-ports")
COOLED, EXTENDED = "release014/steered/cooled", "release014/steered/extended"


@pytest.mark.parametrize("role", ROLES)
def test_the_tapes_replay(tmp_path, role):
    result = replay(copy_run(EXTENDED, tmp_path) / role / "tape.jsonl")
    assert result.divergence is None
    assert result.updates_checked >= 20


def test_the_kept_snapshots_are_listed_and_intact(tmp_path):
    root = copy_run(EXTENDED, tmp_path)
    stored = json.loads((root / "snapshots.json").read_text())
    assert (stored[0]["snapshot"], stored[0]["best"]) == (0, True)
    stored[0]["best"] = False  # that release called the untrained model the best after its rollback
    listed = list_snapshots(root / "founder")
    assert all(new.items() >= old.items() for new, old in zip(listed, stored, strict=True))
    for role in ("founder", "standby"):
        archive = SnapshotArchive(root / role / "snapshots")
        kept = [each for each in archive.records() if each.marks]
        assert len(kept) >= 10
        assert all(archive.read(each, p).numel() == each.num_elements[p] for each in kept for p in range(2))


def test_the_cooled_model_is_exported_before_and_after_the_extension(tmp_path):
    cooled = copy_run(COOLED, tmp_path)
    extended = copy_run(EXTENDED, tmp_path)
    number = len(commits_of(cooled / "founder"))
    exports = export(cooled / "founder", tmp_path / "a"), export(extended / "founder", tmp_path / "b", snapshot=number)
    for each in exports:
        expected = load_file(cooled / "expected.safetensors")
        torch.testing.assert_close(load_file(each / "model.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.slow
@on_fixed_ports
def test_the_cooled_run_is_extended_and_keeps_its_amendments(tmp_path):
    root = copy_run(COOLED, tmp_path)
    before = commits_of(root / "founder")
    mark = json.loads((root / "founder/summary.json").read_text())["rules"]["cooldown_from"]["value"]
    kept = SnapshotArchive(root / "founder/snapshots").kept_for(mark)
    extend(root / "founder", [])
    rows = []
    with serving(root) as founder:
        wait_until(lambda: founder.status()["rollback"], "the return to the snapshot")
        with join((root / "invite.txt").read_text().strip(), root / "learner") as peer:
            model = peer.build_model()
            learner = peer.learner(model, make_optimizer(model, peer.manifest.inner))
            for batch in peer.data():
                assert len(batch) == AMENDMENTS["batch_size"]
                rows += [bytes(row).decode() for row in batch.tolist()]
                learner.step(batch.numel())
                if len(rows) >= 300 and founder.status()["commits"] >= len(before) + 6:
                    break

    later = commits_of(root / "founder")[len(before) :]
    assert tuple(each.state_digest for each in later if each.restores) == kept.digests
    assert set("".join(rows)) == set(ALPHABETS["lower-a.txt"] + ALPHABETS["upper-c.txt"] + "\n")
    upper_share = 3 / (3 + 1 / 2)  # the excluded file is half of its source, and its rows are skipped
    assert sum(map(str.isupper, rows)) / len(rows) == pytest.approx(upper_share, abs=0.05)
    assert [replay(root / role / "tape.jsonl").divergence for role in ROLES] == [None] * 3
