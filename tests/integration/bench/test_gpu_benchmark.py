"""Every kind of job of the GPU benchmark runs on a CPU."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.benchmark]


def test_the_rehearsal_gives_each_kind_of_figure(tmp_path):
    command = [sys.executable, "-m", "benchmarks.gpu", tmp_path, "rehearsal"]
    subprocess.run(command, cwd=Path(__file__).parents[3], check=True)
    figures = json.loads((tmp_path / "figures.json").read_text())
    assert all(figures[job]["tokens_per_s"] > 0 for job in ("plain-tiny", "trl-tiny", "join-tiny"))
    assert figures["loss-tiny"]["loss"] < 8.5, "an untrained model has 9.0"
    assert {each["learners"] for each in figures["plans-tiny"]["arms"]} == {1, 8}
