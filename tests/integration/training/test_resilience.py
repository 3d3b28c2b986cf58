"""A learner in a real run pauses, diverges, leaves by a deadline and trains without a syncer."""

from __future__ import annotations

import asyncio
import errno
import json
import math
import threading
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import geo_diloco
from geo_diloco.errors import BlobError
from geo_diloco.learner.checkpoint import store as checkpoint
from geo_diloco.learner.lifecycle import deadline
from geo_diloco.learner.loop.builtin import inner_step, training_loss
from geo_diloco.learner.step import Learner
from geo_diloco.node import replay
from geo_diloco.node.roles import outbound
from geo_diloco.node.startup.join import catch_up
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.tape import summarize_tokens
from tests.support.node.busy_learner import invite as invite
from tests.support.node.busy_learner import make_learner, train_until
from tests.support.process_run import Run, check_agreement
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    with closing(Run(tmp_path, num_commits=10_000)) as made:
        yield made


def check_tokens(folder: Path, learner: Learner) -> None:
    chain, tape = read_entries(folder.parent / "founder" / "chain.jsonl"), folder / "tape.jsonl"
    (balance,) = summarize_tokens([tape], chain, learner.replica.layout.num_elements).learners
    assert [fragment.missing for fragment in balance.fragments] == [0, 0]
    assert replay(tape).divergence is None


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
@pytest.mark.paced
def test_leaving_hands_in_everything_once_and_nan_loses_only_unmerged_work(invite: str, tmp_path: Path) -> None:
    folder = tmp_path / "learner"
    with geo_diloco.join(invite, run_dir=folder, pace_ms=10) as peer:
        learner = make_learner(peer)
        train_until(lambda: learner.num_steps == 1, learner)
        learner.control.leave("test", within_s=120)
    assert (learner.control.work.tokens_merged, learner.control.work.share) == (100, 1.0)
    with geo_diloco.join(invite, run_dir=folder, pace_ms=10) as peer:
        learner = make_learner(peer)
        assert peer.status()["tokens_merged"] == 100
        for parameter in learner.model.parameters():
            parameter.data.fill_(math.nan)
        train_until(lambda: peer.status()["commits"] >= 10, learner)
        learner.control.leave("test", within_s=120)
    assert 100 < learner.control.work.tokens_merged < learner.num_tokens
    assert (folder / "log.jsonl").read_text().count("reset to the run's model") == 1
    check_tokens(folder, learner)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_paused_learner_follows_the_run(invite: str, tmp_path: Path) -> None:
    with (
        geo_diloco.join(invite, run_dir=tmp_path / "steady", pace_ms=10) as steady_peer,
        geo_diloco.join(invite, run_dir=tmp_path / "paused", pace_ms=10) as peer,
    ):
        steady, learner = make_learner(steady_peer), make_learner(peer)
        control = learner.control
        thread = threading.Thread(target=train_until, args=(learner.should_stop, learner), daemon=True)
        thread.start()
        control.pause("test")
        wait_until(lambda: control.state == "paused", "the pause")
        steps = learner.num_steps
        for _ in range(5):
            anchor = learner.replica.anchor(0)
            train_until(lambda old=anchor: learner.replica.anchor(0) is not old, steady)
        assert learner.num_steps == steps
        control.resume()
        train_until(lambda: control.work.tokens_merged > 100 * steps, steady)
        control.pause("test")
        wait_until(lambda: control.state == "paused", "the second pause")
        control.leave("test", within_s=120)
        thread.join()
    check_tokens(tmp_path / "paused", learner)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_failing_checkpoints_are_reported_once(invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_space(path: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer:
        learner = make_learner(peer)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoint.system, "sync_file", no_space)
            for _ in range(5):
                learner.save()
    records = map(json.loads, (tmp_path / "learner" / "log.jsonl").read_text().splitlines())
    assert sum(each["level"] != "info" and each["topic"] in ("save", "disk") for each in records) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_a_checkpoint_is_written_with_a_warning_if_contributions_cannot_be_synced(invite, tmp_path, monkeypatch):
    def fail(store, digests):
        raise BlobError("Input/output error")

    with geo_diloco.join(invite, run_dir=tmp_path / "learner") as peer, monkeypatch.context() as patch:
        patch.setattr(BlobStore, "sync", fail)
        make_learner(peer).save()
    assert "may not survive a crash" in (tmp_path / "learner" / "log.jsonl").read_text()
    assert checkpoint.load_learner(tmp_path / "learner" / "checkpoint").step == 0


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_restarted_learner_trains_without_a_syncer_and_is_merged_later(run: Run) -> None:
    run.start_founder()
    run.start_learner(0)
    run.wait(lambda: run.status()["commits"] >= 2, "commits")
    run.founder.kill()
    run.learners[0].terminate()
    assert run.learners[0].wait() == 0
    saved = checkpoint.load_learner(run.learner_dir(0) / "checkpoint")
    assert saved is not None
    run.start_learner(0)
    for _ in range(5):
        run.wait_training(0)
    run.start_founder()
    run.finish()
    merged = [each for entry in run.entries() if entry.kind == "commit" for each in entry.participants]
    assert any(each.first_step <= saved.step and each.last_step >= saved.step + 5 for each in merged)
    check_agreement(run)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_newcomer_trains_if_the_syncer_dies_after_the_download(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def download_then_kill(*args: Any) -> Any:
        place = await catch_up(*args)
        run.founder.kill()
        run.founder.wait()
        return place

    monkeypatch.setattr(outbound, "catch_up", download_then_kill)
    run.start_founder()
    with geo_diloco.join(run._ready["invite"], run_dir=run.learner_dir(0)) as peer:
        learner = make_learner(peer)
        for batch in islice(peer.data(), 3):
            inner_step(learner.optimizer, training_loss(learner.model, batch), gradient_clip=1.0)
            learner.step(batch.numel())
        assert learner.num_steps == 3 and not peer.status()["connected"]
        run.start_founder()
        run.wait(lambda: any(each["step"] == 3 for each in run.status()["learners"]), "admission")
        learner.control.leave("test", within_s=120)
    assert learner.control.work.tokens_merged == learner.num_tokens
    check_tokens(run.learner_dir(0), learner)


@pytest.mark.slow
@pytest.mark.usefixtures("direct_peers")
def test_work_that_a_stalled_link_held_back_is_merged_once_after_a_restart(
    invite: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "learner"
    with monkeypatch.context() as patch, geo_diloco.join(invite, run_dir=folder) as peer:
        patch.setattr(SourcePool, "upload", lambda *args, **more: asyncio.Event().wait())
        patch.setattr(deadline, "UPLOAD_S", 0.5)
        learner = make_learner(peer)
        train_until(lambda: learner.num_steps == 3, learner)
    assert learner.control.work.tokens_merged == 0
    for _ in range(2):
        with geo_diloco.join(invite, run_dir=folder) as peer:
            learner = make_learner(peer)
            learner.control.leave("test", within_s=120)
        assert learner.control.work.tokens_merged == geo_diloco.fetch_status(invite)["tokens_total"] == 300
    check_tokens(folder, learner)
