"""Real processes that compact after a few commits: restarts, returning peers, a new standby, failover and export."""

from __future__ import annotations

import asyncio
import json
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.support.histories import extend_history, found_run
from geo_diloco.config import PeerConfig
from geo_diloco.node import Founder, export, replay
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.messages import Commit, Entry
from geo_diloco.runtime.net.client import TransferRefused, fetch_entries, make_session
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.snapshots import snapshots_in
from geo_diloco.tools.admin.owner import _first_kept, check_head
from tests.support.forks import PYTHON
from tests.support.peers import Peers, signal_group
from tests.support.stored_runs import copy_run
from tests.support.threaded_peers import tiny_manifest
from tests.support.tiny_language import TINY_MODEL
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.paced]

COMPACT_EARLY = """
import runpy
from geo_diloco.node.roles import base
from geo_diloco.node.services import compaction
from geo_diloco.runtime.storage import snapshots
base.ENTRIES_KEPT, compaction.COMPACT_FROM, snapshots.SAVE_EVERY_COMMITS = 48, 0, 8
runpy.run_module("geo_diloco", run_name="__main__")
"""
LEARNER = ("--threads", "1", "--device", "cpu", "--save-every-s", "1", "--pace", "50")
STANDBY = ("--no-train", "--announce", "127.0.0.1", "--port", "0")


class CompactingRun:
    def __init__(self, peers: Peers) -> None:
        self.root = peers.root
        self.peers = peers
        self.log = peers.log

    def start(self, name: str, *flags: str) -> None:
        invite, folder = (self.root / "founder" / "invite.txt").read_text().strip(), str(self.root / name)
        args = ["start", folder] if name == "founder" else ["join", invite, "--run-dir", folder, *flags]
        self.peers.launch(name, PYTHON, "-c", COMPACT_EARLY, *args)

    def stop(self, name: str, how: int = signal.SIGKILL) -> None:
        self.peers.stop(name, how)

    def entries(self, name: str) -> list[Entry]:
        for each, process in self.peers.processes.items():
            assert process.poll() is None, self.log(each)
        path = self.root / name / "chain.jsonl"
        return read_entries(path) if path.exists() else []

    def wait_compacted(self, name: str, *, past: str) -> None:
        """Wait until one peer's log begins after the present end of another's."""
        seq = self.entries(past)[-1].header.seq + 1
        wait_until(lambda: any(each.header.seq > seq for each in self.entries(name)[:1]), f"{name} to compact")

    def wait_merged(self, name: str, learners: int) -> None:
        def merged() -> set[str]:
            return {p.peer for each in self.entries(name) if isinstance(each, Commit) for p in each.participants}

        wait_until(lambda: len(merged()) == learners, f"work of {learners} learners")


@pytest.fixture
def run(tmp_path: Path) -> Iterator[CompactingRun]:
    Founder(tiny_manifest(), PeerConfig(run_dir=tmp_path / "founder", port=0)).close()
    with Peers(tmp_path) as peers:
        made = CompactingRun(peers)
        made.start("founder")
        made.start("learner", *LEARNER)
        yield made


def test_a_learner_returns_from_behind_the_compacted_part(run: CompactingRun) -> None:
    run.start("away", *LEARNER)
    run.wait_merged("founder", 2)
    run.stop("away", signal.SIGTERM)
    run.wait_compacted("founder", past="founder")
    run.stop("founder")
    run.start("founder")
    run.wait_merged("founder", 1)
    run.start("away", *LEARNER)
    run.wait_merged("founder", 2)
    assert "skipping to entry" in run.log("away")
    run.wait_compacted("away", past="founder")
    for name in ("away", "learner", "founder"):
        run.stop(name, signal.SIGTERM)
        assert replay(run.root / name / "tape.jsonl").divergence is None
        export(run.root / name, run.root / f"model-{name}")
    commits = [each for each in run.entries("founder") if isinstance(each, Commit)]
    summary = json.loads((run.root / "founder" / "summary.json").read_text())
    assert summary["commits"] == sum({each.fragment: each.version for each in commits}.values()) > len(commits)


def test_a_download_that_outlasts_the_entries_ends_in_training(run: CompactingRun) -> None:
    run.wait_merged("founder", 1)
    run.start("slow", *LEARNER)
    while not any((run.root / "slow").glob("join*.json")):
        assert run.peers.processes["slow"].poll() is None, run.log("slow")
        time.sleep(0.002)
    signal_group(run.peers.processes["slow"], signal.SIGSTOP)
    run.wait_compacted("founder", past="founder")
    run.wait_merged("founder", 1)
    signal_group(run.peers.processes["slow"], signal.SIGCONT)
    run.wait_merged("founder", 2)


def test_a_new_standby_takes_over_and_the_founder_returns(run: CompactingRun) -> None:
    def has_three_electors(name: str) -> bool:
        assert run.entries(name)
        return any(len(each.roster) == 3 for each in snapshots_in(run.root / name / "state")[-1:])

    run.wait_compacted("founder", past="founder")
    run.start("standby", *STANDBY)
    wait_until(lambda: run.entries("standby"), "the standby's first entry")
    assert run.entries("standby")[0].header.seq > 0
    wait_until(lambda: has_three_electors("standby"), "three electors")
    run.stop("founder")
    run.wait_compacted("standby", past="founder")
    run.start("founder")
    run.wait_compacted("founder", past="standby")
    assert "skipping to entry" in run.log("founder")
    run.wait_compacted("founder", past="standby")
    wait_until(lambda: has_three_electors("founder"), "three electors")
    run.stop("standby")
    run.wait_compacted("founder", past="standby")
    run.stop("founder", signal.SIGTERM)
    for name in ("founder", "standby"):
        assert "ALARM" not in run.log(name)
        assert replay(run.root / name / "tape.jsonl").divergence is None
        export(run.root / name, run.root / f"model-{name}")


def test_a_whole_folder_opens_and_compacts_unless_history_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found_run(tmp_path, TINY_MODEL)
    extend_history(tmp_path, 150)
    whole = read_entries(tmp_path / "chain.jsonl")
    first = next(tmp_path / "blobs" / each.update.digest for each in whole if isinstance(each, Commit))
    monkeypatch.setattr(base, "ENTRIES_KEPT", 100)
    monkeypatch.setattr(compaction, "COMPACT_FROM", 0)

    def resume(*, keep_history: bool) -> Founder:
        founder = Founder(tmp_path, PeerConfig(port=0, keep_history=keep_history))
        founder._node.ctx.snapshots.mark_due()
        founder._thread.wait(founder._node.keeper.save())
        return founder

    async def ask(founder: Founder) -> None:
        url, info = f"http://{founder.info.http}", founder.info
        async with make_session() as session:
            with pytest.raises(TransferRefused, match="410"):
                await fetch_entries(session, url, 0)
            head = (await fetch_entries(session, url, len(whole) - 1))[0]
            await check_head(session, url, head, Rank(0, 1, len(whole) - 1), run=info.run, founder=info.peer)
            assert (
                await _first_kept(session, url, 0, len(whole)) == read_entries(tmp_path / "chain.jsonl")[0].header.seq
            )

    with resume(keep_history=True) as founder:
        assert founder._node.compactor.is_due()
        losses = [row[:2] for row in founder.status()["heldout"]]
    assert read_entries(tmp_path / "chain.jsonl")[: len(whole)] == whole and first.exists()
    with resume(keep_history=False) as founder:
        wait_until(lambda: not first.exists(), "old updates to be deleted")
        asyncio.run(ask(founder))
    with resume(keep_history=False) as founder:
        status = founder.status()
        assert status["commits"] == 150 and [row[:2] for row in status["heldout"]][: len(losses)] == losses
    assert not (tmp_path / "chain-archive.jsonl").exists()


def test_compaction_archives_the_chain_of_a_released_folder(tmp_path, monkeypatch):
    folder = copy_run("released", tmp_path) / "founder"
    whole = read_entries(folder / "chain.jsonl")
    monkeypatch.setattr(base, "ENTRIES_KEPT", 0)
    monkeypatch.setattr(compaction, "COMPACT_FROM", 0)
    with Founder(folder, PeerConfig(port=0, dht_port=0, keep_contributions=False)) as founder:
        founder._node.ctx.snapshots.mark_due()
        founder._thread.wait(founder._node.keeper.save())
        wait_until(lambda: read_entries(folder / "chain.jsonl")[0].header.seq > 0, "compaction")
    compaction.archive_inherited_chain(founder._node.ctx.run_dir)
    assert read_entries(folder / "chain-archive.jsonl")[: len(whole)] == whole
