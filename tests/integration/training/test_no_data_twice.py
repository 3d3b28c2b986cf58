"""One epoch on real processes, through churn, a failover and a full restart."""

from __future__ import annotations

import random
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco import tape
from geo_diloco.config import load_manifest, manifest_from_bytes
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.data.tokens import _open_source
from geo_diloco.protocol.shares.table import LeaseTable
from tests.support.elected_run import ElectedRun
from tests.support.tiers import weekly

pytestmark = [pytest.mark.integration, pytest.mark.timeout(1800), pytest.mark.slow, pytest.mark.paced]

LENGTH = 64
NUM_LINES = 60_000


class RecordedRun(ElectedRun):
    """On random text, in which no sequence occurs twice."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, num_commits=10**6)
        rng = random.Random(0)
        (root / "corpus.txt").write_text("".join(f"{rng.getrandbits(252):063x}\n" for _ in range(NUM_LINES)))
        manifest = load_manifest(root / "run.toml")
        manifest = replace(
            manifest,
            model=replace(manifest.model, factory_arguments={"width": 8}),
            data=replace(manifest.data, source=str(root / "corpus.txt"), serve=True, sequence_length=LENGTH),
            election=replace(manifest.election, lease_seconds=8.0),
            # A kill repeats the steps since the last commit. Three kills at this interval come to about 0.3%.
            sync=replace(manifest.sync, interval_steps=16),
        )
        (root / "run.toml").write_text(toml_from_manifest(manifest), "utf-8")

    def list_epoch(self) -> None:
        """Read the owner's file. The first learner would otherwise download every chunk to make this list."""
        manifest = manifest_from_bytes((self.root / "founder" / "manifest.json").read_bytes())
        spec = replace(manifest.data, source=str(self.root / "corpus.txt"))
        with closing(_open_source(spec, heldout_sequences=manifest.evaluation.sequences)) as source:
            rows = (row for share in range(spec.leased_shares) for row, _ in source.sequences(share, 0, 0))
            (self.root / "epoch").write_bytes(b"".join(bytes(row.tolist()) for row in rows))

    def start_learner(self, number: int, *more: str) -> None:
        if not (self.root / "epoch").exists():
            self.list_epoch()
        pace_ms = 15 * (1 + number % 3)
        arguments = [self._ready["invite"], self.learner_dir(number), self.root / f"{number}.rows", str(pace_ms)]
        self.learners[number] = self.peers.start(
            f"learner-{number}", *arguments, module="tests.support.recording_learner"
        )

    def rows(self, pattern: str) -> list[bytes]:
        data = b"".join(path.read_bytes() for path in self.root.glob(pattern))
        return [data[at : at + LENGTH] for at in range(0, len(data), LENGTH)]

    def train(self, *numbers: int) -> None:
        """Start learners and wait until each has read some shares."""
        before = {number: self.num_rows(number) for number in numbers}
        for number in numbers:
            self.start_learner(number)
        self.wait(lambda: all(self.num_rows(n) > before[n] + 600 for n in numbers), f"batches of learners {numbers}")

    def num_rows(self, number: int) -> int:
        return sum(path.stat().st_size for path in self.root.glob(f"{number}.rows")) // LENGTH

    def wait_commits(self, count: int) -> None:
        before = self.commits()
        self.wait(lambda: self.commits() >= before + count, "more commits")

    def is_epoch_over(self) -> bool:
        table = LeaseTable()
        for entry in self.entries_of(self.standby_dir(1)):
            table.apply(getattr(entry, "leases", ()))
        manifest = manifest_from_bytes((self.root / "founder" / "manifest.json").read_bytes())
        return min(table.cursors, default=table.frontier) >= manifest.data.leased_shares


@pytest.mark.parametrize("is_whole", [False, *weekly(True)])
def test_an_epoch_repeats_and_skips_at_most_half_a_percent(tmp_path: Path, is_whole: bool) -> None:
    with closing(RecordedRun(tmp_path)) as run:
        run.begin(num_learners=1)
        run.train(2, 3)
        run.learners[2].terminate()  # leaves for good
        run.learners[3].kill()
        run.learners[3].wait()
        run.train(3)
        run.process_of(run.syncer()[0] or tmp_path / "founder").kill()
        run.wait_commits(10)
        run.close()  # kills every process; learner 1 never returns
        assert not run.is_epoch_over()
        run.start_standby(1)
        run.start_standby(2)
        run.start_founder()
        run.train(6)  # a newcomer is first
        run.train(3)
        while is_whole and not run.is_epoch_over():
            run.wait_commits(100)
    read, epoch = run.rows("*.rows"), set(run.rows("epoch"))
    repeated, skipped = (len(read) - len(set(read))) / len(epoch), len(epoch - set(read)) / len(epoch)
    print(f"repeated {repeated:.3%}, skipped {skipped:.3%} of {len(epoch) * LENGTH} tokens")
    assert set(read) <= epoch and len(epoch) > 0.9 * NUM_LINES
    assert repeated <= 0.005
    assert skipped <= 0.005 or not is_whole
    for folder in (run.standby_dir(1), run.learner_dir(3)):
        assert tape.replay(folder / "tape.jsonl").divergence is None
