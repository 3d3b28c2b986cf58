"""Real processes: a learner that climbs the loss and claims 8 times its tokens is excluded, then pardoned."""

from __future__ import annotations

import subprocess
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco import tape
from geo_diloco.cli.monitor.status_text import status_text
from geo_diloco.config import load_manifest
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.protocol.messages import Commit
from tests.support.forks import PYTHON
from tests.support.process_run import Run, check_agreement

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.slow, pytest.mark.paced]

BAD_JOIN = """
import runpy, sys, torch
from geo_diloco.learner.step import Learner
backward, step = torch.Tensor.backward, Learner.step
torch.Tensor.backward = lambda loss: backward(-loss)
Learner.step = lambda learner, tokens, loss=None: step(learner, 8 * tokens, loss)
del sys.argv[1:4]
runpy.run_module("geo_diloco", run_name="__main__")
"""


class AttackedRun(Run):
    is_attacked = True

    def __init__(self, root: Path) -> None:
        super().__init__(root, num_commits=10_000)
        manifest = load_manifest(root / "run.toml")
        sync = replace(manifest.sync, interval_steps=24)  # the default; 8 steps of ascent barely change the loss
        manifest = replace(manifest, sync=sync, evaluation=replace(manifest.evaluation, every_seconds=10.0))
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")

    def launcher(self, name: str) -> tuple[str, ...]:
        return (PYTHON, "-c", BAD_JOIN) if self.is_attacked and name == "learner-3" else ()

    def has_low_loss(self) -> bool:
        losses = [loss for _, loss, _ in self.wait_status()["heldout"]]
        return bool(losses) and losses[-1] < min(0.8 * losses[0], 1.05 * min(losses))

    def num_merged(self, peer: str) -> int:
        commits = (entry for entry in self.entries() if isinstance(entry, Commit))
        return sum(each.peer == peer for commit in commits for each in commit.participants)


def test_a_bad_learner_is_excluded_with_a_reason_until_the_owner_pardons_it(tmp_path: Path, monkeypatch) -> None:
    with closing(AttackedRun(tmp_path)) as run:
        run.start_founder()
        run.start_learner(1)
        run.start_learner(2)
        run.wait_training(1, 2)
        monkeypatch.setenv("GEO_DILOCO_NAME", "west")
        run.start_learner(3)
        run.wait(lambda: run.learners[3].poll() is not None, "the exclusion")
        console = (tmp_path / "learner-3.log").read_text()
        assert run.learners[3].returncode == 4 and "GD-210" in console, console
        (bad,) = run.wait(
            lambda: [each for each in run.wait_status()["standings"] if each["state"] == "excluded"], "a standing"
        )
        for text in (console, status_text(run.wait_status()), (tmp_path / "founder.log").read_text()):
            assert any("excluded" in line and bad["reason"] in line for line in text.splitlines()), text
        run.wait(run.has_low_loss, "a loss near the lowest so far")

        run.is_attacked = False
        run.founder.terminate()
        run.founder.wait()
        monkeypatch.delenv("GEO_DILOCO_NAME")
        run.start_founder()
        monkeypatch.setenv("GEO_DILOCO_NAME", "west")
        run.start_learner(3)
        run.wait(lambda: run.learners[3].poll() is not None, "the refusal after a restart")
        assert run.learners[3].returncode == 4

        pardon = [PYTHON, "-m", "geo_diloco", "pardon", tmp_path / "founder", "west"]
        subprocess.run(pardon, check=True)
        before = run.num_merged(bad["peer"])
        run.start_learner(3)
        run.wait(lambda: run.num_merged(bad["peer"]) >= before + 4, "work of the pardoned learner")
        run.finish()
        assert [learner.returncode for learner in run.learners.values()] == [0, 0, 0]
    check_agreement(run)
    for folder in (tmp_path / "founder", run.learner_dir(3)):
        assert tape.replay(folder / "tape.jsonl").divergence is None
