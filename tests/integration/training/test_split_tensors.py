"""A run with a split embedding trains, resumes, replays and exports."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM

import geo_diloco
from geo_diloco.config import manifest_from_toml
from geo_diloco.errors import LayoutError
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.node import export, replay
from geo_diloco.node.handlers import evaluation_model
from geo_diloco.numerics import fragments
from geo_diloco.runtime.storage.chain import read_entries

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers"), pytest.mark.paced]
MANIFEST = """
data = { sequence_length = 16, batch_size = 4 }
inner = { warmup_steps = 0 }
sync = { num_fragments = 4, interval_steps = 4 }
stop = { commits = 24 }
evaluation = { sequences = 4 }
election = { electors = 1 }
[model.config]
model_type = "llama"
vocab_size = 1001
hidden_size = 16
intermediate_size = 32
num_hidden_layers = 1
num_attention_heads = 2
tie_word_embeddings = true
"""


def train(peer: geo_diloco.Peer, steps: int) -> None:
    model = peer.build_model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    model.lm_head.requires_grad_(False)
    with pytest.raises(LayoutError, match="frozen here"):
        peer.learner(model, optimizer)
    learner = peer.learner(model.requires_grad_(), optimizer)
    for batch in peer.data():
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.device("meta"):  # stands for a script whose default device is a GPU
            if learner.step(batch.numel()) or learner.num_steps == steps:
                break


def test_split_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fragments, "LARGE_TENSOR", 1000)
    monkeypatch.setattr(evaluation_model, "MAPPED_BYTES_MIN", 0)
    root, own = tmp_path / "founder", tmp_path / "learner"
    with geo_diloco.found(manifest_from_toml(MANIFEST), run_dir=root, port=0) as founder:
        monkeypatch.setattr(fragments, "LARGE_TENSOR", 1 << 40)  # from here on, only the manifest decides
        with geo_diloco.join(founder.invite, run_dir=own, pace_ms=20) as peer:
            train(peer, 10)
            manifest, layout = peer.manifest, peer.layout
            assert "(cpu)" in json.dumps(founder.status())
    with geo_diloco.found(root, port=0) as founder:
        with geo_diloco.join(founder.invite, run_dir=own, pace_ms=20) as peer:
            train(peer, 2000)
        assert founder.wait_finished(60)

    assert {spec.fragment for spec in layout.tensors if spec.rows} == {0, 1, 2, 3}
    assert replay(root / "tape.jsonl").divergence is None
    digests = {each.fragment: each.state_digest for each in read_entries(root / "chain.jsonl") if each.kind == "commit"}
    model = AutoModelForCausalLM.from_pretrained(export(root, tmp_path / "model"))
    assert digests == {p: fragments.fragment_digest(fragments.gather(layout.bind(model), layout, p)) for p in range(4)}
    loss = json.loads((root / "summary.json").read_text())["heldout"][-1][1]
    assert loss < 6.5  # the untrained model's is ln 1001 = 6.9
    assert Evaluator(manifest).measure(model) == pytest.approx(loss, rel=1e-4)
