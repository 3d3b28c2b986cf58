"""`geo-diloco simulate goodput`: flags, objects and tables; what it computes is tested in tests/sim."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from functools import cache, partial
from pathlib import Path
from typing import Any

import pytest

from geo_diloco.cli import app as cli
from geo_diloco.config import load_fault_plan
from geo_diloco.sim.goodput.timing import time_rounds

SMALL = ("--chips", "20k", "--learners", "2", "--days", "0.2", "--seeds", "2")


def run(monkeypatch: pytest.MonkeyPatch, *arguments: str) -> int:
    monkeypatch.setattr(sys, "argv", ["geo-diloco", "simulate", "goodput", *arguments])
    with pytest.raises(SystemExit) as caught:
        cli.main()
    return int(caught.value.code or 0)


def printed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert run(monkeypatch, *arguments) == 0
    return capsys.readouterr().out


def parsed(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, Any]:
    return dict(json.loads(printed(monkeypatch, capsys, *arguments, "--json")))


def test_a_table_of_systems(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    said = parsed(monkeypatch, capsys, *SMALL, "--quorum", "2", "--step-spread", "0.01")
    assert [cell["system"] for cell in said["cells"]] == ["data-parallel", "elastic data-parallel", "decoupled M=2"]
    assert all(90 < cell["goodput"] < 100 and cell["chips"] == 20_000 for cell in said["cells"])
    assert said["world"]["quorum"] == 2 and said["world"]["seeds"] == [0, 1]
    text = printed(monkeypatch, capsys, *SMALL)
    assert "decoupled M=2" in text and "20k" in text and "return 66 s" in text


def test_bandwidth_is_compared_with_the_paper(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    said = parsed(monkeypatch, capsys, "--bandwidth", "--params", "5B", "--codec", "int4")
    assert said["lines"][0]["decoupled"] == pytest.approx(20 / 24)
    assert [pair["decoupled_gbit"] for pair in said["published"]] == [1.7, 0.84]
    assert "103 / 104 / -1%" in printed(monkeypatch, capsys, "--bandwidth")


@pytest.fixture
def one_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate the rounds of each fleet and shift once."""
    timed = cache(partial(time_rounds, seeds=(0,)))
    monkeypatch.setattr("geo_diloco.cli.simulate.goodput_fleet.time_rounds", timed)
    monkeypatch.setattr("geo_diloco.sim.goodput.timing.time_rounds", timed)


FLEET = """
model = { parameters = 1e6, tokens_per_step = 1024 }
sync = { interval_steps = 8, fragments = 2 }
machine = [
  { name = "desk", step_s = 1.0, up_mbit = 50.0, down_mbit = 100.0, fails_every_hours = 1e6 },
  { name = "laptop", step_s = 2.0, up_mbit = 50.0, down_mbit = 100.0, fails_every_hours = 1e6 },
]
volunteer = [{ name = "late", step_s = 1.0, up_mbit = 50.0, down_mbit = 100.0, fails_every_hours = 1e6 }]
"""


@pytest.mark.usefixtures("one_seed")
def test_a_fleet_is_predicted_with_and_without_volunteers(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "fleet.toml").write_text(FLEET, encoding="utf-8")
    asked = ("--fleet", str(tmp_path / "fleet.toml"), "--days", "0.2", "--seeds", "1")
    said = parsed(monkeypatch, capsys, *asked)
    before, after = said["fleets"]["the fleet"], said["fleets"]["with volunteers"]
    assert before["rounds_per_hour"] == pytest.approx(900, rel=0.05), "of two the faster sets the pace"
    assert after["rounds_per_hour"] == pytest.approx(900, rel=0.05)
    assert (before["participants"], after["participants"]) == pytest.approx((2, 3), abs=0.05)
    assert before["tokens_per_hour"] < after["tokens_per_hour"]
    assert [each["rule"] for each in said["advice"]] == ["K", "H", "tau", "codec"]
    assert [(each["name"], each["number"]) for each in said["machines"]] == [("desk", 1), ("laptop", 1), ("late", 1)]
    assert all(0 <= each["fresh"] <= each["joins"] <= 1 for each in said["machines"])
    assert said["fleets"]["as suggested"]["rounds_per_hour"] < after["rounds_per_hour"] / 2, "with H = 24 instead of 8"
    assert [each["name"] for each in said["machines_as_suggested"]] == ["desk", "laptop", "late"]
    assert "with volunteers" in printed(monkeypatch, capsys, *asked)


def test_a_simulation_too_large_for_memory_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "fleet.toml").write_text(FLEET, encoding="utf-8")
    assert run(monkeypatch, "--fleet", str(tmp_path / "fleet.toml"), "--days", "36500") == 2
    said = capsys.readouterr().err
    assert "2.6e+08 minutes of simulated time for 3 machines" in said
    assert "give at most 1.45e+03 days" in said


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (("--bandwidth", "--fleet", "f"), "error GD-103: --bandwidth together with --fleet: only one report at a time"),
        (
            ("--fleet", "f", "--chips", "1k"),
            "--fleet with --chips, --learners or --mtbi-days: that report sets them itself",
        ),
        (("--chips", "many"), "--chips many: 'many' is not a number; use a list such as 150k,1.2M"),
        (("--chips", "0"), "--chips 0: wanted a number from 1 to 1e+09"),
        (("--learners", "8", "--chips", "4"), "--learners 8: more than the 4 chips of --chips"),
        (("--learners", "2", "--quorum", "3"), "--quorum 3: more than the 2 learners of --learners"),
        (("--learners", "2.5"), "--learners 2.5: 2.5 is not a whole number; use a list such as 150k,1.2M"),
        (("--chips", "1.0001k"), "--chips 1.0001k: 1000.1 is not a whole number"),
        (("--bandwidth", "--days", "3"), "--days with --bandwidth has no effect: it is for the table or --fleet or"),
        (("--bandwidth", "--seed", "3"), "--seed with --bandwidth has no effect: it is for the table or"),
        (("--bandwidth", "--return-s", "5"), "--return-s with --bandwidth has no effect"),
        (("--days", "30000", "--seeds", "1000"), "use fewer days, seeds, chips or learners, larger slices"),
        (("--chips", "1B", "--learners", "1024", "--days", "36500", "--seeds", "1"), "that would take up to "),
        (("--seeds", "9" * 401), "--seeds 999"),
        (("--return-s", "-1"), "--return-s -1: wanted a number from 0 to 1e+08"),
        (("--mtbi-days", "nan"), "--mtbi-days nan: wanted a number"),
        (("--days", "3000", "--return-s", "9e6"), "use fewer days"),
        (("--bandwidth", "--codec", "int5"), "--codec int5: no such codec; there are: none, bf16, int8, int4"),
        (("--bandwidth", "--sites", "1"), "--sites 1: wanted a number from 2"),
        (("--from-tape", "t", "--hold-out", "0.95"), "--hold-out 0.95: wanted a number from 0 to 0.9"),
        (
            ("--bandwidth", "--hold-out", "0.5"),
            "--hold-out with --bandwidth has no effect: it is for --from-tape; leave it out",
        ),
        (
            ("--fleet", "f", "--hold-out", "0"),
            "--hold-out with --fleet has no effect: it is for --from-tape; leave it out",
        ),
        (("--from-tape", "t", "--hold-out", "nan"), "--hold-out nan: wanted a number from 0 to 0.9"),
        (("--fleet", "f", "--quorum", "3"), "--quorum with --fleet has no effect: it is for the table; leave it out"),
        (
            ("--fleet", "f", "--codec", "int8"),
            "--codec with --fleet has no effect: it is for --bandwidth; leave it out",
        ),
        (("--plan-seconds", "5"), "--plan-seconds here has no effect: it is for --write-plan; leave it out"),
        (("--fleet", "nowhere.toml"), "nowhere.toml: No such file or directory; see examples/fleet.toml"),
    ],
)
def test_a_bad_flag_is_reported_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...], said: str
) -> None:
    assert run(monkeypatch, *arguments) == 2
    written = capsys.readouterr()
    assert written.out == "" and said in written.err and written.err.count("\n") == 1


def test_an_invalid_tape_is_reported_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "t").write_text("{}\n")
    assert run(monkeypatch, "--from-tape", str(tmp_path / "t")) == 1
    assert "error GD-404" in capsys.readouterr().err


def test_without_matplotlib_a_plot_says_what_to_install(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setattr("geo_diloco.cli.simulate.goodput_plot.find_spec", lambda name: None)
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "x.png")) == 2
    assert "matplotlib is not installed; install it with: pip install 'geo-diloco[plot]'" in capsys.readouterr().err
    monkeypatch.setattr("geo_diloco.cli.simulate.goodput_plot.find_spec", lambda name: object())
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "x.gif")) == 2
    assert "wanted a name that ends in .png, .svg, .pdf" in capsys.readouterr().err
    assert run(monkeypatch, "--bandwidth", "--plot", str(tmp_path / "x.png")) == 2
    assert "there is no plot for --bandwidth" in capsys.readouterr().err
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "no" / "x.png")) == 2
    assert "make it first" in capsys.readouterr().err
    (tmp_path / "folder.png").mkdir()
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "folder.png")) == 2
    assert "Is a directory; choose another file" in capsys.readouterr().err
    assert not (tmp_path / "x.png").exists(), "only looked at"


def test_with_matplotlib_there_is_a_picture(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "x.svg")) == 0
    assert "<svg" in (tmp_path / "x.svg").read_text()


def test_a_written_plan_can_be_loaded_for_training(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "plan.toml"
    flags = ("--chips", "1.2M", "--learners", "4", "--write-plan", str(path))
    said = parsed(monkeypatch, capsys, *flags, "--plan-seconds", "100", "--plan-scale", "50")
    plan = load_fault_plan(path, num_learners=4)
    assert said["faults"] == len(plan.faults) and (plan.repeat_s, plan.upscale_s, plan.slices) == (100.0, 0.28, 1172)
    assert said["goodput"]["data-parallel"] < said["goodput"]["elastic data-parallel"] < said["goodput"]["decoupled"]
    assert path.read_text().startswith("# 1,200,000 chips, 4 learners of 1172 slices")
    assert "failures in 600 s, sped up 25 times; goodput:" in printed(monkeypatch, capsys, *flags)


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ((), "give one number each for --chips and --learners, such as 1.2M and 8"),
        (("--chips", "1M", "--learners", "2,4"), "give one number each for --chips and --learners"),
        (("--chips", "1M", "--learners", "2", "--lost-s", "3"), "leave out --step-spread and --lost-s"),
        (("--chips", "8", "--learners", "2"), "in 600 s, but a fault plan needs 1 to 10000; give more --plan-seconds"),
        (("--chips", "900M", "--learners", "2"), "needs 1 to 10000; give fewer --plan-seconds"),
        (("--chips", "1M", "--learners", "2", "--plan-scale", "0"), "--plan-scale 0: wanted a number from 0.001"),
        (("--chips", "1M", "--learners", "2", "--plan-seconds", "0"), "--plan-seconds 0: wanted a number from 1"),
        (
            ("--chips", "1.2M", "--learners", "8", "--return-s", "1e8"),
            "--return-s 1e+08 becomes 4e+06 s after scaling, which is longer than the plan's 600 s; "
            "give more --plan-seconds",
        ),
        (
            ("--chips", "100M", "--learners", "8", "--slice-chips", "1", "--mtbi-days", "1e5"),
            "12,500,000 slices (groups of chips that fail together), but a fault plan allows at most 1,000,000; "
            "give larger --slice-chips",
        ),
        (("--bandwidth",), "cannot be combined with --bandwidth; leave one of them out"),
        (("--chips", "1M", "--learners", "2", "--plot", "a.png"), "there is no plot for --write-plan"),
    ],
)
def test_a_plan_that_can_not_be_written_is_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, arguments: Any, said: str
) -> None:
    assert run(monkeypatch, "--write-plan", str(tmp_path / "plan.toml"), *arguments) == 2
    written = capsys.readouterr()
    assert written.err.startswith("error GD-103: ") and said in written.err and written.err.count("\n") == 1
    assert not (tmp_path / "plan.toml").exists()


def test_long_absences_end_before_the_plan_repeats(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    path = tmp_path / "plan.toml"
    slow = ("--return-s", "5000", "--plan-scale", "10", "--plan-seconds", "600.0004")
    assert run(monkeypatch, "--chips", "1.2M", "--learners", "8", *slow, "--write-plan", str(path)) == 0
    assert load_fault_plan(path, num_learners=8).longest_ms == 600_000


def test_a_plan_with_an_unwritable_path_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    nowhere = str(tmp_path / "nowhere" / "plan.toml")
    assert run(monkeypatch, "--chips", "1M", "--learners", "2", "--write-plan", nowhere) == 2
    assert "No such file or directory; choose another file" in capsys.readouterr().err


def test_a_plan_is_written_atomically(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    path = tmp_path / "plan.toml"
    path.write_text("of before")

    def full(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    assert run(monkeypatch, "--chips", "1M", "--learners", "2", "--write-plan", str(path)) == 2
    assert "No space left on device; choose another file" in capsys.readouterr().err
    assert [each.name for each in tmp_path.iterdir()] == ["plan.toml"] and path.read_text() == "of before"


def test_a_plan_can_be_written_to_a_special_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    link, behind = tmp_path / "link", tmp_path / "behind.toml"
    link.symlink_to(behind)
    assert run(monkeypatch, "--chips", "1M", "--learners", "2", "--write-plan", str(link)) == 0
    assert link.is_symlink() and load_fault_plan(behind, num_learners=2).faults


@pytest.mark.usefixtures("one_seed")
def test_different_machines_with_the_same_name_get_separate_rows(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    alike = FLEET.replace("laptop", "desk").replace("late", "a :computer: [red]")
    (tmp_path / "fleet.toml").write_text(alike, encoding="utf-8")
    asked = ("--fleet", str(tmp_path / "fleet.toml"), "--days", "0.2", "--seeds", "1")
    named = [(each["name"], each["number"]) for each in parsed(monkeypatch, capsys, *asked)["machines"]]
    assert named == [("desk", 1), ("desk", 1), ("a :computer: [red]", 1)]
    assert "\na :computer: [red] │" in printed(monkeypatch, capsys, *asked), "as it was typed"


@pytest.mark.usefixtures("one_seed")
def test_a_machine_that_is_on_for_an_hour_affects_only_that_shift(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    guests = 'name = "late", count = 6, on_from = 2.0, on_until = 3.0'
    (tmp_path / "fleet.toml").write_text(FLEET.replace('name = "late"', guests).replace("8, f", "24, f"), "utf-8")
    asked = ("--fleet", str(tmp_path / "fleet.toml"), "--days", "1", "--seeds", "1")
    fleets = parsed(monkeypatch, capsys, *asked)["fleets"]
    before, after = fleets["the fleet"], fleets["with volunteers"]
    assert after["rounds_per_hour"] == pytest.approx((23 * before["rounds_per_hour"] + 2 * 150) / 24, rel=0.02)


def test_figures_that_were_not_simulated_are_marked_unknown(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "fleet.toml").write_text(FLEET.replace("1e6, tokens", "1e12, tokens"), encoding="utf-8")
    text = printed(monkeypatch, capsys, "--fleet", str(tmp_path / "fleet.toml"), "--days", "0.2", "--seeds", "1")
    (on_time,) = (line for line in text.splitlines() if line.startswith("of them on time"))
    assert on_time.split()[5::2] == ["?", "?", "?"]
    assert "the fleet (?): too many events between merges to simulate" in text


def test_a_table_can_be_printed_in_latin_1(repository: Path) -> None:
    said = subprocess.run(
        [sys.executable, "-m", "geo_diloco", "simulate", "goodput", "--bandwidth"],
        env=os.environ | {"PYTHONIOENCODING": "latin-1"},
        cwd=repository,
        capture_output=True,
        check=True,
    ).stdout
    assert b"\\u" not in said and b"---+---" in said


def test_a_plot_can_be_written_through_a_dangling_symlink(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "link.svg").symlink_to(tmp_path / "picture.svg")
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "link.svg")) == 0
    assert (tmp_path / "link.svg").is_symlink() and "<svg" in (tmp_path / "picture.svg").read_text()


def test_a_symlink_loop_as_plot_path_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    (tmp_path / "loop.svg").symlink_to(tmp_path / "loop.svg")
    assert run(monkeypatch, *SMALL, "--plot", str(tmp_path / "loop.svg")) == 2
    assert "Too many levels of symbolic links; choose another file" in capsys.readouterr().err
