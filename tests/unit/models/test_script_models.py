"""The models of runs from `init --script`: their heads, references and exports."""

import json
import shutil
from dataclasses import replace

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from geo_diloco.cli.init import init
from geo_diloco.config import load_manifest, manifest_from_bytes, manifest_from_toml
from geo_diloco.errors import ConfigError, ManifestError, ModelError
from geo_diloco.models.builder import build_model, initial_trainable, load_lora_base, run_layout
from geo_diloco.models.export import write_model
from geo_diloco.models.initial_adapter import INITIAL_ADAPTER
from geo_diloco.models.pretrained import prepare_model
from geo_diloco.models.reference import align_reference
from geo_diloco.node.resources.preflight import learner_layout
from geo_diloco.numerics.fragments import named_trainable
from geo_diloco.runtime.storage.assets import AssetStore

TOKENS = torch.tensor([[5, 6, 7]])
SIZES = {"vocab_size": 8, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}


def save(folder, architecture="LlamaForCausalLM"):
    kind = getattr(transformers, architecture)
    model = kind(kind.config_class(**SIZES))
    model.save_pretrained(folder / "base")
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "b", "c"]
    vocabulary = {word: number for number, word in enumerate(words)}
    transformers.BertTokenizer(vocab=vocabulary, eos_token="[SEP]").save_pretrained(folder / "base")
    return model


def found(folder, model="base", **flags):
    """Return a new run's manifest and a learner's assets. The founder's files are then gone."""
    init(folder / "run.toml", model=str(folder / model), script=True, **flags)
    store = AssetStore.create(folder / "founder")
    manifest, _ = prepare_model(load_manifest(folder / "run.toml"), store.root, print)
    manifest = replace(manifest, assets=store.register(), founder="0" * 64, nonce="0" * 32)
    shutil.copytree(store.root, folder / "assets", ignore=shutil.ignore_patterns(".*"))
    shutil.rmtree(store.root)
    shutil.rmtree(folder / "base")
    return manifest_from_bytes(manifest.canonical_bytes()), folder / "assets"


def logits(model):
    return model.eval()(input_ids=TOKENS).logits


def test_the_reference_is_the_initial_model_without_the_founders_folder(tmp_path):
    original = save(tmp_path)
    manifest, assets = found(tmp_path, maximize="reward")
    model = build_model(manifest.model, assets=assets, initialize=True)
    torch.testing.assert_close(logits(model), logits(original))
    model.lm_head.weight.data.zero_()
    reference = transformers.AutoModelForCausalLM.from_pretrained(model.config._name_or_path)
    torch.testing.assert_close(logits(reference), logits(original))
    reference.lm_head.weight.data.zero_()
    align_reference(model, reference, manifest.model, assets)
    torch.testing.assert_close(logits(reference), logits(original))


def test_the_reference_of_a_continued_adapter_is_that_adapter(tmp_path):
    base = save(tmp_path)
    options = {"target_modules": ["v_proj"], "task_type": "CAUSAL_LM"}
    loaded = type(base).from_pretrained(tmp_path / "base")
    earlier = peft.get_peft_model(loaded, peft.LoraConfig(init_lora_weights=False, **options))
    earlier.save_pretrained(tmp_path / "adapter")
    manifest, assets = found(tmp_path, "adapter")
    own = peft.get_peft_model(type(base)(base.config), peft.LoraConfig(**options))
    align_reference(own, None, manifest.model, assets)
    learner_layout(own, manifest)
    load_lora_base(own, manifest.model, assets)
    own.set_adapter("ref")
    torch.testing.assert_close(logits(own), logits(earlier))


def test_other_adapters_are_refused_with_the_matching_config(tmp_path):
    base = save(tmp_path)
    manifest, _ = found(tmp_path, lora=True)
    with pytest.raises(ModelError, match=r"LoraConfig\(r=16, lora_alpha=32, target_modules='all-linear'"):
        learner_layout(peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16)), manifest)


@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("saved", ["BertModel", "BertForMaskedLM", "BertForSequenceClassification"])
def test_labels_give_a_trained_head_and_an_export_that_names_them(tmp_path, saved, lora):
    save(tmp_path, saved)
    manifest, assets = found(tmp_path, labels="x, y,z", lora=lora)
    model = build_model(manifest.model, assets=assets, initialize=True)
    assert any("classifier" in name for name in named_trainable(model))
    write_model(initial_trainable(manifest.model, assets=assets), manifest, tmp_path / "out", assets=assets)
    exported = transformers.AutoModelForSequenceClassification.from_pretrained(tmp_path / "out")
    assert exported.config.id2label == {0: "x", 1: "y", 2: "z"}
    torch.testing.assert_close(logits(exported), logits(model))


def test_a_strangers_run_names_no_code_and_no_files(tmp_path):
    save(tmp_path)
    manifest, assets = found(tmp_path)
    path = assets / "original" / "tokenizer_config.json"
    foreign = {"auto_map": {"AutoTokenizer": ["a.B", None]}, "vocab": "other.txt", "tokenizer_file": "other.json"}
    path.write_text(json.dumps(json.loads(path.read_text()) | foreign))
    model = build_model(manifest.model, assets=assets)
    assert foreign.keys().isdisjoint(json.loads((assets / model.name_or_path / path.name).read_text()))
    assert transformers.AutoTokenizer.from_pretrained(model.name_or_path).tokenize("a b") == ["a", "b"]
    with pytest.raises(ModelError, match="not a class"):
        run_layout(replace(manifest, model=replace(manifest.model, architecture="pipeline")))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"script": False, "maximize": "reward"}, "add --script"),
        ({"model": None}, "needs a model"),
        ({"maximize": "a", "minimize": "b"}, "one of them"),
        ({"learning_rate": 0.1}, "--learning-rate does not apply"),
        ({"labels": "a,a"}, "different names"),
    ],
)
def test_bad_flags_are_refused(tmp_path, flags, message):
    with pytest.raises((ConfigError, ManifestError), match=message):
        init(tmp_path / "run.toml", **{"script": True, "model": str(tmp_path)} | flags)


@pytest.mark.parametrize("line", ["epochs = -1", 'maximize = "a"\nminimize = "b"', 'maximize = "a\\n"', "epoch = 1"])
def test_a_bad_script_section_is_refused(line):
    with pytest.raises(ManifestError, match=r"script\."):
        manifest_from_toml(f'[model]\nfactory = "a:b"\n[script]\n{line}')


def test_the_reference_has_the_initial_rows_of_trained_tokens(tmp_path):
    save(tmp_path)
    init(tmp_path / "run.toml", model=str(tmp_path / "base"), script=True, lora=True)
    manifest = load_manifest(tmp_path / "run.toml")
    manifest = replace(manifest, model=replace(manifest.model, lora=replace(manifest.model.lora, token_ids=(5, 6))))
    assets = AssetStore.create(tmp_path / "assets").root
    manifest, _ = prepare_model(manifest, assets, print)
    rows = {name: each + 1 for name, each in load_file(assets / INITIAL_ADAPTER).items()}
    save_file(rows, assets / INITIAL_ADAPTER)
    model = build_model(manifest.model, assets=assets)
    initial = logits(model)
    align_reference(model, None, manifest.model, assets)
    for parameter in named_trainable(model).values():
        parameter.data += 1
    model.set_adapter("ref")
    torch.testing.assert_close(logits(model), initial)


def test_a_description_can_name_no_code(tmp_path):
    save(tmp_path)
    manifest, assets = found(tmp_path)
    code = {"auto_map": {"AutoModel": "a.B"}, "tokenizer_class": "a", "model_type": "a", "_attn_implementation": "a"}
    code |= {"custom_pipelines": {}, "hidden_act": "a/b", "vocab_file": "a", "cache_implementation": "a"}
    processor = {f"image_processor.{key}": value for key, value in code.items()}
    processor["image_processor.image_processor_type"] = "a.BImageProcessor"
    script = {"config": code, "generation": code, "tokenizer": code, "processor": processor, "problem": code}
    model = initial_trainable(manifest.model, assets=assets)
    for name, description in {"plain": None, "described": script}.items():
        write_model(model, manifest, tmp_path / name, assets=assets, script=description)
    plain, described = (
        {path.name: json.loads(path.read_text()) for path in (tmp_path / name).glob("*.json")}
        for name in ("plain", "described")
    )
    assert described == plain
    with pytest.raises(ModelError, match="malformed"):
        write_model(model, manifest, tmp_path / "x", assets=assets, script={"embedding": {"modules": [["os.B", {}]]}})
