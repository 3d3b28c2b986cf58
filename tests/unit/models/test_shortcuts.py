"""What shortens the start of a run must not change any result."""

import json
from dataclasses import replace

import pytest
from huggingface_hub import constants
from tokenizers import Tokenizer
from tokenizers.models import WordLevel

from geo_diloco.data.tokenizer_files import load_tokenizer
from geo_diloco.manifest import LoraSpec, ModelSpec
from geo_diloco.models import activations, prefetch
from geo_diloco.models.builder import shared_skeleton
from tests.support.corpus_servers import COMMIT, file_server
from tests.support.families import FAMILIES
from tests.support.tiers import weekly
from tests.support.waiting import wait_until


@pytest.mark.parametrize("family", ["gemma2", *weekly("llama", "cohere", "olmo3", "qwen3_moe", "phi3")])
def test_repeated_layers_count_as_if_each_were_traced(family, monkeypatch):
    config = json.dumps(FAMILIES[family] | {"model_type": family, "num_hidden_layers": 7})
    arguments = config, LoraSpec(), None, activations.PassKind(16, is_half=True, has_mask=True, on_cpu=False)
    counted = activations._count.__wrapped__(*arguments)
    monkeypatch.setattr(activations, "_structure_of", id)
    assert counted is not None
    assert counted == activations._count.__wrapped__(*arguments)


def test_only_equal_models_share_a_skeleton():
    spec = ModelSpec(config=FAMILIES["llama"] | {"model_type": "llama"})
    assert shared_skeleton(spec) is shared_skeleton(replace(spec, pretrained="elsewhere"))
    assert shared_skeleton(spec) is not shared_skeleton(replace(spec, lora=LoraSpec()))


def test_a_tokenizer_is_loaded_again_only_if_its_files_change(tmp_path):
    def loaded(words, **config):
        vocabulary = {word: index for index, word in enumerate(words)}
        Tokenizer(WordLevel(vocabulary, unk_token="a")).save(str(tmp_path / "tokenizer.json"))
        (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
        return load_tokenizer(tmp_path)

    assert loaded("ab") is loaded("ab")
    assert loaded("ab", eos_token="b").eos_token_id == 1
    assert loaded("ba", eos_token="b").eos_token_id == 0


def test_a_child_downloads_weights_that_are_not_cached(tmp_path, monkeypatch, capfd):
    file = tmp_path / "hub/owner/name/resolve/main/model.safetensors"
    file.parent.mkdir(parents=True)
    file.touch()
    with file_server(tmp_path / "hub") as server:
        server.refusals = [(200, {"X-Repo-Commit": COMMIT, "ETag": "weights"})]
        for name in ("HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
        monkeypatch.setenv("HF_ENDPOINT", server.url)
        monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        with prefetch.prefetching("owner/name", None):
            wait_until(lambda: prefetch._is_cached("owner/name", None), "the download")
    assert not capfd.readouterr().err
    monkeypatch.setattr(prefetch, "start_detached", None)
    with prefetch.prefetching("owner/name", None) as show_progress:
        show_progress()
