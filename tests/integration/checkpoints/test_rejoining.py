"""One peer of a live run moves from a single process to two FSDP2 ranks and back."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import geo_diloco
from geo_diloco.devices.memory import is_dtensor
from geo_diloco.learner.checkpoint.store import load_learner
from geo_diloco.manifest import DataSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape.balance import summarize_tokens
from geo_diloco.tools.admin.weights import stored_weights
from tests.support.tiny_language import TinyLanguage
from tests.support.torchrun import run_ranks
from tests.support.training.checkpointed_script import Box
from tests.support.without_dht import without_dht as without_dht

pytestmark = [pytest.mark.integration, pytest.mark.paced]
STEPS = 24


@geo_diloco.model_factory
def build() -> torch.nn.Module:
    return TinyLanguage(16)


def whole_state(learner: geo_diloco.Learner) -> list[torch.Tensor]:
    state = learner.optimizer.state
    tensors = [t for p in learner.model.parameters() for t in (p, *(state[p][key] for key in sorted(state[p])))]
    return [(t.full_tensor() if is_dtensor(t) else t).detach().clone() for t in tensors]


def train(invite: str, root: str | Path, steps_before: str | int) -> geo_diloco.Learner:
    with geo_diloco.join(invite, run_dir=Path(root, "learner"), pace_ms=30, device="cpu") as peer:
        model = peer.build_model()
        if peer.world_size > 1:
            from geo_diloco.learner.distributed.parallel import shard_model

            shard_model(model, torch.device("cpu"))
        learner = peer.learner(model, torch.optim.AdamW(model.parameters()))
        learner.register_state("steps", steps := Box(0))
        assert learner.num_steps == steps.state == int(steps_before)
        if steps.state:
            torch.testing.assert_close(whole_state(learner), torch.load(Path(root, "expected.pt")), rtol=0, atol=0)
        for _, batch in zip(range(STEPS), peer.data(), strict=False):
            model(batch, batch).loss.backward()
            learner.optimizer.step()
            learner.optimizer.zero_grad()
            steps.state += 1
            learner.step(batch.numel())
    expected = whole_state(learner)
    if peer.rank == 0:
        torch.save(expected, Path(root, "expected.pt"))
    return learner


@pytest.mark.slow
def test_peer_changes_its_number_of_ranks(tmp_path: Path) -> None:
    manifest = RunManifest(
        model=ModelSpec(factory=f"{__name__}:build"),
        sync=SyncSpec(num_fragments=2, interval_steps=6),
        data=DataSpec(batch_size=4, sequence_length=16),
    )
    folder = RunDir(tmp_path / "learner")
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        train(founder.invite, tmp_path, 0)
        run_ranks(train, founder.invite, tmp_path, STEPS)
        assert len(load_learner(folder.checkpoint).shards.ranks) == 2
        _joined, from_checkpoint = stored_weights(folder)
        from_checkpoint.load_into(build())  # as export does; checks the committed digests
        learner = train(founder.invite, tmp_path, 2 * STEPS)
    chain = read_entries(tmp_path / "founder" / "chain.jsonl")
    (balance,) = summarize_tokens([folder.tape], chain, learner.replica.layout.num_elements).learners
    assert [fragment.missing for fragment in balance.fragments] == [0, 0]
