"""`python -m benchmarks.goodput`: its objects, tables and plots."""

import json

import pytest
from typer.testing import CliRunner

from benchmarks.goodput.calibration import Fit
from benchmarks.goodput.command import app
from geo_diloco.sim.goodput.model import FailureModel, GoodputOutcome, System
from geo_diloco.sim.goodput.published import rows


def printed(*arguments):
    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def parsed(*arguments):
    return json.loads(printed(*arguments, "--json"))


@pytest.fixture
def instant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every system a point above what is published."""
    figures = {system: figure for systems, row in rows() for system, figure in zip(systems, row, strict=True)}

    def fake(system: System, world: FailureModel) -> GoodputOutcome:
        share = (figures[system] + 1) / 100
        return GoodputOutcome(
            system=system, goodput=share, goodput_by_seed=(share, share - 0.002), uptime=0.5,
            interruptions_per_hour=1.0, participants=1.0, in_time=1.0,
        )  # fmt: skip

    monkeypatch.setattr("benchmarks.goodput.paper.simulate", fake)


@pytest.mark.usefixtures("instant")
def test_paper_is_one_object_with_cells_and_differences():
    said = parsed("paper")
    assert len(said["cells"]) == 30
    assert said["cells"][0] | {"goodput": 73.0, "published": 72, "difference": 1.0, "spread": 0.2} == said["cells"][0]
    assert said["mean_abs_diff_decoupled"] == said["max_abs_diff_decoupled"] == 1.0
    text = printed("paper")
    assert "89.0 / 88 / +1.0" in text and "largest spread over 5 seeds of 30 days: 0.20 points" in text


def test_a_quorum_that_one_row_cannot_reach_is_refused():
    result = CliRunner().invoke(app, ["paper", "--quorum", "3"])
    assert result.exit_code == 2 and "--quorum" in result.output


def test_scavenging_is_compared_with_the_paper():
    assert parsed("scavenge")["max_abs_diff_decoupled"] <= 0.05
    assert "0.62 / 0.62" in printed("scavenge")


def test_calibration_prints_fitted_beside_shipped(monkeypatch):
    fit = Fit(first=3.5, second=4.5, residuals=(1.0, -1.0))
    monkeypatch.setattr("benchmarks.goodput.command.fit_times", lambda world, told: fit)
    said = parsed("calibrate")
    assert (said["reshape_s"], said["return_s"], said["rms"]) == (3.5, 4.5, 1.0)
    assert said["scavenging"]["tokens_share"] == 0.51
    text = printed("calibrate")
    assert "3.5" in text and "66" in text and "square difference 1.00 points" in text


@pytest.mark.usefixtures("instant")
@pytest.mark.parametrize("command", ["paper", "scavenge"])
def test_with_matplotlib_there_is_a_picture(tmp_path, command):
    printed(command, "--plot", str(tmp_path / "x.svg"))
    assert "<svg" in (tmp_path / "x.svg").read_text()
