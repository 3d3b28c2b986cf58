"""A small run, and a learner that trains in the test's thread."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch

import geo_diloco
from geo_diloco.learner.step import Learner
from geo_diloco.manifest import EvalSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from tests.support.training.dense_model import DENSE


@pytest.fixture
def invite(tmp_path: Path) -> Iterator[str]:
    manifest = RunManifest(
        model=ModelSpec(config=DENSE | {"vocab_size": 256}),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1, quorum=1, defences=False),
        stop=StopSpec(commits=100_000),
        evaluation=EvalSpec(every_seconds=0),
    )
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        yield founder.invite


def make_learner(peer: geo_diloco.Peer) -> Learner:
    model = peer.build_model()
    return peer.learner(model, torch.optim.AdamW(model.parameters()))


def train_until(is_done: Callable[[], bool], *learners: Learner) -> None:
    while not is_done():
        for learner in learners:
            for parameter in learner.model.parameters():
                parameter.grad = torch.randn_like(parameter)
            learner.optimizer.step()
            learner.step(100)
