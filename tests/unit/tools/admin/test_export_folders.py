"""Export reads any peer's folder without changing it, and says how new the model is."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.errors import ConfigError, InviteError, RunDirError
from geo_diloco.node import export
from geo_diloco.node.folder.rundir import hold
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.snapshots import snapshots_in
from tests.support.model_folders import checked_export
from tests.support.stored_runs import ROLES, copy_run


@pytest.fixture
def root(tmp_path: Path) -> Path:
    return copy_run("released", tmp_path)


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def commits(root: Path) -> list[Any]:
    return [entry for entry in read_entries(root / "founder/chain.jsonl") if entry.kind == "commit"]


@pytest.mark.parametrize("role", ROLES)
def test_a_folder_in_use_is_only_read(root: Path, role: str, capsys: pytest.CaptureFixture[str]) -> None:
    held, before = hold(root / role), contents(root / role)
    commit, final = checked_export(export(root / role, root / "out"), root / "founder")
    held.release()
    assert commit >= len(commits(root)) - (role == "learner") and not final
    assert contents(root / role) == before
    stderr = capsys.readouterr().err
    assert f"commit {commit} of run" in stderr and "is not the final model" in stderr


@pytest.mark.parametrize(("role", "lost"), [("learner", "blobs"), ("learner", "checkpoint"), ("founder", "state")])
def test_each_kind_of_stored_state_is_enough(root: Path, role: str, lost: str) -> None:
    shutil.rmtree(root / role / lost)
    assert checked_export(export(root / role, root / "out"), root / "founder")[0] >= 4


def test_a_damaged_snapshot_gives_way_to_an_older_one(root: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = root / "standby"
    blob = snapshots_in(folder / "state")[-1].theta[1]
    (folder / "blobs" / blob.digest).write_bytes(bytes(blob.size))
    assert checked_export(export(folder, root / "all"), folder) == (len(commits(root)), False)
    assert "may have gone on" in capsys.readouterr().err
    (folder / "blobs" / commits(root)[3].update.digest).unlink()
    assert checked_export(export(folder, root / "part"), folder) == (3, False)
    assert "lacks the updates of later commits" in capsys.readouterr().err


def test_lost_weights_are_an_error_and_not_the_untrained_model(root: Path) -> None:
    shutil.rmtree(root / "founder/blobs")
    before = contents(root)
    with pytest.raises(RunDirError, match="another peer's folder"):
        export(root / "founder", root / "deep/out")
    assert contents(root) == before


def test_bad_arguments_are_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="use one of float32, bfloat16, float16"):
        export(tmp_path, tmp_path / "out", dtype="int8")
    with pytest.raises(InviteError):
        export("gd1-cutoff", tmp_path / "out")
