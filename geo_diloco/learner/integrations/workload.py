"""Share the training that a script would do alone among the learners of its run."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction

import torch

from geo_diloco.common.description import Description
from geo_diloco.learner.integrations.fingerprint import describe_data
from geo_diloco.learner.integrations.rows import TakeRows
from geo_diloco.learner.schedule import OwnProgress
from geo_diloco.learner.step import Learner
from geo_diloco.manifest import ScriptSpec

MILESTONES_MIN = 5
"""A learner of a large fleet may never complete an epoch, so it also evaluates after each such part of the run."""


@dataclass(frozen=True)
class ScriptPeer:
    """What the callbacks of a script run need of their peer."""

    make_learner: Callable[..., Learner]
    script: ScriptSpec
    take_rows: TakeRows
    state: Callable[[Description], None]
    device: torch.device
    peer_id: Callable[[], str]
    has_own_data: bool

    def state_data(self, dataset: object, indices: Sequence[int] | None, samples: int) -> None:
        """Let the run compare the learners' data. Without `indices` it cannot divide them, and takes one reader."""
        if self.has_own_data:
            return
        if indices is None:
            self.state({"data": {"reader": self.peer_id()}})
        else:
            self.state(describe_data(dataset, indices, samples))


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
        self._progress = OwnProgress(learner.progress)
        self._milestone = int(self.progress * self._milestones)
        self._declared = {"rows": rows, "samples": own_samples}
        torch.seed()  # with the script's seed, all learners would sample and drop out alike

    def declare(self, steps_per_report: int = 1) -> None:
        self._learner._declare_workload(**self._declared, step_samples=_nearest(steps_per_report * self._step_samples))

    @property
    def own_samples(self) -> int:
        """The samples that the script would train on alone, or 0 if that is unknown."""
        return self._declared["samples"]

    @property
    def progress(self) -> float:
        return self._progress.at(self._learner.progress)

    def count_step(self) -> None:
        limit = self._learner._token_limit
        self._progress.at(self._learner.progress)
        if limit is not None:
            self._progress.spread(float(self._step_samples), float(limit - self._learner.num_tokens - self._pending))
        elif self._budget:
            self._progress.add(float(self._step_samples / self._budget))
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


def _nearest(value: Fraction) -> int:
    """Round halves up, so that the rounded steps add up to the rounded total."""
    return math.floor(value + Fraction(1, 2))
