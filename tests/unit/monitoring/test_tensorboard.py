"""TensorBoard's own reader gets back what was logged."""

import sys

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from geo_diloco.errors import ConfigError
from geo_diloco.monitoring.tensorboard import TensorBoardLog, WandbLog
from geo_diloco.runtime.wire.status import AnswersInfo, LearnerInfo, RunStatus, SiteCurve
from tests.support.tensorboard_logs import read


def status(commits, run="abc", **fields):
    curve = [(n, n, 100 * n, 5.0 - n) for n in range(commits)]
    learners = [LearnerInfo(connected=loss < 9, loss=loss) for loss in (1.0, 2.0, 9.0)]
    return RunStatus(run=run, commits=commits, tokens_total=100 * commits, curve=curve, learners=learners, **fields)


def test_a_restart_fills_the_gap_without_duplicates(tmp_path):
    log = TensorBoardLog(tmp_path)
    for commits in (1, 2, 2):
        log.write(status(commits))
    TensorBoardLog(tmp_path).write(status(4))
    assert read(tmp_path / "abc", "loss/heldout") == [(0, 5), (100, 4), (200, 3), (300, 2)]
    assert read(tmp_path / "abc", "loss/train") == [(100, 1.5), (200, 1.5), (400, 1.5)]


@pytest.mark.parametrize("kept", [0, 60, -3])
def test_what_a_truncated_file_lost_is_written_again(tmp_path, kept):
    TensorBoardLog(tmp_path).write(status(2))
    (path,) = tmp_path.glob("abc/*")
    path.write_bytes(path.read_bytes()[:kept])
    TensorBoardLog(tmp_path).write(status(2))
    assert read(path.parent, "loss/heldout") == [(0, 5), (100, 4)]
    assert read(path.parent, "run/commits") == [(200, 2)]


def test_each_run_and_lineage_has_a_folder_inside_the_logdir(tmp_path):
    log = TensorBoardLog(tmp_path)
    for each in (status(3), status(1, lineage=1), status(1, run="../x")):
        log.write(each)
    assert {each.name for each in tmp_path.iterdir()} == {"abc", "abc-lineage1", "___x"}
    assert read(tmp_path / "abc-lineage1", "run/commits") == [(100, 1)]


def test_scores_and_answers_are_logged_once_at_the_tokens_of_their_loss(tmp_path):
    answers = [AnswersInfo(commits=1, texts=["<b>Hi</b>\n![](x)"])]
    fields = {"scores": [(0, {"quiz/acc": 0.25}), (2, {"quiz/acc": 0.5})], "prompts": ["Say"], "answers": answers}
    for commits in (2, 3, 3):
        TensorBoardLog(tmp_path).write(status(commits, **fields))
    assert read(tmp_path / "abc", "scores/quiz/acc") == [(0, 0.25), (200, 0.5)]
    (text,) = EventAccumulator(str(tmp_path / "abc")).Reload().Tensors("answers/1")
    assert (text.step, text.tensor_proto.string_val) == (100, [b"    Say\n\n    <b>Hi</b>\n    ![](x)"])


def test_wandb_names_its_extra(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ConfigError, match="pip install wandb"):
        WandbLog("project", tmp_path)


def test_each_site_has_its_own_curves(tmp_path):
    rows = [(100, 4.0, 8.0, 0.5, None), (200, 3.0, 9.0, 0.25, 1.5)]
    for count in (1, 2, 2):
        sites = [SiteCurve(name=name, rows=rows[:count]) for name in ("north", "../south (12ab34cd)")]
        TensorBoardLog(tmp_path).write(status(count, sites=sites))
    for name in ("site-north", "site-south-12ab34cd"):
        folder = tmp_path / "abc" / name
        assert read(folder, "site/loss") == [(100, 4), (200, 3)]
        assert read(folder, "site/tokens_per_second") == [(100, 8), (200, 9)]
        assert read(folder, "site/learning_rate") == [(100, 0.5), (200, 0.25)]
        assert read(folder, "site/gradient_norm") == [(200, 1.5)]


def test_a_bad_folder_and_a_missing_extra_are_explained(tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="give a writable folder"):
        TensorBoardLog(tmp_path / "file")
    monkeypatch.setitem(sys.modules, "tensorboard.summary.writer.record_writer", None)
    with pytest.raises(ConfigError, match="pip install tensorboard"):
        TensorBoardLog(tmp_path)


def test_a_run_that_ends_without_another_commit_is_complete(tmp_path):
    for finished in (False, True, True):
        TensorBoardLog(tmp_path).write(status(1, progress=0.25, finished=finished))
    assert read(tmp_path / "abc", "run/progress") == [(100, 0.25), (101, 1)]
