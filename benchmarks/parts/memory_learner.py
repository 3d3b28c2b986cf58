"""The training processes of `benchmarks.parts memory`, which run the same loop alone or as a learner.

Each process prints its measurements as one line of JSON.
"""

from __future__ import annotations

import argparse
import json
import os
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.bench.harness.usage import reset_peak_memory
from geo_diloco.config import manifest_from_bytes
from geo_diloco.learner.loop.builtin import make_optimizer, optimizer_step, training_loss
from geo_diloco.manifest import RunManifest
from geo_diloco.models.builder import build_model
from geo_diloco.node import join
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.machine.memory import resident_memory

_NOISE_ELEMENTS = 1 << 18


def measure_bare(manifest_file: Path, *, steps: int, simulated: bool) -> dict[str, Any]:
    """Train a run's model on random tokens, without a peer."""
    manifest = manifest_from_bytes(manifest_file.read_bytes())
    model = build_model(manifest.model, assets=RunDir(manifest_file.parent).assets)
    optimizer = make_optimizer(model, manifest.inner)
    for _ in range(steps):
        batch = torch.randint(256, (manifest.data.batch_size, manifest.data.sequence_length))
        _train_step(model, optimizer, batch, manifest, simulated=simulated)
    return {"parameters": _num_parameters(model), "steps": steps, "peak_bytes": _take_peak()}


def measure_learner(invite: str, run_dir: Path, *, steps: int, simulated: bool, pace_ms: int) -> dict[str, Any]:
    """Train in a run for `steps` steps, or to the run's end if `steps` is 0, and measure peak memory.

    The peak during steps that overlap a checkpoint is reported separately.
    """
    checkpoint_peak, pause_s = 0, 0.0
    samples: dict[int, int] = {}
    with join(invite, run_dir=run_dir, device="cpu", pace_ms=pace_ms) as peer:
        model = peer.build_model(initialize=False)
        optimizer = make_optimizer(model, peer.manifest.inner)
        learner = peer.learner(model, optimizer)
        first_step, peak = learner.num_steps, _take_peak()
        for batch in peer.data():
            was_saving, inside_s = learner.is_saving, learner.seconds_inside
            _train_step(model, optimizer, batch, peer.manifest, simulated=simulated)
            is_done = learner.step(batch.numel())
            if was_saving or learner.is_saving:
                checkpoint_peak = max(checkpoint_peak, _take_peak())
                pause_s = max(pause_s, learner.seconds_inside - inside_s)
            else:
                peak = max(peak, _take_peak())
                samples[peer.status()["commits"]] = resident_memory(os.getpid())[0]
            if is_done or learner.num_steps - first_step == steps:
                break
    return {
        "parameters": _num_parameters(model),
        "steps": learner.num_steps - first_step,
        "peak_bytes": peak,
        "checkpoint_peak_bytes": max(checkpoint_peak, _take_peak()),  # leaving writes one too
        "checkpoint_pause_s": pause_s,
        "samples": list(samples.items()),
    }


def _train_step(
    model: nn.Module, optimizer: torch.optim.Optimizer, batch: Tensor, manifest: RunManifest, *, simulated: bool
) -> None:
    if simulated:
        noise = torch.randn(_NOISE_ELEMENTS)
        for parameter in model.parameters():
            parameter.grad = torch.empty_like(parameter)
            for part in parameter.grad.view(-1).split(_NOISE_ELEMENTS):  # type: ignore[no-untyped-call]
                part.copy_(noise[: len(part)])
    else:
        training_loss(model, batch).backward()  # type: ignore[no-untyped-call]
    optimizer_step(optimizer, gradient_clip=manifest.inner.gradient_clip)


def _num_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def _take_peak() -> int:
    """Return this process's peak resident bytes since the last call."""
    peak = resident_memory(os.getpid())[1]
    reset_peak_memory()
    return peak


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("role", choices=("bare", "learner"))
    parser.add_argument("source", help="bare: the manifest file in a run's folder; learner: the invite")
    parser.add_argument("--run-dir", type=Path)
    parser.add_argument("--steps", type=int, default=0)
    parser.add_argument("--pace-ms", type=int, default=0, help="shortest step of the learner in milliseconds")
    parser.add_argument("--simulated", action="store_true", help="random gradients instead of forward and backward")
    args = parser.parse_args()
    torch.set_num_threads(1)
    options = {"steps": args.steps, "simulated": args.simulated}
    if args.role == "bare":
        result = measure_bare(Path(args.source), **options)
    else:
        result = measure_learner(args.source, args.run_dir, pace_ms=args.pace_ms, **options)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
