"""A founder that lets go of what it does not need: peers come late, it comes back, and everything is still checked."""

from __future__ import annotations

import json
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.node import Founder, amend, export, fetch_status, replay
from geo_diloco.node.roles import base, listening
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage import snapshots
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.storage.snapshots import snapshots_in
from geo_diloco.runtime.wire.invite import Invite
from tests.support.peers import Peers
from tests.support.waiting import LIMIT_S, wait_until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900), pytest.mark.paced]


def small_run() -> RunManifest:
    demo = demo_manifest()
    return replace(
        demo,
        model=ModelSpec(factory="tests.support.tiny_language:tiny_language", factory_arguments={"width": 64}),
        data=replace(demo.data, sequence_length=64, batch_size=4),
        sync=SyncSpec(interval_steps=4, num_fragments=1, overlap_steps=1, staleness_max=1),
        stop=StopSpec(commits=10_000),
        evaluation=replace(demo.evaluation, every_seconds=0.0, sequences=16),
    )


class Joiners(Peers):
    def join(self, invite: str, name: str, *flags: str) -> subprocess.Popen[bytes]:
        return self.start(name, "join", invite, "--run-dir", self.root / name, *flags)


@pytest.fixture
def peers(tmp_path: Path) -> Iterator[Joiners]:
    with Joiners(tmp_path) as made:
        yield made


def lines(chain: Path) -> int:
    return len(chain.read_bytes().splitlines()) if chain.exists() else 0


@pytest.mark.slow
def test_what_was_pruned_is_missed_by_nobody(peers: Joiners, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "UPDATES_BYTES_KEPT", 0)
    monkeypatch.setattr(base, "ENTRIES_KEPT", 0)
    monkeypatch.setattr(listening, "MAINTENANCE_S", 0.2)
    monkeypatch.setattr(snapshots, "SAVE_EVERY_COMMITS", 4)
    root = peers.root / "founder"
    learning = ("--threads", "1", "--device", "cpu", "--save-every-s", "1", "--pace", "50")
    config = PeerConfig(run_dir=root, port=0)
    with Founder(small_run(), config) as founder:
        learner = peers.join(founder.invite, "learner", *learning)
        wait_until(lambda: founder.status()["commits"] >= 30 or learner.poll() is not None, "thirty commits")
        assert learner.poll() is None, (peers.root / "learner.log").read_text()
        assert fetch_status(Invite.parse(founder.invite))["disk_bytes"] > 0
    # The founder comes back to a disk that lacks the older updates, and a standby to a chain that is older than memory.
    with Founder(root, config) as founder:
        invite = founder.invite
        standby = peers.join(invite, "standby", "--no-train", "--announce", "127.0.0.1", "--port", "0")
        follower = peers.join(invite, "follower", "--no-train")
        wait_until(lambda: lines(peers.root / "standby" / "chain.jsonl") >= 30, "the standby to have the chain")
        state = peers.root / "follower" / "state"
        wait_until(
            lambda: any(state.glob("snapshot-*.json")), "the follower's own snapshot, without which it can't prune"
        )
        follower.send_signal(signal.SIGTERM)
        assert follower.wait(LIMIT_S) == 0
        follower = peers.join(invite, "follower", "--no-train")
        log = peers.root / "follower.log"
        wait_until(lambda: "resuming after entry" in log.read_text(), "the follower to resume from what it had")
        amend(str(root), [f"stop.commits={max(60, founder.status()['commits'] + 10)}"], limit_s=LIMIT_S)
        wait_until(lambda: learner.poll() is not None, "the end of the run")
        assert learner.returncode == 0
        wait_until(lambda: lines(peers.root / "standby" / "chain.jsonl") == lines(root / "chain.jsonl"), "the standby")
        standby.send_signal(signal.SIGTERM)
        assert standby.wait(LIMIT_S) == 0
        assert follower.wait(LIMIT_S) == 0
        # Everything from the first entry on is still told, though the memory has let go of it.
        chain = founder._node.ctx.chain
        wait_until(lambda: len(chain.entries()) < chain.num_entries, "entries to be pruned")
        updates = [
            root / "blobs" / each.update.digest for each in read_entries(root / "chain.jsonl") if each.kind == "commit"
        ]
        wait_until(lambda: sum(map(Path.exists, updates)) < 30, "updates to be pruned")
    entries = read_entries(root / "chain.jsonl")
    assert read_entries(peers.root / "standby" / "chain.jsonl") == entries
    commits = [entry for entry in entries if isinstance(entry, Commit)]
    held = [commit.version for commit in commits if (root / "blobs" / commit.update.digest).exists()]
    assert 9 <= len(held) < 30, "S_max and some, and what came after the last snapshots"
    assert held == list(range(len(commits) - len(held) + 1, len(commits) + 1))
    result = replay(root / "tape.jsonl")
    assert result.divergence is None
    older = min(snapshot.heads[0].version for snapshot in snapshots_in(root / "state"))
    assert result.updates_checked == len(commits) - older, "from the older snapshot that is held"
    assert replay(peers.root / "learner" / "tape.jsonl").divergence is None
    export(root, peers.root / "model")
    summary = json.loads((peers.root / "learner" / "summary.json").read_text())
    assert summary["state_digests"] == [commits[-1].state_digest]
    summary = json.loads((peers.root / "follower" / "summary.json").read_text())
    assert summary["state_digests"] == [commits[-1].state_digest]
    assert replay(peers.root / "follower" / "tape.jsonl").divergence is None
