"""Real processes: the founder's machine is lost, and the run continues from its backup and the owner's key."""

import json
import shutil
from contextlib import closing

import pytest

from geo_diloco.node import replay
from geo_diloco.node.backup.repository import BackupRepository
from geo_diloco.protocol.messages import Commit, Reform
from tests.support.process_run import Run
from tests.support.waiting import LIMIT_S

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def test_a_learner_continues_after_its_killed_founder_is_restored_from_a_backup(tmp_path):
    location, folder = tmp_path / "backups", tmp_path / "founder"
    backups = BackupRepository(str(location))
    with closing(Run(tmp_path, num_commits=10_000)) as run:
        run.start_founder("--backup", str(location), "--backup-every", "1")
        run.start_learner(1)
        run.wait(lambda: run.status()["commits"] >= 4, "the first commits")
        for _ in range(2):  # the first may have begun before those commits
            earlier = backups.backups()
            run.wait(
                lambda old=earlier: any(done for name, done in backups.backups().items() if name not in old), "a backup"
            )
        run.founder.kill()
        run.founder.wait()
        lost = [entry for entry in run.entries() if isinstance(entry, Commit)]
        key = shutil.copy(folder / "key.pem", tmp_path)
        shutil.rmtree(folder)

        command = run._start("restore", "restore", str(location), "--key", key, "--run-dir", str(folder))
        assert command.wait(LIMIT_S) == 0, (tmp_path / "restore.log").read_text()
        run.start_founder()
        run.wait(lambda: run.status()["commits"] >= len(lost) + 4, "commits of the restored founder")
        run.finish()
        assert run.learners[1].returncode == 0
        entries = run.entries()
    (reform,) = [entry for entry in entries if isinstance(entry, Reform)]
    commits = [entry for entry in entries if isinstance(entry, Commit)]
    first = next(each for each in commits if each.header.seq > reform.header.seq)
    assert reform.header.seq > lost[1].header.seq and first.version > 1, "the run continued instead of starting over"
    heads = {each.fragment: each.state_digest for each in commits}
    assert dict(enumerate(json.loads((run.learner_dir(1) / "summary.json").read_text())["state_digests"])) == heads
    for peer in (folder, run.learner_dir(1)):
        assert replay(peer / "tape.jsonl").divergence is None
