"""`init` and `preview` on instruction data, and the truth of the stated epochs."""

import json
import random
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from geo_diloco.cli.app import app
from geo_diloco.config import load_manifest
from geo_diloco.data import survey
from geo_diloco.errors import ConfigError, DataError
from tests.support.chats import WORDS, numbered_chats, published_template, save_chat_model, turns, write_chats
from tests.support.corpora import jsonl, table


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_chat_model(Path("tiny"), published_template("llama3"))
    write_chats(Path("chats.jsonl"), numbered_chats(300))


def run(*arguments):
    return CliRunner().invoke(app, list(arguments), catch_exceptions=False).stdout


def init(*arguments):
    said = run("init", "--force", "--model", "tiny", "--lora", "--device", "cpu", *arguments)
    return load_manifest(Path("run.toml")), said


def sequences(split=None):
    rows = map(json.loads, run("preview", "run.toml", "--json").splitlines())
    return [row for row in rows if split in (None, row["split"])]


def test_init_and_preview_show_the_trained_part_and_count_what_is_lost():
    odd = [turns("No answer."), turns("tide " * 900, "late"), turns("tide?", "late " * 900), []]
    write_chats(Path("chats.jsonl"), numbered_chats(400) + odd)
    manifest, said = init("--data", "chats.jsonl")
    length = manifest.data.sequence_length
    for text in (said, run("preview", "run.toml")):
        assert re.search(r"assistant<\|end_header_id\|>\s+\[\[#\d+# [a-z ]+<\|eot_id\|>\]\]", text)
        assert "chats.jsonl: 403 conversations" in text
        for loss in (f"cut to {length} tokens", "skipped: empty", "skipped: no answer to", "skipped: no answer within"):
            assert f"1 row(s) {loss}" in text
    rows = sequences()
    assert {len(row[key]) for row in rows for key in ("input_ids", "labels", "position_ids")} == {length}
    assert all(
        label in (-100, token) for row in rows for token, label in zip(row["input_ids"], row["labels"], strict=True)
    )
    assert sum(row["input_ids"].count(0) for row in rows) == 401  # each example begins with BOS


def test_another_file_format_gives_the_same_sequences():
    init("--data", "chats.jsonl", "--sequence-length", "96")
    expected = sequences()
    pairs = [{"Question": each[0]["content"], "Answer": each[1]["content"]} for each in numbered_chats(300)[::-1]]
    Path("chats.csv").write_bytes(table(pairs, delimiter=";").decode().encode("utf-16"))
    init("--data", "chats.csv", "--encoding", "utf-16", "--sequence-length", "96")
    assert sequences() == expected


@pytest.mark.parametrize("kind", ["text", "chats"])
@pytest.mark.parametrize("unused", [0, 15])
def test_the_stated_epochs_are_true(monkeypatch, kind, unused):
    monkeypatch.setattr(survey, "SAMPLE_BYTES", 1 << 15)
    chance, rows = random.Random(0), []
    for n in range(2000):  # sorted by length, so the start of the file is no fair sample
        text = " ".join(chance.choices(WORDS, k=2 + n // 40)) + " 12345" * (n // 200)
        rows.append(
            {**({"text": text} if kind == "text" else {"prompt": "?", "answer": text}), "html": "<p>" * 50 * unused}
        )
    Path("rows.jsonl").write_bytes(jsonl(rows))
    manifest, said = init("--data", "rows.jsonl", "--epochs", "2.5", "--learning-rate", "3e-4", "--yes")
    assert "about 2.5 epochs" in said and "rows.jsonl: about" in said and manifest.inner.learning_rate == 3e-4
    epoch = len(sequences("train")) * manifest.data.sequence_length
    assert manifest.stop.tokens / epoch == pytest.approx(2.5, rel=0.1)


def test_several_sources_are_weighted_by_size_unless_weights_are_given():
    Path("notes.jsonl").write_bytes(jsonl([{"body": f"{n} " + "tide pier " * 60} for n in range(300)]))
    manifest, said = init("--data", "chats.jsonl", "--data", "notes.jsonl", "--epochs", "2")
    assert [float(each) for each in re.findall(r"read ([\d.]+) times", said)] == pytest.approx([2, 2], rel=0.02)
    flags = ("--data", "chats.jsonl", "--weight", "4", "--data", "notes.jsonl", "--weight", "1", "--text-field", "body")
    manifest, said = init(*flags)
    assert manifest.data.weights() == (0.8, 0.2) and [each.text_field for each in manifest.data.mix] == [None, "body"]
    rows = sequences("train")
    assert sum(-100 not in row["labels"][1:] for row in rows) / len(rows) == pytest.approx(0.2, abs=0.03)
    with pytest.raises(ConfigError, match="1 --weight for 2 --data"):
        init("--data", "chats.jsonl", "--data", "notes.jsonl", "--weight", "1")


def test_a_template_without_tool_calls_is_refused_with_a_remedy_that_works():
    call = {"role": "assistant", "tool_calls": [{"function": {"name": "depth", "arguments": "{}"}}]}
    write_chats(Path("chats.jsonl"), [[*each[:1], call] for each in numbered_chats(50)])
    with pytest.raises(DataError, match=r"(?s)leaves out tool calls.*--chat-template plain"):
        init("--data", "chats.jsonl")
    assert '[[ <tool_call>{"name": "depth"' in init("--data", "chats.jsonl", "--chat-template", "plain")[1]


def test_the_template_and_the_mask_can_be_chosen():
    Path("own.jinja").write_text(published_template("gemma"))
    manifest, said = init("--data", "chats.jsonl", "--chat-template", "own.jinja", "--train-on", "all")
    assert manifest.data.chat.template == str(Path("own.jinja").absolute()) and "<s>[[<start_of_turn>user" in said
    with pytest.raises(DataError, match=r'missing\.jinja.*"plain", "chatml"'):
        init("--data", "chats.jsonl", "--chat-template", "missing.jinja")
    with pytest.raises(DataError, match="init --model"):
        run("init", "--force", "--device", "cpu", "--data", "chats.jsonl")


@pytest.mark.parametrize(("answer", "hardware"), [("\n", "GPUs"), ("n\n", "CPUs")])
def test_init_asks_on_a_terminal_what_the_learners_have(monkeypatch, answer, hardware):
    monkeypatch.setattr("geo_diloco.cli.init.has_terminal", lambda: True)
    result = CliRunner().invoke(app, ["init", "--epochs", "1"], input=answer, catch_exceptions=False)
    assert "train on GPUs?" in result.stderr and f"for learners on {hardware}" in result.stdout
