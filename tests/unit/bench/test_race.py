"""The race's referee, data, choice of results and report."""

import json
import math
from dataclasses import asdict, replace
from itertools import islice
from xml.etree import ElementTree

import numpy as np
import pytest
import torch

from benchmarks.race import plan, report, run, task
from benchmarks.race.referee import Referee, time_to_target
from benchmarks.race.worker import Job, PacedSteps


@pytest.fixture
def corpus(tmp_path):
    """A corpus whose rows all differ."""
    rows = np.random.default_rng(0).integers(0, 256, (task.HELDOUT + 160, task.CONTEXT + 1), dtype=np.uint8)
    np.save(path := tmp_path / "corpus.npy", rows)
    return path


def record_of(heat, seconds, **others):
    """Return a record that reaches the target after `seconds`, or never."""
    curve = [[1.0, 3.0], [2.0, 2.5]] + ([] if seconds is None else [[seconds, 2.0], [seconds + 10, 2.0]])
    return asdict(heat) | {"curve": curve, "late_share": 0.0, "duration_s": 100.0, "steps": [100] * 4} | others


@pytest.mark.parametrize(
    ("curve", "seconds"),
    [
        ([], None),
        ([(5, 2.1), (10, 2.0), (15, 1.9), (20, 1.9)], 10),
        ([(10, 1.9), (19, 1.9)], None),  # not held for long enough yet
        ([(10, 1.9), (12, 2.1), (14, 1.9), (24, 1.9)], 14),  # a lucky version
        ([(10, 1.9), (40, 2.1), (70, 1.9), (100, 1.9)], 70),  # rare versions must be confirmed too
        ([(10, 1.9), (15, math.nan), (20, 1.9)], None),
        ([(10, 1.9), (20, 1.9), (30, 2.1)], 10),
    ],
)
def test_a_version_must_hold_the_target(curve, seconds):
    assert time_to_target(curve, 2.0) == seconds


def test_the_referee_scores_versions_in_order_and_skips_early_and_close_ones(corpus, tmp_path):
    (folder := tmp_path / "weights").mkdir()
    zeros = torch.zeros_like(task.flatten(task.ByteTransformer(0).parameters()))
    for seconds, weights in ((4, zeros), (8, zeros), (9, zeros), (11, zeros * math.nan)):
        weights.numpy().tofile(folder / str(seconds * 10**9))
    referee = Referee(corpus)
    referee.score(folder, started_at=5.0)
    assert referee.curve == [(3.0, round(math.log(256), 4)), (6.0, math.inf)]
    assert not list(folder.iterdir())


def test_no_row_is_read_twice_or_held_out(corpus):
    read = [batch for rank in range(task.LEARNERS) for batch in task.batches(corpus, 1, rank)]
    rows = torch.cat([*read, task.heldout_rows(corpus)])
    assert len(rows.unique(dim=0)) == len(rows) == task.HELDOUT + 160


def test_a_restarted_learner_continues_with_fresh_data(corpus, tmp_path):
    places = {"namespace": "", "address": "", "coordinator": "", "race_dir": str(tmp_path), "corpus": str(corpus)}
    job = Job(role="learner", rank=2, seed=1, step_s=0.0, speed=1.0, settings={}, **places)
    model, seen = task.ByteTransformer(1), []
    model.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    for _ in range(2):
        steps = PacedSteps(job, model)
        for _ in range(2):
            steps.backward(torch.optim.SGD(model.parameters()))
    assert torch.equal(torch.cat(seen), torch.cat(list(islice(task.batches(corpus, 1, 2), 4))))


def test_a_heat_is_run_again_only_if_the_processor_limited_it(tmp_path):
    first, second, *others = plan.trial_heats()
    records = [record_of(first, 50, late_share=0.5), record_of(second, None), record_of(replace(first, seed=9), 50)]
    (tmp_path / "trials.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    assert run.missing_heats("trials", tmp_path, plan.PROGRAMS) == [first, *others]
    assert run.missing_heats("finals", tmp_path, plan.PROGRAMS) == []


def test_every_tool_has_the_same_trials_and_ours_begin_with_the_defaults():
    assert len({tuple(condition for condition, _ in plan.TRIALS[tool]) for tool in plan.PROGRAMS}) == 1
    assert plan.TRIALS[plan.OURS][0] == ("steady", {})
    assert plan.TUNING_SEED not in plan.FINAL_SEEDS


def test_the_report_takes_the_best_trial_and_the_median_seed_and_shows_losses(monkeypatch):
    trials = [("steady", {"h": 1}), ("steady", {"h": 2})]
    monkeypatch.setattr(plan, "TRIALS", {plan.OURS: trials, "torchft": trials, "Flower": trials})
    records = [record_of(heat, 90 if heat.settings["h"] == 2 else None) for heat in plan.trial_heats()]
    times = {plan.OURS: (72, 60, None), "torchft": (30, 50, 48), "Flower": (None, 80, None)}
    finals = [heat for heat in plan.final_heats(records) if heat.condition == "steady"]
    assert [heat.settings for heat in finals] == [{"h": 2}] * 9
    records += [record_of(heat, times[heat.tool][heat.seed - 1]) for heat in finals]

    page, plot = report.render("A\n<!-- finals -->old<!-- end -->\nB\n<!-- trials --><!-- end -->", records)
    assert "| Steady | geo_diloco | **72 s** | 72 s, 60 s, not reached (best loss 2.500) |  | 25% |" in page
    assert "| Steady | torchft | **48 s** | 30 s, 50 s, 48 s | 1.50 |" in page
    assert "| 80 s" not in page and "| below 0.20 |" in page and "old" not in page and "\nB\n" in page
    assert "| Flower | Steady | `h=2` | **90 s** |" in page
    assert {"geo_diloco 72 s", "torchft 48 s", "Flower not reached"} <= set(ElementTree.fromstring(plot).itertext())


def test_the_manual_shows_the_stored_results():
    docs = plan.RESULTS.parents[2] / "docs"
    stored = (docs / "reference/race.md").read_text("utf-8"), (docs / "images/race.svg").read_text("utf-8")
    assert report.render(stored[0], plan.read_records(plan.RESULTS)) == stored, "run benchmarks.race.report"
