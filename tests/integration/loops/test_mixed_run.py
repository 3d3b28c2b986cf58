"""A 2-rank FSDP2 learner, a bfloat16 learner and a Trainer train in one run."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

import geo_diloco
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.manifest import StopSpec
from tests.support.forks import PYTHON
from tests.support.process_run import Run, check_agreement, check_tapes
from tests.support.torchrun import Torchrun
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.paced]


class ScriptRun(Run):
    """A run of the dense example whose learners are scripts."""

    def __init__(self, root: Path, examples: Path) -> None:
        super().__init__(root, num_commits=10_000)
        manifest = replace(geo_diloco.load_manifest(examples / "dense.toml"), stop=StopSpec(commits=10_000))
        manifest = replace(manifest, sync=replace(manifest.sync, interval_steps=12))
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")
        self.invite = root / "founder" / "invite.txt"

    def arguments(self, number: int, script: Path) -> list[Path]:
        return [Path(__file__).with_name("launcher.py"), self.learner_dir(number), script, self.invite]

    def start_script(self, number: int, script: Path) -> None:
        self.learners[number] = self.peers.launch(f"learner-{number}", PYTHON, *self.arguments(number, script))

    def merges(self) -> Counter[str]:
        return Counter(each.peer for entry in self.entries() if entry.kind == "commit" for each in entry.participants)

    def wait_merged(self, times: int) -> None:
        """Wait until every learner has been merged that many more times."""
        before = self.merges()

        def is_done() -> bool:
            assert all(each.poll() is None for each in self.learners.values())
            return sum(count >= times for count in (self.merges() - before).values()) == len(self.learners)

        self.wait(is_done, "merges of every learner")


def test_mixed_learners_agree_and_balance_after_a_rank_is_killed(repository: Path, tmp_path: Path) -> None:
    examples = repository / "examples"
    with closing(ScriptRun(tmp_path, examples)) as run:
        run.start_founder()
        with Torchrun("--max-restarts=1", *run.arguments(0, examples / "06_fsdp2.py")) as site:
            run.learners[0] = site.process
            run.start_script(1, Path(__file__).with_name("bf16_learner.py"))
            run.start_script(2, examples / "07_trainer.py")
            run.wait_merged(8)
            peers, leader, loss_at_kill = set(run.merges()), site.rank(0), run.status()["heldout"][-1][1]
            site.rank(1).kill()
            run.wait(lambda: not leader.is_running(), "rank 0 to end")
            run.wait_merged(8)  # more than the four fragments that it could have sent before
            run.finish()
        assert [each.returncode for each in run.learners.values()] == [0, 0, 0]
        assert set(run.merges()) == peers
        losses = [loss for _, loss, _ in run.status()["heldout"]]
        print(f"held-out loss at the start, kill and end: {losses[0]:.2f}, {loss_at_kill:.2f}, {losses[-1]:.2f}")
        assert losses[-1] < min(loss_at_kill, 0.6 * losses[0])
        check_agreement(run)
        check_tapes(run)
