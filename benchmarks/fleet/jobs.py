"""Define the jobs of the fleet benchmark, write their models and data, and score their exports."""

from __future__ import annotations

import json
import random
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

SMALL_MODEL = "EleutherAI/pythia-14m"
SMALL_VOCABULARY = 4096
STEP_S = 2.7
"""A step of 8,192 tokens for a model of 8B parameters, on a device of 3,000 tokens a second."""
UP_MBIT = 20.0
COPY_S = 8.0
"""The time in which a home uplink carries that model's adapter of rank 16 once."""
TEST_ROWS = 150
CODE_CHARACTERS = 600

Row = dict[str, Any]


@dataclass(frozen=True, kw_only=True)
class Job:
    model: str
    layers: int | None = None
    rank: int
    """Large enough that control messages hardly count."""
    rows: int
    sequence_length: int
    is_chat: bool = False
    is_code: bool = False
    steps: int | None = None
    """The budget in full steps, if it is not one epoch."""
    pace: float
    """How many emulated devices this machine can compute for. It sets the speed of the emulation's clock."""


JOBS = {
    "short": Job(model=SMALL_MODEL, rank=64, rows=1500, sequence_length=128, pace=4.5),
    "long": Job(model=SMALL_MODEL, layers=2, rank=64, rows=4000, sequence_length=32, is_code=True, steps=2750, pace=32),
    "chat": Job(
        model="HuggingFaceTB/SmolLM2-135M", layers=1, rank=64, rows=600, sequence_length=256, is_chat=True, pace=4
    ),
}


def write_small_model(folder: Path, name: str = SMALL_MODEL, layers: int | None = None) -> None:
    """Cut a pretrained model to its most common tokens and its first layers, which makes a step far cheaper."""
    original = AutoTokenizer.from_pretrained(name)
    spec = json.loads(original.backend_tokenizer.to_str())
    pieces = {piece: number for piece, number in spec["model"]["vocab"].items() if number < SMALL_VOCABULARY}
    merges = [pair for pair in spec["model"]["merges"] if {*pair, "".join(pair)} <= pieces.keys()]
    spec["model"] |= {"vocab": pieces, "merges": merges}
    spec["added_tokens"] = [each for each in spec["added_tokens"] if each["id"] < SMALL_VOCABULARY]
    backend = Tokenizer.from_str(json.dumps(spec))
    padding = "<|padding|>" if "<|padding|>" in pieces else None
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token=original.eos_token, pad_token=padding)
    tokenizer.save_pretrained(folder)
    depth = {} if layers is None else {"num_hidden_layers": layers}
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, **depth)
    model.resize_token_embeddings(SMALL_VOCABULARY)
    model.save_pretrained(folder)


def rows_of(job: Job, train: Path, test: Path) -> tuple[list[Row], list[Row]]:
    """Return the rows to train on and those to score. The files hold questions and answers."""
    if job.is_code:
        files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
        unseen = files[::10]
        return _code_rows([each for each in files if each not in unseen], job.rows), _code_rows(unseen, TEST_ROWS)
    return _answer_rows(job, train, job.rows), _answer_rows(job, test, TEST_ROWS)


def _answer_rows(job: Job, path: Path, count: int) -> list[Row]:
    rows = [json.loads(line) for line in path.read_text().splitlines()[:count]]
    return rows if job.is_chat else [{"text": f"{row['question']}\n{row['answer']}"} for row in rows]


def _code_rows(files: list[Path], count: int) -> list[Row]:
    text = "".join(" ".join(each.read_text(encoding="utf-8").split()) for each in files)
    pieces = [text[start : start + CODE_CHARACTERS] for start in range(0, len(text), CODE_CHARACTERS)]
    return [{"text": piece} for piece in random.Random(0).sample(pieces, count)]


@torch.no_grad()
def score(job: Job, export: Path, rows: list[Row]) -> float:
    """Return the mean loss per token on the start of each text, or on each chat's answer."""
    tokenizer = AutoTokenizer.from_pretrained(export)
    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32).eval()
    total = 0.0
    count = 0
    for row in rows:
        ids, start = _chat_ids(row, tokenizer) if job.is_chat else (tokenizer(row["text"])["input_ids"], 1)
        ids = ids[: job.sequence_length]
        logits = model(input_ids=torch.tensor([ids])).logits[0, start - 1 : -1]
        targets = torch.tensor(ids[start:], dtype=torch.long)
        total += torch.nn.functional.cross_entropy(logits, targets, reduction="sum").item()
        count += len(targets)
    return round(total / count, 4)


def _chat_ids(row: Row, tokenizer: Any) -> tuple[list[int], int]:
    """Return a chat's token ids, and the position at which its answer begins."""
    turns = [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]
    prompt = tokenizer.apply_chat_template(turns[:1], add_generation_prompt=True)["input_ids"]
    return tokenizer.apply_chat_template(turns)["input_ids"], len(prompt)
