"""The jobs of `plain.py`: its speed, and its loss on one machine or with learners that merge ideally."""

from __future__ import annotations

import argparse
import math
import time
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.gpu import turns
from benchmarks.gpu.inputs import unseen_rows
from benchmarks.gpu.plain import MATRICES, TunedLoop, orthogonal

GAIN_MIN = 0.01
"""An alternative that lowers the loss by this share is tried with a second seed."""
WARMUP_STEPS = 100


@dataclass(frozen=True)
class Arm:
    """The defaults are what `init` plans for one learner of the 7M model."""

    tokens: float
    rate: float = 0.0047
    decay: float = 0.085
    learners: int = 1
    interval: int = 0
    eta: float = 1.0
    mu: float = 0.0
    equalizes: bool = False
    """Whether a merged matrix gets equal singular values, as in IsoLoCo."""
    seed: int = 0


def train(loop: TunedLoop, corpus: Tensor, arm: Arm) -> float:
    """Let the learners take turns and merge without a codec or a delay. Return the loss on unseen files."""
    loop.reset(arm.seed)
    rows, length = loop.batch.shape
    steps = int(arm.tokens / (arm.learners * rows * length))
    count = steps * arm.learners * rows
    epochs = [torch.randperm(len(corpus)) for _ in range(math.ceil(count / len(corpus)))]
    order = torch.cat(epochs)[:count].view(steps, arm.learners, rows)
    rates = [arm.rate * min((step + 1) / WARMUP_STEPS, 1 - step / steps) for step in range(steps)]
    knobs = torch.tensor([[rate, arm.decay, 0.9, step + 1] for step, rate in enumerate(rates)])
    theta = loop.flat.clone()
    momentum = torch.zeros_like(theta)
    states = [[each.clone() for each in loop.state] for _ in range(arm.learners)]
    interval = arm.interval or steps
    for start in range(0, steps, interval):
        change = torch.zeros_like(theta)
        for learner, state in enumerate(states):
            torch._foreach_copy_([loop.flat, *loop.state], [theta, *state])
            for step in range(start, min(start + interval, steps)):
                loop.batch.copy_(corpus[order[step, learner]])
                loop.knobs.copy_(knobs[step])
                loop.replay()
            torch._foreach_copy_(state, loop.state)
            change.add_(loop.flat - theta, alpha=arm.eta / arm.learners)
        if arm.equalizes:
            _equalize(loop, change)
        theta += change + arm.mu * momentum.mul_(arm.mu).add_(change)
    loop.flat.copy_(theta)
    return loop.mean_loss(unseen_rows(length, theta.device.type))


def _equalize(loop: TunedLoop, change: Tensor) -> None:
    views = loop.views(change)
    for name in MATRICES:
        equal = orthogonal(views[name]).float()
        views[name].copy_(equal * views[name].norm(dim=(1, 2), keepdim=True) / equal.norm(dim=(1, 2), keepdim=True))


def compare_plans(loop: TunedLoop, corpus: Tensor, tokens: float) -> None:
    losses: dict[Arm, float] = {}

    def loss_of(arm: Arm) -> float:
        if arm not in losses:
            losses[arm] = train(loop, corpus, arm)
            turns.report({"arms": [asdict(each) | {"loss": round(loss, 4)} for each, loss in losses.items()]})
        return losses[arm]

    planned = Arm(tokens, learners=8, interval=30, mu=0.59)
    loss_of(planned)
    loss_of(replace(planned, interval=100, mu=0.63))
    alternatives = [
        replace(planned, eta=0.9, mu=0.8),  # MuLoCo
        replace(planned, equalizes=True),
        replace(planned, equalizes=True, eta=0.9, mu=0.8),
        replace(planned, rate=2 * planned.rate),
        replace(planned, rate=planned.rate / 2),
    ]
    for arm in [each for each in alternatives if loss_of(each) < (1 - GAIN_MIN) * loss_of(planned)]:
        loss_of(replace(planned, seed=1))
        loss_of(replace(arm, seed=1))
    for share in (1 / 4, 1 / 2, 3 / 4):
        loss_of(Arm(share * tokens))
    for factor in (2, 1 / 2):
        loss_of(Arm(tokens / 2, rate=factor * planned.rate))


def measure_speed(loop: TunedLoop, corpus: Tensor, seconds: float) -> None:
    loop.knobs[0] = 1e-3
    began = time.time()
    steps = 0
    while time.time() - began < seconds:
        for _ in range(4):
            loop.batch.copy_(corpus[torch.randint(len(corpus), (len(loop.batch),))])
            loop.replay()
            steps += 1
        loop.knobs.cpu()  # waits for the device
    turns.report({"tokens_per_s": round(steps * loop.batch.numel() / (time.time() - began))})
    with turns.profiling():
        for _ in range(turns.PROFILED_STEPS):
            loop.replay()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model")
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--rows", type=int, default=16)
    parser.add_argument("--length", type=int, default=1024)
    parser.add_argument("--passes", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=6, help="how long the speed is measured")
    parser.add_argument("--tokens", type=float, help="compare plans for a fleet with this budget instead")
    options = parser.parse_args()
    tokens = np.concatenate([np.fromfile(path, np.uint16) for path in sorted(Path("corpus").glob("*.bin"))])
    rows = tokens[: len(tokens) // options.length * options.length].astype("int16").reshape(-1, options.length)
    turns.wait_for_signal("start")
    loop = TunedLoop(options.model, options.rows, options.length, options.passes, options.device)
    corpus = torch.from_numpy(rows).to(options.device)
    turns.take_turn()
    if options.tokens:
        compare_plans(loop, corpus, options.tokens)
    else:
        measure_speed(loop, corpus, options.seconds)


if __name__ == "__main__":
    main()
