"""Measure the run's model on a learner: on its own held-out data, or on the run's for a syncer that is too slow."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, Protocol

import torch

from geo_diloco.errors import DataError
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.events import EvaluationOffered, RequestEvaluated
from geo_diloco.protocol.messages import EvaluationOffer, EvaluationRequest
from geo_diloco.training.chat.batch import Batch, split_batch
from geo_diloco.training.evaluation.cost import is_slow_on_cpu
from geo_diloco.training.evaluation.heldout import Evaluator, heldout_loss
from geo_diloco.training.evaluation.samples import ReportSampler, has_report
from geo_diloco.training.learner.step import Learner
from geo_diloco.training.lifecycle.interrupts import StepInterrupted
from geo_diloco.training.lifecycle.memory import empty_caches, is_out_of_memory
from geo_diloco.training.models.hub import one_line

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


class RequestedEvaluation:
    """Answers the syncer's requests inside `Learner.step`."""

    def __init__(
        self, peer: EvaluatingPeer, learner: Learner, precision: Callable[[], AbstractContextManager[object]]
    ) -> None:
        self._peer = peer
        self._learner = learner
        self._precision = precision
        self._sequences = peer.manifest.evaluation.sequences
        self._evaluator = Evaluator(peer.manifest, batches=lambda: peer._heldout(self._sequences))
        self._port = learner._answer_requests_with(self._answer)

    @cached_property
    def _sampler(self) -> ReportSampler:
        return self._peer._report_sampler(self._evaluator)

    def offer(self) -> None:
        offer: EvaluationOffer = "quantized" if self._peer.config.quantize_base else "exact"
        self._port.send(EvaluationOffered(offer))

    def _answer(self, request: EvaluationRequest) -> None:
        def yield_to_closing() -> None:
            if self._port.token_limit == 0 and not request.is_final:
                raise StepInterrupted

        if request.sequences != self._sequences:
            self._sequences = request.sequences
            self._evaluator.read_again()
        self.offer()  # the base may have gone to 4 bits since the last offer
        try:
            with self._learner.run_weights(), self._precision():
                self._report(request, self._measure(yield_to_closing))
            return
        except StepInterrupted:
            return
        except (DataError, RuntimeError, MemoryError, OverflowError) as error:
            self._learner.warn("evaluation", f"this learner stops measuring the held-out loss: {one_line(error)}")
            self._port.send(EvaluationOffered("none"))
        empty_caches([self._peer.device])

    def _measure(self, before_pass: Callable[[], None]) -> float | None:
        """Measure in passes that fit the device."""
        while True:
            try:
                return self._evaluator.measure(self._learner.model, before_pass=before_pass)
            except (RuntimeError, MemoryError) as error:
                if not (is_out_of_memory(error) and self._evaluator.halve_passes()):
                    raise
            empty_caches([self._peer.device])

    def _report(self, request: EvaluationRequest, loss: float | None) -> None:
        """The final loss ends the run, so it comes last. The time to the first one sets the pause before the second."""
        kind = self._peer.device.type
        is_float16 = torch.is_autocast_enabled(kind) and torch.get_autocast_dtype(kind) == torch.float16
        if loss is None and is_float16:  # the syncer would take this for divergence
            raise OverflowError("it is not finite in float16")

        def answers() -> dict[str, Any]:
            return self._sampler.answers(self._learner.model, request.commits)

        if loss is not None:
            self._send_sample(lambda: self._sampler.score(request.commits))
        if request.is_final:
            self._send_sample(answers)
        self._port.note("evaluation", f"measured the held-out loss at commit {request.commits} for the syncer")
        self._port.send(RequestEvaluated(request.seq, loss))
        if not (request.is_final or request.commits):
            self._send_sample(answers)

    def _send_sample(self, gather: Callable[[], dict[str, Any] | None]) -> None:
        try:
            if has_report(self._peer.manifest) and (fields := gather()):
                self._peer._send_samples(fields)
        except StepInterrupted:
            raise
        except Exception as error:  # the model's code may raise anything, and the loss is still wanted
            self._learner.warn("evaluation", f"the report's prompts can't be answered: {one_line(error)}")


def site_evaluation(
    peer: EvaluatingPeer, learner: Learner, precision: Callable[[], AbstractContextManager[object]]
) -> SiteEvaluation | None:
    """Return the evaluation of a site with its own data. In a run with a corpus, offer to measure for the syncer."""
    manifest = peer.manifest
    if peer.world_size > 1:
        return None
    if manifest.data.own == "files":
        return SiteEvaluation(learner, peer.heldout_batches, precision)
    has_corpus = manifest.data.own is None and manifest.model.factory is None
    if has_corpus and not manifest.sync.lockstep:
        trained = sum(learner.replica.layout.num_elements)
        if peer.device.type != "cpu" or not is_slow_on_cpu(manifest, trained):
            RequestedEvaluation(peer, learner, precision).offer()
    return None
