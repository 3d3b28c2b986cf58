"""Run a production learner with simulated training steps, for `bench star` and `bench fleet`.

An inner step lasts `pace_ms` and adds the learner's own noise to some tensors, so that all of them change within a
fraction of H steps. Every delta is therefore dense, and costs as much to encode, send and merge as a trained one,
without the CPU time of training.
"""

from __future__ import annotations

import json
import random
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from geo_diloco.bench.star.plan import NUM_TENSORS, ROW, num_rows_for
from geo_diloco.models.builder import model_factory

PARAMETERS_MAX = 2_000_000_000
RECORD_EVERY_S = 0.5
CYCLES_PER_INTERVAL = 3
"""Number of times that every parameter is changed in H steps.

It exceeds 1 so that a slow learner, which takes fewer steps between merges, also changes every parameter.
"""
_STD, _NOISE = 0.02, 1e-3
_POOL = 1 << 20


class Noise(nn.Module):
    """A model that has parameters and no computation."""

    def __init__(self, num_rows: int) -> None:
        super().__init__()
        self.tensors = nn.ParameterList(nn.Parameter(torch.randn(num_rows, ROW) * _STD) for _ in range(NUM_TENSORS))

    def training_loss(self, batch: Tensor) -> Tensor:
        """Return a dummy loss. This is not a language model, so the syncer does not evaluate it."""
        return batch.float().mean()


@model_factory
def noise(*, num_parameters: int) -> nn.Module:
    """Build the model that the benchmark's manifest names."""
    return Noise(num_rows_for(min(num_parameters, PARAMETERS_MAX)))


class Walk:
    """Add noise to the next few tensors in each step, reaching all of them once in `cycle_steps`."""

    def __init__(self, model: nn.Module, cycle_steps: int) -> None:
        self._flat = [parameter.detach().view(-1) for parameter in model.parameters()]
        self._cycle_steps = cycle_steps
        self._pool = torch.randn(max(_POOL, 2 * max(len(flat) for flat in self._flat))) * _NOISE
        self._moved = 0
        self._steps = 0

    def step(self) -> None:
        self._steps += 1
        until = self._steps * len(self._flat) // self._cycle_steps
        for number in range(self._moved, until):
            flat = self._flat[number % len(self._flat)]
            begin = int(torch.randint(len(self._pool) - len(flat) + 1, ()))
            flat.add_(self._pool[begin : begin + len(flat)])
        self._moved = until


@dataclass(frozen=True, kw_only=True)
class StepPacer:
    """Draw each step's duration: `ms`, varied by up to the fraction `spread`."""

    ms: int
    spread: float = 0.0

    @property
    def ms_min(self) -> int:
        return max(1, round(self.ms * (1.0 - self.spread)))

    def left_s(self, passed_s: float) -> float:
        """Draw a step's duration, and return how much of it remains after `passed_s`."""
        return max(0.0, self.ms / 1000 * (1.0 + self.spread * random.uniform(-1.0, 1.0)) - passed_s)


def train_paced(*, invite: str, run_dir: Path, records: Path, pace: StepPacer, congestion: str) -> None:
    """Train until the run ends or the peer is stopped, appending counters to `records` every `RECORD_EVERY_S`."""
    import geo_diloco
    from geo_diloco.runtime.driver import now_ms

    torch.set_num_threads(1)
    torch.seed()  # each learner draws different noise
    joined = geo_diloco.join(
        invite, run_dir=run_dir, threads=1, device="cpu", pace_ms=pace.ms_min, congestion=congestion
    )
    with joined as peer, records.open("a", buffering=1) as lines:
        model = peer.build_model()
        learner = peer.learner(model, torch.optim.SGD(model.parameters(), lr=0.0))
        walk = Walk(model, max(1, peer.manifest.sync.interval_steps // CYCLES_PER_INTERVAL))
        tokens = peer.manifest.data.sequence_length * peer.manifest.data.batch_size
        recorded_at = cpu_s = 0.0
        while True:
            began_s = time.thread_time()
            if learner.step(tokens=tokens):
                break
            cpu_s += time.thread_time() - began_s
            ended_s = time.monotonic()
            walk.step()
            if pace.spread:
                time.sleep(pace.left_s(time.monotonic() - ended_s))
            if time.monotonic() - recorded_at >= RECORD_EVERY_S:
                recorded_at = time.monotonic()
                record = [int(now_ms()), learner.num_steps, round(learner.seconds_inside, 6), round(cpu_s, 6)]
                lines.write(json.dumps(record) + "\n")
