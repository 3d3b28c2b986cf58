"""Train the job on one machine with a plain PyTorch loop, and store the losses by which fleets are judged.

    python -m benchmarks.volunteers.alone FOLDER                                 # four budgets at two rates
    python -m benchmarks.volunteers.alone FOLDER --tokens 16_800_000 --rates 0.5

The step, the optimizer, the peak rate and its decay are those that `init --tokens` chooses for one machine.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pyarrow.parquet
import torch
from torch import nn

from benchmarks.volunteers.job import LENGTH, TinyJob
from benchmarks.volunteers.worth import ALONE_RESULTS
from geo_diloco.config import load_manifest
from geo_diloco.learner.loop.builtin import make_optimizer
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.version import __version__

BUDGETS = (1_050_000, 2_100_000, 4_200_000, 8_400_000)
RATES = (1.0, 0.5)
"""Factors on the default learning rate."""
DOCUMENTS_AT_ONCE = 500


def manifest_for(job: TinyJob, tokens: int) -> RunManifest:
    path = job.root / f"alone-{tokens}.toml"
    path.unlink(missing_ok=True)
    init = ["geo_diloco", "init", str(path), *job.init_flags, "--tokens", str(tokens)]
    subprocess.run([sys.executable, "-m", *init], check=True, stdout=subprocess.DEVNULL)
    return load_manifest(path)


def training_rows(job: TinyJob, count: int) -> torch.Tensor:
    """Return `count` different sequences in a random order. The corpus's documents are shuffled already."""
    documents = pyarrow.parquet.read_table(job.corpus)["text"].to_pylist()
    parts: list[torch.Tensor] = []
    for start in range(0, len(documents), DOCUMENTS_AT_ONCE):
        parts.append(job.rows_of(documents[start : start + DOCUMENTS_AT_ONCE]))
        if sum(map(len, parts)) >= count:
            return torch.cat(parts)[torch.randperm(count, generator=torch.Generator().manual_seed(0))]
    raise SystemExit(f"The corpus has only {sum(map(len, parts)) * LENGTH:,} tokens. Choose a smaller budget.")


def train(manifest: RunManifest, batches: tuple[torch.Tensor, ...], peak: float) -> nn.Module:
    model = build_model(manifest.model, with_weights=True).train()
    inner = manifest.inner
    optimizer = make_optimizer(model, inner)
    for step, batch in enumerate(batches):
        warmed = min(1, (step + 1) / (inner.warmup_steps + 1))
        for group in optimizer.param_groups:
            group["lr"] = peak * warmed * (1 - step / len(batches))
        model(input_ids=batch, labels=batch).loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), inner.gradient_clip)
        optimizer.step()
        optimizer.zero_grad()
    return model


def measure(job: TinyJob, manifest: RunManifest, rows: torch.Tensor, rate: float) -> dict[str, Any]:
    began = time.process_time()
    peak = rate * manifest.inner.learning_rate
    model = train(manifest, rows.split(manifest.data.batch_size), peak)
    return {
        "version": __version__,
        "job": job.digest,
        "tokens": manifest.stop.tokens,
        "rate": rate,
        "learning_rate": peak,
        "loss": job.score(model),
        "cpu_s": round(time.process_time() - began),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--tokens", type=int, nargs="+", default=BUDGETS)
    parser.add_argument("--rates", type=float, nargs="+", default=RATES, help="factors on the default learning rate")
    parser.add_argument("--results", type=Path, default=ALONE_RESULTS)
    options = parser.parse_args()
    os.environ["RAYON_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    job = TinyJob(options.folder.absolute())
    job.write()
    for tokens in options.tokens:
        manifest = manifest_for(job, tokens)
        rows = training_rows(job, tokens // LENGTH)
        for rate in options.rates:
            line = json.dumps(measure(job, manifest, rows, rate))
            print(line, flush=True)
            with options.results.open("a") as results:
                print(line, file=results)


if __name__ == "__main__":
    main()
