"""Train the race's task in one process, without a network, to choose its target and the rivals' outer optimizers."""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

import torch

from benchmarks.race import task
from benchmarks.race.referee import Referee


def train(corpus: Path, asked: argparse.Namespace) -> list[tuple[int, float]]:
    """Run synchronous DiLoCo on seed 0, and return the held-out loss after every 96th step."""
    models = [task.ByteTransformer(0) for _ in range(asked.learners)]
    optimizers = [task.inner_optimizer(model.parameters()) for model in models]
    streams = [task.batches(corpus, 0, rank) for rank in range(asked.learners)]
    weights, referee, curve = task.flatten(models[0].parameters()), Referee(corpus), []
    outer = torch.optim.SGD([weights], asked.lr, asked.momentum, nesterov=asked.nesterov)
    for first in range(0, asked.steps, asked.interval):
        for model, optimizer, stream in zip(models, optimizers, streams, strict=True):
            task.load_weights(model, weights)
            for step in range(first, first + asked.interval):
                task.prepare_step(model, optimizer, next(stream), step, asked.inner_lr)
                optimizer.step()
        weights.grad = weights - torch.stack([task.flatten(model.parameters()) for model in models]).mean(0)
        outer.step()
        if (done := first + asked.interval) % 96 == 0:
            curve.append((done, round(referee.loss(weights), 4)))
    return curve


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.race.reference", description=__doc__)
    parser.add_argument("--learners", type=int, default=task.LEARNERS, choices=range(1, task.LEARNERS + 1))
    parser.add_argument("--steps", type=int, default=480, help="of each learner")
    parser.add_argument("--interval", type=int, default=24, help="steps between two rounds")
    parser.add_argument("--inner-lr", type=float, default=task.LEARNING_RATE)
    parser.add_argument("--lr", type=float, default=1.0, help="of the outer optimizer")
    parser.add_argument("--momentum", type=float, default=0.0)
    parser.add_argument("--nesterov", action="store_true")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        task.write_corpus(corpus := Path(folder) / "corpus.npy")
        print(json.dumps(vars(asked) | {"curve": train(corpus, asked)}))


if __name__ == "__main__":
    main()
