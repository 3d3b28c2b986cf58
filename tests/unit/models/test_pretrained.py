"""A peer with only the manifest and the assets builds the founder's model."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from geo_diloco.config import manifest_from_bytes, manifest_from_toml
from geo_diloco.data.tokenizer_files import save_tokenizer
from geo_diloco.errors import DataError, ModelError
from geo_diloco.manifest import ModelSpec, PeerId, RunManifest
from geo_diloco.models import pretrained
from geo_diloco.models.builder import build_model, model_factory, run_layout
from geo_diloco.models.hub import load_pretrained
from geo_diloco.models.initial_folder import load_initial
from geo_diloco.models.pretrained import load_tokenizer, open_tokenizer, prepare_model
from geo_diloco.numerics.fragments import layout_from_module, named_trainable
from geo_diloco.planning.recipes.presets import demo_manifest
from tests.support.model_folders import LLAMA, save_folder, tiny_model, tiny_tokenizer

TOKENS = torch.arange(3, 15)[None]


def prepare(tmp_path: Path, given: RunManifest | str = "") -> tuple[RunManifest, Any, list[str]]:
    """Prepare a manifest, or the folder `tmp_path/model` with further TOML, and read the result back."""
    if isinstance(given, str):
        given = manifest_from_toml(f"[model]\npretrained = '{tmp_path / 'model'}'\n{given}")
    notes: list[str] = []
    manifest, model = prepare_model(given, tmp_path / "assets", notes.append)
    founded = replace(manifest, founder=PeerId("a" * 64), nonce="b" * 32)
    return manifest_from_bytes(founded.canonical_bytes()), model, notes


def edit_json(path: Path, **changes: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def with_router_bias() -> Any:
    sizes = {"moe_intermediate_size": 8, "n_routed_experts": 4, "num_experts_per_tok": 2, "n_group": 1, "topk_group": 1}
    model = tiny_model(model_type="deepseek_v3", first_k_dense_replace=0, initializer_range=0.3, **sizes)
    model.model.layers[0].mlp.gate.e_score_correction_bias.copy_(torch.tensor([9.0, 9.0, 0.0, 0.0]))
    return model


@pytest.mark.parametrize(
    ("make", "edits"),
    [
        pytest.param(with_router_bias, {}, id="buffers"),
        pytest.param(lambda: tiny_model(tie_word_embeddings=False), {"tie_word_embeddings": True}, id="not-tied"),
        pytest.param(tiny_model, {"auto_map": {"AutoModelForCausalLM": "own.Model"}}, id="auto-map"),
        pytest.param(tiny_model, {"_attn_implementation": "flash_attention_2"}, id="kernel"),
        pytest.param(tiny_model, {"limit": float("inf")}, id="plain-infinity"),
        pytest.param(
            lambda: tiny_model(model_type="mamba2", num_heads=4, head_dim=8, n_groups=1, chunk_size=8), {}, id="mamba2"
        ),
    ],
)
def test_a_learner_rebuilds_the_model_without_its_folder(tmp_path: Path, make: Any, edits: dict[str, Any]) -> None:
    original = make().eval()
    edit_json(save_folder(tmp_path / "model", original) / "config.json", **edits)
    manifest, founders, notes = prepare(tmp_path)
    shutil.rmtree(tmp_path / "model")
    learners: Any = build_model(manifest.model, assets=tmp_path / "assets").eval()
    for name, tensor in named_trainable(learners).items():
        tensor.detach().copy_(named_trainable(founders)[name])
    torch.testing.assert_close(learners(TOKENS).logits, original(TOKENS).logits)
    assert run_layout(manifest) == layout_from_module(founders, num_fragments=manifest.sync.num_fragments)
    assert learners.generation_config.eos_token_id == [2, 7]
    assert load_tokenizer(tmp_path / "assets/tokenizer").encode("the tide") == tiny_tokenizer().encode("the tide")
    assert not notes


def test_founding_shows_no_progress_bar_for_local_weights(tmp_path, capsys):
    save_folder(tmp_path / "model")
    capsys.readouterr()
    prepare(tmp_path)
    assert capsys.readouterr().err == ""


def test_founding_detects_logits_that_differ(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_folder(tmp_path / "model", with_router_bias())
    monkeypatch.setattr(pretrained, "_write_fixed_tensors", lambda *_: None)
    with pytest.raises(ModelError, match="logits would differ"):
        prepare(tmp_path)


def test_defaults_fit_the_model_and_from_scratch_needs_no_weights(tmp_path: Path) -> None:
    (save_folder(tmp_path / "model") / "model.safetensors").unlink()
    manifest, model, _ = prepare(tmp_path, "from_scratch = true\nseed = 9")
    assert (manifest.sync.num_fragments, manifest.data.sequence_length) == (11, 64)
    assert torch.equal(model.lm_head.weight, tiny_model().lm_head.weight)


@pytest.mark.parametrize(
    ("toml", "edits", "message"),
    [
        ("[data]\nsequence_length = 65", {}, "at most 64"),
        ("revision = 'v1'", {}, "has no revision"),
        ("", {"vocab_size": 100}, "the model has 100"),
        ("", {"model_type": "homemade"}, "own code is never run"),
        ("", {"quantization_config": {"quant_method": "gptq"}}, "is quantized"),
        ("", {"hidden_size": 32}, "would load only in part"),
    ],
)
def test_unusable_models_are_refused(tmp_path: Path, toml: str, edits: dict[str, Any], message: str) -> None:
    edit_json(save_folder(tmp_path / "model") / "config.json", **edits)
    with pytest.raises(ModelError, match=message):
        prepare(tmp_path, toml)


def test_bytes_are_never_fed_silently(tmp_path: Path) -> None:
    tiny_model().save_pretrained(tmp_path / "model")
    with pytest.raises(ModelError, match="no tokenizer for its 600 tokens"):
        prepare(tmp_path)
    with pytest.raises(ModelError, match=r"raw bytes.*set data.tokenizer"):
        prepare(tmp_path, "[data]\ntokenizer = 'bytes'")
    tiny_model(vocab_size=256).save_pretrained(tmp_path / "model")
    assert prepare(tmp_path)[0].data.tokenizer == "bytes"


def test_a_config_alone_is_not_a_tokenizer(tmp_path: Path) -> None:
    tiny_model(model_type="gpt_neox").save_pretrained(tmp_path)
    with pytest.raises(DataError, match="no tokenizer can be loaded"):
        open_tokenizer(str(tmp_path))


def test_the_demo_needs_no_assets(tmp_path: Path) -> None:
    manifest, _, notes = prepare(tmp_path, demo_manifest())
    assert manifest.model == demo_manifest().model
    assert not notes and not list(tmp_path.iterdir())


@pytest.mark.parametrize("key", ["num_hiden_layers", "num_layers"])
def test_a_misspelt_key_does_not_give_another_architecture(tmp_path, key):
    config = {key if name == "num_hidden_layers" else name: value for name, value in LLAMA.items()}
    with pytest.raises(ModelError, match=f"model.config.{key} is not an option.*write num_hidden_layers instead"):
        prepare(tmp_path, RunManifest(model=ModelSpec(config=config)))


def test_a_needless_key_is_reported_and_a_legacy_key_is_not(tmp_path: Path) -> None:
    config = LLAMA | {"num_layers": 3, "rope_theta": 500.0, "torch_dtype": "float32"}
    (note,) = prepare(tmp_path, RunManifest(model=ModelSpec(config=config)))[2]
    assert "model.config.num_layers" in note and "no effect" in note


def test_an_encoder_is_refused(tmp_path: Path) -> None:
    save_folder(tmp_path / "model", tiny_model(model_type="bert", initializer_range=0.5))
    with pytest.raises(ModelError, match=r"attends to later tokens.*--factory"):
        prepare(tmp_path)


def test_a_classifier_is_not_built_as_a_language_model(tmp_path):
    config = LLAMA | {"architectures": ["LlamaForSequenceClassification"]}
    with pytest.raises(ModelError, match="LlamaForSequenceClassification, not a causal language model"):
        prepare(tmp_path, RunManifest(model=ModelSpec(config=config)))


@pytest.mark.parametrize(("options", "balanced"), [({}, True), ({"output_router_logits": False}, False)])
def test_experts_get_their_balancing_loss(tmp_path: Path, options: dict[str, Any], balanced: bool) -> None:
    manifest, _, _ = prepare(tmp_path, RunManifest(model=ModelSpec(config=LLAMA | {"model_type": "mixtral"} | options)))
    output = build_model(manifest.model, assets=tmp_path / "assets")(TOKENS, labels=TOKENS)
    assert (output.aux_loss is not None) == balanced


@model_factory
def random_features() -> nn.Module:
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 2))
    model.register_buffer("phase", torch.randn(4), persistent=False)
    return model


def test_frozen_random_tensors_do_not_depend_on_a_peers_generator(tmp_path: Path) -> None:
    manifest, founders, _ = prepare(tmp_path, RunManifest(model=ModelSpec(factory=f"{__name__}:random_features")))
    learners: Any = build_model(replace(manifest.model, seed=77), assets=tmp_path / "assets")
    assert torch.equal(learners[0].weight, founders[0].weight) and torch.equal(learners.phase, founders.phase)
    assert manifest.sync.num_fragments == 2


def test_peers_neither_initialise_large_weights_nor_allocate_them_for_a_layout(tmp_path: Path) -> None:
    model: Any = build_model(ModelSpec(config=LLAMA | {"vocab_size": 1 << 14}), assets=tmp_path)
    assert not model.lm_head.weight.any()
    huge = replace(demo_manifest(), model=ModelSpec(config=LLAMA | {"vocab_size": 1 << 40}))
    assert sum(run_layout(huge).num_elements) > 1 << 44


def test_a_peer_does_not_read_the_folder_that_a_manifest_names(tmp_path: Path) -> None:
    with pytest.raises(ModelError, match=r"neither model\.config"):
        build_model(ModelSpec(pretrained=str(save_folder(tmp_path))), assets=tmp_path / "assets")


def test_a_tokenizer_asset_cannot_name_files_or_code(tmp_path: Path) -> None:
    folder, outside = tmp_path / "asset", tmp_path / "tokenizer.1.0.json"
    save_tokenizer(tiny_tokenizer(), folder)
    (folder / "own.py").write_text("raise SystemExit")
    outside.write_text("not a tokenizer")
    paths = dict.fromkeys(("tokenizer_file", "vocab", "vocab_file", "gguf_file"), str(outside))
    code = {"AutoTokenizer": ["own.T", "own.T"]}
    edit_json(folder / "tokenizer_config.json", fast_tokenizer_files=[str(outside)], auto_map=code, **paths)
    assert load_tokenizer(folder).encode("the tide") == tiny_tokenizer().encode("the tide")
    (folder / "tokenizer.json").replace(outside)
    with pytest.raises(DataError, match=r"tokenizer\.json is missing"):
        load_tokenizer(folder)


def test_a_tokenizer_without_tokenizer_json_travels(tmp_path: Path) -> None:
    from transformers import ByT5Tokenizer

    save_tokenizer(ByT5Tokenizer(), tmp_path)
    assert load_tokenizer(tmp_path).encode("a") == [100, 1]


def test_no_loader_takes_kernels_from_the_hub(tmp_path):
    """transformers 5.27 does so by default if `kernels` is installed, which TRL 1.21 requires."""
    folder = save_folder(tmp_path / "model")
    spec = ModelSpec(pretrained=str(folder))
    plain = load_pretrained(spec)
    with_head = load_pretrained(replace(spec, architecture=type(plain).__name__))
    assert not any(each.use_kernels for each in (plain, with_head, load_initial(type(plain), folder)))
