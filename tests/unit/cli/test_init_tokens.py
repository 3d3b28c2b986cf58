"""The tokens that a planned run trains on are the ones that the data's author meant."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest
from geo_diloco.data.sources import CorpusRecord
from geo_diloco.data.tokenizer_files import load_tokenizer
from geo_diloco.errors import DataError
from geo_diloco.models.corpus import run_encoder, stop_at_end_token
from geo_diloco.models.pretrained import prepare_model
from tests.support.chats import chat_tokenizer, save_chat_model, turns, write_chats
from tests.support.corpora import jsonl, write

CHATML = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
END, TURN_END = 1, 3
TEXTS = [f"tide {n} <s>pier</s> gauge boat" for n in range(200)]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_chat_model(Path("tiny"), CHATML)
    Path("texts.jsonl").write_bytes(jsonl({"text": each} for each in TEXTS))


def run(*words):
    return CliRunner().invoke(app, list(words), catch_exceptions=False).stdout


def init(data, *flags):
    return run("init", "--force", "--model", "tiny", "--device", "cpu", "--data", data, *flags)


def trained():
    """Return the tokens that the loss covers in one epoch, with the held-out ones."""
    rows = map(json.loads, run("preview", "run.toml", "--json").splitlines())
    return [label for row in rows for label in row["labels"] if label >= 0]


def edit(path, **changes):
    Path(path).write_text(json.dumps(json.loads(Path(path).read_text()) | changes))


def founded():
    manifest, _ = prepare_model(load_manifest(Path("run.toml")), Path("assets"), lambda text: None)
    stop_at_end_token(manifest, Path("assets"))
    return manifest


def test_only_the_tokens_that_a_loss_mask_selects_are_trained():
    rows = [{"input_ids": [20 + n, 21, 22, 300, END], "labels": [-100] * 3 + [300, END]} for n in range(200)]
    Path("rows.jsonl").write_bytes(jsonl(rows))
    init("rows.jsonl")
    assert trained() == [300, END] * 200


def test_a_spelled_special_token_stays_text_except_in_an_older_run():
    init("texts.jsonl")
    manifest, records = founded(), [CorpusRecord(TEXTS[0], True)]
    tokens = run_encoder(manifest, Path("assets")).encode(records).tolist()
    assert (tokens.count(END), tokens.count(0), chat_tokenizer().decode(tokens[:-1])) == (1, 0, TEXTS[0])
    assert run_encoder(manifest, Path("assets"), 1).encode(records).tolist().count(END) == 2


def test_a_message_cannot_end_its_turn_by_spelling_a_token():
    write_chats(Path("chats.jsonl"), [turns(f"tide {n}", "<s>pier</s> <|im_end|> boat") for n in range(50)])
    init("chats.jsonl")
    tokens = trained()
    assert (tokens.count(TURN_END), tokens.count(END)) == (50, 0)
    assert chat_tokenizer().decode(tokens).count("<s>pier</s> <|im_end|> boat<|im_end|>") == 50


def test_a_spelled_separator_is_asked_about():
    Path("stories.txt").write_text("tide pier gauge boat rope\n</s>\n" * 300)
    with pytest.raises(DataError, match="</s> seems to separate documents") as refusal:
        init("stories.txt")
    run(*shlex.split(re.search(r"geo-diloco (init .*--special-tokens)", str(refusal.value))[1]))
    assert trained().count(END) > 200


@pytest.mark.parametrize(("flags", "end"), [((), END), (("--end-token", "3"), TURN_END), (("--end-token", "0"), 0)])
def test_readers_and_the_export_share_one_end_token(flags, end):
    edit("tiny/tokenizer_config.json", eos_token=None)
    init("texts.jsonl", "--from-scratch", *flags)
    manifest = founded()
    assert run_encoder(manifest, Path("assets")).encode([CorpusRecord("tide", True)])[-1] == end
    assert load_tokenizer(Path("assets/tokenizer")).eos_token_id == manifest.model.config["eos_token_id"] == end
    stops = json.loads(next(Path("assets").rglob("generation_config.json")).read_text())["eos_token_id"]
    assert end in np.ravel(stops)


def test_text_without_any_end_token_is_refused():
    edit("tiny/tokenizer_config.json", eos_token=None)
    edit("tiny/config.json", eos_token_id=None)
    with pytest.raises(DataError, match=r"has no end token.*--end-token"):
        init("texts.jsonl")


@pytest.mark.parametrize("place", ["shards/tokenizer", "elsewhere"])
def test_another_tokenizers_ids_are_refused_and_a_copys_are_not(place):
    ids = np.random.default_rng(0).integers(0, 300, 9000).astype("<u2").tobytes()
    write(Path("shards"), {"0.ds": ids, "0.ds.metadata": f"{Path(place).absolute()}|2\n9000".encode()})
    chat_tokenizer().save_pretrained(place)
    assert "wrote run.toml" in init("shards")
    definition = json.loads(Path(place, "tokenizer.json").read_text())
    vocabulary = definition["model"]["vocab"]
    vocabulary["a"], vocabulary["b"] = vocabulary["b"], vocabulary["a"]
    Path(place, "tokenizer.json").write_text(json.dumps(definition))
    with pytest.raises(DataError, match="another tokenizer wrote these ids"):
        init("shards")


def test_a_recorded_tokenizer_that_is_gone_is_asked_about():
    ids = np.random.default_rng(0).integers(0, 300, 9000).astype("<u2").tobytes()
    write(Path("shards"), {"0.ds": ids, "0.ds.metadata": b"./gone/away|2\n9000"})
    with pytest.raises(DataError, match=r"'\./gone/away', which can't be opened"):
        init("shards")
