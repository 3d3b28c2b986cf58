"""The speed-up over one machine: the search for its time, and `simulate train --speedup`."""

import json
import math
import sys
from dataclasses import replace

import pytest

from geo_diloco.cli import app as cli
from geo_diloco.sim.train.arms import Arm, arms_from, base_manifest, with_ideal_arm
from geo_diloco.sim.train.comparison import run_arm
from geo_diloco.sim.train.speedup import speedup, steps_to_reach
from tests.support.simulated_training import TOKENS_PER_STEP, fleet, small_manifest


def power_law(steps):
    return 1 + 5 * steps**-0.4


@pytest.mark.parametrize("true_steps", [40, 333, 700, 1000, 2500])
def test_the_search_finds_the_steps_of_a_known_curve_and_trains_each_budget_once(true_steps):
    asked = []
    found = steps_to_reach(power_law(true_steps), lambda n: asked.append(n) or power_law(n), run_steps=1000)
    assert found == pytest.approx(true_steps, rel=0.01)
    assert len(asked) == len(set(asked))


def test_a_loss_that_one_machine_never_reaches_has_no_figure_and_a_bounded_cost():
    asked = []
    assert steps_to_reach(0.5, lambda n: asked.append(n) or power_law(n), run_steps=1000) is None
    assert max(asked) <= 4000
    assert steps_to_reach(2.0, lambda n: None, run_steps=1000) is None


def test_a_loss_that_is_worse_than_one_step_counts_as_one_step():
    assert steps_to_reach(100.0, power_law, run_steps=1000) == 1


def test_one_machine_is_the_fastest_and_has_a_speedup_of_one_over_itself():
    manifest = small_manifest(tokens=16 * TOKENS_PER_STEP)
    manifest = replace(manifest, data=replace(manifest.data, num_shares=1))
    arm = Arm(text="alone", kind="data-parallel", manifest=manifest, links=math.inf)
    result = run_arm(arm, fleet(100), 0)
    assert result.virtual_ms == 16 * 100

    def train(arm, fleet):
        return run_arm(arm, fleet, 0)

    assert speedup(arm, fleet(100), result, train) == pytest.approx(1.0)
    assert speedup(arm, fleet(100, 25), result, train) == pytest.approx(0.25)
    assert speedup(arm, fleet(100), replace(result, heldout=None), train) is None


def test_the_ideal_arm_has_the_first_arms_optimizer_and_is_added_once():
    base = base_manifest(num_learners=4, tokens=100_000, lockstep=False)
    given = arms_from(["decoupled:H=8,optimizer=muon,lr=6e-3,links=0.1"], base, num_learners=4)
    first, ideal = with_ideal_arm(given, base)
    assert (ideal.kind, ideal.links, ideal.under_faults) == ("data-parallel", math.inf, False)
    assert ideal.manifest.inner == first.manifest.inner != base.inner
    assert with_ideal_arm((first, ideal), base) == (first, ideal)


@pytest.mark.slow
def test_the_command_reports_the_speedup_beside_the_limit_and_caches_one_machine(tmp_path, capsys, monkeypatch):
    def run_command(*arguments):
        monkeypatch.setattr(sys, "argv", ["geo-diloco", *arguments])
        with pytest.raises(SystemExit) as caught:
            cli.main()
        assert caught.value.code == 0

    command = ["simulate", "train", "--speedup", "--learners", "2", "--tokens", "8192", "--out", str(tmp_path)]
    command += ["--arm", "decoupled:H=2,P=2,tau=1,sequences=8"]
    run_command(*command, "--json")
    run, ideal, summary = map(json.loads, capsys.readouterr().out.splitlines())
    assert 0 < run["speedup"] < ideal["speedup"]
    assert [row["speedup"] for row in summary["arms"]] == [run["speedup"], ideal["speedup"]]
    assert ideal["virtual_ms"] == 4 * 160

    run_command(*command)
    out, err = capsys.readouterr()
    assert f"{run['speedup']:.2f}x" in out
    assert "one machine" in err
    assert all("kept from before" in line for line in err.splitlines())
