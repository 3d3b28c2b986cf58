"""`init --size` makes a model and a tokenizer from nothing but text."""

import ast
import json
import subprocess
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest
from geo_diloco.data.sources import discovery
from geo_diloco.errors import ConfigError, DataError
from geo_diloco.models.gguf import fetch
from geo_diloco.models.gguf.converter import GGUF_FILE, GgufConverter
from geo_diloco.models.new_model import model_config, vocabulary_for
from tests.support.chats import chat_tokenizer
from tests.support.corpora import jsonl, write
from tests.support.llama_cpp import provide_converter
from tests.support.row_shapes import passage

TEXTS = {f"{number}.txt": f"{passage(number)} Zyxwv quux.\n".encode() * 20 for number in range(30)}
ODD_TEXT = "It's 2027:\n\n  naïve 北京 🙂\tdone.  "


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(Path("corpus"), TEXTS)


def init(*flags, data="corpus"):
    words = ["init", "--device", "cpu", "--data", data, *flags]
    return CliRunner().invoke(app, words, catch_exceptions=False)


@pytest.mark.parametrize("size", [round(each) for each in np.geomspace(1e6, 8e9, 12)])
def test_the_model_has_about_that_size_and_a_usual_shape(size):
    config = AutoConfig.for_model(**model_config(size, vocabulary_for(size), 2048))
    with torch.device("meta"):
        assert AutoModelForCausalLM.from_config(config).num_parameters() == pytest.approx(size, rel=0.05)
    assert 2 <= config.intermediate_size / config.hidden_size <= 4.5
    assert 16 <= config.hidden_size / config.num_hidden_layers <= 160


def test_the_tokenizer_is_learnt_from_the_corpus_and_can_chat():
    init("--size", "1M")
    model = load_manifest(Path("run.toml")).model
    assert model.from_scratch and Path(model.pretrained) == Path("run-1M").absolute()
    tokenizer = AutoTokenizer.from_pretrained(model.pretrained)
    assert len(tokenizer.tokenize(" Zyxwv")) == 1
    assert tokenizer.decode(tokenizer.encode(ODD_TEXT)) == ODD_TEXT
    turn = tokenizer.apply_chat_template([{"role": "user", "content": "Hi"}], tokenize=False)
    assert [each for each in tokenizer.tokenize(turn) if "im_" in each] == ["<|im_start|>", "<|im_end|>"]

    Path("run-1M/config.json").write_text("edited")
    init("--size", "1M", "--force")
    assert Path("run-1M/config.json").read_text() == "edited"
    assert load_manifest(Path("run.toml")).model.pretrained.endswith("run-1M-2")


def test_token_files_need_the_tokenizer_that_made_them():
    write(Path("ids"), {"0.bin": np.random.default_rng(0).integers(0, 200, 90_000).astype("<u2").tobytes()})
    flags = "--size", "1M", "--token-dtype", "uint16"
    with pytest.raises(DataError, match="with --tokenizer"):
        init(*flags, data="ids")
    assert not list(Path().glob("run*"))
    chat_tokenizer().save_pretrained("mine")
    init(*flags, "--tokenizer", "mine", data="ids")
    assert AutoTokenizer.from_pretrained("run-1M").get_vocab() == chat_tokenizer().get_vocab()
    assert json.loads(Path("run-1M/config.json").read_text())["eos_token_id"] == chat_tokenizer().eos_token_id


def test_a_refusal_offers_a_command_with_the_same_size():
    rows = [{"left": passage(number), "right": passage(number + 1)} for number in range(60)]
    write(Path("rows"), {"a.jsonl": jsonl(rows)})
    with pytest.raises(DataError, match=r"geo-diloco init run\.toml --data rows --size 1M --device cpu --") as refusal:
        init("--size", "1M", data="rows")
    assert "--model" not in str(refusal.value) and not list(Path().glob("run*"))


@pytest.mark.parametrize("flags", ["--size 999k", "--size 9B", "--size big", "--size 1M --lora", "--tokenizer x"])
def test_a_size_that_cannot_be_made_is_refused(flags):
    with pytest.raises(ConfigError, match="--size"):
        init(*flags.split())


@pytest.mark.slow
def test_llama_cpp_reads_text_as_transformers_does(tmp_path):
    provide_converter(tmp_path)
    init("--size", "1M")
    AutoModelForCausalLM.from_config(AutoConfig.from_pretrained("run-1M")).save_pretrained("run-1M")
    GgufConverter("q8_0", tmp_path / "geo_diloco" / fetch.FOLDER, print).convert(Path("run-1M"))
    text = f"<|im_start|>user\n{passage(3)}{ODD_TEXT}<|im_end|>"
    words = ["llama-tokenize", "-m", Path("run-1M", GGUF_FILE), "--ids", "--no-escape", "--stdin"]
    ids = subprocess.run(words, input=text, capture_output=True, text=True, check=True).stdout
    assert ast.literal_eval(ids) == AutoTokenizer.from_pretrained("run-1M").encode(text)


def test_only_a_sample_of_a_large_corpus_is_checked_twice(monkeypatch):
    probed = Counter()
    probe = discovery.probe
    monkeypatch.setattr(discovery, "probe", lambda context, file: probed.update([file.path]) or probe(context, file))
    monkeypatch.setattr(discovery, "SAMPLED_TEXTS", 5)
    monkeypatch.setattr(discovery, "SAMPLED_BYTES", 1)
    assert "30 documents" in init("--size", "1M").output
    assert Counter(probed.values()) == {1: 25, 2: 5}
