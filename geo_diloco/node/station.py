"""A peer on the air: its core, and the hands, links and errands that every role needs, wired together.

What differs by role is added by its owner: a learner's hands (`learning.py`), a syncer's hands and the HTTP side
(`standby.py`). Everything here belongs to the node thread's loop. Whatever ends one of the errands ends the peer.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Any

from geo_diloco.errors import RunDirError
from geo_diloco.manifest import BootId, PeerId, RunId, RunManifest
from geo_diloco.node.contacting import ContactBook
from geo_diloco.node.machine import machine_name
from geo_diloco.node.rundir import RunDir
from geo_diloco.node.telling import Telling
from geo_diloco.node.whereabouts import Whereabouts
from geo_diloco.observability import EventLog
from geo_diloco.protocol.effects import TokensMerged
from geo_diloco.protocol.events import (
    ChainLoaded,
    EntryArrived,
    EntryLost,
    Event,
    Resumed,
    SnapshotLoaded,
    StopRequested,
)
from geo_diloco.protocol.history import ENTRIES_KEPT
from geo_diloco.protocol.messages import BlobRef, Commit, Hello, Message, Welcome
from geo_diloco.protocol.peer import Role
from geo_diloco.protocol.seat import HelloFacts, Seat
from geo_diloco.protocol.tail import contained
from geo_diloco.runtime.bulk import Bulk
from geo_diloco.runtime.chain import ChainCopy
from geo_diloco.runtime.control import ControlLink, connect_control
from geo_diloco.runtime.dht import Directory
from geo_diloco.runtime.donor import Donors
from geo_diloco.runtime.driver import Driver, Worker
from geo_diloco.runtime.electing import Electing, read_vote_record
from geo_diloco.runtime.following import Following, FollowingParts
from geo_diloco.runtime.identity import Identity
from geo_diloco.runtime.links import Links, Sealer
from geo_diloco.runtime.merger import OuterState
from geo_diloco.runtime.replacing import FragmentReplacing, ReplacingParts
from geo_diloco.runtime.seeking import Place, Seeker
from geo_diloco.runtime.snapshots import SnapshotShelf
from geo_diloco.runtime.store import BlobStore
from geo_diloco.tape import Boot, TapeWriter

UPDATES_BYTES_KEPT = 256 << 20
"""A small run keeps every update; a large one hardly more than it needs."""
STRANDED_S = 60.0
"""How long a peer that can't follow the owner's reform waits for what it lacks."""


@dataclass(frozen=True, kw_only=True)
class StationParts:
    """What a peer goes on the air with."""

    run_dir: RunDir
    run: RunId
    manifest: RunManifest
    identity: Identity
    token: str
    log: EventLog
    directory: Directory
    bulk: Bulk
    book: ContactBook
    worker: Worker
    outer: OuterState
    store: BlobStore
    chain: ChainCopy
    shelf: SnapshotShelf | None
    """None where no snapshots are kept."""
    role: Role
    hello: HelloFacts
    may_serve: bool
    may_elect: bool
    is_mirror: bool = False
    """Others may fetch blobs here."""
    updates_bytes_kept: int | None = UPDATES_BYTES_KEPT
    """What updates may take on the disk beyond those that are needed; none: all of them stay."""


class Station:
    """One peer's process on the air."""

    def __init__(self, parts: StationParts, *, on_failure: Callable[[BaseException], None]) -> None:
        p = self._p = parts
        self._on_failure = on_failure
        self.boot = BootId(secrets.token_hex(8))
        self._tasks: list[asyncio.Task[None]] = []
        self.has_followed = False
        """Somebody who serves has taken this peer."""
        boot = Boot(
            peer=p.identity.peer_id,
            boot=self.boot,
            role=p.role,
            run=p.run,
            layout_digest=p.outer.layout.digest,
            hello=p.hello,
            seat=_seat(p),
            rules=p.manifest.rules(),
        )
        self.driver = Driver(boot.fresh_core(), log=p.log, tape=TapeWriter(p.run_dir.tape, boot))
        self.core = self.driver.core
        self.whereabouts = Whereabouts(p, self.driver, self.boot)
        self.donors = Donors(p.bulk, p.store, own=p.identity.peer_id, is_mirror=p.may_serve)
        self.donors.roster_addresses = self.whereabouts.by_chain
        self.donors.directory_addresses = self.whereabouts.by_directory
        self.donors.no_mirrors = self.whereabouts.no_mirrors
        self.following = self._build_following()
        self.links = Links(
            self.driver,
            Sealer(p.identity, run=p.run, boot=self.boot, token=p.token),
            connect=self._connect,
            url_of=self.donors.url_of,
            take_entry=self.following.take_entry,
            heard=self._heard,
            log=p.log,
        )
        self.electing = Electing(
            self.driver,
            p.run_dir.vote,
            links=self.links,
            chain=p.chain,
            store=p.store,
            donors=self.donors,
            log=p.log,
        )
        self.seeker = Seeker(
            self.driver,
            self.links,
            self.donors,
            own=p.identity.peer_id,
            look_up=self.whereabouts.look_up,
            is_final=self._speaks_for_the_run,
            is_finished=lambda: self.core.ledger.finished is not None,
            log=p.log,
        )
        for hands in (self.following, self.links, self.electing, self.seeker):
            self.driver.interpret(hands.interpreters())
        self.telling = Telling(
            self.driver,
            p.log,
            folder=p.run_dir.root,
            may_serve=p.may_serve,
            is_connected=lambda: self.seeker.connection != 0,
            why_full=p.store.why_full,
        )
        self.driver.interpret({TokensMerged: self.telling.merged})
        p.store.on_damaged = self._blob_damaged

    def _build_following(self) -> Following:
        p = self._p
        replacing = ReplacingParts(
            driver=self.driver,
            worker=p.worker,
            run=p.run,
            outer=p.outer,
            store=p.store,
            chain=p.chain,
            shelf=p.shelf,
            donor=self.donors,
            log=p.log,
        )
        return Following(
            FollowingParts(
                driver=self.driver,
                worker=p.worker,
                outer=p.outer,
                chain=p.chain,
                store=p.store,
                donor=self.donors,
                replacing=FragmentReplacing(replacing),
                log=p.log,
                is_elector=p.may_elect,
            )
        )

    # ---- start

    def load(self, snapshot: SnapshotLoaded, *, away_ms: int, resumed: Resumed | None = None) -> None:
        """The first events of a peer that has a state: that, what lies on its disk of the chain, and its own books."""
        events: list[Event] = [snapshot, *entries_on_disk(self._p.chain, self._p.store, snapshot)]
        events.append(ChainLoaded(away_ms))
        if resumed is not None:
            events.append(resumed)
        for event in events:
            self.driver.feed(event)

    def go_on_air(self, *, first: Place | None = None) -> None:
        """Look for the syncer, be found, and go on until `close`. What it tells of that is for its owner to begin."""
        if first is not None:
            self.seeker.begin_at(first)
        self.run(self._seek(), name="seek")
        self.run(self.whereabouts.publish(), name="publish")
        self.run(self.driver.wait_closed(), name="driver")
        self.run(self.whereabouts.look_around(), name="look around")
        self.run(self.whereabouts.remembering().run(), name="contacts")
        self.run(self._end_if_stranded(), name="stranded")

    def run(self, errand: Coroutine[Any, Any, None], *, name: str) -> None:
        """As long as this peer is on the air; if it fails the peer does."""
        task = asyncio.create_task(errand, name=name)
        self._tasks.append(task)
        task.add_done_callback(self._errand_ended)

    def _errand_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._on_failure(failure)

    # ---- who speaks

    def _speaks_for_the_run(self, peer: PeerId | None) -> bool:
        """Whether a refusal by that peer is final. Others may claim to serve and refuse whom they like."""
        known = {each for each, _ in self.whereabouts.by_chain()} | {self._p.manifest.founder}
        return peer in known

    def _heard(self, peer: PeerId, message: Message) -> None:
        if isinstance(message, Hello):
            self.donors.says(peer, message.address)
        elif isinstance(message, Welcome):
            opened = self.core.election.opened
            if opened is not None and opened.syncer == peer:
                self.seeker.welcomed_by(peer)
                self._tell_syncer(peer, opened.address)

    def _tell_syncer(self, peer: PeerId, address: str) -> None:
        """It has taken us: whoever reads of a connection that was lost reads this after it."""
        again = " again" if self.has_followed else ""
        where = f" ({address})" if address else ""
        self._p.log.note("syncer", f"following {peer[:8]}{where} in term {self.core.election.record.term}{again}")
        self.has_followed = True

    # ---- errands

    async def _end_if_stranded(self) -> None:
        """What this disk has does not reach back to where the owner's reform goes on, and what lies between does not
        come."""
        while self.core.election.stranded is None:
            await self.driver.wait_until(lambda: self.core.election.stranded is not None)
            await asyncio.sleep(STRANDED_S)
        folder = self._p.run_dir.root
        raise RunDirError(
            f"{self.core.election.stranded}: this peer began after that; move {folder} away, but for the keys in it, "
            "and join again"
        )

    async def _seek(self) -> None:
        await self.seeker.run()
        if self.seeker.refused is not None:
            raise self.seeker.refused

    def _connect(self, url: str, expected: PeerId | None) -> AbstractAsyncContextManager[ControlLink]:
        p = self._p
        return connect_control(p.bulk.session, url, p.identity, p.run, expected_peer=expected, counters=p.bulk.counters)

    def _blob_damaged(self, blob: BlobRef) -> None:
        """Bytes of an entry turned out to be gone, or of a snapshot. From any thread."""
        entry, shelf = self._p.chain.updates.get(blob.digest), self._p.shelf
        if shelf is not None and (entry is not None or blob.digest in shelf.named):
            shelf.hurry()
        if entry is not None:
            self.driver.feed_from_thread(EntryLost(entry))

    # ---- end

    def request_stop(self, reason: str) -> None:
        self.driver.feed(StopRequested(reason))

    def leave(self) -> None:
        """All is said: nobody is looked for any more."""
        self.seeker.leave()

    async def wait_links_closed(self, limit_s: float) -> None:
        """Until what was said last is on its way, bounded."""
        try:
            async with asyncio.timeout(limit_s):
                await self.driver.wait_until(lambda: self.links.is_settled)
        except TimeoutError:
            return

    async def close(self, limit_s: float) -> None:
        """End all errands and the driver."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=limit_s)
        await self.driver.close()


def directory_status(directory: Directory) -> dict[str, Any]:
    """Whether others can enter by the bootstraps that this peer knows, for `status`."""
    return {"bootstraps": {"count": directory.num_bootstraps, "silent_since": directory.silent_since}}


def _seat(p: StationParts) -> Seat:
    record = read_vote_record(p.run_dir.vote) if p.may_elect or p.may_serve else None
    return Seat(
        may_serve=p.may_serve,
        may_elect=p.may_elect,
        record=record,
        fresh_enrolment=secrets.token_hex(8),
        machine=machine_name(p.run),
        jitter=secrets.randbits(32),
        updates_bytes_kept=p.updates_bytes_kept,
        entries_kept=ENTRIES_KEPT,
        saves_allotment=not p.manifest.data.leased_shares,
    )


def entries_on_disk(chain: ChainCopy, store: BlobStore, snapshot: SnapshotLoaded) -> Iterable[EntryArrived]:
    """The log as the core is given it: all of it, or what continues the snapshot's entry, in the order it came."""
    known: set[str] = {"" if snapshot.whole_chain else snapshot.head_digest}
    log = chain.entries()
    needless = contained(((signed.digest, entry) for signed, entry in log), snapshot)
    for signed, entry in log:
        if entry.header.prev in known:
            known.add(signed.digest)
            stored = not isinstance(entry, Commit) or signed.digest in needless or store.has(entry.update)
            yield EntryArrived(entry, signed.digest, signed.signer, stored)
