"""Find the learning rate at which a small pretrained model learns chats best, in a plain loop.

    python -m benchmarks.study.chat_rate [MODEL ...]

A MODEL is a hub name, or the width of a Llama that is first pretrained with Muon on the standard library's bytes. The
chats ask what a function of the standard library does, and its docstring's first line answers. Each line gives the loss
of unseen answers after 150 steps of about 1,000 tokens.
"""

from __future__ import annotations

import ast
import copy
import random
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, LlamaConfig

from geo_diloco.learner.state.muon import hidden_matrices, make_muon
from geo_diloco.manifest import InnerSpec

RATES = (3e-5, 1e-4, 3e-4, 1e-3, 3e-3)
STEPS = 150
STEP_TOKENS = 1000
PRETRAINING_STEPS = 1000
LENGTH = 128
SOURCES = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
Batch = dict[str, torch.Tensor]


def chats() -> list[tuple[str, str]]:
    nodes = (node for path in SOURCES for node in ast.walk(ast.parse(path.read_bytes())))
    documented = ((node.name, ast.get_docstring(node)) for node in nodes if isinstance(node, ast.FunctionDef))
    found = sorted(
        {(f"User: What does {name} do?\nAnswer:", f" {doc.splitlines()[0]}") for name, doc in documented if doc}
    )
    random.Random(0).shuffle(found)
    return found


def batches(pairs: list[tuple[str, str]], encode: Callable[[str], list[int]]) -> Iterator[Batch]:
    """Token 0 ends an answer, and pads."""
    rows: list[tuple[list[int], list[int]]] = []
    for question, answer in pairs:
        rows.append((encode(question), [*encode(answer), 0]))
        if sum(len(asked) + len(said) for asked, said in rows) >= STEP_TOKENS:
            ids = [torch.tensor(asked + said) for asked, said in rows]
            labels = [torch.tensor([-100] * len(asked) + said) for asked, said in rows]
            pad = torch.nn.utils.rnn.pad_sequence
            yield {"input_ids": pad(ids, True), "labels": pad(labels, True, -100)}
            rows = []


def train(model: Any, optimizers: list[Any], steps: Iterable[Batch], factor: Callable[[int], float]) -> None:
    schedules = [torch.optim.lr_scheduler.LambdaLR(each, factor) for each in optimizers]
    for batch in steps:
        model(**batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for each in (*optimizers, *schedules):
            each.step()
        model.zero_grad()


def pretrained(width: int) -> Any:
    sizes = {"hidden_size": width, "intermediate_size": 3 * width, "num_attention_heads": width // 16}
    model = AutoModelForCausalLM.from_config(LlamaConfig(vocab_size=256, num_hidden_layers=width // 32, **sizes))
    text = torch.frombuffer(bytearray(b"".join(map(Path.read_bytes, SOURCES))), dtype=torch.uint8).long()
    rows = text.unfold(0, LENGTH, LENGTH)
    chosen = (rows[each] for each in torch.randperm(len(rows))[: 8 * PRETRAINING_STEPS].split(8))
    matrices = hidden_matrices(model)
    others = [each for each in model.parameters() if each not in set(matrices)]
    optimizers = [make_muon(matrices, InnerSpec(learning_rate=0.01)), torch.optim.AdamW(others, 0.01)]
    steps = ({"input_ids": each, "labels": each} for each in chosen)
    train(model, optimizers, steps, lambda step: min((step + 1) / 20, 1 - step / PRETRAINING_STEPS))
    return model


def main() -> None:
    pairs = chats()
    for name in sys.argv[1:] or ["64", "128"]:
        torch.manual_seed(0)
        if name.isdecimal():
            base = pretrained(int(name))
            encode: Callable[[str], list[int]] = lambda text: list(text.encode())  # noqa: E731
        else:
            base = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
            encode = AutoTokenizer.from_pretrained(name).encode
        unseen = list(batches(pairs[:300], encode))
        steps = list(batches(pairs[300:] * 3, encode))[:STEPS]
        for rate in RATES:
            model = copy.deepcopy(base)
            optimizer = torch.optim.AdamW(model.parameters(), rate, betas=(0.9, 0.95))
            train(model, [optimizer], steps, lambda step: min((step + 1) / 5, 1 - step / STEPS / 2))
            with torch.no_grad():
                loss = sum(model(**each).loss.item() for each in unseen) / len(unseen)
            print(f"{name}: {base.num_parameters():,} parameters, rate {rate:g}, loss {loss:.3f}", flush=True)


if __name__ == "__main__":
    main()
