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
from benchmarks.race.heat import is_over
from benchmarks.race.referee import Referee, time_to_target
from benchmarks.race.tools import eight_bits
from benchmarks.race.worker import Job, PacedSteps

SMALL = task.TASKS["small"]
TRACK = plan.TRACKS["moderate"]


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
    zeros = torch.zeros_like(task.flatten(task.ByteTransformer(SMALL, 0).parameters()))
    for seconds, weights in ((4, zeros), (8, zeros), (9, zeros), (11, zeros * math.nan)):
        weights.numpy().tofile(folder / str(seconds * 10**9))
    referee = Referee(SMALL, corpus, target=6.0)
    referee.score(folder, started_at=5.0)
    assert referee.curve == [(3.0, round(math.log(256), 4)), (6.0, math.inf)]
    assert not list(folder.iterdir())


def test_no_row_is_read_twice_or_held_out(corpus):
    read = [batch for rank in range(task.LEARNERS) for batch in task.batches(SMALL, corpus, 1, rank)]
    rows = torch.cat([*read, task.heldout_rows(corpus)])
    assert len(rows.unique(dim=0)) == len(rows) == task.HELDOUT + 160


def test_a_restarted_learner_continues_with_fresh_data(corpus, tmp_path):
    places = {"namespace": "", "address": "", "coordinator": "", "race_dir": str(tmp_path), "corpus": str(corpus)}
    job = Job(
        role="learner", rank=2, task_name="small", standbys=0, seed=1, step_s=0.0, speed=1.0, settings={}, **places
    )
    model, seen = task.ByteTransformer(SMALL, 1), []
    model.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0]))
    for _ in range(2):
        steps = PacedSteps(job, model)
        for _ in range(2):
            steps.backward(torch.optim.SGD(model.parameters()))
    assert torch.equal(torch.cat(seen), torch.cat(list(islice(task.batches(SMALL, corpus, 1, 2), 4))))


def test_a_heat_is_run_again_only_if_the_processor_limited_it(tmp_path):
    first, second, *others = plan.trial_heats(TRACK)
    records = [record_of(first, 50, late_share=0.5), record_of(second, None), record_of(replace(first, seed=9), 50)]
    (tmp_path / "trials.jsonl").write_text("".join(json.dumps(each) + "\n" for each in records))
    assert run.missing_heats(TRACK, "trials", tmp_path, plan.PROGRAMS, TRACK.conditions) == [first, *others]
    assert run.missing_heats(TRACK, "finals", tmp_path, plan.NEED_EXTRA, TRACK.conditions) == []


def test_a_trial_with_late_steps_can_still_give_the_settings():
    heats = [each for each in plan.trial_heats(TRACK) if (each.tool, each.condition) == ("torchft", "steady")]
    records = [record_of(heats[0], 60), record_of(heats[1], 50, late_share=0.1), record_of(heats[2], 70)]
    assert plan.best_settings(TRACK, "torchft", "steady", records) == heats[1].settings


def test_a_heat_goes_on_after_its_limit_only_to_confirm_a_version():
    heat = replace(plan.trial_heats(TRACK)[0], target=2.0, limit_s=100.0)
    assert is_over(heat, [(90, 2.1)], 100) and not is_over(heat, [(90, 2.1)], 99)
    assert not is_over(heat, [(90, 1.9)], 150) and is_over(heat, [(90, 1.9)], 200)


def test_the_referee_scores_rarely_while_the_target_is_far(corpus):
    referee = Referee(SMALL, corpus, target=2.0)
    referee.curve.append((10.0, 3.0))
    assert not referee.is_due(15.0) and referee.is_due(20.0)


def test_the_thin_link_carries_a_float32_exchange_in_about_400_steps():
    track = plan.TRACKS["thin"]
    count = len(task.flatten(task.ByteTransformer(task.TASKS[track.task], 0).parameters()))
    assert 2 * 32 * count / (track.mbit_per_s * 1e6) / plan.STEP_S == pytest.approx(400, rel=0.01)
    assert count % task.TASKS[track.task].width == 0, "Flower's 8 bits assume whole rows"


def test_eight_bits_send_a_scale_and_a_byte_for_each_element():
    vector = torch.cat([torch.zeros(8), torch.linspace(-1, 1, 13)])
    packed = eight_bits.pack(eight_bits.as_rows(vector, width=8, multiple=2))
    assert packed.shape == (4, 12) and packed.element_size() == 1
    assert torch.allclose(eight_bits.unpack(packed).flatten()[:21], vector, atol=0.5 / 127)


@pytest.mark.parametrize("track", plan.TRACKS.values())
def test_every_rival_has_the_same_trials_and_our_finals_use_the_defaults(track):
    rivals = set(plan.PROGRAMS) - {plan.OURS}
    assert len({tuple(condition for condition, _ in track.trials[tool]) for tool in rivals}) == 1
    assert [each.settings for each in plan.final_heats(track, [])] == [{}] * 3 * len(track.conditions)
    assert plan.TUNING_SEED not in plan.FINAL_SEEDS


def test_the_report_takes_the_best_trial_and_the_median_seed_and_shows_losses(monkeypatch):
    trials = [("steady", {"h": 1}), ("steady", {"h": 2})]
    track = replace(TRACK, trials={"torchft": trials, "Flower": trials})
    monkeypatch.setitem(plan.TRACKS, "a", track)
    records = [record_of(heat, 90 if heat.settings["h"] == 2 else None) for heat in plan.trial_heats(track)]
    times = {plan.OURS: (72, 60, None), "torchft": (30, 50, 48), "Flower": (None, 80, None)}
    finals = [heat for heat in plan.final_heats(track, records) if heat.condition == "steady"]
    assert [heat.settings for heat in finals] == [{}, {"h": 2}, {"h": 2}] * 3
    records += [record_of(heat, times[heat.tool][heat.seed - 1]) for heat in finals]

    page, plot = report.render(
        "A\n<!-- a finals -->old<!-- end -->\nB\n<!-- a settings --><!-- end -->", "a", records, []
    )
    assert "| Steady | geo_diloco | **72 s** | 72 s, 60 s, not reached (best loss 2.500) |  | 25% |" in page
    assert "| Steady | torchft | **48 s** | 30 s, 50 s, 48 s | 1.50 |" in page
    assert "| 80 s" not in page and "| below 0.20 |" in page and "old" not in page and "\nB\n" in page
    assert "| Flower | Steady | `h=2` |" in page
    assert {"geo_diloco 72 s", "torchft 48 s", "Flower not reached"} <= set(ElementTree.fromstring(plot).itertext())


def test_the_manual_shows_the_stored_results():
    for path, text in report.rendered_files().items():
        assert path.read_text("utf-8") == text, "run benchmarks.race.report"
