"""A model's files load whole or not at all, on every path that reads them."""

import json
import shutil
from dataclasses import replace

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import ModelError
from geo_diloco.manifest import DataSpec, LoraSpec, ModelSpec, RunManifest, ScriptSpec
from geo_diloco.models.builder import build_model
from geo_diloco.models.conversation import load_placed
from geo_diloco.models.frozen import Placement
from geo_diloco.models.hub import load_pretrained, load_with_head, with_config
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.tools.answers.models import ChatOpener
from tests.support.chats import chat_tokenizer, save_chat_model
from tests.support.families import published_model, save_published

TOKENS = torch.tensor([[5, 6, 7]])
PARTIAL = r"would load only in part: its files (lack|hold) [\d,]+ tensor\(s\)"
ADAPTER = "adapter_model.safetensors"
CPU = Placement(torch.device("cpu"))


def logits(model):
    return model.eval()(input_ids=TOKENS).logits


def rewrite(path, change):
    save_file(change({key: each.clone() for key, each in load_file(path).items()}), path, {"format": "pt"})


def renamed(old, new):
    return lambda weights: {key.replace(old, new, 1): each for key, each in weights.items()}


def without(part):
    return lambda weights: {key: each for key, each in weights.items() if part not in key}


def plus(key):
    return lambda weights: weights | {key: torch.ones(4)}


def configure(path, **values):
    path.write_text(json.dumps(json.loads(path.read_text()) | values))


def found(folder, *, lora=None, script=None, runs_model=True):
    spec = ModelSpec(pretrained=str(folder), lora=lora)
    manifest = RunManifest(name="run", model=spec, data=DataSpec(tokenizer=str(folder)), script=script)
    assets = folder.parent / "assets"
    assets.mkdir()
    manifest, model = prepare_model(manifest, assets, print, runs_model=runs_model)
    if manifest.model.lora is None and script is None:
        return model
    return build_model(manifest.model, assets=assets, initialize=True)


def ask(folder):
    return ChatOpener("cpu", folder.parent, EventLog()).find(str(folder), with_base=False).load()["model"].model


BASE_READERS = {
    "full": found,
    "lora": lambda folder: found(folder, lora=LoraSpec()),
    "lora from files": lambda folder: found(folder, lora=LoraSpec(), runs_model=False),
    "script": lambda folder: found(folder, script=ScriptSpec()),
    "chat": ask,
    "compact chat": lambda folder: load_placed(with_config(ModelSpec(pretrained=str(folder))), CPU, is_compact=True),
}
SOUND_BASES = {
    "compiled": renamed("", "_orig_mod."),
    "compiled in DDP": renamed("", "module._orig_mod."),
    "wrapped layers": renamed("layers.1.", "layers.1._checkpoint_wrapped_module._orig_mod."),
    "another head": plus("v_head.summary.weight"),
    "an old buffer": plus("model.layers.0.self_attn.rotary_emb.inv_freq"),
}
BROKEN_BASES = {
    "unknown prefix": renamed("", "student."),
    "renamed layer": renamed("layers.1.mlp", "layers.1.ffn"),
    "no head": without("lm_head"),
    "other shape": plus("model.norm.weight"),
    "further layer": plus("model.layers.2.input_layernorm.weight"),
    "unused bias": plus("model.layers.0.self_attn.q_proj.bias"),
    "unused scale": plus("model.layers.0.mlp.up_proj.weight_scale"),
}


@pytest.fixture
def base(tmp_path):
    return save_chat_model(tmp_path / "base", num_hidden_layers=2, tie_word_embeddings=False)


@pytest.mark.parametrize("reader", BASE_READERS)
@pytest.mark.parametrize("change", SOUND_BASES)
def test_a_base_loads_whole(base, change, reader):
    expected = logits(transformers.AutoModelForCausalLM.from_pretrained(base))
    rewrite(base / "model.safetensors", SOUND_BASES[change])
    torch.testing.assert_close(logits(BASE_READERS[reader](base)), expected)


@pytest.mark.parametrize("reader", BASE_READERS)
@pytest.mark.parametrize("change", BROKEN_BASES)
def test_a_base_that_would_load_in_part_is_refused(base, change, reader):
    rewrite(base / "model.safetensors", BROKEN_BASES[change])
    with pytest.raises(ModelError, match=PARTIAL):
        BASE_READERS[reader](base)


def test_the_refusal_counts_the_tensors_and_names_one_of_each_side(base):
    rewrite(base / "model.safetensors", BROKEN_BASES["renamed layer"])
    with pytest.raises(ModelError, match=r"lack 3 tensor.*layers\.1\.mlp\.down_proj.*hold 3 .*layers\.1\.ffn\.down"):
        load_pretrained(ModelSpec(pretrained=str(base)))


@pytest.mark.parametrize("change", ["compiled in DDP", "wrapped layers"])
def test_a_wrapped_base_is_saved_with_plain_names(base, tmp_path, change):
    names = load_file(base / "model.safetensors").keys()
    rewrite(base / "model.safetensors", SOUND_BASES[change])
    load_pretrained(ModelSpec(pretrained=str(base))).save_pretrained(tmp_path / "saved")
    assert load_file(tmp_path / "saved/model.safetensors").keys() == names


def test_a_draft_layer_that_the_config_announces_may_stay_unused(base):
    rewrite(base / "model.safetensors", BROKEN_BASES["further layer"])
    configure(base / "config.json", num_nextn_predict_layers=1)
    assert len(load_pretrained(ModelSpec(pretrained=str(base))).model.layers) == 2


@pytest.mark.parametrize(
    ("family", "change"), [("mistral3", without("vision")), ("qwen3_moe", SOUND_BASES["compiled"])]
)
def test_an_absent_tower_and_wrapped_experts_load(tmp_path, family, change):
    model = published_model(family).float()
    rewrite(save_published(model, tmp_path) / "model.safetensors", change)
    torch.testing.assert_close(logits(load_pretrained(ModelSpec(pretrained=str(tmp_path)))), logits(model))


@pytest.mark.parametrize("change", ["renamed layer", "other shape"])
def test_only_the_head_of_a_classifier_may_be_new(base, change):
    spec = ModelSpec(pretrained=str(base), architecture="LlamaForSequenceClassification")
    assert load_with_head(spec, torch.float32)[1] == ["score.weight"]
    rewrite(base / "model.safetensors", BROKEN_BASES[change])
    with pytest.raises(ModelError, match=PARTIAL):
        load_with_head(replace(spec, labels=("a", "b")), torch.float32)


def save_adapter(base, loader=transformers.AutoModelForCausalLM, **options):
    config = peft.LoraConfig(**{"target_modules": ["q_proj", "v_proj"], "init_lora_weights": False} | options)
    model = peft.get_peft_model(loader.from_pretrained(base, dtype=torch.float32), config)
    model.save_pretrained(base.parent / "adapter")
    return model, base.parent / "adapter"


@pytest.mark.parametrize("reader", [found, ask])
@pytest.mark.parametrize(
    ("change", "options"),
    [
        (renamed("", "_orig_mod."), {}),
        (renamed("base_model.model.", "base_model.model._orig_mod."), {}),
        (dict, {"layers_to_transform": [1]}),
        (dict, {"exclude_modules": ["layers.0.self_attn.v_proj"]}),
    ],
)
def test_an_adapter_loads_whole(base, reader, change, options):
    model, folder = save_adapter(base, **options)
    rewrite(folder / ADAPTER, change)
    torch.testing.assert_close(logits(reader(folder)), logits(model))


@pytest.mark.parametrize("reader", [found, ask])
@pytest.mark.parametrize("part", ["layers.1.", "v_proj", "0.self_attn.q_proj.lora_A", "lora_B", "lora"])
def test_an_adapter_that_lacks_tensors_is_refused(base, reader, part):
    _, folder = save_adapter(base)
    rewrite(folder / ADAPTER, without(part))
    with pytest.raises(ModelError, match=PARTIAL):
        reader(folder)


@pytest.mark.parametrize("reader", [found, ask])
def test_an_adapter_of_a_deeper_base_is_refused(base, reader):
    _, folder = save_adapter(base)
    rewrite(folder / ADAPTER, plus("base_model.model.model.layers.2.self_attn.q_proj.lora_A.weight"))
    with pytest.raises(ModelError, match=r"layers\.2\."):
        reader(folder)


@pytest.mark.parametrize(
    ("family", "options"),
    [
        ("qwen3_moe", {"target_modules": "all-linear"}),
        ("lfm2", {"trainable_token_indices": [5, 6]}),
        ("qwen3_moe", {"modules_to_save": ["lm_head"], "use_dora": True}),
        ("qwen3_moe", {"target_modules": ["embed_tokens"]}),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning:peft")  # it comments on what it saves
def test_other_kinds_of_adapters_answer(tmp_path, family, options):
    published = published_model(family).float()
    published.resize_token_embeddings(len(chat_tokenizer(None)), mean_resizing=False)
    base = save_published(published, tmp_path / "base")
    chat_tokenizer(None).save_pretrained(base)
    model, folder = save_adapter(base, **options)
    torch.testing.assert_close(logits(ask(folder)), logits(model), atol=1e-4, rtol=1e-4)


def test_an_adapter_of_the_multimodal_class_changes_the_answers(tmp_path):
    base = save_published(published_model("qwen3_5").float(), tmp_path / "base")
    chat_tokenizer(None).save_pretrained(base)
    model, folder = save_adapter(base, transformers.AutoModelForImageTextToText)
    expected = logits(model)
    torch.testing.assert_close(logits(ask(folder))[..., : expected.shape[2]], expected, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("reader", [found, ask])
def test_an_adapter_without_a_base_points_to_the_whole_model_beside_it(base, reader):
    expected = logits(load_pretrained(ModelSpec(pretrained=str(base))))
    _, adapter = save_adapter(base)
    configure(adapter / "adapter_config.json", base_model_name_or_path=None)
    shutil.copytree(adapter, base, dirs_exist_ok=True)
    with pytest.raises(ModelError, match=r"names no base.*move the adapter_\* files"):
        reader(base)
    for path in base.glob("adapter_*"):
        path.unlink()
    shutil.rmtree(base.parent / "assets", ignore_errors=True)
    torch.testing.assert_close(logits(reader(base)), expected)
