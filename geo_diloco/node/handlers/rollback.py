"""Warns if the held-out loss jumps, and carries out the owner's order to restore an archived snapshot.

Cancelling an interrupted rollback restores the current weights, so every peer follows it like any other rollback.
An extension returns to before a cooldown with a rollback too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

from torch import Tensor

from geo_diloco.common.observability import size_text
from geo_diloco.errors import GeoDilocoError, RefusedError
from geo_diloco.manifest import CodecSpec, FragmentId, Seq
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.read_files import files_before_rise
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.codecs.fragment import encode_fragment
from geo_diloco.numerics.fragments import fragment_digest
from geo_diloco.protocol.amendments import Amended, amended_at, data_changes
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.events import RollbackAsked
from geo_diloco.protocol.messages import BlobRef, completed_rollback, is_partly_restored
from geo_diloco.protocol.metrics import cost_trend, selected_metric, signed
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.storage.archive import CANCEL_ROLLBACK, ArchivedSnapshot, SnapshotArchive
from geo_diloco.runtime.storage.disk import StoreFullError

JUMP_RATIO, JUMP_MIN = 0.1, 0.05
"""A loss has jumped if it exceeds the lowest one by both this fraction and this amount."""
WATCH_S = 1.0
REMEDY = "list earlier weights with `geo-diloco snapshots RUN_DIR`; `geo-diloco rollback RUN_DIR` restores the best"


def describe_jump(losses: Sequence[float]) -> str:
    """Describe the last loss if it has jumped; otherwise return an empty string."""
    lowest = min(losses, default=0.0)
    if not losses or losses[-1] - lowest <= max(JUMP_MIN, JUMP_RATIO * abs(lowest)):
        return ""
    return f"the held-out loss rose from {lowest:.4f} to {losses[-1]:.4f}"


def entries_around_jump(losses: Sequence[tuple[Seq, float]], first: int, last: int) -> tuple[int, int]:
    """Return the entries of the last good loss and of the next one. `first` and `last` stand in for missing ones."""
    values = [loss for _, loss in losses]
    num_good = len(values)
    while describe_jump(values[:num_good]):
        num_good -= 1
    seqs = [first, *(seq for seq, _ in losses), last]
    return seqs[num_good], seqs[num_good + 1]


class RollbackHandler:
    """Watches the held-out loss and performs rollbacks. Runs on the event loop of a founder or standby."""

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        put_update: Callable[[bytes], BlobRef],
        has_diverged: Callable[[], bool],
        replacing_weights: Callable[[int], AbstractAsyncContextManager[None]],
    ) -> None:
        self._replacing_weights = replacing_weights
        self._ctx, self._driver = ctx, driver
        self._put_update, self._has_diverged = put_update, has_diverged
        self._archive = SnapshotArchive(ctx.run_dir.snapshots)
        self._is_busy = False
        self._undone = 0
        """The number of the last extension whose snapshot this peer has tried to restore."""
        self._ordered_at = 0
        """The chain's newest entry when the last order arrived."""
        self.failure = ""
        """Why the last order was not carried out."""
        self._files = ""
        """Names the files that were read before the loss jumped."""

    @property
    def completed(self) -> int:
        """The entry at which the last rollback began, once all of it is durable; otherwise 0."""
        return completed_rollback(self._driver.core.ledger.heads)

    def loss_problem(self) -> str:
        """Say so if the loss has jumped, or, on the syncer, is not finite."""
        core = self._driver.core
        if (script := self._ctx.manifest.script) is not None:
            trend = cost_trend([cost for seq, *_, cost in loss_curve(core.ledger.heldout, ()) if seq >= self.completed])
            if trend is None or trend.state != "rising":
                return ""
            change = f"from {signed(script, trend.before):.4g} to {signed(script, trend.after):.4g}"
            return f"the {selected_metric(script)} that learners report got worse, {change}"
        if core.serves and self._has_diverged():
            return "the held-out loss is not finite"
        return describe_jump([loss for _, loss in self._comparable_losses()])

    def _comparable_losses(self) -> list[tuple[Seq, float]]:
        """Return the losses since the last rollback, and since the last amendment of the held-out sequences."""
        ledger = self._driver.core.ledger
        since = max(self.completed, amended_at(ledger.amended).get("sequences", 0))
        return [(seq, loss) for seq, loss in ledger.heldout if seq >= since]

    async def _name_files(self) -> str:
        ctx = self._ctx
        ledger = self._driver.core.ledger
        good, bad = entries_around_jump(self._comparable_losses(), self.completed, ledger.seq)
        changes = data_changes(ledger.amended)
        try:
            return await asyncio.to_thread(files_before_rise, ctx.manifest, ctx.run_dir, changes, good, bad)
        except (GeoDilocoError, OSError) as exc:
            ctx.log.note("files", f"the files that were read before the loss rose are unknown: {exc}", cause=exc)
            return ""

    def warning(self) -> str:
        """Return `loss_problem` with its remedy."""
        is_live, problem = self._driver.core.ledger.finished is None, self.loss_problem()
        return (
            problem and f"{problem}; {REMEDY if is_live else 'use `geo-diloco export RUN_DIR --snapshot best --merge`'}"
        )

    def progress(self) -> str:
        """On the syncer, say what merging waits for between a rollback order and the first merge after it."""
        ledger = self._driver.core.ledger
        if not self._driver.core.serves:
            return ""
        if self._is_busy:
            done = sum(head.rollback > self._ordered_at for head in ledger.heads)
            return f"rolling back: the electors have stored {done} of {len(ledger.heads)} fragments; {self._pause_text}"
        is_newest = self.completed and ledger.timeline and not ledger.timeline[-1].participants
        return f"the model is rolled back; {self._pause_text}" if is_newest else ""

    @property
    def _pause_text(self) -> str:
        size = size_text(4 * sum(self._ctx.layout.num_elements))
        return f"merging resumes once the learners have downloaded the model ({size}) and trained on it"

    def status(self) -> dict[str, Any]:
        core = self._driver.core
        return {
            "loss_warning": self.warning(),
            "loss_problem": self.loss_problem(),
            "loss_files": self._files if self.loss_problem() else "",
            "rollback": self.completed,
            "rollback_progress": self.progress(),
            "rollback_error": self.failure,
            "rollback_interrupted": core.serves and not self._is_busy and is_partly_restored(core.ledger.heads),
        }

    async def watch(self) -> None:
        """Log each jump once, and undo the cooldown of a run that is extended."""
        await asyncio.gather(self._log_jumps(), self._undo_cooldowns())

    async def _undo_cooldowns(self) -> None:
        while True:
            await self._driver.wait_until(lambda: self._due_extension() is not None)
            if (extension := self._due_extension()) is None:
                continue
            self._undone = extension.number
            try:
                self.order(str(extension.changes.restore))
            except RefusedError as exc:
                self.failure = f"the run goes on from its cooled model: {exc}"
                self._ctx.log.note("rollback", self.failure, level="error", cause=exc)

    def _due_extension(self) -> Amended | None:
        """Return the extension whose snapshot is still to be restored. After any commit, it is too late for that."""
        core = self._driver.core
        if not core.serves or not core.ledger.amended or not core.ledger.totals:
            return None
        extension = next((each for each in reversed(core.ledger.amended) if each.changes.restore is not None), None)
        if extension is None or extension.number == self._undone:
            return None
        return extension if core.ledger.totals[-1].seq < extension.seq else None

    async def _log_jumps(self) -> None:
        """After a restart, the ledger may still lack a rollback that the stored chain has."""
        core = self._driver.core
        stored_seq = core.election.best.rank.seq
        await self._driver.wait_until(lambda: core.serves or core.ledger.seq >= stored_seq)
        warning = ""
        while True:
            previous, warning = warning, self.warning()
            if warning and not previous:
                self._ctx.log.forget("loss")
                self._ctx.log.note("loss", warning, level="warning")
                self._files = await self._name_files()
                if self._files:
                    self._ctx.log.forget("files")
                    self._ctx.log.note("files", self._files, level="warning")
            elif not warning:
                self._files = ""
            await asyncio.sleep(WATCH_S)

    def order(self, name: str) -> str:
        """Begin a rollback on the syncer, or cancel an interrupted one. Raises RefusedError."""
        if self._ctx.manifest.sync.lockstep or self._driver.core.ledger.finished is not None:
            raise RefusedError(
                "a lockstep or finished run cannot be rolled back; use `geo-diloco export --merge --snapshot`"
            )
        if not self._driver.core.serves:
            raise RefusedError("this peer is not the syncer now; try again")
        if self._is_busy:
            raise RefusedError("another rollback is in progress; see `geo-diloco status`")
        if name == CANCEL_ROLLBACK:
            if not is_partly_restored(self._driver.core.ledger.heads):
                raise RefusedError("no rollback was interrupted, so there is nothing to cancel")
            return self._begin("the current weights", self._prepare_current)
        try:
            record = self._archive.find(name)
        except GeoDilocoError as exc:
            raise RefusedError(str(exc)) from exc
        if record.layout_digest != self._ctx.layout.digest:
            raise RefusedError(f"snapshot {record.commit} belongs to another model; choose another")
        return self._begin(f"snapshot {record.commit}", partial(self._prepare_archived, record))

    def _begin(self, target: str, prepare: Callable[[], Awaitable[RollbackAsked]]) -> str:
        self._is_busy, self._ordered_at, self.failure = True, self._driver.core.ledger.seq, ""
        self._ctx.log.note("rollback", f"the run's owner requested a rollback to {target}; {self._pause_text}")
        self._driver.start(self._restore(target, prepare), name="rollback")
        return f"rolling back to {target}"

    async def _restore(self, target: str, prepare: Callable[[], Awaitable[RollbackAsked]]) -> None:
        core, before = self._driver.core, self.completed
        try:
            event = await prepare()
            if core.serves:
                self._driver.feed(event)
            await self._driver.wait_until(
                lambda: self.completed > before or not core.serves or core.ledger.finished is not None
            )
            if self.completed <= before:
                raise RefusedError("the run finished or changed its syncer; see `geo-diloco status` and try again")
            self._ctx.log.note("rollback", f"the run continues from {target}")
        except GeoDilocoError as exc:
            self.failure = f"the rollback to {target} failed: {exc}"
            self._ctx.log.note("rollback", self.failure, level="error", cause=exc)
        finally:
            self._is_busy = False

    async def _prepare_archived(self, record: ArchivedSnapshot) -> RollbackAsked:
        thetas = (self._archive.read(record, p) for p in range(len(record.digests)))
        async with self._replacing_weights(record.commit):
            return await asyncio.to_thread(self._store_updates, record.commit, thetas)

    async def _prepare_current(self) -> RollbackAsked:
        """Store the current weights as updates. They can't change, because nothing is merged during a rollback."""
        outer, fragments = self._ctx.outer, list(map(FragmentId, range(self._ctx.layout.num_fragments)))
        thetas = await self._ctx.worker.call(lambda: [outer.theta(p) for p in fragments])
        return await asyncio.to_thread(self._store_updates, self._driver.core.ledger.num_commits, thetas)

    def _store_updates(self, commit: int, thetas: Iterable[Tensor]) -> RollbackAsked:
        """Store every fragment as a lossless update before any is committed, so a damaged one changes nothing."""
        layout = self._ctx.layout
        if why := self._ctx.store.why_full(4 * sum(layout.num_elements)):
            raise StoreFullError(why)
        updates, digests, momenta = [], [], []
        for p, theta in enumerate(thetas):
            updates.append(self._put_update(encode_fragment(theta, CodecSpec(name="none"), layout, p)))
            digests.append(fragment_digest(theta))
            momenta.append(fragment_digest(zero_vector(len(theta))))
        return RollbackAsked(commit, tuple(updates), tuple(digests), tuple(momenta))
