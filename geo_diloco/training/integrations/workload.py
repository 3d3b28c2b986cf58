"""Share the training that a script would do alone among the learners of its run."""

from __future__ import annotations

import math
import warnings
from fractions import Fraction
from typing import Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from geo_diloco.manifest import ScriptSpec
from geo_diloco.training.learner.step import Learner

MILESTONES_MIN = 5
"""A learner of a large fleet may never complete an epoch, so it also evaluates after each such part of the run."""
UNDIVIDED = (
    "the run cannot divide a stream or a custom sampler's rows, so learners may train on the same ones; use a data set "
    "with a length and the default sampler, or give each machine its own part"
)


class SharedWorkload:
    """Counts a trainer's steps in samples, and maps the run's progress onto the script's own length."""

    def __init__(self, learner: Learner, script: ScriptSpec, *, rows: int, step_samples: Fraction, steps: int) -> None:
        """`rows` is the size of the data set, and `steps` the script's optimizer steps. Each is 0 if unknown."""
        self._learner = learner
        learner._counts_all_ranks = True
        self._step_samples = step_samples
        self._pending = Fraction(0)
        own_samples = _nearest(steps * step_samples)
        self._budget = script.epochs * rows or float(steps * step_samples)
        self._milestones = max(MILESTONES_MIN, self._budget // rows if rows else 0)
        self._milestone = int(self.progress * self._milestones)
        self._declared = {"rows": rows, "samples": own_samples}
        torch.seed()  # with the script's seed, all learners would sample and drop out alike

    def declare(self, steps_per_report: int = 1) -> None:
        self._learner._declare_workload(**self._declared, step_samples=_nearest(steps_per_report * self._step_samples))

    @property
    def progress(self) -> float:
        """The completed fraction of the run. Merges lag, so a learner that is alone knows it better."""
        own = (self._learner.num_tokens + self._pending) / self._budget if self._budget else 0
        is_extended = own > 1
        return self._learner.progress if is_extended else max(float(own), self._learner.progress)

    def count_step(self) -> None:
        self._pending += self._step_samples

    def take_samples(self) -> int:
        """Return the samples since the last call. A fraction is carried to the next."""
        samples = max(1, _nearest(self._pending))
        self._pending -= samples
        return samples

    def passed_milestone(self) -> bool:
        previous = self._milestone
        self._milestone = int(self.progress * self._milestones)
        return self._milestone > previous

    def advance(self, scheduler: Any, length: int) -> None:
        """Move a schedule of `length` steps or epochs to the run's progress, and never past its last rate."""
        scheduler = getattr(scheduler, "scheduler", scheduler)  # Accelerate's wrapper
        follows_time = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)
        if not follows_time or length < 1:
            return
        position = min(int(self.progress * length + 1e-6), length - 1)
        if isinstance(scheduler, LambdaLR):  # the others compute each rate from the one before
            scheduler.last_epoch = position - 1
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", category=UserWarning)  # about moving before the optimizer's first step
            for _ in range(position - scheduler.last_epoch):
                scheduler.step()
        scheduler.last_epoch = min(scheduler.last_epoch, length - 1)


def _nearest(value: Fraction) -> int:
    """Round halves up, so that the rounded steps add up to the rounded total."""
    return math.floor(value + Fraction(1, 2))
