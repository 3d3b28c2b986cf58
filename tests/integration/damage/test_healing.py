"""A lone founder gets lost data back from a learner, or names a remedy that works."""

from __future__ import annotations

import asyncio
import shutil
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from unittest.mock import patch

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.errors import BlobError
from geo_diloco.node import export, replay
from geo_diloco.runtime.storage.snapshots import SnapshotStore, snapshots_in
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin.status import folder_status
from geo_diloco.tools.doctor.diagnose import Prober, check_network
from geo_diloco.tools.doctor.probes import ProbeLoop
from tests.support import damage
from tests.support.damage import commits_in, crash_image, run_remedy, save_snapshot, train, update_path
from tests.support.forks import PYTHON
from tests.support.threaded_peers import ThreadedLearner, ThreadedServer, health_of, tiny_manifest
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LONE_LEASE_S = 5.0
"""A founder repeats its requests in proportion to the lease, and nobody here could take its role after a stall."""


class LoneRun(ExitStack):
    def __init__(self, root):
        super().__init__()
        self.root, self.folder = root, root / "founder"
        manifest = tiny_manifest()
        manifest = replace(manifest, election=replace(manifest.election, lease_seconds=LONE_LEASE_S))
        self.founder = self.enter_context(ThreadedServer(self.folder, manifest))
        wait_until(lambda: self.founder.handle or self.founder.error, "the founder")
        self.invite = self.founder.handle.info.learner_invite

    def join(self, name="learner"):
        return self.enter_context(ThreadedLearner(self.root / name, self.invite, elector=False))

    def crash(self):
        """Stop the founder without its last snapshot, and return its commits."""
        self.founder.handle._node.keeper.save_last = lambda: asyncio.sleep(0)
        self.founder.stop()
        return commits_in(self.folder)

    def restart(self):
        self.founder = self.enter_context(ThreadedServer(self.folder))

    def problem(self, code):
        """Wait for `status` to report a problem, and check that `doctor` gives the same cause."""
        found = []

        def is_reported():
            found[:] = [each for each in health_of(folder_status(self.folder)).problems if each.code == code]
            return found

        wait_until(is_reported, code)
        assert found[0].severity == "stalled"
        assert any(each.detail[:60] == found[0].cause[:60] for each in self.doctor())
        return found[0]

    def doctor(self):
        with patch("sys.executable", PYTHON), asyncio.Runner(loop_factory=ProbeLoop) as runner:
            prober, invite = Prober(20.0, lambda what: None), Invite.parse(self.invite)
            return runner.run(check_network(prober, invite, PeerConfig(), self.root / "none", trains=True))[0]

    def check_export(self):
        self.close()
        export(self.folder, self.root / "model")
        assert replay(self.folder / "tape.jsonl").divergence is None


@pytest.fixture
def run(tmp_path):
    with LoneRun(tmp_path) as made:
        yield made


@pytest.mark.parametrize("is_obsolete", [True, False])
@pytest.mark.usefixtures("direct_peers")
def test_damage_found_while_a_slow_snapshot_is_written_does_not_stop_commits(run, monkeypatch, is_obsolete):
    first = run.join()
    train(first, 4, run.founder)
    first.stop()
    if is_obsolete:
        save_snapshot(run.founder)
    learner = run.join("newcomer")  # it does not have the update
    train(learner, 2, run.founder)
    store = SnapshotStore.store
    monkeypatch.setattr(SnapshotStore, "store", lambda *arguments: (time.sleep(1.0), store(*arguments))[1])
    monkeypatch.setattr(SnapshotStore, "is_due", lambda *arguments: False)
    commit = commits_in(run.folder)[1]
    damage.flip(update_path(run.folder, commit))
    with suppress(BlobError):
        run.founder.handle._node.ctx.store.get(commit.update)
    assert not update_path(run.folder, commit).exists()
    train(learner, 8, run.founder)
    run.check_export()


@pytest.mark.parametrize(
    ("how", "learner_restarts"), [(damage.flip, False), (damage.truncate, False), (damage.flip, True)]
)
@pytest.mark.usefixtures("direct_peers")
def test_a_learner_supplies_the_update_that_the_founder_lost(run, how, learner_restarts):
    learner = run.join()
    train(learner, 6, run.founder)
    if learner_restarts:
        learner.stop()
    before = run.crash()
    how(update_path(run.folder, before[3]))
    run.restart()
    learner = run.join() if learner_restarts else learner
    train(learner, 3, run.founder)
    assert commits_in(run.folder)[: len(before)] == before
    run.check_export()


@pytest.mark.parametrize("how", [damage.flip, damage.delete])
@pytest.mark.usefixtures("short_survey")
def test_lost_update_is_reported_with_a_reform_command_that_works(run, how, monkeypatch):
    monkeypatch.setattr("geo_diloco.tools.admin.reform.CATCH_UP_S", 2.0)  # no peer is there to send a copy
    learner = run.join()
    train(learner, 6, run.founder)
    learner.stop()
    before = run.crash()
    how(update_path(run.folder, before[3]))
    run.restart()
    found = run.problem("data_damaged")
    assert before[3].update.digest in found.cause and f"Entries {before[3].header.seq} to" in found.cause
    run_remedy(found.remedy, "reform", run.folder, "--yes")
    train(run.join(), 3, run.founder)
    after = commits_in(run.folder)
    assert after[:3] == before[:3] and before[3] not in after
    run.check_export()


@pytest.mark.parametrize("joined_later", [False, True])
@pytest.mark.usefixtures("short_survey")
def test_a_founder_from_an_old_disk_image_notices_and_learners_follow_its_reform(run, joined_later):
    learner = run.join()
    train(learner, 3, run.founder)
    image = crash_image(run.founder, run.root / "image")
    train(learner, 6, run.founder)
    if joined_later:  # it knows none of the history that the image has
        learner.stop()
        save_snapshot(run.founder)
        learner = run.join("newcomer")
        train(learner, 4, run.founder)
    run.crash()
    shutil.rmtree(run.folder)
    image.rename(run.folder)
    run.restart()
    run_remedy(run.problem("history_lost").remedy, "reform", run.folder, "--yes")
    goal = len(commits_in(run.folder)) + 6
    wait_until(lambda: learner.error or run.founder.commits >= goal, "commits after the reform")
    assert learner.error is None and run.founder.handle.status()["damage"] is None
    learner.stop()
    assert replay(learner.folder / "tape.jsonl").divergence is None
    train(run.join(learner.folder.name), 2, run.founder)
    run.check_export()


@pytest.mark.usefixtures("direct_peers")
def test_restarts_without_commits_keep_an_independent_older_snapshot(run):
    learner = run.join()
    train(learner, 4, run.founder)
    learner.stop()
    for _ in range(2):
        run.founder.stop()
        run.founder = run.enter_context(ThreadedServer(run.folder))
        wait_until(lambda: run.founder.handle, "the founder")
    run.founder.stop()
    older, newer = snapshots_in(run.folder / "state")
    assert not set(older.theta) & set(newer.theta)
