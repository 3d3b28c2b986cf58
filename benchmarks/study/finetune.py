"""Measure how well a trained model transfers, by fine-tuning it briefly on another task.

Language models, trained on Python, are tuned on C++: the c10 headers that ship with torch (1.7 MB in 231 files). A
fifth of the files, chosen by the hash of their names, is held out. The vision transformer is tuned on 200 digits
rotated by 90 degrees, and 297 others are held out.

All models use one recipe, chosen before any comparison and never tuned: 50 steps of AdamW at 1e-3 with five warm-up
steps, on batches of 8 sequences of 128 bytes or of 32 images. The seed selects the batches.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from geo_diloco.training.evaluation.heldout import causal_loss, heldout_loss
from geo_diloco.training.experiments.digits import digits

STEPS = 50
WARMUP_STEPS = 5
LEARNING_RATE = 1e-3
SEQUENCE, BATCH, NUM_HELD_OUT = 128, 8, 256
IMAGES, IMAGE_BATCH = 200, 32
SEEDS = (0, 1, 2)


@cache
def headers(*, held_out: bool) -> Tensor:
    """Windows int64 [n, 128] of C++."""
    root = Path(torch.__file__).parent / "include" / "c10"
    paths = sorted(root.rglob("*.h"), key=lambda path: path.relative_to(root).as_posix())
    chosen = [path for path in paths if _is_held_out(path.relative_to(root).as_posix()) == held_out]
    text = b"\n".join(path.read_bytes() for path in chosen)
    windows = np.frombuffer(text, dtype=np.uint8)[: len(text) // SEQUENCE * SEQUENCE].reshape(-1, SEQUENCE)
    if held_out:
        windows = windows[np.linspace(0, len(windows) - 1, NUM_HELD_OUT).round().astype(np.int64)]
    return torch.from_numpy(windows.astype(np.int64))


def _is_held_out(name: str) -> bool:
    return hashlib.sha256(name.encode()).digest()[0] < 256 // 5


@cache
def turned_digits(*, held_out: bool) -> tuple[Tensor, Tensor]:
    """Images [n, 8, 8] and labels."""
    images, labels = digits(held_out=held_out)
    turned = torch.rot90(images, 1, (1, 2)).contiguous()
    return (turned, labels) if held_out else (turned[:IMAGES], labels[:IMAGES])


def is_vision(model: nn.Module) -> bool:
    return hasattr(model, "heldout_accuracy")


def measure(model: nn.Module) -> dict[str, float]:
    """Return the held-out `loss` on the new task, and for images the `accuracy`."""
    if not is_vision(model):
        return {"loss": heldout_loss(model, torch.split(headers(held_out=True), 32))}
    images, labels = turned_digits(held_out=True)
    model.eval()
    with torch.no_grad():
        scores = model(images)
    model.train()
    right = (scores.argmax(dim=1) == labels).float().mean()
    return {"loss": float(cross_entropy(scores, labels)), "accuracy": float(right)}


def finetune(load: Callable[[], nn.Module]) -> dict[str, list[dict[str, float]]]:
    """Measure the loaded model once `before` fine-tuning, and `after` it for each seed."""
    return {"before": [measure(load())], "after": [_tuned(load(), seed) for seed in SEEDS]}


def _tuned(model: nn.Module, seed: int) -> dict[str, float]:
    model.train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE, betas=(0.9, 0.95), weight_decay=0.0)
    chance = np.random.default_rng([seed, 7])
    for step in range(STEPS):
        for group in optimizer.param_groups:
            group["lr"] = LEARNING_RATE * min(1.0, (step + 1) / (WARMUP_STEPS + 1))
        loss = _loss(model, chance)
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return measure(model)


def _loss(model: nn.Module, chance: np.random.Generator) -> Tensor:
    if is_vision(model):
        images, labels = turned_digits(held_out=False)
        rows = torch.from_numpy(chance.integers(0, len(images), IMAGE_BATCH))
        return cross_entropy(model(images[rows]), labels[rows])
    windows = headers(held_out=False)
    return causal_loss(model, windows[torch.from_numpy(chance.integers(0, len(windows), BATCH))])
