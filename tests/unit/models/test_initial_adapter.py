"""Every adapter that a run exports can be continued."""

from dataclasses import replace

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from geo_diloco.errors import ModelError
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest, ScriptSpec, SyncSpec
from geo_diloco.models.builder import build_model, initial_trainable
from geo_diloco.models.export import write_model
from geo_diloco.models.pretrained import prepare_model, resolve_manifest
from geo_diloco.numerics.fragments import named_trainable
from tests.support.families import TEXT, published_model

TOKENS = torch.randint(3, 256, (2, 8), generator=torch.Generator().manual_seed(0))
ONE_LAYER = TEXT | {"num_hidden_layers": 1}
EXPERTS = ONE_LAYER | {"num_experts_per_tok": 2}


def causal(family, **options):
    return transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.for_model(family, **options))


def mixtral():
    return causal("mixtral", **EXPERTS, num_local_experts=4)


def qwen():
    return causal("qwen2_moe", **EXPERTS, num_experts=4, moe_intermediate_size=16, shared_expert_intermediate_size=16)


def classifier():
    return transformers.LlamaForSequenceClassification(transformers.LlamaConfig(**ONE_LAYER))


def with_buffer():
    model = causal("glm4_moe", **EXPERTS, n_routed_experts=4, moe_intermediate_size=16, first_k_dense_replace=0)
    assert any(name.endswith("e_score_correction_bias") for name in model.state_dict())
    return model


def run(*targets, frozen=None, **more):
    model = ModelSpec(lora=LoraSpec(rank=2, target_modules=targets), frozen=frozen)
    return RunManifest(model=model, data=DataSpec(sequence_length=16), **more)


CASES = {
    "all experts": (qwen, run()),
    "some experts": (mixtral, run("q_proj", "w1", "w3")),
    "embedding": (lambda: causal("llama", **ONE_LAYER), run("embed_tokens", "lm_head")),
    "tower": (lambda: published_model("gemma3").float(), run("q_proj", frozen=())),
    "head": (classifier, run(script=ScriptSpec())),
    "buffers": (with_buffer, run("q_proj", sync=SyncSpec(buffers=("e_score_correction_bias",)))),
}


def on(folder, manifest):
    return replace(manifest, model=replace(manifest.model, pretrained=str(folder)))


def logits(model):
    return model.eval()(input_ids=TOKENS).logits.detach()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("case", CASES)
def test_an_exported_adapter_is_continued_where_it_ended(tmp_path, monkeypatch, case):
    monkeypatch.setattr("gc.collect", lambda: 0)  # it would take most of the time
    build, first = CASES[case]
    torch.manual_seed(0)
    build().save_pretrained(tmp_path / "base")
    first, trained = prepare_model(on(tmp_path / "base", first), tmp_path / "first", lambda text: None)
    for tensor in (*named_trainable(trained).values(), *map(trained.get_buffer, first.sync.buffers or ())):
        tensor.data.normal_(std=0.1)
    write_model(trained, first, tmp_path / "adapter", assets=tmp_path / "first")

    asked = replace(first, model=ModelSpec(pretrained=str(tmp_path / "adapter")))
    second, founders = prepare_model(resolve_manifest(asked), tmp_path / "second", lambda text: None)
    for model in (founders, build_model(second.model, assets=tmp_path / "second")):
        torch.testing.assert_close(named_trainable(model), named_trainable(trained), rtol=0, atol=0)
        torch.testing.assert_close(logits(model), logits(trained))
    initial = initial_trainable(second.model, assets=tmp_path / "second")
    assert all(torch.equal(initial.get_buffer(name), trained.get_buffer(name)) for name in second.sync.buffers or ())


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "options",
    [
        {"target_modules": ["q_proj"], "target_parameters": ["gate_up_proj"]},
        {"target_modules": ["w1", "w3"], "use_rslora": True},
    ],
)
def test_an_adapter_whose_experts_have_another_rank_or_scale_is_refused_by_init(tmp_path, options):
    mixtral().save_pretrained(tmp_path / "base")
    base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    get_peft_model(base, LoraConfig(r=4, **options)).save_pretrained(tmp_path / "adapter")
    with pytest.raises(ModelError, match="can't be continued; merge it"):
        resolve_manifest(on(tmp_path / "adapter", RunManifest(model=ModelSpec())))
