"""The lifecycle that all nodes share.

`outbound.py` adds the learner's handler; `listening.py` adds the syncer's handler and the HTTP server. Everything here
runs on the node thread's event loop.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any

from geo_diloco.common.retry import at_most
from geo_diloco.common.wording import brief_text_of
from geo_diloco.errors import RefusedError, RunDirError
from geo_diloco.manifest import BootId, FragmentId, PeerId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.evaluators import record_evaluators
from geo_diloco.node.folder.rundir import disk_failure
from geo_diloco.node.handlers.catchup import CatchUpHandler
from geo_diloco.node.handlers.description import DescriptionHandler
from geo_diloco.node.handlers.elector import ElectorHandler, read_vote_record
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.node.handlers.links import Links, Sealer
from geo_diloco.node.handlers.policy import PolicyHandler
from geo_diloco.node.handlers.reconnect import Place, Reconnector
from geo_diloco.node.handlers.resync import ResyncHandler
from geo_diloco.node.machine.hardware import machine_name
from geo_diloco.node.resources.disk import history_budget, keeps_history
from geo_diloco.node.services.activity import ActivityMeter
from geo_diloco.node.services.compaction import Compactor
from geo_diloco.node.services.locator import PeerLocator
from geo_diloco.node.services.outage import OutageReporter
from geo_diloco.node.services.progress import ProgressLogger
from geo_diloco.node.services.snapshots import SnapshotKeeper
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.numerics.fragments import fragment_digest
from geo_diloco.protocol.ballots import Need
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT
from geo_diloco.protocol.chain.tail import contained
from geo_diloco.protocol.effects import (
    KeepLearnerLoss,
    ReadyToLeave,
    RefusedForGood,
    RunFinished,
    SendEntries,
    TokensMerged,
    UseCollectors,
)
from geo_diloco.protocol.election.forks import SENT_MAX
from geo_diloco.protocol.events import (
    BaseLoaded,
    ChainLoaded,
    DrainAsked,
    EntryArrived,
    EntryLost,
    HandoverAsked,
    Resumed,
    SnapshotLoaded,
)
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.messages import BlobRef, Commit, Hello, Message, RoundOpen, Welcome
from geo_diloco.runtime.bootstrap.fallback import PeerDirectory
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.net.client import known_relays
from geo_diloco.runtime.net.control import ControlLink, connect_control
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.storage.chain import ChainCopy
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.urls import is_relayed
from geo_diloco.tape import Boot, TapeWriter
from geo_diloco.tape.writer import TAPE_BYTES_KEPT

UPDATES_BYTES_KEPT = 256 << 20
"""The disk budget for old updates. It holds all updates of a small run, and few spare ones of a large run."""
COLLECTED_ELEMENTS_MIN = 100_000
"""The mean fragment size from which standbys share the merge. Below it, the extra round trips outweigh the gain."""
LEAVE_S = 1.5
"""Time limit of each shutdown step that waits for other peers or tasks."""
MERGE_S = 600.0
"""The longest that a leaving syncer waits for its running merges."""
LAST_UPDATES_S = 60.0
"""How long a peer without a syncer waits for another of a finished run's last updates."""
STRANDED_S = 60.0
"""How long a peer that can't follow the owner's reform waits for the missing entries before it fails."""


class Node(ABC):
    """Connects a state machine to its handlers, connections and background tasks, and shuts them down in order.

    Each subclass has a launcher, which does the slow work that must precede the state machine. A node takes over the
    launcher's resources, and `leave` closes them.
    """

    def __init__(
        self,
        ctx: NodeContext,
        hello: HelloInfo,
        transfers: TransferContext,
        book: ContactBook,
        directory: PeerDirectory,
        relay_problem: Callable[[], str] = lambda: "",
    ) -> None:
        """Create the state machine and the shared handlers. This begins a new section of the tape."""
        self.ctx = ctx
        self.transfers = transfers
        self.directory = directory
        self._tasks: list[asyncio.Task[None]] = []
        self._ready_to_leave = asyncio.Event()
        self._is_merge_abandoned = False
        self._followed: PeerId | None = None
        """The syncer that admitted this peer last."""
        self.is_giving_up_seat = False
        self.is_waiting_for_merge = False
        self.finished = asyncio.Event()
        self.failure: BaseException | None = None
        peer = ctx.identity.peer_id
        boot = _boot(ctx, hello)
        self.driver = driver = _driver(ctx, boot)
        self.core = driver.core
        self.locator = PeerLocator(ctx, driver, directory, book, transfers, hello.address)
        self.relays = known_relays(transfers.session)
        self.relays.contacts = lambda: self._relayed_contacts(book)
        self.sources = sources = _source_pool(ctx, transfers, self.locator)
        self._catch_up = CatchUpHandler(ctx, driver, transfers, sources)
        resync = ResyncHandler(ctx, driver, sources)
        self.follower = FollowerHandler(ctx, driver, sources, resync, self._catch_up.skip_if_smaller)
        self.links = Links(
            driver,
            Sealer(ctx.identity, run=ctx.run, boot=boot.boot),
            connect=self._connect,
            url_of=sources.url_of,
            take_entry=self.follower.take_entry,
            take_policy=ctx.policy.offer,
            heard=self._on_standby_message,
            log=ctx.log,
        )
        self.reconnector = Reconnector(
            driver,
            self.links,
            sources,
            own=peer,
            look_up=self.locator.look_up,
            is_final=self._is_refusal_final,
            is_finished=lambda: self.core.ledger.finished is not None,
            log=ctx.log,
        )
        self.progress = ProgressLogger(
            driver,
            ctx.log,
            folder=ctx.run_dir.root,
            may_serve=ctx.may_serve,
            has_adapter=ctx.manifest.model.lora is not None,
            is_connected=lambda: self.reconnector.connection != 0,
            why_full=ctx.store.why_full,
            relay_problem=relay_problem,
        )
        self.meter = ActivityMeter(driver.now() / 1000)
        self.compactor = Compactor(ctx, driver)
        save_ledger = self.compactor.save_spare_base if ctx.may_serve else None
        self.keeper = SnapshotKeeper(driver, ctx.worker, ctx.snapshots, log=ctx.log, save_ledger=save_ledger)
        ctx.store.on_damaged = self._blob_damaged
        self._elector = ElectorHandler(ctx, driver, self.links, sources)
        self.description = DescriptionHandler(ctx, self.core, transfers.session, self._syncer_connection)

    def _relayed_contacts(self, book: ContactBook) -> tuple[str, ...]:
        invited = self.ctx.invite.contacts if self.ctx.invite else ()
        return (*self.locator.relayed_addresses(), *book.known.addresses, *invited)

    def _syncer_connection(self) -> tuple[int, str]:
        urls = self.sources.urls()
        return (self.reconnector.connection, urls[0]) if urls else (0, "")

    def _has_syncer(self) -> bool:
        return self.core.serves or self.reconnector.connection != 0

    def _needs_relay(self) -> bool:
        """Return whether all of this peer's own relays fail, or it has lost a syncer that is behind one."""
        is_syncer_relayed = any(is_relayed(address) for _, address in self.locator.by_chain()[:1])
        return bool(self.progress.relay_problem()) or (is_syncer_relayed and not self._has_syncer())

    @abstractmethod
    def status(self) -> dict[str, Any]:
        """Return this peer's view of the run."""

    # ---- start

    def _interpret(self, own: Mapping[type, Interpreter]) -> None:
        """Register all interpreters. A subclass's constructor ends with this, and its `own` override the defaults."""
        for handler in (self.follower, self.links, self._elector, self.reconnector):
            self.driver.interpret(handler.interpreters())
        defaults: dict[type, Interpreter] = {
            UseCollectors: lambda effect: self.sources.set_collectors(effect.collectors),
            KeepLearnerLoss: lambda effect: record_evaluators(self.ctx.run_dir, effect.result, self.ctx.log),
            TokensMerged: self.progress.merged,
            RunFinished: lambda effect: self.finished.set(),
            ReadyToLeave: self._on_ready_to_leave,
            RefusedForGood: lambda effect: self._fail(RefusedError(brief_text_of(effect.reason))),
        }
        self.driver.interpret({**defaults, **own})

    def _load(self, *, away_ms: int, resumed: Resumed | None = None) -> None:
        """Feed the state machine the loaded position, the stored chain and a learner's resumed accounts."""
        ctx = self.ctx
        assert ctx.loaded is not None
        entries = list(entries_on_disk(ctx.chain, ctx.store, ctx.loaded))
        self.driver.feed(ctx.loaded)
        if ctx.loaded.whole_chain and ctx.chain.base is not None:
            self.driver.feed(BaseLoaded(ctx.chain.base.base))
        for entry in entries:
            self.driver.feed(entry)
        self.driver.feed(ChainLoaded(away_ms))
        if resumed is not None:
            self.driver.feed(resumed)

    def _start_tasks(self, first: Place | None) -> None:
        """Start the tasks that all roles share. The search for the syncer begins at `first`."""
        sign_requests(self.transfers.session, self.ctx.access.own).may_upload_to = self.ctx.access.is_standby
        if first is not None:
            self.reconnector.begin_at(first)
        outages = OutageReporter(self.ctx, self.relays, self._has_syncer, self._needs_relay)
        self._spawn(outages.run(), name="outages")
        self._spawn(self._seek(), name="seek")
        self._spawn(self.meter.run(self.driver), name="activity")
        self._spawn(self.ctx.disk.run(), name="disk")
        self._spawn(self.ctx.access.watch_own(self.ctx.needed_role), name="own rights")
        if self.ctx.may_serve:
            self._spawn(self.locator.publish(), name="publish")
        self._spawn(self.driver.wait_closed(), name="driver")
        self._spawn(self.locator.keep_records_current(lambda: self.reconnector.connection != 0), name="peer lookup")
        self._spawn(self.locator.contact_updater().run(), name="contacts")
        self._spawn(self._end_if_stranded(), name="stranded")
        self._spawn(self._end_if_left_behind(), name="left behind")
        self._spawn(PolicyHandler(self.ctx, self.driver, self.links).run(), name="policy")
        if self.ctx.manifest.script is not None:
            self._spawn(self.description.run(), name="description")
        self._spawn(self.compactor.run(), name="compaction")
        self.links.ignores = self._catch_up.is_premature
        catch_up = self._catch_up.run(
            self.follower.refused, lambda: self.reconnector.connection != 0 or self.follower.is_held
        )
        self._spawn(catch_up, name="catch up")
        self._spawn(self.follower.skip_outweighed_updates(), name="skip updates")
        if not self.ctx.trains:
            self._spawn(self.keeper.run(), name="snapshots")

    def _spawn(self, coroutine: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run a task until shutdown. If it raises, the node fails."""
        task = asyncio.create_task(coroutine, name=name)
        self._tasks.append(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._fail(failure)

    def _fail(self, failure: BaseException) -> None:
        """Record the first failure, which the caller's thread raises."""
        if self.failure is None:
            self.failure = disk_failure(self.ctx.run_dir.root, failure) if isinstance(failure, OSError) else failure

    # ---- messages

    def _is_refusal_final(self, peer: PeerId | None) -> bool:
        """Return whether a refusal by this peer is final: it must be the founder or a serving elector.

        Any other peer could falsely claim to be the syncer.
        """
        known = {each for each, address in self.locator.by_chain() if address} | {self.ctx.manifest.founder}
        return peer is not None and peer in known and not self.ctx.access.has_lost_role(peer)

    def _on_standby_message(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Hello):
            self.sources.record_address(peer, message.address)
        elif isinstance(message, Need):
            self._send_older_entries(peer, message)
        elif isinstance(message, RoundOpen):
            self.locator.report_interval_s = max(1.0, message.progress_ms / 1000)
        elif isinstance(message, Welcome):
            self.meter.backlog_seq = message.head_seq
            opened = self.core.election.opened
            if opened is not None and opened.syncer == peer:
                self.reconnector.welcomed_by(peer)
                self._log_syncer(peer, opened.address)

    def _send_older_entries(self, peer: PeerId, need: Need) -> None:
        """Send a serving peer the entries it needs from before this learner's checkpoint, which the core lacks."""
        if self.ctx.may_serve or not need.points or self.core.election.knows(need.points[0].digest):
            return
        if digests := self.ctx.chain.successors(need.points[0].digest, SENT_MAX):
            self._elector.interpreters()[SendEntries](SendEntries(peer, digests, upload=True))

    def _log_syncer(self, peer: PeerId, address: str) -> None:
        """Log that a syncer has admitted this peer, which also resolves any earlier warning of a lost connection."""
        again = " again" if self._followed == peer else ""
        where = f" ({address})" if address else ""
        self.ctx.log.note("syncer", f"connected{again} to the syncer {peer[:8]}{where}", resolves=("link", "election"))
        self._followed = peer

    # ---- background tasks

    async def _end_if_stranded(self) -> None:
        """Raise RunDirError if a reform branches off before this peer's state and the missing entries don't arrive."""
        while (stranded := self.core.election.stranded) is None:
            await self.driver.wait_until(lambda: self.core.election.stranded is not None)
            await asyncio.sleep(STRANDED_S)
        advice = f"move everything but its key (identity.key or key.pem) out of {self.ctx.run_dir.root} and join again"
        if not self.ctx.may_serve:
            advice = f"join again to continue from the run's weights. If this error returns, {advice}"
        raise RunDirError(
            f"{brief_text_of(stranded)}: the run was restored or reformed from before this peer's state; {advice}"
        )

    async def _end_if_left_behind(self) -> None:
        """Finish without a finished run's last updates, if the syncer has left and no other peer supplies them."""

        def num_unreachable() -> int:
            is_alone = self.reconnector.connection == 0 and not self.core.serves
            return self.core.num_pending_updates if is_alone and self.core.ledger.finished is not None else 0

        while True:
            await self.driver.wait_until(lambda: self.core.ledger.finished is not None)
            before = num_unreachable()
            await asyncio.sleep(LAST_UPDATES_S if before else 1.0)
            if before and num_unreachable() == before:
                break
        text = "the syncer left before this peer had the final weights; export the model on the syncer's machine"
        self.ctx.log.note("finished", text, level="warning")
        self._finish_incomplete()

    def _finish_incomplete(self) -> None:
        self.finished.set()

    async def _seek(self) -> None:
        await self.reconnector.run()
        if self.reconnector.refused is not None:
            raise self.reconnector.refused

    def _connect(self, url: str, expected: PeerId | None) -> AbstractAsyncContextManager[ControlLink]:
        ctx, transfers = self.ctx, self.transfers
        return connect_control(
            transfers.session,
            url,
            ctx.identity,
            ctx.run,
            expected_peer=expected,
            counters=transfers.counters,
            access=ctx.access,
        )

    def _blob_damaged(self, blob: BlobRef) -> None:
        """Handle a damaged blob that belongs to an update or a snapshot. Thread-safe."""
        entry, snapshots = self.ctx.chain.updates.get(blob.digest), self.ctx.snapshots
        if entry is not None or blob.digest in snapshots.named:
            snapshots.mark_due()
            text = f"{self.ctx.run_dir.blobs / blob.digest} was damaged on disk and is deleted"
            self.ctx.log.note("damage", text, level="warning")
        if entry is not None:
            self.driver.feed_from_thread(EntryLost(entry))

    # ---- end

    async def leave(self, *, is_notice_short: Callable[[], bool] = lambda: False) -> None:
        """Finish pending work, close the network side, then close storage. Also valid after a failed start.

        `is_notice_short` returns whether the process will be killed so soon that it must not wait for a merge.
        """
        await self._finish_merges(is_notice_short)
        await self._drain()
        try:
            await self._close()
        finally:
            await self.ctx.close()

    async def _finish_merges(self, is_notice_short: Callable[[], bool]) -> None:
        """Let a syncer commit its running merges, while it keeps its lease and begins no others.

        The wait ends after `MERGE_S`, or if the notice period runs short, the node fails or the disk is full.
        """

        def is_over() -> bool:
            return not self.core.is_committing or self.failure is not None or self.driver.failure is not None

        if is_over():
            return
        self.driver.feed(DrainAsked())
        self.is_waiting_for_merge = True
        has_noted = False
        async with at_most(MERGE_S):
            while not (is_over() or is_notice_short() or self.ctx.store.why_full()):
                async with at_most(LEAVE_S / 3):
                    await self.driver.wait_until(is_over)
                if not is_over() and not has_noted:
                    has_noted = True
                    self.ctx.log.note("leave", "finishing the running merge first; Ctrl-C stops waiting for it")
        self.is_waiting_for_merge = False
        self._is_merge_abandoned = self.core.is_committing

    @abstractmethod
    async def _drain(self) -> None:
        """Ask the state machine to stop and wait for its pending work, unless the node has failed."""

    def _on_ready_to_leave(self, effect: ReadyToLeave) -> None:
        self.reconnector.leave()
        self._ready_to_leave.set()

    async def _wait_ready_to_leave(self, warning: str) -> None:
        if self._is_merge_abandoned:
            self.ctx.log.note(
                "leave", "giving up the running merge; the learners still have that work", level="warning"
            )
            self.driver.feed(HandoverAsked(None, resign=True))
        self.is_giving_up_seat = True
        try:
            async with asyncio.timeout(LEAVE_S + self.core.election.leave_ms / 1000):
                await self._ready_to_leave.wait()
        except TimeoutError:
            self.ctx.log.note("leave", warning, level="warning")
        self.is_giving_up_seat = False

    async def _close(self, *concurrently: Coroutine[Any, Any, None]) -> None:
        async def disconnect() -> None:
            await self._stop_tasks()
            await self.transfers.close()  # only after the tasks that transfer through it

        async with asyncio.TaskGroup() as group:
            group.create_task(disconnect())
            group.create_task(self.directory.close())
            for step in concurrently:
                group.create_task(step)

    async def _stop_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=LEAVE_S)
        await self.driver.close()

    def _write_summary(self, status: dict[str, Any]) -> None:
        """Write `summary.json`: the final status, with the version and digest of each fragment."""
        ctx = self.ctx
        fragments = [FragmentId(p) for p in range(ctx.layout.num_fragments)]
        summary = status | {
            "versions": [ctx.outer.version(p) for p in fragments],
            "state_digests": [fragment_digest(ctx.outer.theta(p)) for p in fragments],
        }
        try:
            atomic_write(ctx.run_dir.summary, json.dumps(summary).encode())
        except OSError as exc:
            ctx.log.note("leave", f"the summary could not be written: {exc}", level="warning")


def _boot(ctx: NodeContext, hello: HelloInfo) -> Boot:
    return Boot(
        peer=ctx.identity.peer_id,
        boot=BootId(secrets.token_hex(8)),
        role="learner" if ctx.trains else "follower",
        run=ctx.run,
        layout_digest=ctx.layout.digest,
        hello=hello,
        seat=_local_peer(ctx),
        rules=ctx.manifest.rules(),
    )


def _driver(ctx: NodeContext, boot: Boot) -> Driver:
    tape_bytes = None if keeps_history(ctx.config) else history_budget(ctx.config, TAPE_BYTES_KEPT)
    tape = TapeWriter(ctx.run_dir.tape, boot, bytes_kept=tape_bytes)
    return Driver(boot.fresh_core(), log=ctx.log, tape=tape)


def _source_pool(ctx: NodeContext, transfers: TransferContext, locator: PeerLocator) -> SourcePool:
    sources = SourcePool(transfers, ctx.store, own=ctx.identity.peer_id, is_mirror=ctx.may_serve)
    sources.roster_addresses = locator.by_chain
    sources.directory_addresses = locator.by_directory
    sources.no_mirrors = locator.no_mirrors
    return sources


def _local_peer(ctx: NodeContext) -> LocalPeer:
    record = read_vote_record(ctx.run_dir.vote) if ctx.may_elect else None
    updates_bytes = history_budget(ctx.config, UPDATES_BYTES_KEPT)
    config, sizes = ctx.config, ctx.layout.num_elements
    shares_merge = ctx.may_serve and not config.keep_contributions and sum(sizes) >= COLLECTED_ELEMENTS_MIN * len(sizes)
    return LocalPeer(
        uses_collectors=shares_merge,
        may_collect=shares_merge and config.mirror and not (config.quota or config.max_up or config.max_down),
        may_serve=ctx.may_serve,
        may_elect=ctx.may_elect,
        record=record,
        fresh_enrolment=secrets.token_hex(8),
        machine=machine_name(ctx.run),
        jitter=secrets.randbits(53),
        updates_bytes_kept=None if ctx.may_serve and ctx.config.keep_contributions else updates_bytes,
        entries_kept=ENTRIES_KEPT,
        saves_allotment=not ctx.manifest.data.leased_shares,
    )


def entries_on_disk(chain: ChainCopy, store: BlobStore, snapshot: SnapshotLoaded) -> Iterable[EntryArrived]:
    """Yield the stored entries as events, in file order: the whole chain, or the part after the snapshot."""
    first = "" if chain.base is None else chain.base.base.position.head_digest
    known: set[str] = {first if snapshot.whole_chain else snapshot.head_digest}
    log = chain.entries()
    needless = contained(((signed.digest, entry) for signed, entry in log), snapshot)
    for signed, entry in log:
        if entry.header.prev in known:
            known.add(signed.digest)
            stored = not isinstance(entry, Commit) or signed.digest in needless or store.has(entry.update)
            yield EntryArrived(entry, signed.digest, signed.signer, stored)
