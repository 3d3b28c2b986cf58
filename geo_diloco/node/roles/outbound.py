"""Runs a learner or follower: a node that only makes outbound connections.

Its launcher is created once the run is found, and builds the node once the script has supplied the model's layout. A
learner resumes from the anchors and accounts in its checkpoint; its tape tells how many later steps were lost.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from torch import Tensor

from geo_diloco.common.retry import at_most
from geo_diloco.common.wording import text_of
from geo_diloco.config import PeerConfig
from geo_diloco.errors import DigestMismatch, RunDirError, TapeError
from geo_diloco.learner.checkpoint.store import (
    CHECKPOINTS_MAX,
    LearnerCheckpoint,
    load_learner,
    remove_checkpoint_drafts,
)
from geo_diloco.learner.lifecycle.control import TrainingControl, WorkDone
from geo_diloco.manifest import FragmentId, PeerId, Seq
from geo_diloco.node.addresses.settings import limits_text
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.evaluators import newest_evaluators
from geo_diloco.node.handlers.learner import LearnerHandler, blobs_to_keep
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.machine.hardware import describe_machine, shown_name
from geo_diloco.node.machine.memory import available_memory
from geo_diloco.node.roles.base import LEAVE_S, UPDATES_BYTES_KEPT, Node
from geo_diloco.node.services.backlog import BacklogGate
from geo_diloco.node.services.credit import CreditReporter
from geo_diloco.node.services.locator import directory_status
from geo_diloco.node.services.waits import Waits
from geo_diloco.node.startup.abandoned import set_aside_if_abandoned
from geo_diloco.node.startup.join import (
    JoinContext,
    catch_up,
    check_same_layout,
    joined_blobs,
    reusable_blobs,
)
from geo_diloco.numerics.fragments import Layout, bytes_from_vector
from geo_diloco.protocol.ballots import Refuse
from geo_diloco.protocol.chain.series import loss_curve
from geo_diloco.protocol.effects import PersistAccounts, ReadyToLeave, TokensMerged
from geo_diloco.protocol.events import ChainBase, Resumed, SnapshotLoaded, StartRequested, StopRequested
from geo_diloco.protocol.messages import Message, Snapshot, completed_rollback
from geo_diloco.protocol.metrics import signed
from geo_diloco.protocol.status import PeerStatus
from geo_diloco.runtime.driver import Interpreter
from geo_diloco.runtime.storage.snapshots import snapshot_loaded_event, snapshots_in
from geo_diloco.runtime.wire.places import FULL
from geo_diloco.runtime.wire.status import LossRow, RunStatus, schedule_info, with_code, with_reported
from geo_diloco.tape import from_json, tokens_lost_after

WELCOME_WAIT_S = 5.0
"""How long a learner waits to be admitted before it trains without a syncer."""
SAVE_NOTE_S = 5.0
"""How long a leaving peer waits for its checkpoint before it logs that it is waiting."""


@dataclass(frozen=True, kw_only=True)
class InitialState:
    """The state from which the training thread starts."""

    theta: list[Tensor]
    """Theta for each fragment, at the version that the core considers adopted."""
    checkpoint: LearnerCheckpoint | None


class OutboundLauncher:
    """Holds a run that has been found. Given a layout, it loads the state, and builds and starts an `OutboundNode`."""

    def __init__(self, join: JoinContext, config: PeerConfig, control: TrainingControl) -> None:
        self.join = join
        self.node: OutboundNode | None = None
        self._config = config
        self._control = control
        self.credit = CreditReporter(join, config, lambda: control.work.tokens_merged)
        control.host_has_room = lambda num_bytes: num_bytes <= available_memory()

    @property
    def is_finished(self) -> bool:
        return self.node is not None and self.node.finished.is_set()

    def status(self) -> dict[str, Any]:
        if self.node is not None:
            return self.node.status()
        return RunStatus(connected=False, **_join_status(self.join, self._config)).to_json()

    async def start(
        self, layout: Layout, *, trains: bool, device: str | None = None, checkpoints_max: int = CHECKPOINTS_MAX
    ) -> InitialState:
        """Restore or download the state, then connect. Raises RefusedError, RunDirError or LayoutError."""
        join = self.join
        place = None
        remove_checkpoint_drafts(join.run_dir.checkpoint)
        warn = partial(join.log.note, "damage", level="warning")
        saved = load_learner(join.run_dir.checkpoint, warn) if trains else None
        accounts = _accounts_of(saved, join.identity.peer_id)
        kept = [] if trains else snapshots_in(join.run_dir.state)
        at = accounts.resume_at if accounts is not None else kept[-1] if kept else None
        if at is not None and await set_aside_if_abandoned(join, at.lineage, at.seq):
            saved = None
            accounts = None
            kept = []
        ctx = join.open_node("learner" if trains else "follower", layout, self._config, checkpoints_max)
        try:
            _sweep(ctx, accounts, kept)
            if saved is not None and accounts is not None:
                await self._restore_checkpoint(ctx, saved, accounts.resume_at)
            elif kept:
                await self._restore_snapshot(ctx, kept[-1])
            if ctx.loaded is None:
                place = await catch_up(join, ctx)
            await join.stop_keeping_place()
            theta = [ctx.outer.theta(FragmentId(p)) for p in range(layout.num_fragments)]
            resumed = None if accounts is None else _resumed(ctx, accounts)  # reads the tape before the node writes
            # If the checkpoint was removed, only a syncer knows which step numbers this peer has used.
            knows_step_number = saved is not None or not ctx.run_dir.tape.exists()
            node = self.node = OutboundNode(ctx, join, self._control, device, self.credit)
        except BaseException:
            await ctx.close()  # a script may try again with another model
            raise
        if node.learner is not None and saved is not None and accounts is not None:
            node.learner.restore(accounts, saved.accounts_json)
        first = place or ((None, join.url) if join.url else None)
        node.start(first, resumed, knows_step_number=knows_step_number)
        return InitialState(theta=theta, checkpoint=None if saved is None else replace(saved, anchors=theta))

    async def _restore_snapshot(self, ctx: NodeContext, newest: Snapshot) -> None:
        """Load a follower's own snapshot, if one is usable, so that only later updates are downloaded."""
        await check_same_layout(self.join, self.join.url, newest.layout_digest, newest.num_elements, ctx.layout)
        snapshot = await ctx.worker.call(ctx.snapshots.restore)
        if snapshot is not None:
            ctx.log.note("resume", f"resuming after entry {snapshot.seq} from this peer's own snapshot")
            ctx.loaded = snapshot_loaded_event(snapshot, whole_chain=False)

    async def _restore_checkpoint(self, ctx: NodeContext, saved: LearnerCheckpoint, at: SnapshotLoaded) -> None:
        """Load Theta from the checkpoint's anchors. The state machine requests the later updates."""
        await check_same_layout(self.join, self.join.url, at.layout_digest, at.num_elements, ctx.layout)
        try:
            for p, head in enumerate(at.heads):
                ctx.outer.load_fragment(
                    FragmentId(p),
                    head.version,
                    theta=bytes_from_vector(saved.tensors[f"anchor.{p}"]),
                    momentum=None,
                    state_digest=head.state_digest,
                    momentum_digest=head.momentum_digest,
                )
        except (DigestMismatch, KeyError) as exc:
            folder = ctx.run_dir.checkpoint
            raise RunDirError(f"the checkpoint in {folder} is damaged ({exc}); remove it to start afresh") from exc
        ctx.loaded = at

    async def leave(self, *, last_save: int | None = None) -> None:
        """Shut the node down once checkpoint number `last_save` is on disk. Without a node, only disconnect."""
        if self.node is None:
            await self.join.close()
        else:
            await self.node.leave_after(last_save)


class OutboundNode(Node):
    """Adds the learner's handler to `Node`, if the peer trains."""

    def __init__(
        self, ctx: NodeContext, join: JoinContext, control: TrainingControl, device: str | None, credit: CreditReporter
    ) -> None:
        pace_ms = ctx.config.pace_ms if ctx.trains else 0
        name = shown_name(ctx.manifest, ctx.config)
        hello = describe_machine(name, device=device, pace_ms=pace_ms, limits=limits_text(ctx.config))
        hello = replace(hello, is_volunteer=ctx.config.volunteer)
        super().__init__(ctx, hello, join.transfers, join.book, join.directory)
        self.join = join
        self.control = control
        self._credit = credit
        self._last_save: int | None = None
        self.learner: LearnerHandler | None = None
        self._backlog = BacklogGate(self.driver, self.follower, control, ctx.log, self._can_catch_up)
        self._waits = Waits(ctx, self.driver, control, self.follower, self.reconnector, self._backlog)
        own: dict[type, Interpreter] = {}
        if ctx.trains:
            self.learner = LearnerHandler(
                ctx, self.driver, self.sources, self.follower, lambda: self.reconnector.connection
            )
            control.on_leave(self.learner.mailbox.finish)
            self.finished = self.learner.finished
            self.learner.on_report = self._update_work
            self._catch_up.on_loaded = lambda base: self.driver.start(self._take_credit(base), name="credit")
            own = {**self.learner.interpreters(), TokensMerged: self._count_merged}
        self._interpret(own)

    # ---- start

    def start(self, first: Place | None, resumed: Resumed | None, *, knows_step_number: bool) -> None:
        """Load the chain and look for the syncer, at `first` to begin with.

        A learner that `knows_step_number` starts to train even if no syncer admits it.
        """
        self._load(away_ms=0, resumed=resumed)
        self._start_tasks(first)
        self._update_work()
        if self.learner is not None and knows_step_number:
            self._spawn(self._start_without_syncer(self.learner), name="start training")
        self._spawn(self.progress.run(), name="progress")
        if self.learner is None:
            return
        self._spawn(self._credit.run(self._syncer_connection), name="own credit")
        self._spawn(self._waits.wait_for_places(self.join.place_seeker()), name="waiting list")
        self._spawn(self._waits.pause_while_disk_is_full(), name="full disk")
        self._spawn(self._waits.watch_published_end(self.join.check_published_end), name="published end")
        self._spawn(self._waits.explain_first_merge(), name="first merge")
        self._spawn(self._waits.explain_missing_syncer(), name="missing syncer")
        if self.core.rules.keeps_quality:
            self._spawn(self._waits.rest_when_planned(self._finish_incomplete), name="rest")

    async def wait_until_ready(self) -> None:
        """Wait until the learner may take its first step, or will take none."""
        assert self.learner is not None
        await self.learner.started.wait()
        if not self.ctx.manifest.sync.lockstep:
            await self._backlog.wait_until_current()
            self._spawn(self._backlog.run(), name="backlog")

    def _can_catch_up(self) -> bool:
        assert self.learner is not None
        return self.reconnector.connection != 0 and not (self.learner.mailbox.is_over or self.follower.is_held)

    def _on_standby_message(self, peer: PeerId, message: Message) -> None:
        super()._on_standby_message(peer, message)
        if isinstance(message, Refuse) and message.reason == FULL:
            self._waits.is_turned_away.set()

    async def _start_without_syncer(self, learner: LearnerHandler) -> None:
        may_be_admitted = True
        while may_be_admitted:  # a peer that has missed an election is admitted only once it has the entries
            await asyncio.sleep(WELCOME_WAIT_S)
            may_be_admitted = self.follower.is_fetching_entries and self._can_catch_up()
        if not learner.started.is_set():
            self.driver.feed(StartRequested())

    def _count_merged(self, effect: TokensMerged) -> None:
        assert self.learner is not None
        self.learner.tokens_merged[effect.fragment] += effect.tokens
        self.progress.merged(effect)

    async def _take_credit(self, base: ChainBase) -> None:
        """Count the work that was merged after the checkpoint, of which a chain base tells only the total."""
        assert self.learner is not None
        credited = sum(each.tokens for each in base.contributors if each.peer == self.core.peer)

        def is_adopted() -> bool:
            pairs = zip(self.core.tokens(), base.position.heads, strict=True)
            return all(own.version >= head.version for own, head in pairs)

        await self.driver.wait_until(is_adopted)
        uncounted = max(0, credited - self._tokens_merged(self.learner))
        self.learner.tokens_merged.update(dict.fromkeys(range(self.ctx.layout.num_fragments), uncounted))
        self._update_work()

    def _tokens_merged(self, learner: LearnerHandler) -> int:
        """Fragments are weighted by size, as in the run's token count."""
        sizes = self.ctx.layout.num_elements
        return sum(sizes[p] * n for p, n in learner.tokens_merged.items()) // sum(sizes)

    def _update_work(self) -> None:
        """Update the learner's work totals."""
        if self.learner is None:
            return
        steps, tokens = self.learner.trained
        merged = self._tokens_merged(self.learner)
        share = merged / max(1, merged, self.core.ledger.tokens_total())
        # After a crash, the run may hold work that the checkpoint does not count.
        self.control.work = WorkDone(steps=steps, tokens_trained=max(tokens, merged), tokens_merged=merged, share=share)

    def _fail(self, failure: BaseException) -> None:
        super()._fail(failure)
        if self.learner is not None:
            self.learner.mailbox.fail(self.failure or failure)
            self.learner.mailbox.close()
            self.learner.started.set()

    # ---- end

    def _finish_incomplete(self) -> None:
        super()._finish_incomplete()
        if self.learner is not None:
            self.learner.mailbox.finish("the run is finished")
            self.learner.started.set()

    async def leave_after(self, last_save: int | None) -> None:
        """Leave once checkpoint number `last_save` is on disk. That is the only wait without a time limit."""
        self._last_save = last_save
        await self.leave()

    def _on_ready_to_leave(self, effect: ReadyToLeave) -> None:
        super()._on_ready_to_leave(effect)
        if self.learner is not None:
            self.learner.mailbox.release()

    async def _drain(self) -> None:
        """Finish uploads and the last checkpoint, then let Goodbye go out."""
        if self.learner is not None:
            self.learner.mailbox.close()
        if self.failure is None:
            self.driver.feed(StopRequested("leaving"))
            await asyncio.gather(self._wait_saved(), self._wait_ready_to_leave("some contributions were not uploaded"))
            async with at_most(LEAVE_S):
                await self.driver.wait_until(lambda: self.links.is_settled)
            if self.learner is not None:
                await self._credit.ask_last(self.core, within_s=LEAVE_S)

    async def _stop_tasks(self) -> None:
        await super()._stop_tasks()
        self._write_summary(self.status())

    async def _wait_saved(self) -> None:
        if self.learner is None or not self._last_save:
            return
        log = self.ctx.log
        saving = asyncio.ensure_future(self.learner.wait_saved(self._last_save))
        try:
            while not (await asyncio.wait([saving], timeout=SAVE_NOTE_S))[0]:
                if self.failure is not None:
                    raise RunDirError(str(self.failure))
                log.note("leave", "still writing the last checkpoint; Ctrl-C stops waiting for it")
            saving.result()
            if self.core.ledger.finished is None:
                log.note("leave", f"saved in {self.ctx.run_dir.root}: join with the same invite to resume")
        except RunDirError as exc:
            log.note("leave", f"the last checkpoint could not be written: {exc}", level="warning")
        finally:
            saving.cancel()

    def status(self) -> dict[str, Any]:
        fields = _join_status(self.join, self.ctx.config)
        fields["connected"] = self.reconnector.connection != 0
        self.driver.before_event()
        status = self.core.status(self.driver.now())
        if status.training is not None:
            training = status.training
            fields |= {"step": training.step, "tokens": training.tokens, "loss": training.loss}
            fields |= {"state": self.control.state, "pause_reasons": list(self.control.pause_reasons)}
            fields |= {"tokens_merged": self.control.work.tokens_merged, "share": self.control.work.share}
        if status.rules.script is not None:
            fields["curve"] = loss_curve(_newest_cost(status), status.totals)
        run_status = RunStatus(
            role=status.role,
            term=status.term,
            seq=status.seq,
            finished=status.finished is not None,
            **with_code("finish_reason", status.finished),
            tokens_total=status.tokens_total,
            commits=status.num_commits,
            progress=status.progress,
            rounds_joined=self.progress.num_rounds,
            versions=list(status.versions),
            uplink=text_of(status.uplink),
            heldout=[LossRow(seq, loss, 0.0) for seq, loss in status.heldout[-1:]],
            heldout_measured_by=newest_evaluators(self.ctx.run_dir, status.heldout),
            rollback=completed_rollback(self.core.ledger.heads),
            activity=self.meter.activity(self.driver.now() / 1000),
            schedule=schedule_info(status.rules),
            disk_full=self.ctx.store.why_full(),
            **fields,
        )
        return with_reported(run_status, status.rules.script, {}).to_json()


def _newest_cost(status: PeerStatus) -> Sequence[tuple[int, float]]:
    """Return this learner's own measurement of a script run's final model, or else the chain's last record."""
    value = None if status.training is None else status.training.final_value
    if value is None or status.finished is None:
        return status.heldout[-1:]
    return [(status.seq, signed(status.rules.script, value))]


def _join_status(join: JoinContext, config: PeerConfig) -> dict[str, Any]:
    """Return the status fields that need no state machine."""
    fields: dict[str, Any] = {
        "run": join.invite.run,
        "name": join.manifest.name,
        "peer": join.identity.peer_id,
        "bytes_in": join.counters.blob_in + join.counters.control_in,
        "bytes_out": join.counters.blob_out + join.counters.control_out,
    }
    fields |= {"pace_ms": config.pace_ms} if config.pace_ms else {}
    return fields | join.transfers.bandwidth.status() | directory_status(join.directory, join.invite)


def _resumed(ctx: NodeContext, accounts: PersistAccounts) -> Resumed:
    """Build the `Resumed` event. The tape shows how many steps after the checkpoint were lost."""
    steps = accounts.step
    tokens = accounts.tokens
    try:
        lost_steps, lost_tokens = tokens_lost_after(ctx.run_dir.tape, steps, tokens)
    except TapeError as exc:
        ctx.log.note("resume", f"lost steps can't be counted from the tape: {exc}", level="warning")
        lost_steps = lost_tokens = 0
    ctx.log.note("resume", f"resuming after step {steps} from this peer's own checkpoint, {lost_steps} steps were lost")
    return Resumed(steps, tokens, accounts.accounts, lost_steps, lost_tokens, accounts.holds, accounts.shares)


def _sweep(ctx: NodeContext, accounts: PersistAccounts | None, kept: Sequence[Snapshot]) -> None:
    """Delete unused blobs. Updates before the resume point stay, up to a size limit, for replay and for other peers."""
    after = [snapshot.seq for snapshot in kept] if accounts is None else [accounts.resume_at.seq]
    updates = ctx.chain.newest_updates(UPDATES_BYTES_KEPT, after=min(after, default=Seq(2**62)))
    ctx.store.sweep(blobs_to_keep(updates | joined_blobs(ctx.run_dir) | reusable_blobs(ctx.run_dir), accounts))


def _accounts_of(saved: LearnerCheckpoint | None, peer: PeerId) -> PersistAccounts | None:
    """Return a checkpoint's token accounts. Raises RunDirError if they are unreadable or another peer's.

    Resuming from another peer's checkpoint would submit work that the run has already merged.
    """
    if saved is None:
        return None
    try:
        fields = json.loads(saved.accounts_json)
        owner = fields.pop("peer", peer)
        fields.pop("merged", None)
        accounts = from_json(fields, where="accounts.json")
    except (ValueError, AttributeError, TapeError) as exc:
        raise RunDirError(f"the checkpoint's accounts.json can't be read: {exc}") from exc
    if not isinstance(accounts, PersistAccounts):
        raise RunDirError("the checkpoint's accounts.json has the wrong record type")
    if owner != peer:
        raise RunDirError(
            f"the checkpoint belongs to peer {str(owner)[:8]}, but this folder's key is that of peer {peer[:8]}: "
            "restore identity.key, or remove the folder `checkpoint` to start afresh"
        )
    return accounts
