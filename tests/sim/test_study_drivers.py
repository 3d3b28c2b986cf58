"""The study's worker pool."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest

from benchmarks.study import plan, run, tasks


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


@pytest.mark.costly
def test_a_failed_run_sets_the_exit_status(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arms = ("decoupled:H=0", "data-parallel")
    cells = tuple(plan.Cell(arm=arm, tokens=2048, learners=2) for arm in arms)
    monkeypatch.setitem(plan.PARTS, "i", plan.Part(question="?", comparisons=(cells,), seeds=(0,)))
    monkeypatch.setattr(sys, "argv", ["run.py", "i", "--results", str(tmp_path)])
    with pytest.raises(SystemExit) as ended:
        run.main()
    assert ended.value.code == 1
    (row,) = [json.loads(line) for line in (tmp_path / "i.jsonl").read_text().splitlines()]
    assert row["key"] == run.key_of(cells[1], 0)
    assert "i: 1 of them FAILED" in capsys.readouterr().err
