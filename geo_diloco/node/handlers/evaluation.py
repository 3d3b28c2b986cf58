"""Measures the held-out loss of Theta without delaying merges or the end of the run.

One measurement runs at a time, at low priority. When the stop rule holds, the core waits for a last loss; if that takes
long it is told that there is none, so the chain ends and learners stop. The final loss is then measured afterwards,
logged, and stored in the run folder.

A syncer that is too slow for the model tells the core, which then asks learners (`protocol/syncer/delegation.py`). It
does not run a large model at all while a learner offers an accelerator, nor before it knows whether one will.

The model is shared with audits (`audits.py`), the snapshot archive (`archiving.py`) and answers (`answers.py`).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial

from geo_diloco.common.machine_settings import NO_HOST
from geo_diloco.common.retry import at_most
from geo_diloco.data.chat.batch import Batch
from geo_diloco.devices.accelerators import accelerator_type
from geo_diloco.errors import DataError
from geo_diloco.learner.evaluation.cost import SLOW_S, is_large, is_slow_on_cpu
from geo_diloco.manifest import Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.corpus_index import source_names
from geo_diloco.node.folder.evaluators import newest_evaluators, record_evaluators
from geo_diloco.node.folder.finished import LATE_FILE, late_losses, save_late_losses
from geo_diloco.node.handlers.answers import AnswerKeeper
from geo_diloco.node.handlers.archiving import ArchiveHandler
from geo_diloco.node.handlers.audits import AuditHandler
from geo_diloco.node.handlers.evaluation_model import EvaluationModel, ForwardInterrupted, Weights
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.effects import Audit, Evaluate, HoldWeights, KeepLearnerLoss
from geo_diloco.protocol.events import Evaluated, EvaluationTimed
from geo_diloco.protocol.messages import EvaluationRequest, LearnerLoss, completed_rollback
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.wire.status import SourceLoss
from geo_diloco.system import command_line

END_WAIT_S = 10.0
"""How long the end of the run waits for the measurement of a model that is not mapped, so that the chain records it."""
RETURN_S = 120.0
"""How long the final measurement waits for learners that are paused, or load the model again after Ctrl-C."""
AFTER_END_S = 600.0
"""The limit on measuring after the run's end. A syncer that is started on a finished run has none."""
BRIEF_S = 10.0
REST_FACTOR = 3
"""After a measurement that took longer than `BRIEF_S`, periodic ones are skipped for this many times its duration."""


@dataclass
class EvaluationResults:
    """What this process last measured besides the loss, for its status."""

    answers: AnswerKeeper
    by_source: list[SourceLoss] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)


def _lacks_first_loss(ledger: Ledger) -> bool:
    """Return whether the chain's losses begin only after a merge."""
    return bool(ledger.heldout) and all(row.commits for row in loss_curve(ledger.heldout[:1], ledger.totals))


class EvaluationHandler:
    """Handles `Evaluate`, and passes the other effects that need the model on. Runs on the event loop."""

    def __init__(
        self, ctx: NodeContext, heldout: Callable[[int], Sequence[Batch]], results: EvaluationResults | None = None
    ) -> None:
        """`heldout` reads the given number of held-out sequences. It blocks, and may raise DataError."""
        self._ctx = ctx
        self._model = EvaluationModel(ctx, heldout)
        self.pause = self._model.pause
        self._audits = AuditHandler(ctx, self._model)
        self._archive = ArchiveHandler(ctx, self._model)
        self.archiver = self._archive.archiver
        self.thetas = self._model.thetas
        self._idle = asyncio.Event()
        self._idle.set()
        self._periodic: Seq | None = None
        """The entry being measured, unless this is the first or the final measurement, which are never interrupted."""
        self._order: Evaluate | None = None
        """The `Evaluate` effect whose result the core is waiting for."""
        self._has_timed_out = False
        """Whether the core was given an empty result, so that the run could end before a slow measurement."""
        self._results: list[tuple[Seq, float]] = []
        """This process's first and newest loss."""
        self.has_diverged = False
        """Whether the last loss was NaN or infinite, and no rollback has replaced those weights."""
        self._rollback = 0
        """The entry at which the last complete rollback began."""
        self._status_results = results or EvaluationResults(AnswerKeeper(ctx, []))
        self._answers = self._status_results.answers
        self._is_slow: bool | None = None
        """Whether a measurement takes longer than `SLOW_S`, or None until that is known."""
        self._is_too_large = False
        """Whether that was foreseen from the model's size. Otherwise the machine may only have been busy."""
        self._has_seen_training = False
        self._may_get_accelerator = False
        self._rests_until = 0.0
        self._has_yielded = False
        self._watchdog: asyncio.TimerHandle | None = None

    async def prepare(self) -> None:
        """Build the model, before merging needs the memory. Raises ModelError or ConfigError."""
        ctx = self._ctx
        if ctx.manifest.script is not None:  # only the learners can measure a script run
            return
        await self._model.run(self._model.build)
        if ctx.manifest.model.factory is not None and self._model.can_run and not self._model.can_measure:
            ctx.log.note("evaluation", "this run has no held-out loss, since its model has no method heldout_metrics()")
        is_predictable = ctx.manifest.model.factory is None and ctx.manifest.data.own is None
        if is_predictable and self._model.device.type == "cpu":
            trained = sum(ctx.layout.num_elements)
            is_slow = await self._model.run(is_slow_on_cpu, ctx.manifest, trained)
            self._is_too_large = is_slow or not self._model.can_run
            self._is_slow = self._is_too_large or None
            self._model.is_large = self._is_too_large or await self._model.run(is_large, ctx.manifest, trained)
        if self._model.is_large and not ctx.manifest.sync.lockstep:
            is_reachable = ctx.config.host != NO_HOST or bool(ctx.config.relay)
            self._may_get_accelerator = is_reachable or await self._model.run(accelerator_type) is not None

    def interpreters(self, driver: Driver) -> Mapping[type, Interpreter]:
        def evaluate(order: Evaluate) -> None:
            self._model.follow_amendments(driver)
            is_first = not (self._results or driver.core.ledger.heldout)
            self._has_seen_training = True
            if self._is_slow or self._model.is_large:  # each term must be told
                driver.feed(EvaluationTimed(bool(self._is_slow), self._model.is_large))
            is_resting = time.monotonic() < self._rests_until
            if not (is_first or driver.core.is_ending) and (is_resting or self._yields_to_audit()):
                driver.feed(Evaluated(order.seq, None))
                return
            self._order = order
            if self._idle.is_set():  # else the core has timed out, and the running measurement answers
                self._idle.clear()
                self._model.interrupt.clear()
                self._periodic = None if is_first or driver.core.is_ending else order.seq
                driver.start(
                    self._answer(driver, order.seq, self._ctx.worker.begin(self._model.thetas)), name="evaluate"
                )
            driver.start(self._unblock_end(driver, order), name="evaluation deadline")

        return {
            Evaluate: evaluate,
            Audit: lambda order: self._audits.start(driver, order, is_measuring=not self._idle.is_set()),
            HoldWeights: lambda effect: self._await_learners(driver, effect.request),
            KeepLearnerLoss: lambda effect: self._keep_learner_loss(effect.result, driver.core.ledger),
        }

    def _set_slow(self, driver: Driver, is_slow: bool) -> None:
        was_slow = bool(self._is_slow)
        self._is_slow = is_slow
        if is_slow != was_slow:
            driver.feed(EvaluationTimed(is_slow, self._model.is_large))

    def _await_learners(self, driver: Driver, request: EvaluationRequest) -> None:
        """Read the held-out rows while the learners measure, so that their scores can be checked at once."""
        self._archive.hold_weights(driver, request)
        self._answers.expect_samples(request)
        driver.start(self._model.run(self._answers.describe_rows, self._model), name="held-out rows")

    def _keep_learner_loss(self, result: LearnerLoss, ledger: Ledger) -> None:
        record_evaluators(self._ctx.run_dir, result, self._ctx.log)
        if not self._idle.is_set():
            self._model.interrupt.set()
        if result.seq >= self._rollback:
            self.has_diverged = result.loss is None
        standings = filter(None, map(ledger.standings.get, result.peers))
        with_record = [each.peer for each in standings if each.has_record and each.state == "accepted"]
        self._report_sources(self._answers.conclude(result, with_record))
        self._archive.release_weights(result.loss)

    async def follow_accelerators(self, driver: Driver) -> None:
        """Keep off a large model while learners have accelerators. That lasts if they leave a finished run."""
        core = driver.core
        model = self._model
        while True:
            await driver.wait_until(lambda: core.uses_accelerators)
            model.is_left_to_learners = True
            self._ctx.log.note("evaluation", "learners with GPUs measure the held-out loss and audit the work")
            await model.run(self._answers.describe_rows, model)
            await driver.wait_until(lambda: not core.uses_accelerators and core.ledger.finished is None)
            model.is_left_to_learners = False

    async def follow_rollbacks(self, driver: Driver) -> None:
        """After each rollback, stop judging the run by the weights that it discarded."""
        while True:
            await driver.wait_until(lambda: completed_rollback(driver.core.ledger.heads) > self._rollback)
            self._rollback = completed_rollback(driver.core.ledger.heads)
            self.has_diverged = False
            self.archiver.rolled_back(self._rollback, driver.core.ledger.num_commits)

    def reopen(self) -> None:
        """Forget the end of a run that has been extended."""
        self._has_timed_out = False
        with suppress(OSError):
            (self._ctx.run_dir.root / LATE_FILE).unlink()

    def _yields_to_audit(self) -> bool:
        """Whether to skip a periodic measurement because an audit is using the memory-mapped model.

        A measurement often falls due at a merge, and so does an audit, so it never yields twice in a row.
        """
        is_auditing = self._idle.is_set() and not self._audits.done.is_set()
        self._has_yielded = is_auditing and not (self._can_wait_for_audit or self._has_yielded)
        return self._has_yielded

    @property
    def _can_wait_for_audit(self) -> bool:
        """Waiting keeps an old Theta in memory, which only a small model or an adapter allows."""
        return not self._model.is_mapped or self._ctx.manifest.model.lora is not None

    async def _wait_for_devices(self, driver: Driver) -> None:
        """Return once it is known who should run the model. At the end, wait only if learners have measured."""
        core = driver.core
        if not self._may_get_accelerator:
            return
        await driver.wait_until(lambda: core.is_ending or not core.awaits_devices)

        def is_settled() -> bool:
            return core.has_evaluators or not (core.awaits_devices or core.uses_accelerators)

        if core.is_ending and newest_evaluators(self._ctx.run_dir, core.ledger.heldout):
            async with at_most(RETURN_S):
                await driver.wait_until(is_settled)

    async def _answer(self, driver: Driver, seq: Seq, thetas: asyncio.Future[Weights]) -> None:
        core = driver.core
        await self._wait_for_devices(driver)
        began = time.monotonic()
        self._watchdog = watchdog = asyncio.get_running_loop().call_later(SLOW_S, self._set_slow, driver, True)
        try:
            loss = None if core.uses_accelerators else await self._measure(seq, await thetas, urgent=core.is_ending)
        finally:
            watchdog.cancel()
        took_s = time.monotonic() - began
        if loss is not None and took_s > BRIEF_S:
            self._rests_until = time.monotonic() + REST_FACTOR * took_s
        self._audits.decline_queued()
        self._order = None
        self._model.interrupt.clear()
        self._idle.set()
        # Once the end is drafted, no record may follow it.
        driver.feed(Evaluated(seq, None if self._has_timed_out and driver.core.is_ending else loss))
        if loss is not None and (took_s <= SLOW_S or self._is_slow is None):
            self._set_slow(driver, False)

    async def _unblock_end(self, driver: Driver, order: Evaluate) -> None:
        await driver.wait_until(lambda: self._order is not order or driver.core.is_ending)
        if self._order is order and self._periodic and self._is_outdated(driver.core.ledger, self._periodic):
            self._model.interrupt.set()
        if self._order is order:
            await self._wait_for_devices(driver)
        # Learners leave at the end, so find out first whether they are needed. That takes at most `SLOW_S`.
        await driver.wait_until(
            lambda: self._order is not order or self._is_slow is not None or not driver.core.has_evaluators
        )
        async with at_most(0 if self._model.is_mapped or self._has_timed_out else END_WAIT_S):
            await driver.wait_until(lambda: self._order is not order)
        if self._order is order:
            self._order, self._has_timed_out = None, True
            driver.feed(Evaluated(order.seq, None))

    def _is_outdated(self, ledger: Ledger, seq: Seq) -> bool:
        """Whether a commit follows entry `seq`."""
        newest = (self._ctx.chain.entry(head.base) for head in ledger.heads)
        return any(entry is not None and entry.header.seq > seq for entry in newest)

    async def finish(self, driver: Driver, late: list[tuple[Seq, float]]) -> None:
        """Once the run has finished, add the first and final held-out losses to `late` if the chain lacks them."""
        ctx, ledger = self._ctx, driver.core.ledger
        if ctx.manifest.script is not None:
            await self._archive.finish_by_metric(driver, late)
            return
        if ledger.opened is None or ledger.opened.syncer != ctx.identity.peer_id:
            return
        self._model.deadline = time.monotonic() + AFTER_END_S if self._has_seen_training else math.inf
        try:
            await self._measure_at_end(driver, late)
            await self._answer_at_end(driver)
        finally:
            self._model.deadline = math.inf

    async def _measure_at_end(self, driver: Driver, late: list[tuple[Seq, float]]) -> None:
        ctx = self._ctx
        ledger = driver.core.ledger

        def has_final() -> bool:
            known = late or ledger.heldout
            return bool(known) and not self._is_outdated(ledger, known[-1][0])

        if not self._audits.done.is_set():  # its result is of no use now, and the report would queue behind it
            self._model.interrupt_audit.set()
            await self._audits.done.wait()
        await self._archive.settle()
        late += late_losses(ctx.run_dir)
        if not has_final() and self._model.can_measure and not self._model.is_left_to_learners:
            ctx.log.note("evaluation", "training is over; measuring the final held-out loss")
            await self._idle.wait()
            self._save_late_losses(ledger, late)
            if not has_final():
                self._model.interrupt.clear()
                await driver.wait_until(lambda: driver.core.state_ledger() is not None)
                await self._measure(ledger.seq, await self._ctx.worker.call(self._model.thetas), urgent=True)
                self._save_late_losses(ledger, late)
        if has_final():
            losses = [loss for _, loss in (*ledger.heldout, *late)]
            ctx.log.note("evaluation", f"final held-out loss {losses[-1]:.4f} (first {losses[0]:.4f})", is_final=True)
        elif self._model.can_measure:
            text = f"final held-out loss unknown: {self._why_unmeasured()}"
            ctx.log.note("evaluation", text, level="warning", is_final=True)

    def _why_unmeasured(self) -> str:
        remedy = f"`{command_line(['geo-diloco', 'start', str(self._ctx.run_dir.root)])}` measures it on this CPU"
        if self._model.is_left_to_learners and not self.has_diverged:
            return f"no learner could measure it; {remedy}"
        if time.monotonic() > self._model.deadline:
            return f"it takes over {AFTER_END_S / 60:.0f} minutes; {remedy} without a limit"
        return "it failed or was not finite"

    async def _answer_at_end(self, driver: Driver) -> None:
        """Answer the manifest's prompts, and complete the report. A slow peer has the learners' answers, if any."""
        model = self._model
        commit = driver.core.ledger.num_commits
        needs_sample = not self._is_too_large and self._answers.can_add_sample(commit)
        needs_scores = not self._is_too_large and self._answers.lacks_accuracies(commit)
        lacks_answers = needs_sample or needs_scores or self._answers.lacks_prompt_answers(commit)
        if lacks_answers and not model.is_left_to_learners:
            await self._idle.wait()
            await driver.wait_until(lambda: driver.core.state_ledger() is not None)
            commit, thetas = await self._ctx.worker.call(model.thetas)
            model.interrupt.clear()
            with suppress(ForwardInterrupted, OSError):
                async with model.lock:
                    await model.run(model.load, thetas)
                    if needs_scores and self._answers.lacks_accuracies(commit):
                        await model.run(self._answers.measure_final_scores, model, commit)
                    await model.run(self._answers.answer_prompts, model, commit)
                    if needs_sample and self._answers.keeps_base and _lacks_first_loss(driver.core.ledger):
                        await model.run(self._answers.measure_base, model)
                    if needs_sample:
                        await model.run(self._answers.sample, model, commit)
        await model.run(self._answers.complete, model)

    def _save_late_losses(self, ledger: Ledger, late: list[tuple[Seq, float]]) -> None:
        newest = max((seq for seq, _ in (*ledger.heldout, *late)), default=-1)
        late += [result for result in self._results if result[0] > newest]
        save_late_losses(self._ctx.run_dir, late, self._ctx.log)

    async def archive_periodically(self, driver: Driver) -> None:
        """Archive snapshots on a peer that gets no `Evaluate` effects. A standby measures its own weights."""
        await self._archive.run(driver, lambda weights: self._measure(None, weights, urgent=False))

    async def _measure(self, seq: Seq | None, weights: Weights, *, urgent: bool) -> float | None:
        """Return the held-out loss, or None if there is none. `seq` is None if only the archive needs the result."""
        model = self._model
        commit, thetas = weights
        try:
            async with model.lock:
                if not self._audits.done.is_set() and (urgent or not self._can_wait_for_audit):
                    model.interrupt_audit.set()
                await self._audits.done.wait()
                await model.run(model.load, thetas)
                loss = await model.run(self._measure_and_archive, commit, urgent, urgent=urgent)
                if seq is not None:  # if the questions take too long, the watchdog has learners asked
                    before_pass = None if urgent else self._audits.run_queued
                    await model.run(self._answers.measure_scores, model, commit, loss, before_pass, urgent=urgent)
                if seq is not None and self._watchdog is not None:
                    self._watchdog.cancel()  # learners could not answer the prompts
                if seq is not None and not self._answers.has_rows:  # it may have to leave right after the end
                    await model.run(self._answers.describe_rows, model, urgent=urgent)
                if seq is not None and not urgent:
                    await model.run(self._answers.answer_prompts, model, commit, urgent=False)
                if commit == 0 and not (self._is_slow or self._answers.keeps_base):
                    await model.run(self._answers.sample, model, commit, urgent=urgent)
        except ForwardInterrupted:
            return None
        except Exception as exc:  # an error in the model's code must not end the run
            what = str(exc) if isinstance(exc, DataError) else f"{type(exc).__name__}: {exc}"
            if self._ctx.manifest.model.factory is not None:
                what += "; a model that does not read text needs a method heldout_loss() or heldout_metrics()"
            self._ctx.log.note("evaluation", f"held-out loss can't be measured: {what}", level="warning", cause=exc)
            return None
        if seq is None or seq >= self._rollback:
            self.has_diverged = loss is None and self._model.can_measure and not self._model.interrupt.is_set()
        if loss is not None and seq is not None:
            self._results[1:] = [(seq, loss)]
            self._report_metrics()
            self._report_sources(model.evaluator.by_source)
        return loss

    def _report_metrics(self) -> None:
        self._status_results.metrics = self._model.evaluator.metrics
        if named := [f"{name} {value:.4g}" for name, value in self._status_results.metrics.items()]:
            self._ctx.log.note("evaluation", f"held-out {', '.join(named)}")

    @cached_property
    def _source_names(self) -> list[str]:
        return source_names(self._ctx.manifest, self._ctx.run_dir.assets)

    def _report_sources(self, losses: Sequence[float | None]) -> None:
        spec = self._ctx.manifest.data
        names = self._source_names if spec.mix else []
        self._status_results.by_source = [
            SourceLoss(name=name, weight=weight, loss=loss)
            for name, weight, loss in zip(names, spec.weights(), losses, strict=False)
        ]
        if measured := [
            f"{each.name} {each.loss:.4f}" for each in self._status_results.by_source if each.loss is not None
        ]:
            self._ctx.log.note("evaluation", f"held-out loss by source: {', '.join(measured)}")

    def _measure_and_archive(self, commit: int, is_final: bool) -> float | None:
        """Measure the model and offer it to the archive; without held-out data, as an unmeasured snapshot."""
        sequences = self._model.amended_sequences
        try:
            measure = self._model.evaluator.measure
            loss = self._model.loss(measure if is_final else partial(measure, before_pass=self._audits.run_queued))
        except DataError:
            self.archiver.offer(commit, None, self._model.fragments())
            raise
        if loss is not None:
            self._answers.score(self._model, commit)
            self.archiver.offer(commit, loss, self._model.fragments(), is_final=is_final, sequences=sequences)
        return loss

    def close(self) -> None:
        self._model.close()
