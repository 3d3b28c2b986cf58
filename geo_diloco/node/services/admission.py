"""Enforce the run's limit on places and the invites' limits on machines, and keep the standbys' copies current."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from geo_diloco import system
from geo_diloco.manifest import FragmentId, PeerId, Term
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.links import Links
from geo_diloco.node.search import try_peer
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.messages import Goodbye, Hello, Message
from geo_diloco.protocol.places import Places
from geo_diloco.protocol.reasons import PAUSED_CODES
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.access import AccessDenied
from geo_diloco.runtime.net.client import Session, post_place_list
from geo_diloco.runtime.net.control import CLOSE_REFUSED, ControlLink
from geo_diloco.runtime.server.responses import Refusal
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.places import FULL, PLACE_LIST_BYTES_MAX, USED_UP, PlaceAnswer, PlaceList

PLACES_FILE = "places.json"
REVIEW_S = 1.0
COPY_S = 10.0
COPIED_PER_S = 1000
"""A longer list is sent less often, at this many ids a second."""
MACHINES_MAX = 32_768
"""The most machines that are counted, over all limited invites. Further ones are refused."""


class AdmissionKeeper:
    """Runs on the event loop of a founder or standby."""

    def __init__(
        self, ctx: NodeContext, driver: Driver, links: Links, session: Session, url_of: Callable[[PeerId], str | None]
    ) -> None:
        self._ctx = ctx
        self._driver = driver
        self._links = links
        self._session = session
        self._url_of = url_of
        self._path = ctx.run_dir.root / PLACES_FILE
        self._saved = self._read()
        self._copy = self._saved
        """The newest list that this peer knows, from which its next term begins."""
        self._machines = {invite: list(peers) for invite, peers in self._saved.machines.items()}
        self._term: tuple[Term, Places] | None = None
        self._learners: set[PeerId] = set()
        """The connected peers that train and need a place."""
        self._copied: dict[PeerId, PlaceList] = {}

    def _read(self) -> PlaceList:
        try:
            return PlaceList.model_validate_json(system.read_file(self._path, PLACE_LIST_BYTES_MAX))
        except FileNotFoundError:
            return PlaceList()
        except (OSError, ValueError):
            text = f"{self._path} is unreadable; unless a standby has a copy, invites count their machines afresh"
            self._ctx.log.note("places", text, level="warning")
            return PlaceList()

    @property
    def _limit(self) -> int:
        core = self._driver.core
        return core.rules.sync.places if core.ledger.finished is None else 0

    @property
    def _is_syncer(self) -> bool:
        """True from the election on, because the core keeps the greetings that arrive before its term begins."""
        return self._driver.core.election.role == "syncer"

    @property
    def num_waiting(self) -> int:
        return len(self._places().waiting) if self._is_syncer and self._limit else 0

    def _places(self) -> Places:
        """Return this term's list. Those who trained last keep their places, even if no copy names them."""
        core = self._driver.core
        if self._term is None or self._term[0] != core.chain.term:
            recent = () if self._copy.holders else sorted(core.ledger.recent_contributors())
            holders = [*map(PeerId, self._copy.holders), *recent, *sorted(self._learners)]
            weights_bytes = 4 * sum(self._ctx.layout.num_elements)
            places = Places(self._driver.now(), weights_bytes, holders, map(PeerId, self._copy.waiting))
            self._term = core.chain.term, places
            self._copied.clear()
        return self._term[1]

    # ---- requests

    def ask(self, rights: Rights | None) -> PlaceAnswer:
        """Answer a request for a place. One that is not signed is decided at its `Hello`. Raises Refusal."""
        is_finished = self._driver.core.ledger.finished is not None
        if rights is None or rights.role != "learner" or is_finished:
            return PlaceAnswer(is_finished=is_finished)
        if not self._is_syncer and (self._limit or self._ctx.access.machines_max(rights.invite)):
            raise Refusal(503, "not-now", "this peer is not the syncer now")
        if not self._count_machine(rights):
            raise Refusal(403, USED_UP, str(AccessDenied(USED_UP)))
        if not self._limit:
            return PlaceAnswer()
        places = self._places()
        now = self._driver.now()
        position = places.ask(rights.peer, self._limit, now)
        wait_ms = places.wait_ms(position, now)
        wait_s = None if wait_ms is None else min(wait_ms // 1000, 1 << 30)
        return PlaceAnswer(position=position, num_waiting=self.num_waiting, places=self._limit, wait_s=wait_s)

    def admits(self, link: ControlLink, message: Message) -> bool:
        """Return whether the core may see a message. Otherwise the link is closed."""
        if not isinstance(message, Hello | Goodbye) or not self._is_syncer:
            return True
        peer = link.peer
        if not self._count_machine(link.rights):
            link.close(str(AccessDenied(USED_UP)), code=CLOSE_REFUSED)
            return False
        if not (isinstance(message, Hello) and message.trains and link.rights.role == "learner"):
            self._learners.discard(peer)
            if self._limit:
                self._places().leave(peer, self._driver.now())
            return True
        if self._limit and not self._is_elector(peer) and self._places().ask(peer, self._limit, self._driver.now()):
            self._links.turn_away(peer, FULL, "the run is full")
            return False
        self._learners.add(peer)
        return True

    def _is_elector(self, peer: PeerId) -> bool:
        """The run may need an elector's vote, so it is never turned away."""
        return any(each.peer == peer for each in self._driver.core.election.roster)

    def _count_machine(self, rights: Rights) -> bool:
        """Return whether the peer's invite has room for it. A peer that the owner has revoked makes room."""
        limit = self._ctx.access.machines_max(rights.invite)
        known = self._machines.get(rights.invite, [])
        if not limit or rights.peer in known:
            return True
        num_used = len(set(known).difference(self._ctx.policy.current.revoked_peers))
        if num_used >= limit or self._num_machines >= MACHINES_MAX:
            return False
        self._machines[rights.invite] = [*known, rights.peer]
        return True

    @property
    def _num_machines(self) -> int:
        return sum(map(len, self._machines.values()))

    # ---- copies

    def take_copy(self, copy: PlaceList) -> PlaceList:
        """Keep the syncer's list, and return the machines that this peer knows of, which may be more."""
        self._add_machines(copy)
        if not self._is_syncer:
            self._copy = copy
        return PlaceList(machines=self._machines)

    def _add_machines(self, copy: PlaceList) -> None:
        room = MACHINES_MAX - self._num_machines
        for invite, peers in copy.machines.items():
            known = self._machines.get(invite, [])
            if new := sorted(set(peers).difference(known))[:room]:
                self._machines[invite] = [*known, *new]
                room -= len(new)

    async def run(self) -> None:
        """Review the places, and save the list. Copies are sent apart from that, since a standby may be slow."""
        try:
            while True:
                self._review()
                if self._newest() != self._saved:
                    await asyncio.to_thread(self._save, self._newest())
                await asyncio.sleep(REVIEW_S)
        finally:
            if self._newest() != self._saved:
                self._save(self._newest())

    def _newest(self) -> PlaceList:
        return self._copy.model_copy(update={"machines": dict(self._machines)})

    def _save(self, newest: PlaceList) -> None:
        with suppress(OSError):  # retried at the next review; the disk monitor reports a full disk
            atomic_write(self._path, newest.model_dump_json().encode())
            self._saved = newest

    def _review(self) -> None:
        core = self._driver.core
        connected = {each.peer: each for each in self._links.rights()}
        self._learners.intersection_update(connected if self._is_syncer else ())
        if not (self._is_syncer and self._limit):
            self._term = None
            self._copy = PlaceList() if self._is_syncer else self._copy
            return
        places = self._places()
        now = self._driver.now()
        ledger = core.ledger
        for peer in sorted(self._learners):
            places.admit(peer, now)
        for peer, rights in connected.items():
            if rights.role != "learner":
                places.leave(peer, now)
        fragments = [FragmentId(p) for p in range(len(ledger.heads))]
        marks = {peer: sum(ledger.merged_until.get((peer, p), 0) for p in fragments) for peer in self._learners}
        resting = frozenset() if ledger.plan is None else ledger.plan.resting
        excused = resting.union(each.peer for each in core.election.roster)
        learners = core.status(now).learners if places.waiting else ()
        places.note_paused({each.peer for each in learners if each.doing.code in PAUSED_CODES} - excused, now)
        for peer in places.review(marks, excused, self._limit, ledger.num_commits / max(1, len(fragments)), now):
            self._learners.discard(peer)
            self._ctx.log.note("places", f"{peer[:8]} has had no work merged, so a waiting machine gets its place")
            self._links.turn_away(peer, FULL, "its place is needed, and no work of this learner was merged lately")
        self._copy = PlaceList.model_construct(holders=places.holders, waiting=places.waiting)

    async def send_copies(self) -> None:
        """Send each standby the list whenever it differs from the one that the standby has. Most runs have none."""
        while True:
            num_listed = len(self._copy.holders) + len(self._copy.waiting) + self._num_machines
            await asyncio.sleep(max(REVIEW_S, num_listed / COPIED_PER_S))
            standbys = self._driver.core.election.standbys(self._driver.now())
            peers = [each.elector.peer for each in standbys if each.here]
            self._copied = {peer: self._copied[peer] for peer in peers if peer in self._copied}
            newest = self._newest()
            outdated = [peer for peer in peers if self._copied.get(peer, PlaceList()) != newest]
            await asyncio.gather(*(self._send_copy(peer, newest) for peer in outdated))

    async def _send_copy(self, peer: PeerId, newest: PlaceList) -> None:
        url = self._url_of(peer)
        answer = None if url is None else await try_peer(post_place_list(self._session, url, newest), COPY_S)
        if answer is not None:
            self._copied[peer] = newest
            self._add_machines(answer)
