"""Measures the held-out loss of Theta without delaying merges or the end of the run.

One measurement runs at a time, at low priority. When the stop rule holds, the core waits for a last loss; if that takes
long it is told that there is none, so the chain ends and learners stop. The final loss is then measured afterwards,
logged, and stored in the run folder.

A syncer that is too slow for the model tells the core, which then asks learners (`protocol/syncer/delegation.py`).

Audits of contributions share the model, so they are declined during a measurement.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import BinaryIO

import torch
from torch import Tensor, nn

from geo_diloco.errors import BlobError, DataError
from geo_diloco.manifest import FragmentId, Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.evaluators import record_evaluators
from geo_diloco.node.folder.finished import LATE_FILE, late_losses
from geo_diloco.node.handlers.archive import Archiver, HeldWeights
from geo_diloco.node.machine.hardware import pick_device, pick_dtype
from geo_diloco.node.resources.weights import MappedWeights
from geo_diloco.numerics.fragments import gather, scatter_
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.effects import Audit, Evaluate, HoldWeights, KeepLearnerLoss
from geo_diloco.protocol.events import Audited, Evaluated, EvaluationTimed
from geo_diloco.protocol.messages import EvaluationRequest, LearnerLoss, completed_rollback, is_partly_restored
from geo_diloco.protocol.metrics import selected_metric, signed
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.outer_state import audit_losses
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.status import AnswersInfo, SourceLoss
from geo_diloco.system.processes import lower_thread_priority
from geo_diloco.training.chat.batch import Batch
from geo_diloco.training.data.local import source_name
from geo_diloco.training.evaluation.cost import SLOW_S, is_slow_on_cpu
from geo_diloco.training.evaluation.heldout import Evaluator
from geo_diloco.training.evaluation.samples import generate_answers
from geo_diloco.training.lifecycle.heap import release_free_memory
from geo_diloco.training.loop.builtin import mixed_precision
from geo_diloco.training.models.attention import use_fast_attention
from geo_diloco.training.models.buffers import unsynchronised_statistics
from geo_diloco.training.models.builder import base_layout, build_model
from geo_diloco.training.models.frozen import Placement
from geo_diloco.training.models.hub import one_line
from geo_diloco.training.models.kernels import fast_kernels

NICENESS = 10
MAPPED_BYTES_MIN = 64 << 20
"""From this size on, a model on the CPU reads its weights from a file, and the end of the run never waits for it."""
END_WAIT_S = 10.0
"""How long the end of the run waits for any other model's measurement, so that the chain records it."""
ARCHIVE_POLL_S = 60.0
BRIEF_S = 10.0
REST_FACTOR = 3
"""After a measurement that took longer than `BRIEF_S`, periodic ones are skipped for this many times its duration."""
Weights = tuple[int, list[Tensor]]
"""A commit count, and the fragments of Theta at that count."""


ANSWERS_KEPT = 4
"""The number of sets of prompt answers in the status: the first set and the newest ones."""


@dataclass
class EvaluationResults:
    """What this process last measured besides the loss, for its status."""

    by_source: list[SourceLoss] = field(default_factory=list)
    metrics: dict[str, float] = field(default_factory=dict)
    answers: list[AnswersInfo] = field(default_factory=list)


class _Interrupted(Exception):
    """Raised inside a forward pass to abandon it."""


class EvaluationHandler:
    """Handles `Evaluate` and `Audit`. Runs on the event loop."""

    _model: nn.Module

    def __init__(
        self, ctx: NodeContext, heldout: Callable[[int], Sequence[Batch]], results: EvaluationResults | None = None
    ) -> None:
        """`heldout` reads the given number of held-out sequences. It blocks, and may raise DataError."""
        self._ctx = ctx
        self._sequences = ctx.manifest.evaluation.sequences
        self._evaluator = Evaluator(ctx.manifest, batches=lambda: heldout(self._sequences))
        self._mapped: MappedWeights | None = None
        self._foreground = ThreadPoolExecutor(1, thread_name_prefix="evaluator")
        self._background = ThreadPoolExecutor(
            1, thread_name_prefix="evaluator", initializer=lower_thread_priority, initargs=(NICENESS,)
        )
        self._interrupt = threading.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        self._interrupt_audit = threading.Event()
        self._audit_done = asyncio.Event()
        self._audit_done.set()
        self._queued_audit: Callable[[bool], None] | None = None
        """An audit that waits for the running measurement's next forward pass. Calling it with False declines it."""
        self._periodic: Seq | None = None
        """The entry being measured, unless this is the first or the final measurement, which are never interrupted."""
        self._order: Evaluate | None = None
        """The `Evaluate` effect whose result the core is waiting for."""
        self._has_timed_out = False
        """Whether the core was given an empty result, so that the run could end before a slow measurement."""
        self._results: list[tuple[Seq, float]] = []
        """This process's first and newest loss."""
        self._archiver = Archiver(ctx)
        self._model_lock = asyncio.Lock()
        self.has_diverged = False
        """Whether the last loss was NaN or infinite, and no rollback has replaced those weights."""
        self._rollback = 0
        """The entry at which the last complete rollback began."""
        self._status_results = results or EvaluationResults()
        self._device = torch.device("cpu")
        self._dtype = torch.float32
        self._is_slow: bool | None = None
        """Whether a measurement takes longer than `SLOW_S`, or None until that is known."""
        self._rests_until = 0.0
        self._watchdog: asyncio.TimerHandle | None = None
        self._learner_loss: asyncio.Future[float | None] | None = None
        """The result of the open request to learners, if the archive waits for it."""
        self._holding = asyncio.Lock()

    @property
    def _can_measure(self) -> bool:
        return self._ctx.manifest.script is None and self._evaluator.can_measure(self._model)

    async def prepare(self) -> None:
        """Build the model, before merging needs the memory. Raises ModelError or ConfigError."""
        if self._ctx.manifest.script is None:  # only the learners can measure a script run
            await asyncio.get_running_loop().run_in_executor(self._foreground, self._build)

    def _build(self) -> None:
        ctx = self._ctx
        size = 4 * sum(ctx.layout.num_elements)
        frozen = 4 * sum(base_layout(ctx.manifest.model).num_elements) if ctx.manifest.model.lora else 0
        device = pick_device("cpu" if ctx.config.device == "auto" else ctx.config.device)  # a GPU is for learners
        self._device = device
        if ctx.manifest.model.factory is None:  # a factory's own measures may not expect autocast
            self._dtype = pick_dtype("auto", device, ctx.manifest.model)
            has_corpus = ctx.manifest.data.own is None
            if has_corpus and device.type == "cpu" and is_slow_on_cpu(ctx.manifest, sum(ctx.layout.num_elements)):
                self._is_slow = True
        release_free_memory()
        self._model = build_model(ctx.manifest.model, assets=ctx.run_dir.assets, placement=Placement(device)).to(device)
        if warning := unsynchronised_statistics(self._model, ctx.manifest):
            ctx.log.note("buffers", warning, level="warning")
        modules = [each for each in self._model.modules() if not isinstance(each, torch.jit.ScriptModule)]
        if device.type == "cpu" and size + frozen >= MAPPED_BYTES_MIN:
            self._mapped = mapped = MappedWeights(self._model, ctx.layout, ctx.run_dir.root)
            for module in modules:
                module.register_forward_hook(lambda *_: mapped.release())
        for module in modules:
            module.register_forward_pre_hook(self._check_interrupt)
        release_free_memory()

    def _check_interrupt(self, *_: object) -> None:
        if self._interrupt.is_set() or self._interrupt_audit.is_set():
            raise _Interrupted

    def interpreters(self, driver: Driver) -> Mapping[type, Interpreter]:
        def evaluate(order: Evaluate) -> None:
            self._apply_amended_rules(driver)
            is_first = not (self._results or driver.core.ledger.heldout)
            if self._is_slow:  # each term must be told
                driver.feed(EvaluationTimed(is_slow=True))
            is_resting = time.monotonic() < self._rests_until
            if not (is_first or driver.core.is_ending) and (is_resting or self._yields_to_audit()):
                driver.feed(Evaluated(order.seq, None))
                return
            self._order = order
            if self._idle.is_set():  # else the core has timed out, and the running measurement answers
                self._idle.clear()
                self._interrupt.clear()
                self._periodic = None if is_first or driver.core.is_ending else order.seq
                driver.start(self._answer(driver, order.seq, self._ctx.worker.begin(self._thetas)), name="evaluate")
            driver.start(self._unblock_end(driver, order), name="evaluation deadline")

        return {
            Evaluate: evaluate,
            Audit: lambda order: self._start_audit(driver, order),
            HoldWeights: lambda effect: self._hold_weights(driver, effect.request),
            KeepLearnerLoss: lambda effect: self._keep_learner_loss(effect.result),
        }

    def _set_slow(self, driver: Driver, is_slow: bool) -> None:
        was_slow = bool(self._is_slow)
        self._is_slow = is_slow
        if is_slow != was_slow:
            driver.feed(EvaluationTimed(is_slow))

    def _hold_weights(self, driver: Driver, request: EvaluationRequest) -> None:
        self._apply_amended_rules(driver)
        self._release_weights(None)
        if self._archiver.can_hold(request.commits, is_final=request.is_final):
            self._learner_loss = asyncio.get_running_loop().create_future()
            pending = self._ctx.worker.begin(self._thetas)
            driver.start(self._archive_held(pending, self._learner_loss, is_final=request.is_final), name="hold")

    def _release_weights(self, loss: float | None) -> None:
        if self._learner_loss is not None and not self._learner_loss.done():
            self._learner_loss.set_result(loss)

    async def _archive_held(
        self, pending: asyncio.Future[Weights], result: asyncio.Future[float | None], *, is_final: bool
    ) -> None:
        """Offer weights to the archive once learners have measured them."""
        offer = partial(self._archiver.offer, is_final=is_final, sequences=self._amended_sequences)
        async with self._holding:
            commit, thetas = await pending
            try:
                held = await asyncio.to_thread(HeldWeights, commit, thetas, self._ctx.run_dir.root)
            except OSError as exc:
                self._ctx.log.note("snapshots", f"a rollback snapshot was not saved: {exc}", level="warning", cause=exc)
                return
            with closing(held):
                if (loss := await result) is not None:
                    async with self._model_lock:
                        await asyncio.to_thread(offer, held.commit, loss, held.fragments())

    def _keep_learner_loss(self, result: LearnerLoss) -> None:
        record_evaluators(self._ctx.run_dir, result, self._ctx.log)
        if not self._idle.is_set():
            self._interrupt.set()
        if result.seq >= self._rollback:
            self.has_diverged = result.loss is None
        self._status_results.by_source = []
        self._release_weights(result.loss)

    def _apply_amended_rules(self, driver: Driver) -> None:
        if (sequences := driver.core.rules.evaluation.sequences) != self._sequences:
            self._sequences = sequences
            self._evaluator.read_again()

    @property
    def _amended_sequences(self) -> int:
        return 0 if self._sequences == self._ctx.manifest.evaluation.sequences else self._sequences

    async def follow_rollbacks(self, driver: Driver) -> None:
        """After each rollback, stop judging the run by the weights that it discarded."""
        while True:
            await driver.wait_until(lambda: completed_rollback(driver.core.ledger.heads) > self._rollback)
            self._rollback = completed_rollback(driver.core.ledger.heads)
            self.has_diverged = False
            self._archiver.rolled_back(self._rollback, driver.core.ledger.num_commits)

    def reopen(self) -> None:
        """Forget the end of a run that has been extended."""
        self._has_timed_out = False
        with suppress(OSError):
            (self._ctx.run_dir.root / LATE_FILE).unlink()

    def _yields_to_audit(self) -> bool:
        """Whether to skip a periodic measurement because an audit is using the memory-mapped model.

        Waiting for the audit instead would keep an old Theta in memory.
        """
        return self._mapped is not None and self._idle.is_set() and not self._audit_done.is_set()

    def _start_audit(self, driver: Driver, order: Audit) -> None:
        """Start, queue or decline an audit.

        The frames are opened and Theta is requested at once, because later effects may delete or change them.
        """
        ctx, is_measuring = self._ctx, not self._idle.is_set()
        is_free = self._queued_audit is None if is_measuring else not self._model_lock.locked()
        if is_free and self._audit_done.is_set() and self._can_measure and not driver.core.is_ending:
            with suppress(BlobError), ExitStack() as stack:
                files = [stack.enter_context(ctx.store.open(each.blob)) for each in order.inputs]
                if is_measuring:
                    self._queued_audit = partial(self._audit_loaded_model, driver, order, files)
                else:
                    self._audit_done.clear()
                    self._interrupt.clear()
                    driver.start(self._audit(driver, order, files, ctx.worker.begin(self._thetas)), name="audit")
                stack.pop_all()
                return
        driver.feed(Audited(order.fragment, ()))

    def _audit_loaded_model(self, driver: Driver, order: Audit, files: list[BinaryIO], proceed: bool) -> None:
        """Run an audit on the weights whose held-out loss is being measured.

        On a slow syncer one measurement follows another, so an audit can't wait for the model to be idle.
        """
        losses: tuple[float | None, ...] = ()
        try:
            if proceed:
                theta = gather(self._ctx.layout.tensors_of(self._model), self._ctx.layout, order.fragment)
                losses = self._audit_losses(order, files, theta)
                self._load_fragment(order.fragment, theta)  # an exception ends the measurement too
        finally:
            self._queued_audit = None
            for file in files:
                file.close()
            driver.feed_from_thread(Audited(order.fragment, losses))

    def _run_queued_audit(self) -> None:
        """Run the queued audit, if any, at normal priority, because the core limits an audit's time."""
        if self._queued_audit is not None:
            self._foreground.submit(self._queued_audit, True).result()

    async def _audit(
        self, driver: Driver, order: Audit, files: list[BinaryIO], pending: asyncio.Future[Weights]
    ) -> None:
        run = asyncio.get_running_loop().run_in_executor
        losses: tuple[float | None, ...] = ()
        try:
            _, thetas = await pending
            theta = thetas[order.fragment]
            await run(self._foreground, self._load, thetas)
            losses = await run(self._foreground, self._audit_losses, order, files, theta)
        except _Interrupted:
            pass
        except Exception as exc:  # the model's code may raise anything
            self._ctx.log.note(
                "audit", f"contributions can't be audited: {type(exc).__name__}: {exc}", level="warning", cause=exc
            )
        finally:
            for file in files:
                file.close()
        self._interrupt_audit.clear()
        self._audit_done.set()
        driver.feed(Audited(order.fragment, losses))

    def _audit_losses(self, order: Audit, files: list[BinaryIO], theta: Tensor) -> tuple[float | None, ...]:
        return audit_losses(
            order,
            (file.read() for file in files),
            theta,
            self._ctx.layout,
            lambda vector: self._load_fragment(order.fragment, vector),
            lambda: self._loss(self._evaluator.sample),
        )

    async def _answer(self, driver: Driver, seq: Seq, thetas: asyncio.Future[Weights]) -> None:
        began = time.monotonic()
        self._watchdog = watchdog = asyncio.get_running_loop().call_later(SLOW_S, self._set_slow, driver, True)
        try:
            loss = await self._measure(seq, await thetas, urgent=driver.core.is_ending)
        finally:
            watchdog.cancel()
        took_s = time.monotonic() - began
        if loss is not None and took_s > BRIEF_S:
            self._rests_until = time.monotonic() + REST_FACTOR * took_s
        if self._queued_audit is not None:
            self._queued_audit(False)
        self._order = None
        self._interrupt.clear()
        self._idle.set()
        # Once the end is drafted, no record may follow it.
        driver.feed(Evaluated(seq, None if self._has_timed_out and driver.core.is_ending else loss))
        if loss is not None and (took_s <= SLOW_S or self._is_slow is None):
            self._set_slow(driver, False)

    async def _unblock_end(self, driver: Driver, order: Evaluate) -> None:
        await driver.wait_until(lambda: self._order is not order or driver.core.is_ending)
        if self._order is order and self._periodic and self._is_outdated(driver.core.ledger, self._periodic):
            self._interrupt.set()
        # Learners leave at the end, so find out first whether they are needed. That takes at most `SLOW_S`.
        await driver.wait_until(
            lambda: self._order is not order or self._is_slow is not None or not driver.core.has_evaluators
        )
        with suppress(TimeoutError):
            async with asyncio.timeout(0 if self._mapped or self._has_timed_out else END_WAIT_S):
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
            await self._archive_by_metric(driver)
            return
        if ledger.opened is None or ledger.opened.syncer != ctx.identity.peer_id:
            return

        def has_final() -> bool:
            known = late or ledger.heldout
            return bool(known) and not self._is_outdated(ledger, known[-1][0])

        self._release_weights(None)
        async with self._holding:  # the final weights may be on their way into the archive
            pass
        late += late_losses(ctx.run_dir)
        if not has_final() and self._can_measure:
            ctx.log.note("evaluation", "training is over; measuring the final held-out loss")
            await self._idle.wait()
            self._save_late_losses(ledger, late)
            if not has_final():
                self._interrupt.clear()
                await driver.wait_until(lambda: driver.core.state_ledger() is not None)
                await self._measure(ledger.seq, await self._ctx.worker.call(self._thetas), urgent=True)
                self._save_late_losses(ledger, late)
        if has_final():
            losses = [loss for _, loss in (*ledger.heldout, *late)]
            ctx.log.note("evaluation", f"final held-out loss {losses[-1]:.4f} (first {losses[0]:.4f})", is_final=True)
        elif self._can_measure:
            ctx.log.note(
                "evaluation", "final held-out loss unknown: it failed or was not finite", level="warning", is_final=True
            )
        if ctx.manifest.evaluation.prompts:
            await self._idle.wait()
            await driver.wait_until(lambda: driver.core.state_ledger() is not None)
            run, (commit, thetas) = asyncio.get_running_loop().run_in_executor, await ctx.worker.call(self._thetas)
            self._interrupt.clear()
            with suppress(_Interrupted, OSError):
                async with self._model_lock:
                    await run(self._foreground, self._load, thetas)
                    await run(self._foreground, self._answer_prompts, commit)

    def _save_late_losses(self, ledger: Ledger, late: list[tuple[Seq, float]]) -> None:
        newest = max((seq for seq, _ in (*ledger.heldout, *late)), default=-1)
        late += [result for result in self._results if result[0] > newest]
        try:
            atomic_write(self._ctx.run_dir.root / LATE_FILE, json.dumps(late).encode(), syncs=False)
        except OSError as exc:
            self._ctx.log.note("evaluation", f"the final held-out loss is not saved: {exc}", level="warning", cause=exc)

    async def archive_periodically(self, driver: Driver) -> None:
        """Archive snapshots on a peer that gets no `Evaluate` effects. A standby measures its own weights."""
        core, run = driver.core, asyncio.get_running_loop().run_in_executor
        if self._ctx.manifest.script is not None:
            await self._follow_metric(driver)
        seen = -1
        while True:
            await asyncio.sleep(ARCHIVE_POLL_S)
            await driver.wait_until(lambda: core.state_ledger() is not None)
            self._apply_amended_rules(driver)
            ledger = core.state_ledger() or core.ledger
            measures = self._can_measure and core.rules.evaluation.every_seconds > 0
            if (measures and core.serves) or ledger.num_commits == seen or is_partly_restored(ledger.heads):
                continue
            loss = ledger.heldout[-1][1] if ledger.heldout else None
            if not self._archiver.wants(ledger.num_commits, loss, sequences=self._amended_sequences):
                continue
            seen, thetas = await self._ctx.worker.call(self._thetas)
            if measures:
                await self._measure(None, (seen, thetas), urgent=False)
            else:
                async with self._model_lock:
                    await run(self._background, self._archiver.offer, seen, None, map(thetas.pop, [0] * len(thetas)))
            thetas.clear()

    async def _follow_metric(self, driver: Driver) -> None:
        """Offer a script run's weights to the archive periodically, and whenever the chain records its metric."""

        def news() -> object:
            return driver.core.ledger.heldout[-1:], _final_cost(driver)

        def has_news() -> bool:
            return news() != seen

        seen = news()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(ARCHIVE_POLL_S):
                    await driver.wait_until(has_news)
            seen = news()
            await self._archive_by_metric(driver)

    async def _archive_by_metric(self, driver: Driver) -> None:
        """Offer Theta to the archive, with the newest recorded cost unless that is more than a sweep old.

        The final Theta gets the newest cost in any case, also one that learners report after the chain has ended.
        """
        async with self._model_lock:
            await driver.wait_until(lambda: driver.core.state_ledger() is not None)
            ledger = driver.core.state_ledger() or driver.core.ledger
            is_final = driver.core.ledger.finished is not None
            cost = None
            for seq, commits, _, recorded in loss_curve(ledger.heldout[-1:], ledger.totals):
                is_recent = is_final or ledger.num_commits - commits <= len(ledger.heads)
                if seq >= completed_rollback(ledger.heads) and is_recent:
                    cost = recorded
            if (final_cost := _final_cost(driver)) is not None:
                cost = final_cost
            if is_partly_restored(ledger.heads) or not (is_final or self._archiver.wants(ledger.num_commits, cost)):
                return
            commit, thetas = await self._ctx.worker.call(self._thetas)
            offer = partial(self._archiver.offer, commit, cost, map(thetas.pop, [0] * len(thetas)), is_final=is_final)
            await asyncio.get_running_loop().run_in_executor(self._background, offer)

    def _thetas(self) -> Weights:
        outer, fragments = self._ctx.outer, [FragmentId(p) for p in range(self._ctx.layout.num_fragments)]
        return sum(map(outer.version, fragments)), [outer.theta(p) for p in fragments]

    async def _measure(self, seq: Seq | None, weights: Weights, *, urgent: bool) -> float | None:
        """Return the held-out loss, or None if there is none. `seq` is None if only the archive needs the result."""
        run, (commit, thetas) = asyncio.get_running_loop().run_in_executor, weights
        try:
            async with self._model_lock:
                if not self._audit_done.is_set() and (urgent or self._mapped is not None):
                    self._interrupt_audit.set()
                await self._audit_done.wait()
                await run(self._foreground, self._load, thetas)
                loss = await run(
                    self._foreground if urgent else self._background, self._measure_and_archive, commit, urgent
                )
                if seq is not None and self._watchdog is not None:
                    self._watchdog.cancel()  # learners could not answer the prompts
                if seq is not None and not urgent:
                    await run(self._background, self._answer_prompts, commit)
        except _Interrupted:
            return None
        except Exception as exc:  # an error in the model's code must not end the run
            what = str(exc) if isinstance(exc, DataError) else f"{type(exc).__name__}: {exc}"
            if self._ctx.manifest.model.factory is not None:
                what += "; a model that does not read text needs a method heldout_loss() or heldout_metrics()"
            self._ctx.log.note("evaluation", f"held-out loss can't be measured: {what}", level="warning", cause=exc)
            return None
        if seq is None or seq >= self._rollback:
            self.has_diverged = loss is None and self._can_measure and not self._interrupt.is_set()
        if loss is not None and seq is not None:
            self._results[1:] = [(seq, loss)]
            self._report_sources()
        return loss

    def _answer_prompts(self, commit: int) -> None:
        if not self._ctx.manifest.evaluation.prompts or commit in (
            each.commits for each in self._status_results.answers
        ):
            return
        try:
            texts = generate_answers(self._model, self._ctx.manifest, self._ctx.run_dir.assets)
        except _Interrupted:
            return
        except Exception as exc:  # the model's code may raise anything
            self._ctx.log.note(
                "evaluation", f"the prompts can't be answered: {one_line(exc)}", level="warning", cause=exc
            )
            return
        first, *later = [
            *self._status_results.answers,
            AnswersInfo(commits=commit, texts=[each[:2000] for each in texts]),
        ]
        self._status_results.answers = [first, *later[1 - ANSWERS_KEPT :]]

    def _report_sources(self) -> None:
        spec = self._ctx.manifest.data
        self._status_results.metrics = self._evaluator.metrics
        if named := [f"{name} {value:.4g}" for name, value in self._status_results.metrics.items()]:
            self._ctx.log.note("evaluation", f"held-out {', '.join(named)}")
        self._status_results.by_source = [
            SourceLoss(name=source_name(each.source), weight=weight, loss=loss)
            for each, weight, loss in zip(spec.mix, spec.weights(), self._evaluator.by_source, strict=False)
        ]
        if measured := [
            f"{each.name} {each.loss:.4f}" for each in self._status_results.by_source if each.loss is not None
        ]:
            self._ctx.log.note("evaluation", f"held-out loss by source: {', '.join(measured)}")

    def _load(self, thetas: list[Tensor]) -> None:
        """Load Theta into the model. Empties `thetas`, so that no old version stays in memory while measuring."""
        for fragment in range(len(thetas) if self._can_measure or self._ctx.manifest.evaluation.prompts else 0):
            self._check_interrupt()
            self._load_fragment(fragment, thetas.pop(0))

    def _load_fragment(self, fragment: int, vector: Tensor) -> None:
        if self._mapped is None:
            scatter_(vector, self._ctx.layout.tensors_of(self._model), self._ctx.layout, fragment)
        else:
            self._mapped.load(fragment, vector)

    def _measure_and_archive(self, commit: int, is_final: bool) -> float | None:
        """Measure the model and offer it to the archive; without held-out data, as an unmeasured snapshot."""
        sequences = self._amended_sequences
        try:
            measure = self._evaluator.measure
            loss = self._loss(measure if is_final else partial(measure, before_pass=self._run_queued_audit))
        except DataError:
            self._archiver.offer(commit, None, self._fragments())
            raise
        if loss is not None:
            self._archiver.offer(commit, loss, self._fragments(), is_final=is_final, sequences=sequences)
        return loss

    def _fragments(self) -> Iterator[Tensor]:
        """Read the measured weights back from the model, because Theta has moved on."""
        tensors = self._ctx.layout.tensors_of(self._model)
        for fragment in range(self._ctx.layout.num_fragments):
            self._check_interrupt()
            yield gather(tensors, self._ctx.layout, fragment)
            if self._mapped is not None:
                self._mapped.release()

    def _loss(self, measure: Callable[[nn.Module], float | None]) -> float | None:
        try:
            if self._device.type == "cpu":
                return measure(self._model)
            return self._loss_on_gpu(measure)
        finally:
            if self._mapped is not None:
                self._mapped.release()

    def _loss_on_gpu(self, measure: Callable[[nn.Module], float | None]) -> float | None:
        if self._dtype != torch.float32:
            with fast_kernels(self._model), mixed_precision(self._device, self._dtype):
                loss = measure(self._model)
            if loss is not None or self._dtype != torch.float16:  # an overflow must not look like divergence
                return loss
        use_fast_attention(self._model)
        return measure(self._model)

    def close(self) -> None:
        """Abandon a running measurement at its next module. The process can't end before its threads have."""
        self._interrupt.set()
        self._evaluator.stop()
        if self._mapped is not None:
            self._mapped.close()
        for pool in (self._foreground, self._background):
            pool.shutdown(wait=False, cancel_futures=True)


def _final_cost(driver: Driver) -> float | None:
    """Return the cost that a finished script run's learners have reported last, if this peer is their syncer."""
    core = driver.core
    if core.ledger.finished is None:
        return None
    value = dict(core.status(driver.now()).metrics).get(selected_metric(core.rules.script))
    return None if value is None else signed(core.rules.script, value)
