"""A founder that cannot compute on its run's base leaves the measuring to a learner."""

import subprocess

import pytest

import geo_diloco
from geo_diloco.manifest import ChatSpec, DataSpec, EvalSpec, LoraSpec, ModelSpec, RunManifest, StopSpec, SyncSpec
from geo_diloco.models import base_weights, streaming
from geo_diloco.node.resources.training_memory import ModelMemory
from tests.support.chats import numbered_chats, published_template, save_chat_model, write_chats
from tests.support.commands import CLI

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("direct_peers")]


def test_a_founder_without_memory_for_a_layer_never_runs_the_model(tmp_path, monkeypatch):
    entered = []
    monkeypatch.setattr(base_weights, "LARGE_BASE_BYTES", 0)
    monkeypatch.setattr(ModelMemory, "has_large_base", True)
    monkeypatch.setattr(ModelMemory, "streamed_pass_bytes", lambda _: 1 << 50)
    monkeypatch.setattr(streaming._LayerStream, "_enter", lambda *_: entered.append(True))
    base = str(save_chat_model(tmp_path / "base", published_template("smollm2"), initializer_range=0.3))
    chats = str(write_chats(tmp_path / "chats.jsonl", numbered_chats(600)))
    manifest = RunManifest(
        model=ModelSpec(pretrained=base, lora=LoraSpec(rank=2)),
        data=DataSpec(source=chats, serve=True, tokenizer=base, sequence_length=128, batch_size=2, chat=ChatSpec()),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
        stop=StopSpec(commits=8),
        evaluation=EvalSpec(sequences=4, prompts=("Hello",)),
    )
    with geo_diloco.found(manifest, run_dir=tmp_path / "founder") as founder:
        subprocess.run([*CLI, "join", founder.invite, "--run-dir", tmp_path / "learner", "--pace", "50"], check=True)
        assert founder.wait_finished(60)
        status = founder.status()
    assert not entered
    assert status["curve"][-1][1] == status["commits"]
    assert status["heldout_measured_by"]
    assert "only GPUs audit" in (tmp_path / "founder" / "log.jsonl").read_text()
