"""Measure the run's model on a learner's own held-out data."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import torch

from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.training.chat.batch import Batch, split_batch
from geo_diloco.training.evaluation.heldout import Evaluator, heldout_loss
from geo_diloco.training.evaluation.samples import ReportSampler
from geo_diloco.training.learner.step import Learner

TIME_SHARE = 0.1
"""Measuring takes at most this share of a learner's time."""


class EvaluationSettings(Protocol):
    """The fields of `PeerConfig` that evaluation reads."""

    @property
    def quantize_base(self) -> bool: ...


class EvaluatingPeer(Protocol):
    """What evaluation needs of a peer."""

    @property
    def manifest(self) -> RunManifest: ...

    @property
    def config(self) -> EvaluationSettings: ...

    @property
    def device(self) -> torch.device: ...

    @property
    def world_size(self) -> int: ...

    def heldout_batches(self) -> Sequence[Batch]: ...

    def _heldout(self, count: int) -> Sequence[Batch]:
        """Return up to `count` held-out sequences."""

    def _report_sampler(self, evaluator: Evaluator) -> ReportSampler: ...

    def _send_samples(self, fields: dict[str, Any]) -> None:
        """Give the syncer a part of the run's report."""


class SiteEvaluation:
    """Measures between two steps of the built-in loop."""

    def __init__(
        self,
        learner: Learner,
        read: Callable[[], Sequence[Batch]],
        precision: Callable[[], AbstractContextManager[object]],
    ) -> None:
        self._learner = learner
        self._read = read
        self._precision = precision
        self._batches: list[Batch] | None = None
        self._last_s = self._ended_at = 0.0

    def measure_if_due(self, every_seconds: float) -> None:
        """Measure if the interval has passed. The first call always measures; with an interval of 0, only that one."""
        waited_s = time.monotonic() - self._ended_at
        is_due = every_seconds > 0 and waited_s >= every_seconds
        is_affordable = waited_s >= self._last_s / TIME_SHARE
        if self._batches is None or (is_due and is_affordable):
            self.measure()

    def measure(self) -> None:
        if self._batches is None:
            try:
                self._batches = [row for batch in self._read() for row in split_batch(batch, 1)]
            except DataError as error:
                self._batches = []
                self._learner.warn("evaluation", f"this site's held-out loss can't be measured: {error}")
        if self._batches:
            began = time.monotonic()
            with self._learner.run_weights(), self._precision():
                loss = heldout_loss(self._learner.model, self._batches)
            self._learner.report_heldout(loss)
            self._ended_at = time.monotonic()
            self._last_s = self._ended_at - began


def site_evaluation(
    peer: EvaluatingPeer, learner: Learner, precision: Callable[[], AbstractContextManager[object]]
) -> SiteEvaluation | None:
    """Return the evaluation of a site with its own data."""
    can_measure = peer.world_size == 1 and peer.manifest.data.own == "files"
    return SiteEvaluation(learner, peer.heldout_batches, precision) if can_measure else None
