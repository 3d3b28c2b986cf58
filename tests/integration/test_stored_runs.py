"""Run folders written by earlier code resume, replay and export."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

import geo_diloco
from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.config import PeerConfig
from geo_diloco.errors import RefusedError
from geo_diloco.learner.loop.builtin import make_optimizer
from geo_diloco.manifest import InnerSpec
from geo_diloco.node import export, replay
from geo_diloco.node.api.standby import Standby
from geo_diloco.numerics.fragments import fragment_digest, gather, layout_from_module, named_trainable
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.invite import Invite
from tests.fixtures.generate import COMPACTED_COMMITS, PORT
from tests.support.owner import Owner, roster, until
from tests.support.stored_runs import FIXTURES, NAMES, ROLES, copy_run
from tests.support.waiting import LIMIT_S

pytestmark = pytest.mark.integration
on_fixed_ports = pytest.mark.xdist_group("fixture-ports")
BATCHES = 10


@pytest.fixture(params=NAMES)
def root(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    return copy_run(request.param, tmp_path)


def stored_optimizer(model: torch.nn.Module, inner: InnerSpec) -> torch.optim.Optimizer:
    """The AdamW fixtures were written with a single parameter group."""
    return make_optimizer(model, inner) if inner.optimizer == "muon" else torch.optim.AdamW(model.parameters())


@pytest.mark.parametrize("role", ROLES)
def test_replay(root: Path, role: str) -> None:
    result = replay(root / role / "tape.jsonl")
    assert result.divergence is None
    assert result.updates_checked >= 5  # a learner may leave before it applies the sixth
    assert result.events_not_replayed > 0 and result.replay_with


@pytest.mark.parametrize("role", ROLES)
def test_export_has_the_committed_weights(root: Path, role: str) -> None:
    commits = [entry for entry in read_entries(root / role / "chain.jsonl") if entry.kind == "commit"]
    commits = [each for each in commits if (root / role / "blobs" / each.update.digest).exists()]
    model = AutoModelForCausalLM.from_pretrained(export(root / role, root / "model"))
    layout = layout_from_module(model, num_fragments=2)
    exported = {p: fragment_digest(gather(named_trainable(model), layout, p)) for p in range(2)}
    assert exported == {commit.fragment: commit.state_digest for commit in commits}


def batches_after_a_restart(root: Path) -> set[bytes]:
    """Start the founder and the learner without a DHT, and return the learner's first batches."""
    with (
        geo_diloco.found(root / "founder", port=PORT, dht_host=NO_HOST) as founder,
        geo_diloco.join(founder.invite, run_dir=root / "learner", elector=False, dht_host=NO_HOST) as peer,
    ):
        model = peer.build_model()
        learner = peer.learner(model, stored_optimizer(model, peer.manifest.inner))
        seen = set()
        for batch in itertools.islice(peer.data(), BATCHES):
            seen.add(batch.numpy().tobytes())
            learner.step(batch.numel())
        return seen


@pytest.mark.slow
@on_fixed_ports
def test_resume_with_the_stored_invite(root: Path) -> None:
    """A full restart then continues the data."""
    invite = (root / "invite.txt").read_text().strip()
    before = json.loads((root / "learner" / "summary.json").read_text())
    chain = read_entries(root / "founder" / "chain.jsonl")
    batches = []
    with (
        geo_diloco.found(root / "founder", port=PORT),
        Standby(Invite.parse(invite), PeerConfig(run_dir=root / "standby", announce="127.0.0.1")) as standby,
        geo_diloco.join(invite, run_dir=root / "learner", pace_ms=80, elector=False) as peer,
    ):
        model = peer.build_model()
        optimizer = stored_optimizer(model, peer.manifest.inner)
        learner = peer.learner(model, optimizer)
        assert learner.num_steps == before["step"] and optimizer.state
        for batch in peer.data():
            batches.append(batch.numpy().tobytes())
            model(input_ids=batch, labels=batch).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            learner.step(batch.numel())
            if len(batches) >= BATCHES and standby.status()["commits"] >= before["commits"] + 4:
                break
    after = read_entries(root / "founder" / "chain.jsonl")
    assert len(after) > len(chain) and after[: len(chain)] == chain
    assert [replay(root / role / "tape.jsonl").divergence for role in ROLES] == [None] * 3

    assert len(set(batches[:BATCHES])) == BATCHES
    assert len(batches_after_a_restart(root) - set(batches)) == BATCHES


WITH_NEXT_WIRE_VERSION = """
import sys
from pathlib import Path
from geo_diloco import manifest

manifest.WIRE_VERSION += 1
from geo_diloco import tape
from geo_diloco.config import manifest_from_bytes
from geo_diloco.protocol.identity import HelloInfo
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.signed import Signed, open_snapshot

assert HelloInfo().wire_version == manifest.WIRE_VERSION
for folder in map(Path, sys.argv[1:]):
    run = manifest_from_bytes((folder / "manifest.json").read_bytes()).run_id()
    assert {entry.header.run for entry in read_entries(folder / "chain.jsonl")} == {run}
    for path in folder.glob("state/snapshot-*.json"):
        assert open_snapshot(Signed.from_line(path.read_bytes())).run == run
    assert tape.replay(folder / "tape.jsonl").divergence is None
"""


def test_a_new_wire_version_leaves_stored_data_valid(tmp_path: Path) -> None:
    roots = [copy_run(name, tmp_path) for name in NAMES]
    folders = [root / role for root in roots for role in ROLES]
    subprocess.run([sys.executable, "-c", WITH_NEXT_WIRE_VERSION, *folders], check=True)


@pytest.mark.slow
@on_fixed_ports
def test_a_stored_run_switches_to_tls_and_roles(tmp_path: Path) -> None:
    owner = Owner(copy_run("released", tmp_path))
    old = (owner.root / "invite.txt").read_text().strip()
    with geo_diloco.found(owner.folder, port=PORT) as founder, owner.standby(old, "standby") as standby:
        until(lambda: any(each.serves and each.status()["election"]["standbys"] for each in (founder, standby)))
        result = owner("access", "--tls", "--roles")
        assert (result["state"], result["tls"], result["roles"]) == ("durable", True, True)
        with pytest.raises(RefusedError, match="standby invite"), owner.standby(old, "stranger") as stranger:
            stranger.wait_finished(LIMIT_S)
        owner.train(old, "learner")
        assert standby.failure is None and standby.status()["access"]["tls"]
        standby.close()
        until(lambda: roster(founder) == [founder.info.peer])
    rotated = owner("rotate-token")
    assert rotated["state"] == "saved"
    with geo_diloco.found(owner.folder, port=PORT) as founder:
        assert Invite.parse(founder.invite).token == Invite.parse(rotated["invite"]).token
        until(lambda: [each["number"] for each in founder.status()["amended"]] == [2])
        owner.train(rotated["learner_invite"], "learner")


@pytest.mark.parametrize("name", [name for name in NAMES if (FIXTURES / name / "compacted").exists()])
def test_a_compacted_folder_resumes(tmp_path, name):
    folder = copy_run(name, tmp_path) / "compacted"
    assert read_entries(folder / "chain.jsonl")[0].header.seq > 0
    with geo_diloco.found(folder, port=0) as founder:
        assert founder.serves and founder.status()["commits"] == COMPACTED_COMMITS


def test_an_extended_folder_replays_and_resumes_with_its_amendments(tmp_path):
    folder = copy_run("extended", tmp_path) / "compacted"
    assert replay(folder / "tape.jsonl").divergence is None
    with geo_diloco.found(folder, port=0) as founder:
        status = founder.status()
    assert not status["finished"] and status["commits"] == COMPACTED_COMMITS
    assert [status["rules"][name]["value"] for name in ("commits", "learning_rate", "interval_steps")] == [
        500,
        0.002,
        8,
    ]
