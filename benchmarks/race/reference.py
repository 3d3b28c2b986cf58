"""Train a track's task in one process, without a network, to choose its target and to find the limit for all tools.

The learners average their weights at no cost. They take steps, and are killed, when they would in the race.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path

import torch
from torch import Tensor

from benchmarks.race import plan, task
from benchmarks.race.referee import Referee, time_to_target


class OfflineLearner:
    """A learner whose clock ticks once for each step at full speed."""

    def __init__(self, corpus: Path, asked: argparse.Namespace, rank: int) -> None:
        condition = plan.CONDITIONS[asked.condition]
        self._task = task.TASKS[plan.TRACKS[asked.track].task]
        self._rate = asked.inner_lr or self._task.learning_rate
        self._speed = condition.speeds[rank]
        kills_s = condition.kills_s if condition.victim == f"learner-{rank}" else ()
        self._kills = {round(seconds / plan.STEP_S) for seconds in kills_s}
        self._batches = task.batches(self._task, corpus, asked.seed, rank)
        self.model = task.ByteTransformer(self._task, asked.seed)
        self._start(0)

    def _start(self, tick: int) -> None:
        self._optimizer = task.inner_optimizer(self._task, self.model.parameters())
        self._started_at = tick
        self._count = 0

    def train(self, weights: Tensor, ticks: range) -> int:
        """Train from `weights`, and return the number of steps that were not lost to a kill."""
        task.load_weights(self.model, weights)
        kept = 0
        for tick in ticks:
            if tick in self._kills:
                self._start(tick + round(plan.RESTART_S / plan.STEP_S))
                task.load_weights(self.model, weights)
                kept = 0
            if (tick + 1 - self._started_at) * self._speed >= self._count + 1:
                task.prepare_step(self.model, self._optimizer, next(self._batches), self._count, self._rate)
                self._optimizer.step()
                self._count += 1
                kept += 1
        return kept


def train(corpus: Path, asked: argparse.Namespace) -> list[tuple[int, float]]:
    """Run synchronous DiLoCo, and return the held-out loss by steps. Each learner is weighted by its steps."""
    track = plan.TRACKS[asked.track]
    learners = [OfflineLearner(corpus, asked, rank) for rank in range(asked.learners)]
    weights = task.flatten(learners[0].model.parameters())
    referee = Referee(task.TASKS[track.task], corpus, track.target)
    outer = torch.optim.SGD([weights], asked.lr, asked.momentum, nesterov=asked.nesterov)
    for first in range(0, asked.steps or round(track.limit_s / plan.STEP_S), asked.interval):
        ticks = range(first, first + asked.interval)
        kept = torch.tensor([float(each.train(weights, ticks)) for each in learners])
        trained = torch.stack([task.flatten(each.model.parameters()) for each in learners])
        weights.grad = kept / kept.sum().clamp(min=1) @ (weights - trained)
        outer.step()
        if referee.is_due(seconds := ticks.stop * plan.STEP_S):
            referee.add(seconds, weights)
        if not asked.steps and time_to_target(referee.curve, track.target) is not None:
            break
    return [(round(seconds / plan.STEP_S), loss) for seconds, loss in referee.curve]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.race.reference", description=__doc__)
    parser.add_argument("track", choices=plan.TRACKS)
    parser.add_argument("--condition", choices=("steady", "unequal"), default="steady")
    parser.add_argument("--seed", type=int, default=plan.TUNING_SEED)
    parser.add_argument("--learners", type=int, default=task.LEARNERS, choices=range(1, task.LEARNERS + 1))
    parser.add_argument("--steps", type=int, default=0, help="at full speed; default: until the target is held")
    parser.add_argument("--interval", type=int, default=24, help="steps between two rounds")
    parser.add_argument("--inner-lr", type=float, help="default: the track's")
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
