"""The default folder of a new run, on every system."""

import pytest

from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder import founding
from geo_diloco.node.folder.finished import folders_of
from geo_diloco.node.folder.rundir import RunDir, hold


@pytest.fixture(autouse=True, params=["as on this system", "as on Windows"])
def _system(request, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    if request.param == "as on Windows":
        monkeypatch.setattr(founding, "_CAN_RENAME", False)


def begin():
    folder = hold(founding.draft_folder())
    folder.assets.mkdir()
    return folder


def found(manifest):
    folder = begin()
    folder.root = founding.settle_draft(folder.root, manifest.run_id())
    folder.manifest.write_bytes(manifest.canonical_bytes())
    folder.release()
    return folder


def test_a_founder_and_its_learner_are_found_by_the_runs_id():
    manifest = RunManifest()
    founder = found(manifest)
    found(RunManifest(name="another"))
    learner = RunDir(founder.root / "peer-1")
    learner.root.mkdir()
    assert folders_of(manifest.run_id()) == [founder, learner]


def test_only_abandoned_drafts_are_removed():
    damaged = found(RunManifest())
    damaged.chain.write_text("an entry")
    damaged.manifest.unlink()
    busy = begin()
    abandoned = begin()
    abandoned.release()
    founding.draft_folder()
    busy.release()
    assert [each.assets.exists() for each in (damaged, busy, abandoned)] == [True, True, False]
