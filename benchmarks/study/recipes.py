"""Measure what masked documents, z-loss and undecayed embeddings do for a small model that one machine pretrains.

    python -m benchmarks.study.recipes --seeds 1 2 3

The settings are those of `init`, and the documents are pieces of C++ of about two sequences. The score is the plain
next-token loss of unseen documents, each by itself.
"""

from __future__ import annotations

import argparse
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.study.worth import MODELS, SMALL, header_files, next_token_loss, split_pieces, train_tokenizer
from geo_diloco.data.chat.batch import as_batch
from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, training_loss
from geo_diloco.manifest import ModelSpec, RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.models.kernels import fast_kernels
from geo_diloco.planning.recipes.recipe import RecipeOptions, choose_settings

STEPS = 600
ROWS = 4
LENGTH = 256
END = 0
ARMS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "defaults": ({}, {}),
    "mask_documents": ({"mask_documents": True, "end_token": END}, {}),
    "z_loss = 1e-4": ({}, {"z_loss": 1e-4}),
    "decay_embeddings = false": ({}, {"decay_embeddings": False}),
}
"""The changes to the sections `data` and `inner`."""


def measure(arm: str, seed: int, rows: torch.Tensor, unseen: torch.Tensor) -> float:
    torch.set_num_threads(1)
    spec = ModelSpec(config=MODELS["prose"] | SMALL, seed=seed)
    model = build_model(spec, with_weights=True)
    parameters = sum(each.numel() for each in model.parameters())
    wishes = RecipeOptions(tokens=10**9)
    manifest = choose_settings(RunManifest(model=spec), parameters, rows.numel(), on_gpu=False, wishes=wishes)
    data = replace(manifest.data, **ARMS[arm][0])
    inner = replace(manifest.inner, **ARMS[arm][1])
    optimizer = make_optimizer(model, inner)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(seed))
    with fast_kernels(model):
        for step, chosen in enumerate(order[: STEPS * ROWS].split(ROWS)):
            for group in optimizer.param_groups:
                group["lr"] = inner.learning_rate * min(1, (step + 1) / (inner.warmup_steps + 1)) * (1 - step / STEPS)
            loss = training_loss(model, as_batch(rows[chosen], data), z_loss=inner.z_loss)
            inner_step(optimizer, loss, gradient_clip=inner.gradient_clip)
    with torch.no_grad():
        return fmean(next_token_loss(model.eval(), some).item() for some in unseen.split(16))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--jobs", type=int, default=2)
    options = parser.parse_args()
    seen, others = split_pieces(header_files())
    with tempfile.TemporaryDirectory() as folder:
        encode = train_tokenizer(seen, Path(folder, "tokenizer"))
    tokens = torch.tensor([token for piece in seen for token in (*encode(piece), END)])
    rows = tokens[: len(tokens) // LENGTH * LENGTH].view(-1, LENGTH)
    beginnings = (list(encode(piece))[:LENGTH] for piece in others)
    unseen = torch.tensor([each for each in beginnings if len(each) == LENGTH][:256])
    with ProcessPoolExecutor(options.jobs) as pool:
        losses = {case: pool.submit(measure, *case, rows, unseen) for case in product(ARMS, options.seeds)}
        for arm in ARMS:
            own = [losses[arm, seed].result() for seed in options.seeds]
            changes = [
                loss / losses["defaults", seed].result() - 1 for loss, seed in zip(own, options.seeds, strict=True)
            ]
            print(f"{arm:26} loss {fmean(own):.4f}, {min(changes):+.1%} to {max(changes):+.1%} by seed", flush=True)


if __name__ == "__main__":
    main()
