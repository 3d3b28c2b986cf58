"""Measure the processor time of an optimizer step, on one thread: `python benchmarks/muon_step.py 96 768`.

The model is one Llama layer of each given width, and a batch has 1,024 tokens.
"""

from __future__ import annotations

import argparse
import time
import timeit
from collections.abc import Callable

import torch

from geo_diloco.learner.loop.builtin import make_optimizer, training_loss
from geo_diloco.learner.state.muon import hidden_matrices
from geo_diloco.manifest import InnerSpec, ModelSpec
from geo_diloco.models.builder import build_model
from geo_diloco.planning.recipes.presets import demo_model_config

BFLOAT16_WIDTH_MAX = 128
"""Wider layers take too long where bfloat16 is emulated."""


def measure(width: int) -> dict[str, float]:
    """Return the least of three timings for each part of a step, in seconds."""
    shape = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": 1}
    model, batch = build_model(ModelSpec(config=demo_model_config() | shape)), torch.randint(256, (8, 128))
    parts: dict[str, Callable[[], object]] = {
        "forward and backward": lambda: torch.autograd.backward(training_loss(model, batch)),
        "adamw": make_optimizer(model, InnerSpec()).step,
        "muon": make_optimizer(model, InnerSpec(optimizer="muon")).step,
    }
    if width <= BFLOAT16_WIDTH_MAX:
        parts["torch.optim.Muon"] = torch.optim.Muon(hidden_matrices(model)).step
    return {name: min(timeit.repeat(part, timer=time.process_time, repeat=3, number=1)) for name, part in parts.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("widths", type=int, nargs="+")
    torch.set_num_threads(1)
    for width in parser.parse_args().widths:
        print(f"width {width}:", ", ".join(f"{name} {1000 * s:.1f} ms" for name, s in measure(width).items()))


if __name__ == "__main__":
    main()
