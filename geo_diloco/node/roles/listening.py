"""A peer that others can reach, in its node thread: a founder or a standby, who may be syncer today and not tomorrow.

The station that every peer has, and beside it the hands of a syncer, the evaluator, the HTTP side and snapshots. What
it is right now is the core's business; all of it stays wired whether it serves or follows.
"""

from __future__ import annotations

import asyncio
import json
import shlex
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.config import PeerConfig
from geo_diloco.errors import BlobError, DirectoryError, RefusedError, RunDirError
from geo_diloco.manifest import FragmentId
from geo_diloco.node.handlers.evaluation import EvaluationHandler
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.handlers.syncer import ServingParts, SyncerHandler
from geo_diloco.node.host.hardware import hello_facts
from geo_diloco.node.host.memory import release_free_memory
from geo_diloco.node.host.rundir import disk_failure
from geo_diloco.node.host.settings import bulk_of, directory_addresses, read_ports, write_ports
from geo_diloco.node.roles.base import UPDATES_BYTES_KEPT, Node, NodeOptions
from geo_diloco.node.roles.endpoints import AdminHandler, EndpointBackends, Endpoints, ProofCache
from geo_diloco.node.roles.snapshots import SnapshotKeeper
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.node.startup.found import FounderInfo, NodeParts, info_of, state_digests
from geo_diloco.node.startup.join import HEAD_START_S
from geo_diloco.protocol.effects import ReadyToLeave, RefusedForGood, RunFinished
from geo_diloco.protocol.events import FoundRun
from geo_diloco.protocol.messages import Commit, Finished
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.runtime.driver import Driver, Worker
from geo_diloco.runtime.storage.disk import atomic_write

AWAY_MS_MAX = 30 * 24 * 3_600_000
LEAVE_S = 1.5
LOOK_AFTER_S = 30.0
OPEN_S = 5.0
"""A founder that is its only elector opens its term sooner, or says why it can't."""
FIND_S = 3.0
"""So long a peer that comes back waits to hear who serves, to tell whoever started it."""


class ListeningNode:
    """Everything here belongs to the node thread's loop."""

    def __init__(
        self,
        parts: NodeParts,
        config: PeerConfig,
        *,
        directory: Directory | None = None,
        first: Place | None = None,
    ) -> None:
        """`directory`: of a standby, which has joined it already to find the run. `first`: where to look first for the
        syncer."""
        self._p = parts
        self._config = config
        self.finished = asyncio.Event()
        self.failure: BaseException | None = None
        self._ready_to_leave = asyncio.Event()
        self._worker = Worker("fold")
        self._bulk = bulk_of(config, parts.run_dir)
        self._book = ContactBook(parts.run, parts.log, own=parts.run_dir.contacts, given=config.contacts)
        self._answers = Endpoints(parts, config, self._bulk, self._book)
        self._station: Node | None = None
        self._keeper: SnapshotKeeper | None = None
        self._evaluation = EvaluationHandler(parts, config, self._worker)
        self._directory = directory
        self._first = first

    @property
    def parts(self) -> NodeParts:
        return self._p

    @property
    def driver(self) -> Driver:
        return self.station.driver

    @property
    def station(self) -> Node:
        assert self._station is not None
        return self._station

    @property
    def num_connected(self) -> int:
        """Peers with a control connection."""
        return self._answers.num_connected

    def status(self) -> dict[str, Any]:
        """As `GET /v1/status`."""
        return self._answers.status()

    # ---- start

    async def start(self) -> FounderInfo:
        p, config = self._p, self._config
        await self._evaluation.prepare()
        earlier = read_ports(p.run_dir)
        port = await self._answers.listen(config.port or earlier.http)
        if self._directory is None:
            self._directory = await self._join_directory(config.dht_port or earlier.dht)
        write_ports(p.run_dir, http=port, host=config.host, maddrs=self._directory.visible_maddrs)
        on_air = self._build(self._directory)
        await self._begin()
        self._answers.begin(on_air)
        self.station.go_on_air(first=self._first)
        self._keeper = on_air.keeper
        self.station.run(on_air.keeper.run(), name="snapshots")
        self.station.run(self._look_after(on_air.proof), name="look after")
        self.station.run(self._answers.lag.run(), name="lag")
        await self._wait_open()
        if p.snapshot is None:
            await self._save_initial_state(on_air.keeper)
        self.station.run(self.station.telling.run(), name="telling")
        info = info_of(p, config, maddrs=self._directory.visible_maddrs, http=self._answers.address)
        return replace(info, **self._who_serves())

    async def _save_initial_state(self, keeper: SnapshotKeeper) -> None:
        """Put Theta_0 on disk before anyone is invited: a seed or a hub may not give the same bits again."""
        try:
            await keeper.save()
        except (BlobError, OSError) as exc:
            raise RunDirError(
                f"the initial weights can't be saved: {exc}; remove {self._p.run_dir.root} and start again"
            ) from exc

    def _who_serves(self) -> dict[str, Any]:
        """For whoever started this peer."""
        station = self.station
        opened, finished = station.core.election.opened, self._why_finished()
        if station.core.serves:
            return {"served_by": self._p.identity.peer_id, "finished": finished}
        if opened is None or not station.has_followed:
            return {"finished": finished}
        return {"served_by": opened.syncer, "served_at": opened.address, "finished": finished}

    async def _look_after(self, proof: ProofCache) -> None:
        """What would take long when somebody asks."""
        while True:
            proof.collect()
            self._answers.disk_bytes = await asyncio.to_thread(self._p.run_dir.num_bytes)
            await asyncio.to_thread(release_free_memory)
            await asyncio.sleep(LOOK_AFTER_S)

    async def _join_directory(self, port: int) -> Directory:
        """The same port and identity again where possible: what invites and peers know of this DHT side stays true."""
        try:
            return await self._start_directory(port)
        except DirectoryError:
            if self._config.dht_port or not port:
                raise
        return await self._start_directory(0)

    async def _start_directory(self, port: int) -> Directory:
        """A run that was founded goes on without a directory, which is joined as soon as it can be."""
        p, config = self._p, self._config
        where = directory_addresses(config.model_copy(update={"dht_port": port}))
        directory = await Directory.start(
            initial_peers=config.bootstraps,
            listen=where.listen,
            announce=where.announce,
            identity=p.identity,
            identity_path=p.run_dir.root / "dht.key",
            state_dir=p.run_dir.directory,
            on_status=lambda status: p.log.note("directory", status),
        )
        try:
            directory.learn((await self._book.read()).maddrs)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if p.snapshot is None else HEAD_START_S):
                    await directory.wait_joined()
        except BaseException:
            await directory.close()
            raise
        return directory

    def _build(self, directory: Directory) -> EndpointBackends:
        p = self._p
        station = self._station = Node(
            NodeOptions(
                run_dir=p.run_dir,
                run=p.run,
                manifest=p.manifest,
                identity=p.identity,
                token=p.token,
                log=p.log,
                directory=directory,
                bulk=self._bulk,
                book=self._book,
                worker=self._worker,
                outer=p.outer,
                store=p.store,
                chain=p.chain,
                shelf=p.snapshots,
                role="follower",
                hello=hello_facts(self._answers.address),
                may_serve=True,
                may_elect=True,
                updates_bytes_kept=None if self._config.keep_contributions else UPDATES_BYTES_KEPT,
                is_mirror=self._config.mirror,
            ),
            on_failure=self._fail,
        )
        parts = ServingParts(
            driver=station.driver,
            worker=self._worker,
            outer=p.outer,
            chain=p.chain,
            store=p.store,
            snapshots=p.snapshots,
            identity=p.identity,
            manifest=p.manifest,
            links=station.links,
            counters=self._answers.counters,
            log=p.log,
            keep_contributions=self._config.keep_contributions,
        )
        serving = SyncerHandler(parts, on_sealed=self._answers.sealed)
        station.driver.interpret(serving.interpreters())
        station.driver.interpret(self._evaluation.interpreters(station.driver))
        station.driver.interpret(
            {
                RunFinished: lambda effect: station.driver.start(self._finish(), name="finish"),
                ReadyToLeave: lambda effect: self._say_no_more(),
                RefusedForGood: lambda effect: self._fail(RefusedError(effect.reason)),
            }
        )
        return EndpointBackends(
            station=station,
            serving=serving,
            keeper=SnapshotKeeper(station.driver, self._worker, p.snapshots, log=p.log),
            proof=ProofCache(station.core, p.chain),
            obedience=AdminHandler(station, p.chain, p.log, owner=p.manifest.founder),
            directory=directory,
        )

    async def _begin(self) -> None:
        """The first events: found the run, or the state and the whole chain again."""
        p = self._p
        if p.snapshot is None:
            state, momentum = await self._worker.call(state_digests, p.outer)
            self.driver.feed(FoundRun(state, momentum, p.layout.num_elements, p.layout.digest))
            return
        p.store.sweep(self._blobs_in_use())
        self.station.load(p.snapshot, away_ms=_ms_since(p.run_dir.chain))

    async def _wait_open(self) -> None:
        """Until the run can be joined, where that depends on nobody else."""
        station = self.station
        peers = [elector.peer for elector in station.core.election.roster]

        def is_open() -> bool:
            return station.core.serves or self._why_finished() is not None or self.failure is not None

        if self._p.snapshot is not None and peers != [self._p.identity.peer_id]:
            with suppress(TimeoutError):
                async with asyncio.timeout(FIND_S):
                    await self.driver.wait_until(lambda: is_open() or station.has_followed)
            return

        while not is_open():
            try:
                async with asyncio.timeout(OPEN_S):
                    await self.driver.wait_until(is_open)
            except TimeoutError:
                self._p.log.note("start", f"the run is not open yet: {self._why_not_open()}", level="warning")
        if self.failure is not None:
            raise self.failure

    def _why_not_open(self) -> str:
        """Of a founder that is its only elector."""
        election = self.station.core.election
        if not election.roster or any(each.enrolment == election.record.enrolment for each in election.roster):
            return election.status(self.driver.now()).candidacy
        again = f"geo-diloco reform {shlex.quote(str(self._p.run_dir.root))} --electors all-live"
        return (
            f"its only elector was this peer with another vote.json; while this goes on, `{again}` makes it one again"
        )

    def _blobs_in_use(self) -> set[str]:
        p = self._p
        used: set[str] = {*p.snapshots.blobs(), *p.chain.updates, *p.kept_blobs}
        if self._config.keep_contributions:
            for _, entry in p.chain.entries():
                if isinstance(entry, Commit):
                    used.update(each.contribution.digest for each in entry.participants)
        return used

    def _fail(self, failure: BaseException) -> None:
        if self.failure is None:
            self.failure = disk_failure(self._p.run_dir.root, failure) if isinstance(failure, OSError) else failure

    # ---- end

    async def _finish(self) -> None:
        """The chain has ended and learners are leaving. The syncer stays for the losses that are still missing."""
        await self._evaluation.finish(self.driver, self._answers.late_heldout)
        self.finished.set()

    def _say_no_more(self) -> None:
        self.station.leave()
        self._ready_to_leave.set()

    async def leave(self, reason: str) -> None:
        """Commit what is being merged and hand over (bounded); then, at once, close links and directory and keep a last
        snapshot."""
        station = self._station
        is_sound = station is not None and station.driver.failure is None
        if station is not None and is_sound:
            has_served = station.core.serves
            station.request_stop(reason)
            try:
                async with asyncio.timeout(LEAVE_S):
                    await self._ready_to_leave.wait()
            except TimeoutError:
                self._p.log.note("leave", "a merge was not finished in time", level="warning")
            self._p.log.note("leave", self._parting_text(has_served=has_served))
        async with asyncio.TaskGroup() as group:
            group.create_task(self._go_off_air())
            if self._directory is not None:
                group.create_task(self._directory.close())
            if self._keeper is not None and is_sound:
                group.create_task(self._keeper.save_last())
        if self._answers.has_begun:
            await self._write_summary()
        self._worker.close()
        await asyncio.to_thread(self._p.chain.close)

    def _parting_text(self, *, has_served: bool) -> str:
        """How the run goes on without this peer, and how this peer comes back."""
        core, folder = self.station.core, self._p.run_dir
        back = f"`geo-diloco start {shlex.quote(str(folder.root))}`" if folder.key.exists() else "it joins again"
        if self._why_finished() is not None:
            return "the run is finished: this peer is not needed any more"
        if core.serves:
            return f"nobody could take over: the run waits until this peer is back: {back}"
        if core.election.owes_vote:
            return f"handed over, but nobody can be elected without this peer's vote: the run waits for it: {back}"
        if has_served:
            return f"handed over: the run goes on without this peer; it comes back as a standby: {back}"
        return f"left; this peer comes back as it was: {back}"

    def _why_finished(self) -> str | None:
        """By what is durable, or else by this disk alone: when all have left nobody is there to say that it is."""
        core = self.station.core
        last = self._p.chain.entry(core.election.best.digest)
        return last.reason if isinstance(last, Finished) else core.ledger.finished

    async def _go_off_air(self) -> None:
        await self._answers.stop()
        if self._station is not None:
            await self._station.close(LEAVE_S)
        self._evaluation.close()  # not before the driver, which would take what it left off for a measurement
        await self._bulk.close()

    async def _write_summary(self) -> None:
        """This peer's last word: where it stands, and the digests of the Theta it holds."""
        digests, _ = await self._worker.call(state_digests, self._p.outer)
        versions = [self._p.outer.version(FragmentId(p)) for p in range(self._p.layout.num_fragments)]
        summary = self._answers.status() | {"versions": versions, "state_digests": list(digests)}
        try:
            atomic_write(self._p.run_dir.summary, json.dumps(summary).encode())
        except OSError as exc:
            self._p.log.note("leave", f"no summary: {exc}", level="warning")


def _ms_since(path: Path) -> int:
    """Since a file was written to, by this machine's clock; 0 if that can't be told."""
    try:
        age_ms = int((time.time() - path.stat().st_mtime) * 1000)
    except OSError:
        return 0
    return min(max(0, age_ms), AWAY_MS_MAX)
