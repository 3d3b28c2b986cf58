"""Tiny `save_pretrained` folders."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.manifest import ChatSpec, DataSpec, LoraSpec, ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.models.corpus import prepare_chat
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.numerics.fragments import fragment_digest, gather, layout_from_module, named_trainable
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.chain import read_entries

SMALL_LORA = LoraSpec(rank=2)
LLAMA = {
    "model_type": "llama",
    "vocab_size": 600,
    "hidden_size": 16,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "tie_word_embeddings": True,
}


def tiny_model(**options: Any) -> Any:
    return build_model(ModelSpec(config=LLAMA | options, seed=9))


def tiny_tokenizer() -> Any:
    from tokenizers import ByteLevelBPETokenizer, Tokenizer
    from transformers import PreTrainedTokenizerFast

    trained = ByteLevelBPETokenizer()
    trained.train_from_iterator(["the tide turned late"] * 4, special_tokens=["<end>"], show_progress=False)
    return PreTrainedTokenizerFast(tokenizer_object=Tokenizer.from_str(trained.to_str()), eos_token="<end>")


def save_folder(folder: Path, model: Any = None) -> Path:
    model = model or tiny_model()
    model.generation_config.eos_token_id = [2, 7]
    model.save_pretrained(folder)
    tiny_tokenizer().save_pretrained(folder)
    return folder


def founded(root, name="base", template="chatml", lora=SMALL_LORA):
    """Prepare a run on the model in `root / name`, and return its manifest, its initial model and its assets."""
    data = DataSpec(tokenizer=str(root / name), chat=ChatSpec(template=template) if template else None)
    manifest = RunManifest(model=ModelSpec(pretrained=str(root / name), lora=lora), data=data)
    store = AssetStore.create(root / f"assets-{name}")
    manifest, model = prepare_model(manifest, store.root, lambda text: None)
    if template:
        manifest = prepare_chat(manifest, store.root, lambda text: None, model)
    return replace(manifest, assets=store.register()), model, store.root


def checked_export(folder: Path, peer: Path) -> tuple[int, bool]:
    """Check an export's weights against the peer's chain at the commit that it names. Return (commit, final)."""
    from transformers import AutoModelForCausalLM

    facts = json.loads((folder / "geo_diloco.json").read_text())
    entries: list[Any] = read_entries(peer / "chain.jsonl")
    expected = list(entries[0].state_digests)
    for commit in [entry for entry in entries if entry.kind == "commit"][: facts["commit"]]:
        expected[commit.fragment] = commit.state_digest
    model = AutoModelForCausalLM.from_pretrained(folder)
    layout = layout_from_module(model, num_fragments=len(expected))
    assert [fragment_digest(gather(named_trainable(model), layout, p)) for p in range(len(expected))] == expected
    return facts["commit"], facts["final"]
