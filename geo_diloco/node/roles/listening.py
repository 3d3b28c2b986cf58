"""Runs a founder or standby: a node that accepts connections and can be elected syncer.

The state machine decides whether it serves or follows. The handlers for both stay connected throughout.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import printable
from geo_diloco.common.peer_names import machine_of_invite, on_machine
from geo_diloco.common.retry import at_most
from geo_diloco.common.wording import brief_text_of, text_of
from geo_diloco.devices.heap import release_free_memory
from geo_diloco.errors import BlobError, DirectoryError, RunDirError
from geo_diloco.monitoring.problems import damage_problem
from geo_diloco.monitoring.report import report_lines, report_of
from geo_diloco.node.addresses.settings import (
    address_warning,
    bootstraps_of,
    dht_warning,
    listen_host,
    read_ports,
    transfer_context_for,
    write_ports,
)
from geo_diloco.node.backup.scheduler import BackupScheduler, check_backup_location
from geo_diloco.node.backup.takeover import RESTORED_FILE, pending_reform
from geo_diloco.node.context import NodeContext
from geo_diloco.node.endpoints import Endpoints
from geo_diloco.node.folder.extension import EXTENSION_FILE
from geo_diloco.node.folder.finished import LATE_FILE
from geo_diloco.node.folder.rundir import STANDBY_FOLDER, RunDir
from geo_diloco.node.handlers.dialback import DialBackHandler
from geo_diloco.node.handlers.evaluation import EvaluationHandler
from geo_diloco.node.handlers.keeping import KeepHandler
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.handlers.rollback import RollbackHandler
from geo_diloco.node.handlers.syncer import SyncerHandler
from geo_diloco.node.loader.data import PeerData
from geo_diloco.node.machine.hardware import describe_machine, shown_name
from geo_diloco.node.publishing.publisher import Publisher, check_public_location
from geo_diloco.node.roles.base import Node
from geo_diloco.node.search import open_directory
from geo_diloco.node.services.admission import AdmissionKeeper
from geo_diloco.node.services.proof import ProofCache
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.node.startup.found import FounderInfo, state_digests, write_founder_info
from geo_diloco.node.startup.join import HEAD_START_S, joined_blobs
from geo_diloco.planning.rules.tuner import Tuner
from geo_diloco.protocol.effects import RunFinished
from geo_diloco.protocol.events import BytesMoved, FoundRun, StopRequested
from geo_diloco.protocol.messages import Commit, Finished
from geo_diloco.runtime.bootstrap.fallback import PeerDirectory
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.system import quote

AWAY_MS_MAX = 30 * 24 * 3_600_000
MAINTENANCE_S = 30.0
MOVED_S = 1.0
OPEN_S = 5.0
"""How long a sole elector may take to open its term before it logs why. Also the interval of damage reports."""
FIND_S = 3.0
"""How long a restarted peer waits to learn who the syncer is, so that `start` can report it."""


class ListeningLauncher:
    """Opens the port and joins the directory, then builds and starts a `ListeningNode`. Create it on the event loop."""

    def __init__(self, ctx: NodeContext, *, directory: PeerDirectory | None = None, first: Place | None = None) -> None:
        """A standby passes the `directory` that it has already joined, and where it found the syncer."""
        self.ctx = ctx
        self.node: ListeningNode | None = None
        self._directory = directory
        self._first = first
        self._book = ContactBook(ctx.run, ctx.log, own=ctx.run_dir.contacts, given=ctx.config.contacts)
        self._transfers = transfer_context_for(ctx.config, ctx.run_dir, ctx.log)
        self._endpoints = Endpoints(ctx, self._transfers, self._book)
        self._data = PeerData(ctx.manifest, ctx.run_dir, ctx.config, ctx.log, ctx.assets.blobs.get)
        self._evaluation = EvaluationHandler(ctx, self._data.heldout, self._endpoints.evaluation)
        self.evaluation_pause = self._evaluation.pause

    def status(self) -> dict[str, Any]:
        """Return the body of `GET /v1/status`."""
        return self._endpoints.status()

    async def start(self) -> FounderInfo:
        """Return once the run can be joined. Call `leave` even if this fails or is cancelled."""
        ctx = self.ctx
        config = ctx.config
        sign_requests(self._transfers.session, ctx.access.own)
        if config.backup:
            await check_backup_location(ctx)
        await check_public_location(ctx)
        await self._evaluation.prepare()
        earlier = read_ports(ctx.run_dir)
        port = await self._endpoints.listen(config.port or earlier.tcp)
        if warning := address_warning(config, self._endpoints.address):
            ctx.log.note("address", warning, level="warning")
        if warning := dht_warning(config, port):
            ctx.log.note("dht address", warning, level="warning")
        if self._directory is None:
            self._directory = await self._join_directory(config.dht_port or earlier.dht)
        maddrs = self._directory.visible_maddrs
        peer = ctx.identity.peer_id
        write_ports(ctx.run_dir, http=port, host=listen_host(config, peer), maddrs=maddrs, peer=peer)
        self.node = ListeningNode(
            ctx, self._transfers, self._book, self._directory, self._endpoints, self._data, self._evaluation
        )
        return await self.node.start(self._first, port)

    def download_in_background(self, download: Callable[[TransferContext], Coroutine[Any, Any, None]]) -> None:
        """Run a download within this peer's limits, unless the run is finished. If it raises, the node fails."""
        node = self.node
        assert node is not None

        async def when_needed() -> None:
            await node.driver.wait_until(lambda: not node.core.election.is_finished)
            await download(self._transfers)

        node._spawn(when_needed(), name="download")

    async def _join_directory(self, port: int) -> PeerDirectory:
        """Join the directory on the previous port if possible, so that the addresses in invites stay valid."""
        try:
            return await self._start_directory(port)
        except DirectoryError:
            if self.ctx.config.dht_port or not port:
                raise
        return await self._start_directory(0)

    async def _start_directory(self, port: int) -> PeerDirectory:
        """Start the directory client. Only a new run without a relay waits for it; others join it in the background."""
        ctx, config = self.ctx, self.ctx.config
        directory = await open_directory(
            bootstraps_of(config),
            config.model_copy(update={"dht_port": port}),
            partial(ctx.log.note, "directory"),
            client_mode=bool(config.relay),  # the DHT port is not relayed
            identity=ctx.identity,
            identity_path=ctx.run_dir.root / "dht.key",
            state_dir=ctx.run_dir.directory,
        )
        try:
            directory.learn((await self._book.read()).maddrs)
            async with at_most(None if ctx.loaded is None and not config.relay else HEAD_START_S):
                await directory.wait_readable()
        except BaseException:
            await directory.close()
            raise
        return directory

    @property
    def is_waiting_to_leave(self) -> bool:
        """Whether `leave` is in a step that has its own time limit."""
        node = self.node
        if node is None:
            return False
        is_backing_up = node.backups is not None and node.backups.is_closing
        is_publishing = node.publisher is not None and node.publisher.is_closing
        return is_backing_up or is_publishing or node.is_waiting_for_merge or node.is_giving_up_seat

    async def leave(self, *, is_notice_short: Callable[[], bool]) -> None:
        """Shut the node down. If the start ended before there was one, close what has been opened."""
        if self.node is not None:
            await self.node.leave(is_notice_short=is_notice_short)
            return
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._stop_serving())
                if self._directory is not None:
                    group.create_task(self._directory.close())
        finally:
            await self.ctx.close()

    async def _stop_serving(self) -> None:
        await self._endpoints.stop()
        self._data.cancel()
        self._evaluation.close()
        await self._transfers.close()


class ListeningNode(Node):
    """Adds the syncer's handler, held-out evaluation and the HTTP server to `Node`."""

    def __init__(
        self,
        ctx: NodeContext,
        transfers: TransferContext,
        book: ContactBook,
        directory: PeerDirectory,
        endpoints: Endpoints,
        data: PeerData,
        evaluation: EvaluationHandler,
    ) -> None:
        """`endpoints` must be listening, because the state machine's first messages contain its address."""
        hello = describe_machine(shown_name(ctx.manifest, ctx.config), endpoints.address)
        if machine := _machine_of(ctx):
            hello = replace(hello, host=on_machine(hello.host, machine))
        self._host = hello.host
        super().__init__(ctx, hello, transfers, book, directory, endpoints.relay_problem)
        self._endpoints = endpoints
        self.locator.relayed_addresses = endpoints.relays.addresses
        self._data = data
        self._evaluation = evaluation
        self._is_drained = False
        self._has_served = False
        self._has_started = False
        driver = self.driver
        self.syncer = SyncerHandler(ctx, driver, self.links, endpoints.counters, endpoints.sealed, self.sources)
        self.kept = KeepHandler(ctx, driver, evaluation, self.sources, transfers.session)
        self.rollback = RollbackHandler(
            ctx, driver, self.syncer.put_update, lambda: evaluation.has_diverged, self.kept.replacing_weights
        )
        self.admission = AdmissionKeeper(ctx, driver, self.links, transfers.session, self.sources.url_of)
        self.links.admits = self.admission.admits
        self.backups: BackupScheduler | None = None
        if ctx.config.backup:
            self.backups = BackupScheduler(
                ctx, self.core, self.keeper, self.compactor, self.locator, endpoints.credit.book
            )
        self.credit_book = endpoints.credit.book
        self.publisher = (
            Publisher(ctx, self.core, transfers, self.status, self.credit_book) if ctx.config.publish else None
        )
        self._interpret(
            {
                **self.syncer.interpreters(),
                **evaluation.interpreters(driver),
                **DialBackHandler(driver, ctx.access, ctx.log, self.relays).interpreters(),
                RunFinished: lambda effect: driver.start(self._finish(), name="finish"),
            }
        )

    def status(self) -> dict[str, Any]:
        """Return the body of `GET /v1/status`."""
        return self._endpoints.status()

    # ---- start

    async def start(self, first: Place | None, port: int) -> FounderInfo:
        """Found or resume the run, which is served on `port`. The search for the syncer begins at `first`."""
        ctx = self.ctx
        await self._begin()
        self._endpoints.begin(self, self._host)
        self._spawn(self._tune(), name="tuning")
        self._spawn(self.admission.run(), name="places")
        self._spawn(self.admission.send_copies(), name="copies of places")
        self._spawn(self._report_moving_bytes(), name="closing")
        self._spawn(self.rollback.watch(), name="loss")
        self._spawn(self._evaluation.archive_periodically(self.driver), name="archive")
        self._spawn(self.kept.keep_due(), name="kept snapshots")
        self._spawn(self.kept.copy_periodically(), name="missed snapshots")
        self._spawn(self._evaluation.follow_rollbacks(self.driver), name="rollbacks")
        self._spawn(self._evaluation.follow_accelerators(self.driver), name="accelerators")
        self._spawn(self._follow_extensions(), name="extensions")
        self._start_tasks(first)
        relays = self._endpoints.relays
        self._spawn(relays.follow_owner(self.transfers.session, self._syncer_connection), name="list of relays")
        self._spawn(relays.report_outages(self.driver), name="missed relays")
        self._spawn(self._maintain(self.compactor.proof), name="maintenance")
        self._spawn(self._endpoints.lag.run(), name="lag")
        self._spawn(self._endpoints.history.run(self.driver, self._endpoints.save_history), name="history")
        credit = self._endpoints.credit
        self._spawn(credit.keep_saved(), name="credit")
        self._spawn(credit.follow_syncer(self.transfers.session, self._syncer_connection), name="people")
        await self._wait_open()
        if ctx.loaded is None:
            await self._save_initial_state()
        for request in (RESTORED_FILE, EXTENSION_FILE):
            (ctx.run_dir.root / request).unlink(missing_ok=True)
        if self.backups is not None:
            self._spawn(self.backups.run(), name="backups")
            self._spawn(self.backups.sync_documents(), name="backup documents")
        if self.publisher is not None:
            self._spawn(self.publisher.run(), name="publishing")
        self._has_started = True
        self._spawn(self._log_progress(), name="progress")
        self._spawn(self._report_damage(), name="damage")
        return replace(self._write_invites(self._endpoints.address, port), **self._syncer_info())

    def use_relays(self, relays: str) -> None:
        """Replace the relays of a peer that has some, and name the new ones in its invite files."""
        self._endpoints.relays.use(relays)
        if addresses := self._endpoints.relays.addresses():
            with suppress(OSError):  # the disk monitor reports a full disk
                self._write_invites(addresses[0], read_ports(self.ctx.run_dir).http)

    def _write_invites(self, http: str, port: int) -> FounderInfo:
        relayed = self._endpoints.relays.addresses()
        info = write_founder_info(self.ctx, maddrs=self.directory.visible_maddrs, http=http, port=port, relayed=relayed)
        if self.publisher is not None:
            self.publisher.invite = Invite.parse(info.invite)
        return info

    async def _save_initial_state(self) -> None:
        """Put Theta_0 on disk before anyone is invited: a seed or a hub may not give the same bits again."""
        try:
            await self.keeper.save()
        except (BlobError, OSError) as exc:
            raise RunDirError(
                f"the initial weights can't be saved: {exc}; remove {self.ctx.run_dir.root} and start again"
            ) from exc

    def _syncer_info(self) -> dict[str, Any]:
        """Return the `FounderInfo` fields that name the syncer and say whether the run is finished."""
        opened, finished = self.core.election.opened, self._why_finished()
        if self.core.serves:
            return {"served_by": self.ctx.identity.peer_id, "finished": finished}
        if opened is None or self._followed is None:
            return {"finished": finished}
        return {"served_by": opened.syncer, "served_at": opened.address, "finished": finished}

    async def _tune(self) -> None:
        """Propose plans while this peer is the syncer."""
        driver = self.driver
        tuner = Tuner(self.core)
        while True:
            await driver.wait_until(lambda: tuner.is_due(driver.now()))
            if (proposal := tuner.review(driver.now())) is not None:
                driver.feed(proposal)
            if note := tuner.take_rate_note():
                hold = "geo-diloco amend RUN_DIR --set learning_rate=RATE"
                is_surprising = self.core.rules.inner.schedule == "constant"
                text = f"{note}. The owner can hold it still with `{hold}`"
                self.ctx.log.note("rate", text, level="warning" if is_surprising else "info")

    async def _report_moving_bytes(self) -> None:
        """Keep the closing rounds waiting while transfers make progress."""
        while True:
            await self.driver.wait_until(lambda: self.core.is_closing)
            before = self._endpoints.blob_bytes_served
            await asyncio.sleep(MOVED_S)
            if self._endpoints.blob_bytes_served > before:
                self.driver.feed(BytesMoved())

    async def _maintain(self, proof: ProofCache) -> None:
        """Periodically update the election proof and the disk usage, which are too slow to compute on request."""
        while True:
            proof.collect()
            self._endpoints.disk_bytes = await asyncio.to_thread(self.ctx.run_dir.num_bytes)
            await asyncio.to_thread(release_free_memory)
            await asyncio.sleep(MAINTENANCE_S)

    async def _begin(self) -> None:
        """Feed the core its first events: found the run, or load the stored state and chain."""
        ctx = self.ctx
        if ctx.loaded is None:
            state, momentum = await ctx.worker.call(state_digests, ctx.outer)
            self.driver.feed(FoundRun(state, momentum, ctx.layout.num_elements, ctx.layout.digest))
            return
        ctx.store.sweep(self._blobs_in_use())
        self._load(away_ms=_ms_since(ctx.run_dir.chain))
        if reform := pending_reform(ctx, self.core.election, self.driver.now()):
            self.follower.take_entry(reform)
            if self.core.election.knows(reform.digest) and self._why_finished() is not None:
                (ctx.run_dir.root / LATE_FILE).unlink(missing_ok=True)  # the new term measures that model again
                await self.driver.wait_until(lambda: self._why_finished() is None or self.failure is not None)

    async def _wait_open(self) -> None:
        """Wait until the run can be joined. If that depends on other electors, wait at most `FIND_S`."""
        peers = [elector.peer for elector in self.core.election.roster]

        def is_open() -> bool:
            has_syncer = self.core.serves or self._followed is not None  # the only elector may elect a standby
            return has_syncer or self._why_finished() is not None or self.failure is not None

        if self.ctx.loaded is not None and peers != [self.ctx.identity.peer_id]:
            async with at_most(FIND_S):
                await self.driver.wait_until(is_open)
            return

        while not is_open():
            try:
                async with asyncio.timeout(OPEN_S):
                    await self.driver.wait_until(is_open)
            except TimeoutError:
                self.ctx.log.note("start", f"the run is not open yet: {self._why_not_open()}", level="warning")
        if self.failure is not None:
            raise self.failure

    def _why_not_open(self) -> str:
        """Return why a founder that is the only elector has not opened its term."""
        return self._damage_text() or brief_text_of(self.core.election.status(self.driver.now()).candidacy)

    def _damage_text(self) -> str:
        """Return the cause and remedy of lost data that holds up the run, as `status` gives them."""
        found = None if self.core.chain.damage is None else damage_problem(RunStatus.parse(self.status()))
        folder = quote(str(self.ctx.run_dir.root))
        return "" if found is None else f"{found.cause} {found.remedy.replace('RUN_DIR', folder)}"

    async def _report_damage(self) -> None:
        while True:
            await asyncio.sleep(OPEN_S)
            if text := self._damage_text():
                self.ctx.log.note("damage", text, level="warning")

    def _blobs_in_use(self) -> set[str]:
        ctx = self.ctx
        used: set[str] = {*ctx.snapshots.blobs(), *ctx.chain.updates, *joined_blobs(ctx.run_dir)}
        if self.ctx.config.keep_contributions:
            for _, entry in ctx.chain.entries():
                if isinstance(entry, Commit):
                    used.update(each.contribution.digest for each in entry.participants)
        return used

    # ---- end

    async def _finish(self) -> None:
        """Measure any missing losses after the chain's end, then mark this node as finished."""
        if not self.core.election.is_finished:  # the run has been extended meanwhile
            return
        async with at_most(FIND_S):
            await self._endpoints.credit.copy_from_syncer(self.transfers.session, self._syncer_connection)
        await self._endpoints.credit.save()
        await self._evaluation.finish(self.driver, self._endpoints.late_heldout)
        await self._endpoints.save_history()
        self._log_report()
        await self.kept.settle()
        self.finished.set()

    def _log_report(self) -> None:
        """The owner's terminal also shows the rows of a corpus that is not served."""
        status = RunStatus.parse(self.status()).model_copy(
            update={"samples": self._endpoints.evaluation.answers.samples}
        )
        if (report := report_of(status)) is not None:
            for line in filter(None, report_lines(report)):
                self.ctx.log.forget("report")
                self.ctx.log.note("report", printable(line))

    async def _follow_extensions(self) -> None:
        """Undo `_finish` whenever the owner extends the run, so that this peer stays."""
        while True:
            await self.finished.wait()
            await self.driver.wait_until(lambda: not self.core.election.is_finished)
            self.finished.clear()
            self._endpoints.late_heldout.clear()
            self._evaluation.reopen()

    async def _log_progress(self) -> None:
        while True:
            await self.progress.run()
            await self.driver.wait_until(lambda: self.core.ledger.finished is None)

    async def _drain(self) -> None:
        """Commit the merge in progress and hand over."""
        if self.driver.failure is None:
            self._has_served = self.core.serves
            self.driver.feed(StopRequested("closed by its owner"))
            await self._wait_ready_to_leave("a merge was not finished in time")
            self.ctx.log.note("leave", self._parting_text(has_served=self._has_served))
            self._is_drained = True

    async def _close(self, *concurrently: Coroutine[Any, Any, None]) -> None:
        """Save a last snapshot while the connections close, then write the summary and the last backup."""
        if self._is_drained and self._endpoints.has_begun:
            concurrently += (self.keeper.save_last(),)
        await super()._close(*concurrently)
        if self._endpoints.has_begun:
            await self._endpoints.credit.save()
            await self.ctx.worker.call(self._write_summary, self.status())
        if self.publisher is not None and self._has_started:
            await self.publisher.close()
        if self.backups is not None and self._has_started:
            await self.backups.close(has_served=self._has_served)

    async def _stop_tasks(self) -> None:
        await self._endpoints.stop()
        await super()._stop_tasks()
        self._data.cancel()  # the evaluator may be waiting for a corpus server
        self._evaluation.close()  # after the driver, which would take an abandoned measurement for a result

    def _parting_text(self, *, has_served: bool) -> str:
        """Describe how the run continues without this peer, and how the peer can rejoin."""
        core, folder = self.core, self.ctx.run_dir
        rejoin = f"`geo-diloco start {quote(str(folder.root))}`" if folder.key.exists() else "repeat the join command"
        if self._why_finished() is not None:
            return "the run is finished: this peer is not needed any more"
        if core.serves:
            return f"nobody could take over: the run waits until this peer is back: {rejoin}"
        if core.election.owes_vote:
            return f"handed over, but nobody can be elected without this peer's vote: the run waits for it: {rejoin}"
        if has_served:
            return f"handed over: the run continues without this peer; to return as a standby: {rejoin}"
        return f"left the run; to return: {rejoin}"

    def _why_finished(self) -> str | None:
        """Return why the run is finished, or None.

        A `Finished` entry counts even if it is not known to be durable, because the other electors may have left.
        """
        core = self.core
        last = self.ctx.chain.entry(core.election.best.digest)
        reason = last.reason if isinstance(last, Finished) else core.ledger.finished
        return None if reason is None else text_of(reason)


def _machine_of(ctx: NodeContext) -> str:
    """Return the id of a standby's membership, or else that of the learner in whose folder it lives, or ""."""
    grant = ctx.invite.grant if ctx.invite else None
    if grant is not None and (member := machine_of_invite(grant.name)):
        return member
    key = RunDir(ctx.run_dir.root.parent).identity_key
    return Identity.load_or_create(key).peer_id if ctx.run_dir.root.name == STANDBY_FOLDER and key.exists() else ""


def _ms_since(path: Path) -> int:
    """Return the milliseconds since a file was modified, or 0 if that is unknown."""
    try:
        age_ms = int((time.time() - path.stat().st_mtime) * 1000)
    except OSError:
        return 0
    return min(max(0, age_ms), AWAY_MS_MAX)
