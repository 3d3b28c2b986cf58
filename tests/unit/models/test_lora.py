"""LoRA models: the manifest, rebuilding from assets, a script's own model, and export."""

from __future__ import annotations

import shutil
import sys

import pytest
import torch
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from peft.tuners.lora import model as peft_lora
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from transformers import AutoModelForCausalLM

from geo_diloco.config import manifest_from_toml
from geo_diloco.errors import ManifestError, ModelError, ResourceError
from geo_diloco.learner.loop.builtin import enable_activation_checkpointing, training_loss
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest, SyncSpec
from geo_diloco.models.bounds import bounded_skeleton
from geo_diloco.models.builder import FIXED_TENSORS, build_model, load_lora_base, run_layout
from geo_diloco.models.export import write_model
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.node.resources.estimates import LIBRARY_BYTES, estimate
from geo_diloco.numerics.fragments import layout_for_run, named_trainable
from geo_diloco.planning.recipes.recipe import make_recipe, to_toml
from tests.support.model_folders import LLAMA, save_folder, tiny_model

TOKENS = torch.arange(16).view(2, 8)
FAMILIES = {"llama": {}, "gpt2": {}, "gpt_neox": {"tie_word_embeddings": False}, "mixtral": {"num_local_experts": 2}}


def logits(model):
    return model.eval()(input_ids=TOKENS).logits.detach()


def prepared(root, **lora):
    if not (root / "base").exists():
        save_folder(root / "base")
    spec = ModelSpec(pretrained=str(root / "base"), lora=LoraSpec(rank=2, alpha=4.0, **lora))
    return prepare_model(RunManifest(model=spec, data=DataSpec(own="script")), root / "assets", lambda text: None)


def own_model(base, **options):
    return get_peft_model(base, LoraConfig(**{"r": 2, "lora_alpha": 4, "target_modules": "all-linear"} | options))


def test_peft_looks_for_quantized_layers_only_once_bitsandbytes_is_loaded(monkeypatch):
    build_model(ModelSpec(config=LLAMA, lora=LoraSpec(rank=2)))
    checks = (peft_lora.is_bnb_available, peft_lora.is_bnb_4bit_available)
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "bitsandbytes", raising=False)
        assert not any(check() for check in checks)
    pytest.importorskip("bitsandbytes")
    assert all(check() for check in checks)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_learner_rebuilds_trains_and_exports_the_founders_model(tmp_path, family):
    base = tiny_model(model_type=family, **FAMILIES[family])
    base.save_pretrained(tmp_path / "base", max_shard_size="20KB")
    manifest, founders = prepared(tmp_path)
    (tmp_path / "base").rename(tmp_path / "hidden")
    model = build_model(manifest.model, assets=tmp_path / "assets")
    assert not (tmp_path / "assets" / FIXED_TENSORS).exists()
    assert run_layout(manifest) == layout_for_run(model, manifest)
    torch.testing.assert_close(named_trainable(model), named_trainable(founders), rtol=0, atol=0)
    torch.testing.assert_close(logits(model), logits(base))

    enable_activation_checkpointing(model.train())
    training_loss(model, TOKENS).backward()
    assert all((each.grad is not None) == ("lora_" in name) for name, each in model.named_parameters())
    torch.optim.Adam(model.parameters(), lr=0.01).step()
    trained = logits(model)
    assert not torch.allclose(trained, logits(base), atol=1e-3)

    (tmp_path / "hidden").rename(tmp_path / "base")
    for name, loader in (("adapter", AutoPeftModelForCausalLM), ("merged", AutoModelForCausalLM)):
        write_model(model, manifest, tmp_path / name, assets=tmp_path / "assets", merge=name == "merged")
        torch.testing.assert_close(logits(loader.from_pretrained(tmp_path / name)), trained)
    assert not list(tmp_path.glob("merged/adapter*")) and not list(tmp_path.glob("adapter/model*"))


def test_a_scripts_model_gets_the_runs_base(tmp_path):
    manifest, founders = prepared(tmp_path)
    model = own_model(build_model(ModelSpec(config=LLAMA, seed=1)).bfloat16())
    layers = model.get_base_model().model.layers
    layers[0] = checkpoint_wrapper(layers[0])
    assert not torch.allclose(logits(model).float(), logits(founders), atol=0.01)
    load_lora_base(model, manifest.model, tmp_path / "assets")
    assert logits(model).dtype == torch.bfloat16
    assert torch.allclose(logits(model).float(), logits(founders), atol=0.01)


def test_a_model_that_would_compute_something_else_is_refused(tmp_path):
    manifest, _ = prepared(tmp_path)
    for model, message in (
        (tiny_model(), "no LoRA layers"),
        (own_model(tiny_model(), lora_alpha=8), "by 4, and the run by 2"),
        (own_model(tiny_model(), use_rslora=True), "scales its adapter"),
        (own_model(tiny_model(), use_dora=True), "one plain"),
        (own_model(tiny_model(vocab_size=601)), "the run has no model.embed_tokens.weight"),
    ):
        with pytest.raises(ModelError, match=message):
            load_lora_base(model, manifest.model, tmp_path / "assets")
    shutil.rmtree(tmp_path / "assets" / "base")
    with pytest.raises(ModelError, match="holds no weights"):
        build_model(manifest.model, assets=tmp_path / "assets")


@pytest.mark.parametrize(("target", "message"), [("vproj", "no module"), ("lm_head", "shares"), ("norm", "supported")])
@pytest.mark.filterwarnings("ignore:Model has")
def test_an_unusable_target_is_refused_with_the_usable_ones(tmp_path, target, message):
    with pytest.raises(ModelError, match=f"{message}.*k_proj"):
        prepared(tmp_path, target_modules=("q_proj", target))


@pytest.mark.parametrize(
    "lora",
    [
        "{target_modules = '(.*)*x'}",
        "{target_modules = ['(.*)*x']}",
        "{rank_pattern = {x = 1}}",
        "{megatron_core = 'os'}",
        "{rank = 0}",
        "{}\nfrom_scratch = true",
    ],
)
def test_a_manifest_allows_only_plain_options(lora):
    with pytest.raises(ManifestError, match=r"model\.lora"):
        manifest_from_toml(f"[model]\npretrained = 'owner/name'\nlora = {lora}")


def test_adapters_count_towards_the_size_limit():
    bounded_skeleton(ModelSpec(config=LLAMA, lora=LoraSpec(rank=2)), 500_000)
    with pytest.raises(ResourceError):
        bounded_skeleton(ModelSpec(config=LLAMA, lora=LoraSpec(rank=1024)), 500_000)


def test_estimates_count_the_base_without_optimizer_state():
    config = LLAMA | {"hidden_size": 4096, "intermediate_size": 4096}
    full, lora = (
        RunManifest(model=ModelSpec(config=config, lora=each), sync=SyncSpec(num_fragments=2))
        for each in (None, LoraSpec())
    )
    base_bytes = 4 * sum(run_layout(full).num_elements)
    assert base_bytes < estimate(lora, run_layout(lora), "learner").memory_bytes - LIBRARY_BYTES < 3 * base_bytes
    assert estimate(lora, run_layout(lora), "syncer").memory_bytes - LIBRARY_BYTES < base_bytes / 10


def test_the_recipe_keeps_the_step_size_and_raises_the_rate(tmp_path):
    specs = (ModelSpec(pretrained=str(save_folder(tmp_path)), lora=lora) for lora in (None, LoraSpec()))
    full, lora = (manifest_from_toml(to_toml(make_recipe(s, DataSpec(), on_gpu=False, note=print))) for s in specs)
    assert lora.model.lora == LoraSpec() and lora.data == full.data
    assert lora.inner.learning_rate > 10 * full.inner.learning_rate
    assert (lora.inner.schedule, lora.inner.final_share) == ("linear", 0)
