"""`evaluate` on plain text and token files, beside a plain loop."""

import json
import math

import numpy as np
import pytest
import torch
from transformers import AutoModelForCausalLM

from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation import text as measuring
from tests.support.model_folders import save_folder, tiny_model, tiny_tokenizer
from tests.support.small_run import command

CONTEXT = 16
DOCUMENTS = [f"Zürich has {number} bridges, and the river runs under each." for number in range(40)]


def scores(*arguments):
    return json.loads(command("evaluate", *arguments, "--json", "--device", "cpu"))


def plain_nats(folder, tokens):
    model = AutoModelForCausalLM.from_pretrained(folder)
    nats = 0.0
    for start in range(0, len(tokens) - 1, CONTEXT - 1):
        row = torch.tensor(tokens[start : start + CONTEXT])
        nats += torch.nn.functional.cross_entropy(model(row[None]).logits[0, :-1], row[1:], reduction="sum").item()
    return nats


@pytest.fixture
def model(tmp_path, monkeypatch):
    monkeypatch.setattr(measuring, "PASS_TOKENS", 100)
    monkeypatch.setattr(measuring, "WINDOW_RECORDS", 3)
    sharp = tiny_model()
    with torch.no_grad():
        for weight in sharp.parameters():
            weight.mul_(5)  # a random model would give every token the same loss
    folder = save_folder(tmp_path / "model", sharp)
    (folder / "geo_diloco.json").write_text(json.dumps({"trained_context": CONTEXT}))
    return folder


def test_text_and_its_token_file_give_the_loss_and_bits_of_a_plain_loop(model, tmp_path):
    tokenizer = tiny_tokenizer()
    ends = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
    tokens = [token for each in DOCUMENTS for token in (*tokenizer(each)["input_ids"], *ends)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps({"text": each}) + "\n" for each in DOCUMENTS))
    np.save(tmp_path / "tokens.npy", np.array(tokens, np.uint16))
    nats = plain_nats(model, tokens)
    size = len("".join(DOCUMENTS).encode())

    found = scores(model, tmp_path / "rows.jsonl")
    assert (found["tokens"], found["bytes"], found["sequence_length"]) == (len(tokens) - 1, size, CONTEXT)
    assert found["loss"] == pytest.approx(nats / (len(tokens) - 1), rel=1e-5)
    assert found["bits_per_byte"] == pytest.approx(nats / math.log(2) / size, rel=1e-5)
    assert scores(model, tmp_path / "rows.jsonl", "--text", "{text}") == found
    assert scores(model, tmp_path / "tokens.npy") == pytest.approx(found, rel=2e-3)  # windows may cut a character


def test_a_model_without_a_tokenizer_reads_bytes_and_token_files(model, tmp_path):
    for path in model.glob("tokenizer*"):
        path.unlink()
    data = " ".join(DOCUMENTS).encode()
    (tmp_path / "text.txt").write_bytes(data)
    np.save(tmp_path / "tokens.npy", np.frombuffer(data, np.uint8).astype(np.uint16))
    with pytest.raises(DataError, match="no tokenizer"):
        scores(model, tmp_path / "text.txt")

    smaller = AutoModelForCausalLM.from_pretrained(model)
    smaller.resize_token_embeddings(256)
    smaller.save_pretrained(model)
    nats = plain_nats(model, [*data, ord("\n")])
    assert scores(model, tmp_path / "text.txt")["bits_per_byte"] == pytest.approx(nats / math.log(2) / len(data))
    found = scores(model, tmp_path / "tokens.npy")
    assert found["loss"] == pytest.approx(plain_nats(model, list(data)) / (len(data) - 1))
    assert found["bits_per_byte"] is None


def test_tokens_of_another_vocabulary_are_refused(model, tmp_path):
    np.save(tmp_path / "tokens.npy", np.arange(50_000, 50_100, dtype=np.uint16))
    with pytest.raises(DataError, match="token id 50099"):
        scores(model, tmp_path / "tokens.npy")
