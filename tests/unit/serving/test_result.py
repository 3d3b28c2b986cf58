"""`finetune` saves its model before the measurements, and keeps that export true to the run."""

import json
import shlex
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from geo_diloco.cli import app as cli
from geo_diloco.node import export
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.wire.status import RunStatus, WaitInfo
from geo_diloco.serving import result
from geo_diloco.serving.attended import AttendedRun
from geo_diloco.serving.pending import PendingRun
from geo_diloco.serving.progress import is_trained
from geo_diloco.serving.result import ModelSaver
from geo_diloco.tools.admin import export as exporting
from tests.support.model_folders import checked_export
from tests.support.stored_runs import copy_run

MODEL = Path("model")


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    return copy_run("released", tmp_path) / "founder"


def facts():
    return json.loads((MODEL / "geo_diloco.json").read_text())


def test_training_is_over_once_no_fragment_is_being_merged():
    def status(*reasons):
        return RunStatus(waiting=[WaitInfo(reason_code=each.name) for each in reasons])

    assert is_trained(status(Why.RUN_ENDING, Why.RUN_ENDING))
    assert is_trained(RunStatus(finished=True))
    assert not is_trained(status(Why.RUN_ENDING, Why.MERGING))
    assert not is_trained(status())


@pytest.mark.parametrize("has_final_loss", [True, False])
def test_only_a_loss_of_the_saved_weights_reaches_the_card(root, monkeypatch, has_final_loss):
    commits = exporting.newest_weights(root).commit
    measured = {"heldout_commit": commits if has_final_loss else 1, "heldout_loss": 0.125}
    monkeypatch.setattr(exporting, "_results", lambda *_: measured)
    saver = ModelSaver(lambda: MODEL, print)
    saver.save_early(root, commits + 1)
    assert not MODEL.exists()
    saver.save_early(root, commits)
    assert facts()["unmeasured"]
    assert "0.125" not in (MODEL / "README.md").read_text()

    monkeypatch.setattr(result, "write_export", None)
    saver.finish(root)
    assert ("unmeasured" not in facts()) == ("0.125" in (MODEL / "README.md").read_text()) == has_final_loss
    if has_final_loss:
        for path in export(root, Path("plain")).iterdir():
            assert path.read_bytes() == (MODEL / path.name).read_bytes()


def test_later_commits_replace_the_saved_weights(root):
    chain = root / "chain.jsonl"
    lines = chain.read_bytes().splitlines(keepends=True)
    chain.write_bytes(b"".join(lines[: len(lines) // 2]))
    (root / "state").rename("snapshots")
    saver = ModelSaver(lambda: MODEL, print)
    saver.save_early(root, 0)
    early, _ = checked_export(MODEL, root)
    names = set(MODEL.iterdir())
    chain.write_bytes(b"".join(lines))
    assert checked_export(saver.finish(root), root)[0] > early
    assert set(MODEL.iterdir()) == names


@pytest.mark.parametrize("flags", ["", "--to released-example"])
def test_ctrl_c_keeps_the_model_and_the_same_command_completes_it(root, monkeypatch, capsys, flags):
    def serve(run, source, observer):
        run.folder = root
        observer.on_trained(root, 0)
        return last_status()

    last_status = Mock(side_effect=[KeyboardInterrupt, RunStatus()])
    monkeypatch.setattr(AttendedRun, "serve", serve)
    monkeypatch.setattr(AttendedRun, "__enter__", lambda run: run)
    monkeypatch.setattr(PendingRun, "folder", lambda pending: root)
    monkeypatch.setattr(sys, "argv", shlex.split(f"geo-diloco finetune released example {flags}"))
    with pytest.raises(SystemExit, match="130"):
        cli.main()
    assert "stopped; the model is saved in released-example." in capsys.readouterr().err

    monkeypatch.setattr(result, "write_export", None)
    with pytest.raises(SystemExit, match=r"^0"):
        cli.main()
    assert capsys.readouterr().out.endswith("geo-diloco chat released-example\n")
