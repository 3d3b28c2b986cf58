"""The study's worker pool, second search stage and central experiment."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from multiprocessing import resource_tracker
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from torch import nn

from benchmarks.study import (
    central,
    central_report,
    finetune,
    plan,
    run,
    second,
    settings,
    tasks,
    trials,
)
from geo_diloco.manifest import StopSpec
from geo_diloco.sim.train.arms import arms_from, base_manifest
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine
from geo_diloco.sim.train.timetable import Timetable
from geo_diloco.training.models.builder import build_model

MACHINE = TrainingMachine(step_ms=160, up_mbit=10_000, down_mbit=10_000, delay_ms=1)


@pytest.fixture(autouse=True)
def stop_resource_tracker() -> Iterator[None]:
    yield
    # Spawning a worker starts this helper process, which would otherwise outlive the test.
    resource_tracker._resource_tracker._stop()  # type: ignore[attr-defined]


# ---- tasks


def task(label: str, call: Any, *args: Any) -> Any:
    return tasks.Task(label=label, tokens=1000, tokens_per_second=1000, call=call, args=args)


def done(label: str, loss: float) -> Any:
    return task(label, dict, [("heldout", loss)])


def run_tasks(path: Path, queue: list[Any], **limits: Any) -> int:
    with tasks.locked_results(path) as lines:
        failed: int = tasks.run_tasks(queue, lines, **limits)
    return failed


def test_a_failed_task_does_not_affect_the_others(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "made" / "i.jsonl"
    queue = [
        task("no number", int, "x"),
        done("one", 1.0),
        task("killed", os._exit, 3),
        done("two", 2.0),
        done("three", 3.0),
    ]
    assert run_tasks(path, queue, num_jobs=2, minutes=10) == 2
    assert sorted(json.loads(line)["heldout"] for line in path.read_text().splitlines()) == [1.0, 2.0, 3.0]
    said = capsys.readouterr().out
    assert "no number: FAILED, the others go on: ValueError: invalid literal" in said
    assert "killed: FAILED, the others go on: its process was ended (exit status 3)" in said


def test_a_full_disk_is_reported_without_a_traceback(tmp_path: Path) -> None:
    (tmp_path / "i.jsonl").symlink_to("/dev/full")
    with pytest.raises(SystemExit, match=r"i\.jsonl: No space left on device; free some space, delete a last line"):
        run_tasks(tmp_path / "i.jsonl", [done("one", 1.0)], num_jobs=1, minutes=10)


def test_a_worker_exits_when_its_parent_is_killed(repository: Path, tmp_path: Path) -> None:
    script = (
        "import os, sys, time; from pathlib import Path; from benchmarks.study import tasks\n"
        "if __name__ == '__main__':\n"
        "    worker = tasks._Worker()\n"
        "    worker.begin(tasks.Task(label='', tokens=1, tokens_per_second=1, call=time.sleep, args=(600,)))\n"
        "    print(worker._process.pid, flush=True); time.sleep(600)\n"
    )
    (tmp_path / "parent.py").write_text(script)
    environment = os.environ | {"PYTHONPATH": str(repository)}
    command = [sys.executable, str(tmp_path / "parent.py")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as parent:
        assert parent.stdout is not None
        worker = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    _, left = psutil.wait_procs([worker], timeout=300)
    assert not left


def test_only_the_first_task_may_exceed_the_time_budget(tmp_path: Path) -> None:
    path = tmp_path / "i.jsonl"
    assert run_tasks(path, [done("one", 1.0), done("two", 2.0)], num_jobs=1, minutes=1e-6) == 0
    assert len(path.read_text().splitlines()) == 1


@pytest.mark.slow
def test_a_failed_run_sets_the_exit_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet = plan.Fleet(learners=2)
    arms = ("decoupled:H=0", "data-parallel")
    cells = tuple(plan.Cell(arm=arm, tokens=2048, fleet=fleet, model="vit") for arm in arms)
    monkeypatch.setitem(plan.PARTS, "i", plan.Part(question="?", cells=cells, seeds=(0,)))
    monkeypatch.setattr(sys, "argv", ["run.py", "i", "--results", str(tmp_path)])
    with pytest.raises(SystemExit) as ended:
        run.main()
    assert ended.value.code == 1
    (row,) = [json.loads(line) for line in (tmp_path / "i.jsonl").read_text().splitlines()]
    assert row["key"] == run.key_of(cells[1], 0) and row["model"] == "vit" and 0 <= row["accuracy"] <= 1
    assert "i: 1 of them FAILED" in capsys.readouterr().err


def test_a_result_outlives_a_change_of_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    cell, other = plan.to_a_tenth(1, plan.EQUAL, "decoupled:eta=0.3", "decoupled:eta=0.3,kappa=1")
    key = run.key_of(cell, 0)
    assert json.loads(key)[0] == "decoupled:H=24,eta=0.3,mu=0.5,kappa=1" and run.key_of(other, 0) == key
    monkeypatch.setitem(settings.DEFAULTS, "eta", "0.3")
    monkeypatch.setitem(settings.DEFAULTS, "final_share", "0.1")
    (default,) = plan.cells(1, plan.EQUAL, "decoupled")
    assert run.key_of(default, 0) == key, "found by the new default"
    monkeypatch.setitem(settings.DEFAULTS, "kappa", "0")
    assert run.key_of(default, 0) != key


def test_the_key_includes_the_learning_rate_decay(monkeypatch: pytest.MonkeyPatch) -> None:
    arms = ("", ":final_share=0.50", ":final_share=0.1", ":schedule=constant", ":schedule=constant,final_share=0.1")
    keys = [json.loads(run.key_of(plan.Cell(arm=f"data-parallel{arm}", tokens=1), 0))[0] for arm in arms]
    constant = "data-parallel:schedule=constant"
    assert keys == ["data-parallel:final_share=0.5"] * 2 + ["data-parallel", constant, constant]


def test_other_models_have_keys_of_their_own() -> None:
    dense, moe = (plan.cells(1, plan.EQUAL, "data-parallel", model=model)[0] for model in ("dense", "moe"))
    assert run.key_of(moe, 0) == run.key_of(dense, 0)[:-1] + ', "moe"]'


# ---- the second stage


def losses_of_a1(**better: float) -> dict[str, float | None]:
    """All 3, but for those that are better."""
    return {cell.arm: 3.0 for cell in plan.PARTS["a1"].cells} | better


def test_the_second_stage_is_the_best_six_the_default_and_what_is_next_to_them() -> None:
    best = (
        "H=24,eta=1.0,mu=0 H=24,eta=0.7,mu=0 H=8,eta=0.7,mu=0.9,gain_max=2 H=8,eta=0.7,mu=0.5,kappa=0 "
        "H=64,eta=1.0,mu=0.9 H=24,eta=0.7,mu=0.5,kappa=0"
    )
    losses = losses_of_a1(**{f"decoupled:{arm}": 2.0 + place / 10 for place, arm in enumerate(best.split())})
    losses["decoupled:H=8,eta=1.0,mu=0"] = 2.95
    losses["decoupled:H=24,eta=1.0,mu=0.5"] = None
    arms = second.second_stage(losses)
    assert arms[0] == second.BEFORE and len(set(arms)) == len(arms) == second.NUM_CELLS
    assert arms[1:7] == (
        "decoupled:H=24,eta=1,mu=0,kappa=1",
        "decoupled:H=24,eta=0.7,mu=0,kappa=1",
        "decoupled:H=8,eta=0.7,mu=0.9,kappa=1,gain_max=2",
        "decoupled:H=8,eta=0.7,mu=0.5,kappa=0",
        "decoupled:H=64,eta=1,mu=0.9,kappa=1",
        "decoupled:H=24,eta=0.7,mu=0.5,kappa=0",
    )
    assert set(arms[7:9]) == {
        "decoupled:H=24,eta=1.4,mu=0,kappa=1",
        "decoupled:H=24,eta=1,mu=0,kappa=0.5",
    }, "not run, and next to the best"
    assert "decoupled:H=24,eta=1,mu=0.5,kappa=1" not in arms, "diverged"
    assert "decoupled:H=8,eta=1,mu=0,kappa=1" not in arms[:9], "was run, and is worse"
    shuffled = dict(sorted(losses.items()))
    assert second.second_stage(shuffled) == arms


def test_every_arm_of_the_second_stage_can_be_run() -> None:
    base = base_manifest(num_learners=4, tokens=4_000_000, lockstep=False)
    for seed in range(20):
        chance = torch.Generator().manual_seed(seed)
        losses = {arm: float(torch.rand(1, generator=chance)) for arm in losses_of_a1()}
        arms_from(second.second_stage(losses), base, num_learners=4)


def test_an_arm_survives_a_round_trip_through_its_settings() -> None:
    base = base_manifest(num_learners=4, tokens=1_000_000, lockstep=False)
    for text in losses_of_a1():
        again = second.settings_of(text).arm
        one, two = (arms_from([each], base, num_learners=4)[0] for each in (text, again))
        assert one.manifest == two.manifest, (text, again)
    with pytest.raises(ValueError, match=r"0\.3"):
        second.settings_of("decoupled:eta=0.3")


def test_the_second_stage_waits_for_the_first(tmp_path: Path) -> None:
    first = plan.PARTS["a1"]
    lines = [
        json.dumps(dict.fromkeys(run.NEEDED, 0) | {"key": run.key_of(cell, 0), "heldout": 2.0}) for cell in first.cells
    ]
    (tmp_path / "a1.jsonl").write_text("\n".join(lines[:-1]) + "\n")
    with pytest.raises(SystemExit, match=r"a2: its cells come out of a1, which is not done; run a1 first"):
        run.run("a2", tmp_path, num_jobs=1, minutes=1)
    assert not (tmp_path / "a2.jsonl").exists()
    (tmp_path / "a1.jsonl").write_text("\n".join(lines) + "\n")
    jobs = run.missing("a2", tmp_path)
    assert {seed for _, seed in jobs} == {0} and {cell.tokens for cell, _ in jobs} == {4_000_000}
    assert len(jobs) == second.NUM_CELLS + len(second.ALSO)
    (known,) = plan.cells(4, plan.EQUAL, "decoupled:final_share=0.1")
    assert run.key_of(known, 0) in [run.key_of(cell, seed) for cell, seed in jobs], "is not run twice"


def test_only_promising_cells_get_further_seeds() -> None:
    three = plan.cells(4, plan.EQUAL, "decoupled:eta=0.2", "decoupled:eta=0.3", "decoupled:eta=0.4")
    part = plan.Part(question="?", cells=three, after="a1")
    rows = {run.key_of(cell, 0): {"heldout": loss} for cell, loss in zip(three, (2.012, 2.0, 2.004), strict=True)}
    assert run.jobs_of(part, rows) == [
        *((cell, 0) for cell in three),
        *((c, s) for s in (1, 2) for c in three[1:]),
    ]
    rows[run.key_of(three[1], 0)] = {"heldout": None}
    assert [cell for cell, seed in run.jobs_of(part, rows) if seed == 1] == [three[0], three[2]]
    del rows[run.key_of(three[2], 0)]
    assert run.jobs_of(part, rows) == [(cell, 0) for cell in three], "the first seed is not done"


# ---- the central experiment


def test_the_time_budget_matches_the_token_budget_for_the_reference() -> None:
    for model, share in trials.SHARES.items():
        base = base_manifest(num_learners=8, tokens=share.tokens, lockstep=False, model=model)
        assert base.stop == StopSpec(tokens=share.tokens), "whole steps"
        num_elements = sum(parameter.numel() for parameter in build_model(base.model).parameters())
        table = Timetable(base, TrainingFleet(machines=(MACHINE,) * 8), num_elements=num_elements)
        *_, last = table.data_parallel_turns(elastic=False)
        assert last.ended_at == round(1000 * share.seconds)


def test_every_trial_is_an_arm_and_none_is_run_twice(tmp_path: Path) -> None:
    listed = trials.all_trials()
    assert len({trial.key for trial in listed}) == len(listed) == 49
    assert [trial.seed for trial in listed] == sorted(trial.seed for trial in listed)
    for trial in listed:
        assert (trial.tokens == 0) != (trial.seconds == 0)
    assert central.missing(tmp_path) == listed
    line = json.dumps(dict.fromkeys(central.NEEDED, 0) | {"key": listed[3].key})
    (tmp_path / "central").mkdir()
    path = tmp_path / central.FILE
    path.write_text(line + "\n")
    assert central.missing(tmp_path) == [*listed[:3], *listed[4:]]
    path.write_text(line + '\n{"key": ')
    with pytest.raises(SystemExit, match=r"trials\.jsonl, line 2: no result"):
        central.missing(tmp_path)


def test_a_trial_is_trained_exported_and_tuned(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finetune, "STEPS", 2)
    trial = trials.Trial(model="vit", arm="decoupled", seed=1, seconds=1.5)
    row = central.run_trial(trial)
    assert row["key"] == trial.key and 1500 <= row["virtual_ms"] < 3000
    assert 0 < row["tokens_trained"] < 8 * 512 * 9, "some stood still"
    assert set(row["finetuned"]) == {"exported"}
    assert len(row["finetuned"]["exported"]["after"]) == 3
    assert str(tmp_path.parent) not in json.dumps(row) and "/" not in row["trial"] + row["plan"]
    plan, digest = central.drawn_plan(1, tmp_path)
    assert digest == row["plan_digest"] and plan.slices == 586 and len(plan.faults) > 400


@pytest.mark.parametrize("arm", ["decoupled:H=8", "data-parallel"])
@pytest.mark.parametrize("model", ["dense", "vit"])
def test_the_exported_model_has_the_measured_loss(tmp_path: Path, model: Any, arm: str) -> None:
    base = base_manifest(num_learners=2, tokens=16_384, lockstep=False, model=model)
    (asked,) = arms_from([arm], base, num_learners=2)
    models: list[nn.Module] = []
    result = run_arm(asked, TrainingFleet(machines=(MACHINE,) * 2), 0, num_points=1, ended=models.append)
    loaded = central.exported(models[0], asked.seeded(0), tmp_path / "export")()
    assert all(torch.equal(ours, theirs) for ours, theirs in zip(models[0].parameters(), loaded.parameters()))  # noqa: B905
    from geo_diloco.training.evaluation.heldout import Evaluator

    assert Evaluator(asked.seeded(0)).measure(loaded) == pytest.approx(result.heldout, rel=1e-6)


def test_fine_tuning_lowers_the_loss_and_excludes_held_out_files() -> None:
    ours, theirs = finetune.headers(held_out=False), finetune.headers(held_out=True)
    assert len(theirs) == 256 and len(ours) > 5000 and ours.shape[1] == 128
    known = {bytes(row.tolist()) for row in ours}
    assert sum(bytes(row.tolist()) in known for row in theirs) <= 16, "but for licences and boilerplate"
    images, labels = finetune.turned_digits(held_out=False)
    assert len(images) == len(labels) == 200
    manifest = base_manifest(num_learners=1, tokens=1, lockstep=False, model="vit")
    found = finetune.finetune(lambda: build_model(manifest.model))
    assert all(after["loss"] < found["before"][0]["loss"] for after in found["after"])
    assert finetune.finetune(lambda: build_model(manifest.model)) == found


def test_the_tables_compare_within_a_seed(tmp_path: Path) -> None:
    assert central_report.central_report(tmp_path).startswith("Not run yet")
    (tmp_path / "central").mkdir()
    lines = []
    for seed, loss in ((0, 2.0), (1, 4.0)):
        for place, trial in enumerate(trials.trials_of("vit", seed)):
            tuned = {"before": [{"loss": 3.0}], "after": [{"loss": loss * (1 + place / 50)}] * 3}
            row = dict.fromkeys(central.NEEDED, 0) | {"key": trial.key, "date": "2026-12-01"}
            row |= {"heldout": loss * (1 + place / 100), "accuracy": 0.9 - place / 100, "tokens_trained": 1_500_000}
            lines.append(row | {"virtual_ms": 39_000, "finetuned": {"exported": tuned, "untrained": tuned}})
    (tmp_path / central.FILE).write_text("".join(json.dumps(line) + "\n" for line in lines))
    made = central_report.central_report(tmp_path)
    assert "14 of 49 trials" in made and made.count("not run yet") == 2
    assert (
        "| `decoupled` | as much time | 1.50M | 39.0 | 2.0800 4.1600 | +4.00 ± 0.00 % | 86.0 86.0 | -4.0 (s 0.0) "
        "| 3.000 | 3.240 | +8.00 ± 0.00 % |"
    ) in made
    assert "What the failures alone cost `decoupled`, on as many tokens: -1.94 ± 0.00 %." in made
    assert "| `data-parallel:faults=off` | both | 1.50M | 39.0 | 2.0000 4.0000 |  | 90.0 90.0 |  |" in made
