"""An export has its base's own files, so that it loads wherever the base does."""

import json
import os
import shutil
import subprocess

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM

from geo_diloco.models import merging
from geo_diloco.models.builder import build_model, initial_trainable
from geo_diloco.models.export import write_model
from geo_diloco.numerics.fragments import named_trainable
from tests.support.chats import chat_tokenizer, published_template
from tests.support.forks import PYTHON
from tests.support.model_folders import LLAMA, SMALL_LORA, founded

TOKENS = torch.arange(16).view(2, 8)
LLAMA3_ROPE = {"factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 16}
FAMILIES = {
    "llama3": {"rope_theta": 500000.0, "rope_scaling": {"rope_type": "llama3", **LLAMA3_ROPE}},
    "qwen3": {"model_type": "qwen3", "head_dim": 8, "rope_theta": 1000000.0},
    "gemma3": {
        **{"model_type": "gemma3_text", "head_dim": 8, "num_hidden_layers": 2, "sliding_window_pattern": 2},
        **{"rope_theta": 500.0, "rope_local_base_freq": 50.0, "rope_scaling": {"rope_type": "linear", "factor": 8.0}},
    },
}
READER = """
import json, sys, torch, transformers

turns = [{"role": "user", "content": "The tide turned at 10:45, didn't it?"}, {"role": "assistant", "content": "Late."}]
results = {}
for folder in sys.argv[1:]:
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    ids = tokenizer.apply_chat_template(turns, return_dict=True)["input_ids"] + tokenizer(" café 数据")["input_ids"]
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    results[folder] = {"ids": ids, "logits": model(torch.tensor([ids])).logits[0, :, :600].tolist()}
print(json.dumps([transformers.__version__, results]))
"""


def save_hub_layout(folder, family):
    """Write a base as transformers 4 did, which is how most models on the hub are stored."""
    config = LLAMA | {"initializer_range": 0.3, "torch_dtype": "bfloat16", **FAMILIES[family]}
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(config))
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder))
    model.save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps(config | {"architectures": [type(model).__name__]}))
    chat_tokenizer().backend_tokenizer.save(str(folder / "tokenizer.json"))
    special = {"bos_token": "<s>", "eos_token": "</s>", "additional_special_tokens": ["<|eot_id|>"]}
    options = {"tokenizer_class": "PreTrainedTokenizerFast", "chat_template": published_template("llama3"), **special}
    (folder / "tokenizer_config.json").write_text(json.dumps(options))
    (folder / "tokenizer.model").write_bytes(b"stands for a SentencePiece model")
    (folder / "preprocessor_config.json").write_text("{}")


def exported(root, *, template=None, lora=SMALL_LORA, has_originals=True, **options):
    """Export a changed model, as `export --merge` does. Return the model in the form that trains."""
    manifest, model, assets = founded(root, template=template, lora=lora)
    with torch.no_grad():
        for parameter in named_trainable(model).values():
            parameter += 0.01 * torch.randn_like(parameter)
    if not has_originals:
        shutil.rmtree(assets / "original")
    stored = initial_trainable(manifest.model) if lora else build_model(manifest.model, assets=assets)
    stored.load_state_dict(model.state_dict() if lora is None else named_trainable(model), strict=False)
    write_model(stored, manifest, root / "out", assets=assets, merge=True, **options)
    return model


@pytest.mark.parametrize("lora", [SMALL_LORA, None])
def test_the_files_of_the_base_are_unchanged(tmp_path, lora):
    save_hub_layout(tmp_path / "base", "llama3")
    exported(tmp_path, lora=lora, dtype="bfloat16")
    for name in ("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "preprocessor_config.json"):
        assert (tmp_path / "out" / name).read_bytes() == (tmp_path / "base" / name).read_bytes()
    configs = [json.loads((tmp_path / each / "config.json").read_text()) for each in ("base", "out")]
    assert configs[0] == configs[1]


def test_a_config_cannot_bring_code(tmp_path):
    save_hub_layout(tmp_path / "base", "qwen3")
    config = json.loads((tmp_path / "base/config.json").read_text())
    (tmp_path / "base/config.json").write_text(json.dumps(config | {"auto_map": {"AutoModel": "someone/else--x.Y"}}))
    exported(tmp_path)
    assert json.loads((tmp_path / "out/config.json").read_text()) == config | {"torch_dtype": "float32"}


def test_a_run_without_the_originals_gets_the_keys_of_version_4(tmp_path):
    save_hub_layout(tmp_path / "base", "llama3")
    exported(tmp_path, has_originals=False)
    assert json.loads((tmp_path / "out/config.json").read_text())["rope_theta"] == 500000
    assert json.loads((tmp_path / "out/tokenizer_config.json").read_text())["tokenizer_class"].startswith("PreTrained")
    assert "| Needs | transformers 5." in (tmp_path / "out/README.md").read_text()


def test_merging_in_slices_and_shards_gives_the_trained_model(tmp_path, monkeypatch):
    monkeypatch.setattr(merging, "SHARD_BYTES", 5000)
    monkeypatch.setattr(merging, "_SLICE_ELEMENTS", 100)
    save_hub_layout(tmp_path / "base", "gemma3")
    model = exported(tmp_path, template="chatml")
    shards = [load_file(path) for path in (tmp_path / "out").glob("model-*.safetensors")]
    assert len(shards) > 2
    assert all(len(each) == 1 or sum(tensor.nbytes for tensor in each.values()) <= 5000 for each in shards)
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(merged(TOKENS).logits, model.eval()(TOKENS).logits, atol=1e-4, rtol=0)
    modelfile = (tmp_path / "out/Modelfile").read_text()
    assert 'PARAMETER stop "<|im_end|>"' in modelfile and r'{{ "<|im_end|>\n<|im_start|>assistant\n" }}' in modelfile


@pytest.mark.slow
def test_transformers_4_reads_the_same_tokens_and_logits(tmp_path):
    if not (older := os.environ.get("TEST_TRANSFORMERS_4")):
        pytest.skip("set TEST_TRANSFORMERS_4 to a folder with transformers 4.57, as .ci/run does")
    cases = [
        ("llama3", {}),
        ("qwen3", {"template": "chatml"}),
        ("gemma3", {}),
        ("gemma3", {"has_originals": False}),
        ("llama3", {"has_originals": False, "lora": None}),
    ]
    exports = []
    for family, options in cases:
        root = tmp_path / "-".join([family, *options])
        root.mkdir()
        save_hub_layout(root / "base", family)
        exported(root, **options)
        exports.append(str(root / "out"))

    def read_with(major, path):
        output = subprocess.check_output([PYTHON, "-c", READER, *exports], env=os.environ | {"PYTHONPATH": path})
        version, results = json.loads(output)
        assert version.startswith(f"{major}.")
        return {each: {name: torch.tensor(values) for name, values in results[each].items()} for each in exports}

    torch.testing.assert_close(read_with(4, older), read_with(5, ""), atol=1e-4, rtol=0)
