"""Try contributions on the evaluation model. An audit waits for a measurement's next forward pass, or is declined."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import BinaryIO

from torch import Tensor

from geo_diloco.errors import BlobError
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.evaluation_model import EvaluationModel, ForwardInterrupted, Weights
from geo_diloco.protocol.effects import Audit
from geo_diloco.protocol.events import Audited
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.outer_state import audit_losses


class AuditHandler:
    """Handles `Audit`. Runs on the event loop."""

    def __init__(self, ctx: NodeContext, model: EvaluationModel) -> None:
        self._ctx = ctx
        self._model = model
        self.done = asyncio.Event()
        self.done.set()
        self._queued: Callable[[bool], None] | None = None
        """An audit that waits for the running measurement's next forward pass. Calling it with False declines it."""

    def start(self, driver: Driver, order: Audit, *, is_measuring: bool) -> None:
        """Start, queue or decline an audit.

        The frames are opened and Theta is requested at once, because later effects may delete or change them.
        """
        ctx = self._ctx
        model = self._model
        is_free = self._queued is None if is_measuring else not model.lock.locked()
        is_too_late = driver.core.is_ending or (model.is_large and driver.core.is_closing)
        if is_free and self.done.is_set() and model.can_measure and not is_too_late:
            with suppress(BlobError), ExitStack() as stack:
                files = [stack.enter_context(ctx.store.open(each.blob)) for each in order.inputs]
                if is_measuring:
                    self._queued = partial(self._audit_loaded_model, driver, order, files)
                else:
                    self.done.clear()
                    model.interrupt.clear()
                    driver.start(self._audit(driver, order, files, ctx.worker.begin(model.thetas)), name="audit")
                stack.pop_all()
                return
        driver.feed(Audited(order.fragment, ()))

    def run_queued(self) -> None:
        """Run the queued audit, if any, at normal priority, because the core limits an audit's time. Blocks."""
        if self._queued is not None:
            self._model.foreground.submit(self._queued, True).result()

    def decline_queued(self) -> None:
        if self._queued is not None:
            self._queued(False)

    def _audit_loaded_model(self, driver: Driver, order: Audit, files: list[BinaryIO], proceed: bool) -> None:
        """Run an audit on the weights whose held-out loss is being measured.

        On a slow syncer one measurement follows another, so an audit can't wait for the model to be idle.
        """
        losses: tuple[float | None, ...] = ()
        try:
            if proceed:
                theta = self._model.fragment(order.fragment)
                try:
                    losses = self._losses(order, files, theta)
                finally:  # a measurement that has run out of memory is repeated
                    self._model.load_fragment(order.fragment, theta)
        finally:
            self._queued = None
            for file in files:
                file.close()
            driver.feed_from_thread(Audited(order.fragment, losses))

    async def _audit(
        self, driver: Driver, order: Audit, files: list[BinaryIO], pending: asyncio.Future[Weights]
    ) -> None:
        model = self._model
        losses: tuple[float | None, ...] = ()
        try:
            _, thetas = await pending
            theta = thetas[order.fragment]
            await model.run(model.load, thetas)
            losses = await model.run(self._losses, order, files, theta)
        except ForwardInterrupted:
            pass
        except Exception as exc:  # the model's code may raise anything
            self._ctx.log.note(
                "audit", f"contributions can't be audited: {type(exc).__name__}: {exc}", level="warning", cause=exc
            )
        finally:
            for file in files:
                file.close()
        model.interrupt_audit.clear()
        self.done.set()
        driver.feed(Audited(order.fragment, losses))

    def _losses(self, order: Audit, files: list[BinaryIO], theta: Tensor) -> tuple[float | None, ...]:
        model = self._model
        return audit_losses(
            order,
            (file.read() for file in files),
            theta,
            self._ctx.layout,
            lambda vector: model.load_fragment(order.fragment, vector),
            lambda: model.loss(model.evaluator.sample),
        )
