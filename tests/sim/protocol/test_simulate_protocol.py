"""`python -m benchmarks.protocol`: many seeds, deterministic results and reproducible failures."""

from __future__ import annotations

import json
from typing import Any

import pytest
from typer.testing import CliRunner

from benchmarks.protocol.checkers import CommitChecker
from benchmarks.protocol.command import app
from geo_diloco import __version__
from geo_diloco.errors import ConfigError, SimulationError
from geo_diloco.protocol.messages import Commit
from tests.support.hash_seeds import printed_under_another_hash_seed

NUM_SEEDS = 2
"""`.ci/release` runs 150 seeds with the command itself."""
IN_CHILD = "from benchmarks.protocol.command import app; app()"


def simulated(*arguments: str) -> dict[str, Any]:
    result = CliRunner().invoke(app, [*arguments, "--json"], catch_exceptions=False)
    last: dict[str, Any] = json.loads(result.stdout.splitlines()[-1])
    return last


@pytest.mark.slow
def test_no_seed_breaks_an_invariant() -> None:
    output = simulated("--seeds", str(NUM_SEEDS), "--seconds", "60", "--jobs", "2")
    assert (output["violations"], output["seeds"]) == (0, NUM_SEEDS)
    assert output["elections"] > 2 * NUM_SEEDS and output["commits"] > 30 * NUM_SEEDS


@pytest.mark.slow
def test_the_tape_digest_depends_on_the_seed_but_not_the_hash_seed() -> None:
    flags = ("--seed", "5", "--seconds", "30")
    digest = simulated(*flags)["tape_digest"]
    elsewhere = printed_under_another_hash_seed(IN_CHILD, *flags, "--json")
    assert json.loads(elsewhere.splitlines()[-1])["tape_digest"] == digest
    assert simulated("--seed", "6", "--seconds", "30")["tape_digest"] != digest


def test_a_failure_prints_the_seed_version_plan_and_event_log(monkeypatch: pytest.MonkeyPatch) -> None:
    def always_fail(checker: CommitChecker, entry: Commit) -> None:
        raise AssertionError("a made-up rule is broken")

    monkeypatch.setattr(CommitChecker, "_check", always_fail)
    result = CliRunner().invoke(app, ["--seed", "3", "--seeds", "2"])
    assert isinstance(result.exception, SimulationError)
    assert str(result.exception) == f"seed 3 of version {__version__}: a made-up rule is broken"
    assert "'faults'" in result.stdout and "seals found" in result.stdout


@pytest.mark.parametrize("hosts", ["1-3", "9-5", "many", "5-", "5-99"])
def test_an_invalid_range_of_hosts_is_refused(hosts: str) -> None:
    with pytest.raises(ConfigError, match="--hosts"):
        CliRunner().invoke(app, ["--hosts", hosts], catch_exceptions=False)


def test_an_unknown_scenario_lists_the_known_ones() -> None:
    with pytest.raises(ConfigError, match="there are: learner-killed"):
        CliRunner().invoke(app, ["--scenario", "none"], catch_exceptions=False)


def test_a_scenario_that_needs_real_processes_names_its_test() -> None:
    with pytest.raises(ConfigError, match=r"bootstraps-down: needs real processes; run the test .*tests/integration"):
        CliRunner().invoke(app, ["--scenario", "bootstraps-down"], catch_exceptions=False)


def test_the_scenarios_can_be_listed() -> None:
    listed = CliRunner().invoke(app, ["--scenario", "list"], catch_exceptions=False).stdout
    assert "syncer-killed" in listed and "a test: tests/" in listed


def test_the_text_output_ends_with_a_verdict() -> None:
    output = CliRunner().invoke(app, ["--seconds", "10", "--hosts", "3"], catch_exceptions=False).stdout.splitlines()
    assert output[-1].startswith("No invariant was broken in the run. simulated_s counts more than the training")
