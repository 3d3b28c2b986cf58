"""Score the weights that a tool publishes, and decide when it has reached the target."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.race.task import ByteTransformer, Task, heldout_rows, load_weights

HOLD_S = 10.0
GAP_S = 1.9
"""A version is skipped if it follows the last scored one more closely than this."""
FAR_GAP_S = 10.0
FAR_LOSS = 0.08
"""The longer gap applies while the last scored version is this far above the target, which saves processor time."""
Curve = Sequence[Sequence[float]]
"""Pairs of seconds and held-out loss, in the order of time."""


def time_to_target(curve: Curve, target: float) -> float | None:
    """Return the time of the first version that reaches the target and holds it, or None.

    A version holds the target if all later ones do, up to and including the first that is `HOLD_S` newer.
    """
    since = None
    for seconds, loss in curve:
        if not loss <= target:
            since = None
        elif since is None:
            since = seconds
        elif seconds - since >= HOLD_S:
            return since
    return None


class Referee:
    """Measures the held-out loss of one race's versions."""

    def __init__(self, task: Task, corpus: Path, target: float) -> None:
        self._model = ByteTransformer(task, 0)
        self._rows = heldout_rows(corpus)[: task.scored_rows]
        self._target = target
        self.curve: list[tuple[float, float]] = []

    def loss(self, weights: Tensor) -> float:
        load_weights(self._model, weights)
        with torch.no_grad():
            return float(torch.stack([self._model(rows) for rows in self._rows.split(32)]).mean())

    def is_due(self, seconds: float) -> bool:
        """Return whether a version of this time should be scored."""
        if not self.curve:
            return seconds >= 0
        last_s, loss = self.curve[-1]
        return seconds >= last_s + (FAR_GAP_S if loss > self._target + FAR_LOSS else GAP_S)

    def add(self, seconds: float, weights: Tensor) -> None:
        loss = self.loss(weights)
        self.curve.append((round(seconds, 1), round(loss, 4) if math.isfinite(loss) else math.inf))

    def score(self, folder: Path, started_at: float) -> None:
        """Add the folder's versions to the curve, and delete them."""
        for path in sorted(folder.iterdir(), key=lambda each: int(each.name)):
            seconds = int(path.name) / 1e9 - started_at
            if self.is_due(seconds):
                self.add(seconds, torch.from_numpy(np.fromfile(path, dtype=np.float32)))
            path.unlink()
