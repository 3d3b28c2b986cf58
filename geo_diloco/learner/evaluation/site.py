"""Measure the run's model on a learner's own held-out data."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Protocol

import torch

from geo_diloco.data.chat.batch import Batch, split_batch
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.heldout import Evaluator, heldout_loss
from geo_diloco.learner.evaluation.measuring import PassSettings, measure_loss
from geo_diloco.learner.evaluation.samples import ReportSampler
from geo_diloco.learner.step import Learner
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.rests import Rest
from geo_diloco.protocol.syncer.delegation import PERIOD_FACTOR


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
        self, peer: EvaluatingPeer, learner: Learner, precision: Callable[[], AbstractContextManager[object]]
    ) -> None:
        self._peer = peer
        self._learner = learner
        self._passes = PassSettings(precision)
        self._evaluator = Evaluator(peer.manifest, batches=self._read)
        self._ended_at: float | None = None
        self._last_s = 0.0
        self._rest = Rest()

    def measure_if_due(self, every_seconds: float) -> None:
        """Measure if the interval has passed. The first call always measures; with an interval of 0, only that one."""
        now = time.monotonic()
        period_s = max(every_seconds, PERIOD_FACTOR * self._last_s) if every_seconds else math.inf
        is_due = self._ended_at is None or now - self._ended_at >= period_s
        if is_due and self._rest.is_over(round(1000 * now), self._learner.progress):
            self.measure()

    def measure(self) -> None:
        learner = self._learner
        began = self._ended_at = time.monotonic()
        batches = self._evaluator.batches()
        if not batches:
            return
        measure = partial(heldout_loss, learner.model, batches)
        with learner._stalling(), learner._measuring():
            loss = measure_loss(measure, self._evaluator, self._peer.device, self._passes)
        learner.report_heldout(math.nan if loss is None else loss)
        self._ended_at = time.monotonic()
        self._last_s = self._ended_at - began
        self._rest = Rest.after([round(1000 * self._last_s)], round(1000 * self._ended_at), learner.progress)

    def _read(self) -> list[Batch]:
        try:
            return [row for batch in self._peer.heldout_batches() for row in split_batch(batch, 1)]
        except DataError as error:
            self._learner.warn("evaluation", f"this site's held-out loss can't be measured: {error}")
            return []


def site_evaluation(
    peer: EvaluatingPeer, learner: Learner, precision: Callable[[], AbstractContextManager[object]]
) -> SiteEvaluation | None:
    """Return the evaluation of a site with its own data."""
    can_measure = peer.world_size == 1 and peer.manifest.data.own == "files"
    return SiteEvaluation(peer, learner, precision) if can_measure else None
