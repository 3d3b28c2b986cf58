"""The study's plan, stored results and tables."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from benchmarks.study import plan, report, run, settings
from geo_diloco.sim.train.arms import arms_from, base_manifest
from geo_diloco.version import __version__


@pytest.fixture
def three_seeds(monkeypatch):
    monkeypatch.setitem(plan.PARTS, "int4", replace(plan.PARTS["int4"], seeds=(0, 1, 2)))


def test_every_cell_is_a_valid_arm_with_a_unique_key() -> None:
    for name, part in plan.PARTS.items():
        keys = [run.key_of(cell, seed) for cell in part.cells for seed in part.seeds]
        assert len(set(keys)) == len(keys), name
        for cell in part.cells:
            base = base_manifest(num_learners=cell.learners, tokens=cell.tokens, lockstep=False)
            arms_from([cell.whole_arm], base, num_learners=cell.learners)


def test_the_stored_results_are_those_of_the_plan() -> None:
    planned = {run.key_of(*job) for part in plan.PARTS.values() for job in run.jobs_of(part)}
    assert set(run.read_results(report.RESULTS)) == planned


@pytest.mark.usefixtures("three_seeds")
def test_a_stored_result_is_not_run_again(tmp_path: Path) -> None:
    part = plan.PARTS["int4"]
    everything = run.missing("int4", tmp_path)
    assert [seed for _, seed in everything] == [0, 0, 1, 1, 2, 2]
    key = run.key_of(part.cells[1], 0)
    (tmp_path / "another.jsonl").write_text(json.dumps(dict.fromkeys(run.NEEDED, 0) | {"key": key}) + "\n")
    assert run.missing("int4", tmp_path) == [job for job in everything if job != (part.cells[1], 0)]


def test_without_results_the_tables_stay_as_they_are(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tables = report.PAGE.read_text()
    monkeypatch.setattr(sys, "argv", ["report.py", "--write", "--results", str(tmp_path / "mistyped")])
    with pytest.raises(SystemExit, match="mistyped: no results there"):
        report.main()
    assert report.PAGE.read_text() == tables
    (tmp_path / "i.jsonl").mkdir()
    with pytest.raises(SystemExit, match="Is a directory; it should be a file"):
        run.missing("int4", tmp_path)


def test_the_published_tables_match_the_stored_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    published = report.PAGE.read_text("utf-8")
    page = tmp_path / "study.md"
    page.write_text(published.replace(report.HEADER[0], "stale"), "utf-8")
    monkeypatch.setattr(report, "PAGE", page)
    monkeypatch.setattr(sys, "argv", ["report.py", "--write"])
    report.main()
    assert page.read_text("utf-8") == published


def test_a_missing_marker_is_named() -> None:
    page = report.PAGE.read_text("utf-8")
    for damaged in (page.replace("<!-- outer -->", ""), page.replace(report.END, "", 1)):
        with pytest.raises(SystemExit, match="a marker is missing; put <!-- outer -->"):
            report.with_tables(damaged, {})


def test_a_line_that_was_cut_off_is_named(tmp_path: Path) -> None:
    row = json.dumps(dict.fromkeys(run.NEEDED, "x"))
    (tmp_path / "i.jsonl").write_text(row + '\n{"key": ')
    with pytest.raises(SystemExit, match=r"i\.jsonl, line 2: no result; .* delete the line"):
        run.missing("int4", tmp_path)
    for damaged in (b'{"key": "x"}', b'{"key": "\xff"}', b"[]", b"\xff\xfe"):
        (tmp_path / "i.jsonl").write_bytes(damaged)
        with pytest.raises(SystemExit, match=r"i\.jsonl, line 1: no result"):
            run.read_results(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["int4", "--jobs", "0"], "--jobs 0: wanted a number from 1 to 64"),
        (["int4", "--minutes", "nan"], "--minutes nan: wanted a number above 0"),
        (["int4", "--results", "FILE"], "FILE: File exists; give a folder that can be written to"),
    ],
)
def test_a_bad_option_is_reported_without_a_traceback(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    said: str,
) -> None:
    (tmp_path / "FILE").write_text("")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["run.py", *arguments])
    with pytest.raises(SystemExit) as ended:
        run.main()
    assert said in f"{ended.value} {capsys.readouterr().err}"


@pytest.mark.parametrize("command", ["run --list", "report"])
def test_a_closed_output_pipe_is_not_an_error(repository: Path, command: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    script, *flags = command.split()
    line = [sys.executable, "-m", f"benchmarks.study.{script}", *flags]
    with open(writer, "wb") as output:
        done = subprocess.run(line, stdout=output, stderr=subprocess.PIPE, check=False, cwd=repository)
    assert (done.returncode, done.stderr) == (0, b"")


@pytest.mark.costly
def test_a_result_row_holds_the_key_loss_and_token_counts() -> None:
    cell = plan.Cell(arm="decoupled:H=8", tokens=8192, learners=2)
    row = run.run_one(cell, 1)
    assert row["key"] == run.key_of(cell, 1) and row["version"] == __version__
    assert "\n" not in json.dumps(row)
    assert row["tokens_balance"] and row["tokens_trained"] >= 8192
    assert row["heldout"] < row["curve"][0][2] < 6
    assert -1 <= row["rho_mean"] <= 1 and row["mu_mean"] == 0.5


def test_a_run_whose_tokens_do_not_balance_is_no_result() -> None:
    with pytest.raises(ValueError, match="don't balance"):
        run.checked_json(SimpleNamespace(tokens_balance=False, to_json=dict))


@pytest.mark.usefixtures("three_seeds")
def test_differences_are_taken_seed_by_seed() -> None:
    part = plan.PARTS["int4"]
    reference, other = part.cells
    rows: dict[str, Any] = {}
    for seed, (one, two) in enumerate([(2.0, 2.02), (1.0, 1.01), (4.0, 4.04)]):
        rows[run.key_of(reference, seed)] = {"heldout": one}
        rows[run.key_of(other, seed)] = {"heldout": two}
    assert report.loss_difference(other, reference, part, rows) == "+1.0 ± 0.0%"
    rows[run.key_of(other, 2)] = {"heldout": None}
    assert report.loss_difference(other, reference, part, rows) == "not finite"


def test_a_difference_is_formatted_with_its_interval() -> None:
    assert report.in_percent([(1.01, 1.0), (2.04, 2.0), (3.09, 3.0)]) == "+2.0 ± 2.5%"
    assert report.in_percent([(0.985, 1.0)]) == "-1.5%"


@pytest.mark.usefixtures("three_seeds")
def test_a_table_names_its_versions_and_missing_runs() -> None:
    assert report.table("int4", {}) == "`python -m benchmarks.study.run int4` has not been run."
    reference, other = plan.PARTS["int4"].cells
    rows = {
        run.key_of(reference, 0): {"heldout": 2.0, "version": "1.0.0"},
        run.key_of(other, 0): {"heldout": 2.1, "version": "2.0.0"},
    }
    table = report.table("int4", rows)
    assert table.startswith("*Measured with version 1.0.0 and 2.0.0, ")
    assert table.endswith("| 2.1000, missing, missing | +5.0% |")


def test_a_result_outlives_a_change_of_the_default(monkeypatch: pytest.MonkeyPatch) -> None:
    cell, other = plan.compare("decoupled:eta=0.3", "decoupled:eta=0.30,kappa=1", millions=1, common=plan.TO_A_TENTH)
    key = run.key_of(cell, 0)
    assert json.loads(key)[0] == "decoupled:H=24,eta=0.3,mu=0.5,kappa=1,final_share=0.1"
    assert run.key_of(other, 0) == key
    monkeypatch.setitem(settings.DEFAULTS, "eta", "0.3")
    monkeypatch.setitem(settings.DEFAULTS, "final_share", "0.1")
    (default,) = plan.compare("decoupled", millions=1)
    assert run.key_of(default, 0) == key, "found by the new default"
    monkeypatch.setitem(settings.DEFAULTS, "kappa", "0")
    assert run.key_of(default, 0) != key
