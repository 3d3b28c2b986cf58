"""Bring weights to the snapshot archive that this peer has not measured itself: for learners, or in a script run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial

from geo_diloco.common.retry import at_most
from geo_diloco.manifest import Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.folder.finished import late_losses, save_late_losses
from geo_diloco.node.handlers.archive import Archiver, HeldWeights
from geo_diloco.node.handlers.evaluation_model import EvaluationModel, Weights
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.series import CURVE_ROWS_MAX, loss_curve
from geo_diloco.protocol.messages import EvaluationRequest, completed_rollback, is_partly_restored
from geo_diloco.protocol.metrics import merged_cost, selected_metric, signed
from geo_diloco.runtime.driver import Driver

ARCHIVE_POLL_S = 60.0


class ArchiveHandler:
    """Handles `HoldWeights`, and offers Theta to the archive periodically. Runs on the event loop."""

    def __init__(self, ctx: NodeContext, model: EvaluationModel) -> None:
        self._ctx = ctx
        self._model = model
        self.archiver = Archiver(ctx)
        self._learner_loss: asyncio.Future[float | None] | None = None
        """The result of the open request to learners, if the archive waits for it."""
        self._holding = asyncio.Lock()
        self._late: list[tuple[Seq, float]] = []
        """The cost of a finished script run's model, if the chain lacks it. The peer's status shares this list."""

    def hold_weights(self, driver: Driver, request: EvaluationRequest) -> None:
        self._model.follow_amendments(driver)
        self.release_weights(None)
        if self.archiver.can_hold(request.commits, is_final=request.is_final):
            self._learner_loss = asyncio.get_running_loop().create_future()
            pending = self._ctx.worker.begin(self._model.thetas)
            driver.start(self._archive_held(pending, self._learner_loss, is_final=request.is_final), name="hold")

    def release_weights(self, loss: float | None) -> None:
        if self._learner_loss is not None and not self._learner_loss.done():
            self._learner_loss.set_result(loss)

    async def settle(self) -> None:
        """Return once no held weights are on their way into the archive."""
        self.release_weights(None)
        async with self._holding:
            pass

    async def _archive_held(
        self, pending: asyncio.Future[Weights], result: asyncio.Future[float | None], *, is_final: bool
    ) -> None:
        """Offer weights to the archive once learners have measured them."""
        offer = partial(self.archiver.offer, is_final=is_final, sequences=self._model.amended_sequences)
        async with self._holding:
            commit, thetas = await pending
            try:
                held = await asyncio.to_thread(HeldWeights, commit, thetas, self._ctx.run_dir.root)
            except OSError as exc:
                self._ctx.log.note("snapshots", f"a rollback snapshot was not saved: {exc}", level="warning", cause=exc)
                return
            with closing(held):
                if (loss := await result) is not None:
                    async with self._model.lock:
                        await asyncio.to_thread(offer, held.commit, loss, held.fragments())

    async def run(self, driver: Driver, measure: Callable[[Weights], Awaitable[object]]) -> None:
        """Archive snapshots on a peer that gets no `Evaluate` effects. A standby calls `measure` for its weights."""
        core = driver.core
        model = self._model
        if self._ctx.manifest.script is not None:
            await self._follow_metric(driver)
        seen = -1
        while True:
            await asyncio.sleep(ARCHIVE_POLL_S)
            await driver.wait_until(lambda: core.state_ledger() is not None)
            model.follow_amendments(driver)
            ledger = core.state_ledger() or core.ledger
            measures = model.can_measure and core.rules.evaluation.every_seconds > 0
            if (measures and core.serves) or ledger.num_commits == seen or is_partly_restored(ledger.heads):
                continue
            loss = ledger.heldout[-1][1] if ledger.heldout else None
            if not self.archiver.wants(ledger.num_commits, loss, sequences=model.amended_sequences):
                continue
            seen, thetas = await self._ctx.worker.call(model.thetas)
            if measures and not self._leaves_model_to_learners(ledger):
                await measure((seen, thetas))
            else:
                async with model.lock:
                    await model.run(self.archiver.offer, seen, None, map(thetas.pop, [0] * len(thetas)), urgent=False)
            thetas.clear()

    def _leaves_model_to_learners(self, ledger: Ledger) -> bool:
        """A standby runs a large model only if the syncer has done so for the newest loss."""
        return self._model.is_large and (
            not ledger.heldout or bool(newest_evaluators(self._ctx.run_dir, ledger.heldout))
        )

    async def finish_by_metric(self, driver: Driver, late: list[tuple[Seq, float]]) -> None:
        """Offer a script run's final weights, and from now on keep what learners report about them in `late`."""
        self._late = late
        await self._archive_by_metric(driver)

    async def _follow_metric(self, driver: Driver) -> None:
        """Offer a script run's weights to the archive periodically, and whenever they have a cost."""
        core = driver.core

        def news() -> object:
            return (core.state_ledger() or core.ledger).num_commits, _final_cost(driver)

        def has_news() -> bool:
            return news() != seen

        seen = news()
        while True:
            async with at_most(ARCHIVE_POLL_S):
                has_cost = False
                while not has_cost:
                    await driver.wait_until(has_news)
                    seen = news()
                    has_cost = core.ledger.finished is not None or _running_cost(driver) is not None
            await self._archive_by_metric(driver)

    async def _archive_by_metric(self, driver: Driver) -> None:
        async with self._model.lock:
            await driver.wait_until(lambda: driver.core.state_ledger() is not None)
            ledger = driver.core.state_ledger() or driver.core.ledger
            is_final = driver.core.ledger.finished is not None
            cost = self._settle_final_cost(driver) if is_final else _running_cost(driver)
            if is_partly_restored(ledger.heads) or not (is_final or self.archiver.wants(ledger.num_commits, cost)):
                return
            commit, thetas = await self._ctx.worker.call(self._model.thetas)
            offer = partial(self.archiver.offer, commit, cost, map(thetas.pop, [0] * len(thetas)), is_final=is_final)
            await self._model.run(offer, urgent=False)

    def _settle_final_cost(self, driver: Driver) -> float | None:
        """Return the newest cost, and store it if learners have reported it after the chain's end."""
        ledger = driver.core.ledger
        last_commit = ledger.totals[-1].seq if ledger.totals else 0
        stored = self._late or late_losses(self._ctx.run_dir)
        self._late[:] = [(seq, cost) for seq, cost in stored if seq > last_commit]
        costs = [cost for _, cost in self._late or _current_records(ledger)]
        known = costs[-1] if costs else None
        reported = _final_cost(driver)
        if reported is None or reported == known:
            return known
        self._late[:] = [(ledger.seq, reported)]
        save_late_losses(self._ctx.run_dir, self._late, self._ctx.log)
        script = self._ctx.manifest.script
        text = f"learners report {selected_metric(script)} {signed(script, reported):.4g} for the final model"
        self._ctx.log.note("evaluation", text, is_final=True)
        return reported


def _current_records(ledger: Ledger) -> list[tuple[int, float]]:
    """Return the commits and cost of the recent records that no rollback has discarded."""
    curve = loss_curve(ledger.heldout[-CURVE_ROWS_MAX:], ledger.totals)
    rollback = completed_rollback(ledger.heads)
    return [(commits, cost) for seq, commits, _, cost in curve if seq >= rollback]


def _running_cost(driver: Driver) -> float | None:
    ledger = driver.core.state_ledger() or driver.core.ledger
    return merged_cost(_current_records(ledger), ledger.num_commits, len(ledger.heads))


def _final_cost(driver: Driver) -> float | None:
    """Return the cost that a finished script run's learners have reported last, if this peer is their syncer."""
    core = driver.core
    if core.ledger.finished is None:
        return None
    value = dict(core.status(driver.now()).metrics).get(selected_metric(core.rules.script))
    return None if value is None else signed(core.rules.script, value)
