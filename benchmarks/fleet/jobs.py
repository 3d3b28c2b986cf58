"""Define the jobs of the fleet benchmark, write their models and data, and score their exports."""

from __future__ import annotations

import csv
import json
import random
import sysconfig
from collections.abc import Callable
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
RANK = 64
"""Links shrink with the adapter. With the default rank, control messages would fill them."""
TEST_ROWS = 150
ANSWER_ROWS = 250
PROMPT_TOPICS = 12
PROMPT_EXAMPLES = 20
"""With this many examples, a prompt of the `prompts` job fills almost half of a step."""
CODE_CHARACTERS = 600
SCORED_ROWS = 16

Row = dict[str, Any]
Rows = tuple[list[Row], list[Row]]
"""Those to train on, and those to score."""


def _chat(prompt: str, answer: str, system: str = "") -> Row:
    turns = {"system": system, "user": prompt, "assistant": answer}
    return {"messages": [{"role": role, "content": text} for role, text in turns.items() if text]}


def _questions(data: Path) -> Rows:
    def read(part: str) -> list[Row]:
        with (data / f"banking_{part}.csv").open(newline="", encoding="utf-8") as file:
            return list(csv.DictReader(file))

    return read("train"), read("test")


def _topic_rows(data: Path) -> Rows:
    train, test = ([_chat(row["text"], row["category"], "Classify.") for row in rows] for rows in _questions(data))
    return train, test


def _prompt_rows(data: Path) -> Rows:
    """Put the shortest question of each of some topics before the one to classify."""
    train, test = _questions(data)
    topics = random.Random(0).sample(sorted({row["category"] for row in train}), PROMPT_EXAMPLES)
    by_length = sorted(train, key=lambda row: len(row["text"]))
    shown = [next(row for row in by_length if row["category"] == topic) for topic in topics]
    system = "Name the topic, as in these examples." + "".join(f"\n{row['text']} - {row['category']}" for row in shown)

    def chats(rows: list[Row]) -> list[Row]:
        asked = (row for row in rows if row["category"] in topics[:PROMPT_TOPICS])
        return [_chat(row["text"], row["category"], system) for row in asked]

    return chats([row for row in train if row not in shown]), chats(test)


def _answer_rows(data: Path) -> Rows:
    def read(part: str, count: int) -> list[Row]:
        lines = (data / f"gsm8k_{part}.jsonl").read_text(encoding="utf-8").splitlines()[:count]
        return [_chat(row["question"], row["answer"]) for row in map(json.loads, lines)]

    return read("train", ANSWER_ROWS), read("test", TEST_ROWS)


def _library_rows(data: Path) -> Rows:
    files = sorted(Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    unseen = files[::10]
    return _code_rows([each for each in files if each not in unseen], 4000), _code_rows(unseen, TEST_ROWS)


def _code_rows(files: list[Path], count: int) -> list[Row]:
    text = "".join(" ".join(each.read_text(encoding="utf-8").split()) for each in files)
    pieces = [text[start : start + CODE_CHARACTERS] for start in range(0, len(text), CODE_CHARACTERS)]
    return [{"text": piece} for piece in random.Random(0).sample(pieces, count)]


@dataclass(frozen=True, kw_only=True)
class Job:
    rows: Callable[[Path], Rows]
    has_labels: bool = False
    """Whether the job is judged by exact answers, and not by the loss."""
    pace: float
    """How many emulated devices this machine can compute for. It sets the speed of the emulation's clock."""
    has_exact_budget: bool = False
    """Whether its `--epochs` hold for a fleet too."""
    layers: int | None = None
    sequence_length: int | None = None
    batch_size: int | None = None
    steps: int | None = None
    """These replace the defaults, to make a long run cheap."""


JOBS = {
    "topics": Job(rows=_topic_rows, has_labels=True, pace=8),
    "answers": Job(rows=_answer_rows, pace=8),
    "prompts": Job(rows=_prompt_rows, has_labels=True, pace=8),
    "long": Job(rows=_library_rows, pace=32, layers=2, sequence_length=32, batch_size=8, steps=2750),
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


@torch.no_grad()
def score(job: Job, export: Path, rows: list[Row]) -> dict[str, float]:
    """Return the loss per token of the answers or texts, and the share of rows that greedy decoding gets exactly."""
    tokenizer = AutoTokenizer.from_pretrained(export)
    model = AutoModelForCausalLM.from_pretrained(export, dtype=torch.float32).eval()
    examples = sorted((_encoded(job, row, tokenizer) for row in rows), key=lambda each: len(each[0]))
    losses = []
    exact = 0
    for first in range(0, len(examples), SCORED_ROWS):
        some = examples[first : first + SCORED_ROWS]
        padded = torch.nn.utils.rnn.pad_sequence([torch.tensor(ids) for ids, _ in some], batch_first=True)
        for states, (ids, start) in zip(model.base_model(input_ids=padded).last_hidden_state, some, strict=True):
            logits = model.get_output_embeddings()(states[start - 1 : len(ids) - 1])
            targets = torch.tensor(ids[start:])
            losses.append(torch.nn.functional.cross_entropy(logits, targets, reduction="none"))
            exact += bool((logits.argmax(dim=-1) == targets).all())
    return {"loss": round(torch.cat(losses).mean().item(), 4), "exact": round(exact / len(rows), 4)}


def _encoded(job: Job, row: Row, tokenizer: Any) -> tuple[list[int], int]:
    """Return a row's token ids up to the end of its answer, and the position of the first one to score."""
    if "text" in row:
        return tokenizer(row["text"])["input_ids"][: job.sequence_length], 1
    prompt = tokenizer.apply_chat_template(row["messages"][:-1], add_generation_prompt=True)["input_ids"]
    ids = tokenizer.apply_chat_template(row["messages"])["input_ids"]
    return ids[: ids.index(tokenizer.eos_token_id, len(prompt)) + 1], len(prompt)
