"""Measure, answer and audit on a learner, for a syncer that leaves the model to its learners."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any

from geo_diloco.common.observability import one_line
from geo_diloco.errors import GeoDilocoError, RankError
from geo_diloco.learner.evaluation.cost import SLOW_S, is_slow_on_cpu
from geo_diloco.learner.evaluation.heldout import Evaluator
from geo_diloco.learner.evaluation.measuring import PassSettings, measure_loss
from geo_diloco.learner.evaluation.samples import ReportSampler, has_report
from geo_diloco.learner.evaluation.site import EvaluatingPeer
from geo_diloco.learner.port import AuditJob
from geo_diloco.learner.step import Learner
from geo_diloco.models.interrupts import StepInterrupted
from geo_diloco.protocol.events import Audited, EvaluationOffered, RequestEvaluated
from geo_diloco.protocol.messages import EvaluationOffer, EvaluationRequest
from geo_diloco.protocol.syncer.delegation import PERIOD_FACTOR

RETRY_S_MIN = 5.0
"""The shortest time for which a learner withdraws its offer after a failure."""
ANSWERS_S = 3 * SLOW_S
"""Generation ends this long after a measurement began, so that the loss arrives before its request expires."""


def offer_evaluation(peer: EvaluatingPeer, learner: Learner, passes: PassSettings) -> None:
    """Offer to measure for the syncer, if the run has a corpus and this machine is fast enough."""
    manifest = peer.manifest
    has_corpus = manifest.data.own is None and manifest.model.factory is None
    if not has_corpus or manifest.sync.lockstep:
        return
    trained = sum(learner.replica.layout.num_elements)
    if peer.device.type != "cpu" or not is_slow_on_cpu(manifest, trained):
        RequestedEvaluation(peer, learner, passes).offer()


class RequestedEvaluation:
    """Answers the syncer's requests inside `Learner.step`."""

    def __init__(self, peer: EvaluatingPeer, learner: Learner, passes: PassSettings) -> None:
        self._peer = peer
        self._learner = learner
        self._passes = passes
        self._sequences = peer.manifest.evaluation.sequences
        self._evaluator = Evaluator(peer.manifest, batches=lambda: peer._heldout(self._sequences))
        self._last_request: EvaluationRequest | None = None
        self._offers_again_at: float | None = None
        self._first_answers: dict[str, Any] | None = None
        self._port = learner._answer_requests_with(self._answer_pending)

    @cached_property
    def _sampler(self) -> ReportSampler:
        return self._peer._report_sampler(self._evaluator)

    @property
    def _is_closing(self) -> bool:
        return self._port.token_limit == 0

    def offer(self) -> None:
        self._offers_again_at = None
        self._send_offer("quantized" if self._peer.config.quantize_base else "exact")

    def _send_offer(self, offer: EvaluationOffer) -> None:
        self._port.send(EvaluationOffered(offer, is_accelerated=self._peer.device.type != "cpu"))

    def _answer_pending(self) -> None:
        port = self._port
        if self._offers_again_at is not None and (self._is_closing or time.monotonic() >= self._offers_again_at):
            self.offer()
        request = port.evaluation_request
        if request is not None and request is not self._last_request:
            self._last_request = request
            self._answer(request)
        elif (job := port.audit) is not None:
            port.audit = None
            self._audit(job)

    def _yield_to_closing(self) -> None:
        if self._is_closing:
            raise StepInterrupted

    @contextmanager
    def _surviving(self, what: str, on_failure: Callable[[], None] = lambda: None) -> Iterator[None]:
        """Training goes on after a failure in the block."""
        try:
            with suppress(StepInterrupted):
                yield
        except RankError:
            raise
        except (GeoDilocoError, RuntimeError, MemoryError) as error:
            self._learner.warn("evaluation", f"this learner could not {what} this time: {one_line(error)}")
            on_failure()

    def _begin(self) -> float:
        """Return the time from which a pause counts. The rows are downloaded only once, so that must earn no rest."""
        self._evaluator.batches()
        return time.monotonic()

    # ---- audits

    def _audit(self, job: AuditJob) -> None:
        def measure() -> float | None:
            self._yield_to_closing()
            sample = partial(self._evaluator.sample, self._learner.model)
            passes = PassSettings(self._passes.precision)  # a harmful delta must not make this learner leave float16
            return measure_loss(sample, self._evaluator, self._peer.device, passes)

        losses: tuple[float | None, ...] = ()
        paused_ms = 0
        with self._surviving("audit the learners' work"):
            self._yield_to_closing()
            began = self._begin()
            with self._learner._measuring() as load:
                load(job.fragment, job.theta)
                losses = job.losses(partial(load, job.fragment), measure)
            paused_ms = _ms_since(began)
            self._port.note("audit", "audited the learners' work for the syncer")
        self._port.send(Audited(job.fragment, losses, paused_ms))

    # ---- measurements

    def _answer(self, request: EvaluationRequest) -> None:
        def withdraw() -> None:
            now = time.monotonic()
            self._offers_again_at = now + max(RETRY_S_MIN, PERIOD_FACTOR * (now - began))
            self._send_offer("none")

        began = time.monotonic()
        if request.sequences != self._sequences:
            self._sequences = request.sequences
            self._evaluator.read_again()
        self.offer()  # the base may have gone to 4 bits since the last offer
        with self._surviving("measure the held-out loss", withdraw):
            self._report(request, deadline=began + ANSWERS_S)

    def _measure(self, request: EvaluationRequest) -> float | None:
        before_pass = (lambda: None) if request.is_final else self._yield_to_closing
        measure = partial(self._evaluator.measure, self._learner.model, before_pass=before_pass)
        return measure_loss(measure, self._evaluator, self._peer.device, self._passes)

    def _report(self, request: EvaluationRequest, deadline: float) -> None:
        """The loss closes the request, so it comes last. Only the first answers follow it, since they take long."""
        began = self._begin()
        is_first = not (request.is_final or request.commits)
        with self._learner._measuring():
            loss = self._measure(request)
            self._send_details(request, deadline, has_loss=loss is not None)
            if loss is not None:
                self._send_sample(partial(self._scores, request, loss, deadline), "the model can't be scored")
            if is_first:
                self._send_loss(request, loss, began)
                self._first_answers = self._send_answers(request, deadline)
        if not is_first:
            self._send_loss(request, loss, began)

    def _send_details(self, request: EvaluationRequest, deadline: float, *, has_loss: bool) -> None:
        if has_loss:
            self._send_sample(lambda: self._sampler.score(request.commits))
        if request.is_final:
            self._send_sample(lambda: self._first_answers)  # the run may have another syncer by now
            self._send_answers(request, deadline)
        if has_loss:
            self._send_sample(lambda: self._sampler.details(self._learner.model, request.commits, deadline))

    def _scores(self, request: EvaluationRequest, loss: float, deadline: float) -> dict[str, Any] | None:
        """Return the fields of `MeasuredScores`, if the run has any."""

        def before_pass() -> None:
            if not request.is_final:
                self._yield_to_closing()
            if time.monotonic() > deadline:
                raise TimeoutError(f"this machine needs more than {ANSWERS_S:.0f} s for the run's questions")

        scorer = self._sampler.scorer
        values = scorer.bits_per_byte(loss) | scorer.accuracies(self._learner.model, before_pass)
        return {"scored_commit": request.commits, "values": values} if values else None

    def _send_answers(self, request: EvaluationRequest, deadline: float) -> dict[str, Any] | None:
        if not has_report(self._peer.manifest):
            return None
        return self._send_sample(lambda: self._sampler.answers(self._learner.model, request.commits, deadline))

    def _send_loss(self, request: EvaluationRequest, loss: float | None, began: float) -> None:
        self._port.note("evaluation", f"measured the held-out loss at commit {request.commits} for the syncer")
        self._port.send(RequestEvaluated(request.seq, loss, _ms_since(began)))

    def _send_sample(
        self, gather: Callable[[], dict[str, Any] | None], problem: str = "the report's prompts can't be answered"
    ) -> dict[str, Any] | None:
        try:
            with self._passes.precision():
                fields = gather()
            if fields:
                self._peer._send_samples(fields)
        except (StepInterrupted, RankError):
            raise
        except Exception as error:  # the model's code may raise anything, and the loss is still wanted
            self._learner.warn("evaluation", f"{problem}: {one_line(error)}")
            return None
        return fields


def _ms_since(began: float) -> int:
    return max(1, round(1000 * (time.monotonic() - began)))
