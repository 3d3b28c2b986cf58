"""The model, the data and the inner optimizer that every tool trains with."""

from __future__ import annotations

import sysconfig
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

LEARNERS = 4
HEADS = 4
CONTEXT = 32
HELDOUT = 256
"""The number of held-out sequences."""
WARMUP_STEPS = 20
_SKIPPED = {"site-packages", "dist-packages", "test", "tests", "idlelib", "lib2to3", "encodings", "pydoc_data"}


@dataclass(frozen=True, kw_only=True)
class Task:
    """The sizes in which the race's tracks differ."""

    width: int
    initial_std: float
    batch_size: int
    learning_rate: float
    scored_rows: int
    """How many of the held-out sequences the referee reads."""


TASKS = {
    "small": Task(width=64, initial_std=0.1, batch_size=4, learning_rate=3e-3, scored_rows=HELDOUT),
    "large": Task(width=224, initial_std=0.05, batch_size=2, learning_rate=1e-3, scored_rows=128),
}


class Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width, bias=False)
        self.qkv = nn.Linear(width, 3 * width, bias=False)
        self.out = nn.Linear(width, width, bias=False)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width, bias=False),
            nn.Linear(width, 2 * width, bias=False),
            nn.ReLU(),
            nn.Linear(2 * width, width, bias=False),
        )

    def forward(self, hidden: Tensor) -> Tensor:
        query, key, value = self.qkv(self.norm(hidden)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.out(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp(hidden)


class ByteTransformer(nn.Module):
    """A causal transformer over bytes. Its initial weights depend on the seed alone."""

    def __init__(self, task: Task, seed: int) -> None:
        super().__init__()
        width = task.width
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.blocks = nn.Sequential(Block(width), Block(width))
        self.head = nn.Sequential(nn.LayerNorm(width, bias=False), nn.Linear(width, 256, bias=False))
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=task.initial_std, generator=generator)

    def forward(self, rows: Tensor) -> Tensor:
        """Return the mean loss of rows of `CONTEXT + 1` bytes."""
        logits = self.head(self.blocks(self.tokens(rows[:, :-1]) + self.positions.weight))
        return nn.functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def flatten(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([each.detach().flatten() for each in tensors])


def load_weights(model: nn.Module, weights: Tensor) -> None:
    """Copy a vector from `flatten` into the model's parameters."""
    parameters = list(model.parameters())
    with torch.no_grad():
        for parameter, part in zip(parameters, weights.split([each.numel() for each in parameters]), strict=True):
            parameter.copy_(part.view_as(parameter))


def inner_optimizer(task: Task, parameters: Iterable[Tensor]) -> torch.optim.AdamW:
    return torch.optim.AdamW(parameters, lr=task.learning_rate, betas=(0.9, 0.95), weight_decay=0.1, fused=True)


def prepare_step(model: nn.Module, optimizer: torch.optim.Optimizer, rows: Tensor, step: int, rate: float) -> None:
    """Compute the clipped gradients, and set the learning rate of a process's `step`, counted from 0."""
    model.zero_grad()
    model(rows).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0, foreach=True)
    for group in optimizer.param_groups:
        group["lr"] = rate * min(1.0, (step + 1) / WARMUP_STEPS)


def write_corpus(path: Path) -> None:
    """Store Python's standard library as shuffled rows that do not overlap. The first rows are held out."""
    root = Path(sysconfig.get_path("stdlib"))
    folders = [each for each in root.iterdir() if each.is_dir() and each.name not in _SKIPPED]
    files = [*root.glob("*.py"), *(file for folder in folders for file in folder.rglob("*.py"))]
    files = [each for each in files if not _SKIPPED & set(each.relative_to(root).parts)]
    text = np.frombuffer(b"".join(each.read_bytes() for each in sorted(files)), dtype=np.uint8)
    rows = text[: len(text) - len(text) % (CONTEXT + 1)].reshape(-1, CONTEXT + 1)
    np.save(path, np.random.default_rng(0).permutation(rows))


def heldout_rows(corpus: Path) -> Tensor:
    return torch.from_numpy(np.load(corpus, mmap_mode="r")[:HELDOUT].astype(np.int64))


def batches(task: Task, corpus: Path, seed: int, rank: int, skip: int = 0) -> Iterator[Tensor]:
    """Yield a learner's batches after its first `skip`. No two batches of a seed share a row."""
    rows = np.load(corpus, mmap_mode="r")[HELDOUT:]
    order = np.random.default_rng(seed).permutation(len(rows))[rank::LEARNERS]
    size = task.batch_size
    for start in range(skip * size, len(order) - size + 1, size):
        yield torch.from_numpy(rows[order[start : start + size]].astype(np.int64))
