"""Find the syncer and keep a control connection to it, unless this peer is the syncer.

Candidates come from the state machine's hint, then the chain, then the directory. The state machine closes a link to a
peer that is not the syncer. An unreachable peer costs a full timeout while the others can name the syncer at once, so
recently tried peers go last and a slow dial runs in parallel with the next. The first connection cancels the other
dials.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field

from geo_diloco.common.observability import EventLog, Level
from geo_diloco.common.retry import Backoff, at_most, cancel_all
from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.node.handlers.links import NONCE, Links
from geo_diloco.node.search import Candidate, urls_of
from geo_diloco.protocol.effects import SeekSyncer
from geo_diloco.runtime.driver import Driver, Interpreter
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.urls import address_from_url, pinned, url_from_address

Place = tuple[PeerId | None, str]
"""The expected peer's id, if known, and its base URL."""
BACKOFF_S_MAX = 2.0
"""The longest pause between searches. It is short because a learner that is not an elector finds a new syncer only by
dialing.
"""
SLOW_S = 2.0
"""How long a dial may take before the next candidate is dialed in parallel."""
LASTED_S = 5.0
"""How long a connection must last to reset the backoff."""
ELECTION_S = 6.0
"""For how long after the loss of the syncer a successor is expected among the peers in the chain."""
SUCCESSOR_FIRST_S = 3.0
"""For how much of that time the lost syncer is not dialed. If it is silent, that dial would outlast the election."""
ASK_AGAIN_S = 0.25
"""The pause between two rounds of dials in that time."""


@dataclass(eq=False)
class _Dial:
    """A connection attempt, and the connection if it succeeds."""

    place: Place
    began: int
    task: asyncio.Task[str] = field(init=False)
    is_up: bool = False
    has_served: bool = False
    """Whether the peer accepted this connection as the syncer."""
    is_superseded: bool = False
    """Whether this dial was cancelled because another connected first."""


class Reconnector:
    """Dials candidates until it reaches the syncer, and again after each disconnect. Runs on the event loop."""

    def __init__(
        self,
        driver: Driver,
        links: Links,
        sources: SourcePool,
        *,
        own: PeerId,
        look_up: Callable[[], Awaitable[Sequence[Candidate]]],
        is_final: Callable[[PeerId | None], bool],
        is_finished: Callable[[], bool] = lambda: False,
        log: EventLog,
    ) -> None:
        """Set up the search without starting it.

        `look_up` returns the candidates from the directory and the contacts. `is_final` says whether a refusal by a
        peer ends the search. Once `is_finished` returns True, failures are no longer warnings.
        """
        self._driver = driver
        self._links = links
        self._sources = sources
        self._own = own
        self._look_up = look_up
        self._is_final = is_final
        self._is_finished = is_finished
        self._log = log
        self._hint: Place | None = None
        self._first: Place | None = None
        self._wake = asyncio.Event()
        self._dials: list[_Dial] = []
        """The active dials, oldest first. Once one connects, all others are cancelled."""
        self._tried: dict[str, int] = {}
        """The number of the last dial to each peer id or URL."""
        self._dial_count = 0
        self._lost_at: int | None = None
        """When a connection to the syncer last ended."""
        self._lost_syncer: PeerId | None = None
        self._has_met_peer = False
        """Whether another peer has answered since then, and is not the syncer."""
        self._is_leaving = False
        self.refused: RefusedError | None = None
        self.may_search = asyncio.Event()
        """Cleared while the peer waits for a place."""
        self.may_search.set()

    def interpreters(self) -> Mapping[type, Interpreter]:
        return {SeekSyncer: self._seek}

    @property
    def connection(self) -> int:
        """A number that identifies the current connection, or 0 while there is none."""
        return self._dial_count if self._is_up else 0

    @property
    def _is_up(self) -> bool:
        return any(dial.is_up for dial in self._dials)

    def leave(self) -> None:
        """Stop searching, and leave the current connection open until it ends."""
        self._is_leaving = True
        self._wake.set()

    def begin_at(self, place: Place) -> None:
        """Set the first candidate, which also remains the last resort of each search."""
        self._hint = self._first = place if place[1] else None

    def _seek(self, effect: SeekSyncer) -> None:
        if effect.peer is not None and effect.peer != self._own:
            urls = urls_of([(effect.peer, self._sources.working_address(effect.peer, effect.address))])
            url = urls[0] if urls else self._sources.url_of(effect.peer)
            self._hint = None if url is None else (effect.peer, url)
        for dial in self._dials:
            dial.task.cancel()
        self._wake.set()

    # ---- searching

    async def run(self) -> None:
        """Keep reconnecting until cancelled, until `leave` is called, or until a final refusal sets `refused`."""
        backoff = Backoff(max_s=BACKOFF_S_MAX)
        while not self._has_stopped():
            if self._is_syncer():
                await self._driver.wait_until(lambda: not self._is_syncer() or self._is_leaving)
                continue
            await self.may_search.wait()
            if await self._search_once():
                backoff.reset()
            if self._hint is None and not self._has_stopped():
                self._wake.clear()
                async with at_most(backoff.next_s()):
                    await self._wake.wait()

    async def _search_once(self) -> bool:
        """Dial the candidates in turn until interrupted. Return whether a connection lasted `LASTED_S`."""
        has_lasted, lost_at = False, self._lost_at
        try:
            async with aclosing(self._places()) as places:
                async for place in places:
                    # A slow dial may have connected during a lookup, and a new one would replace it.
                    dial = self._dials[-1] if self._is_up else self._start_dial(place)
                    has_lasted |= await self._wait_for_dial(dial, timeout_s=SLOW_S)
                    if self._is_interrupted() or self._lost_at != lost_at:
                        return has_lasted
            while self._dials and not self._is_interrupted():
                has_lasted |= await self._wait_for_dial(self._dials[-1], timeout_s=None)
            return has_lasted
        finally:
            await self._end_dials()

    def _is_interrupted(self) -> bool:
        return self._has_stopped() or self._is_syncer() or self._hint is not None or not self.may_search.is_set()

    def _has_stopped(self) -> bool:
        return self._is_leaving or self.refused is not None

    def _is_syncer(self) -> bool:
        return self._driver.core.election.role == "syncer"

    async def _places(self) -> AsyncGenerator[Place]:
        """Yield the hint, the peers in the chain, those in the directory, and the address this peer joined at."""
        if self._hint is not None:
            place, self._hint = self._hint, None
            yield place
        tried: set[str] = set()
        for known in (self._sources.roster_addresses, self._look_up):
            found = known()
            addresses = await found if isinstance(found, Awaitable) else found
            for place in sorted(
                self._resolve_places(addresses), key=lambda each: self._tried.get(each[0] or each[1], -1)
            ):
                if place[1] not in tried and not self._is_put_off(place):
                    tried.add(place[1])
                    yield place
            async with aclosing(self._places_during_election()) as again:
                async for place in again:
                    yield place
            if self._is_interrupted():
                return
        if self._first is not None and self._first[1] not in tried:
            yield self._first

    async def _places_during_election(self) -> AsyncGenerator[Place]:
        """Yield the peers in the chain again and again while an election is likely, except those that are slow.

        A lookup and a dial to a silent syncer each take longer than the election.
        """
        slow: set[str] = set()
        while self._expects_successor(ELECTION_S):
            slow.update(dial.place[1] for dial in self._dials)
            await asyncio.sleep(ASK_AGAIN_S)
            for place in dict.fromkeys(self._resolve_places(self._sources.roster_addresses())):
                if place[1] not in slow and not self._is_put_off(place) and not self._is_interrupted():
                    yield place
                    slow.update(dial.place[1] for dial in self._dials)

    def _is_put_off(self, place: Place) -> bool:
        return place[0] == self._lost_syncer and self._expects_successor(SUCCESSOR_FIRST_S)

    def _expects_successor(self, within_s: float) -> bool:
        is_recent = self._lost_at is not None and self._driver.now() - self._lost_at < within_s * 1000
        return is_recent and self._has_met_peer and not self._is_interrupted()

    def _resolve_places(self, addresses: Sequence[Candidate]) -> list[Place]:
        places: list[Place] = []
        for peer, address in addresses:
            if peer == self._own or not address:
                continue
            working = address if peer is None else self._sources.working_address(peer, address)
            try:
                places += [(peer, url_from_address(each, peer=peer)) for each in (working, address)]
            except RemoteProtocolError as exc:
                self._log.note("link", str(exc), level="warning")
        return places

    def _start_dial(self, place: Place) -> _Dial:
        peer, url = place
        self._dial_count += 1
        self._tried[peer or url] = self._dial_count
        dial = _Dial(place, self._driver.now())
        dial.task = asyncio.ensure_future(self._links.seek(url, peer, up=lambda peer: self._on_connected(dial, peer)))
        self._dials.append(dial)
        return dial

    async def _wait_for_dial(self, dial: _Dial, *, timeout_s: float | None) -> bool:
        """Wait until the dial and any connection have ended, or for `timeout_s` while nothing is connected.

        Return whether a connection lasted `LASTED_S`.
        """
        has_lasted = False
        elected = asyncio.ensure_future(self._driver.wait_until(self._is_syncer))
        try:
            while dial in self._dials or self._is_up:
                tasks = [each.task for each in self._dials]
                limit = None if self._is_up else timeout_s
                done, _ = await asyncio.wait({*tasks, elected}, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
                for ended in [each for each in self._dials if each.task in done]:
                    has_lasted |= self._remove_dial(ended)
                if elected.done() or not (done or self._is_up):
                    return has_lasted
        finally:
            await cancel_all([elected])
        return has_lasted

    def _remove_dial(self, dial: _Dial) -> bool:
        """Remove an ended dial and log why it ended. Return whether its connection lasted `LASTED_S`."""
        self._dials.remove(dial)
        if dial.is_up and not self._is_up:
            self._sources.lost()
        if dial.is_up:
            self._has_met_peer = not dial.has_served
        if dial.has_served:
            self._lost_at, self._lost_syncer = self._driver.now(), dial.place[0]
        reason = self._end_reason(dial)
        if reason and not self._is_leaving:
            address = address_from_url(dial.place[1])
            text = "lost the syncer, searching for it" if dial.has_served else "found no syncer here, trying others"
            text = "this peer is the syncer now" if self._is_syncer() else f"{text}: {reason}"
            text = text if self.may_search.is_set() else f"the syncer turned this learner away: {reason}"
            is_expected = self._is_finished() or self._is_syncer() or (dial.task.cancelled() and not dial.has_served)
            level: Level = "debug" if is_expected else "warning" if dial.has_served else "info"
            self._log.note(f"link {address}", text, level=level)
            self._log.forget("syncer")
        return dial.is_up and self._driver.now() - dial.began > LASTED_S * 1000

    async def _end_dials(self) -> None:
        """Cancel all dials and close any connection."""
        await cancel_all([dial.task for dial in self._dials])
        if self._is_up:
            self._sources.lost()
        self._dials.clear()

    def _on_connected(self, dial: _Dial, peer: PeerId) -> None:
        """Record a new connection, and cancel the other dials at once so that none of them connects too."""
        for other in self._dials:
            if other is not dial:
                other.is_superseded = True
                other.task.cancel()
        dial.is_up = True
        dial.place = (peer, pinned(dial.place[1], peer))
        self._sources.set_presumed_syncer(dial.place[1])

    def welcomed_by(self, peer: PeerId) -> None:
        """Record that the connected peer is the syncer, so that contributions can be uploaded to it."""
        for dial in self._dials:
            if dial.is_up and dial.place[0] == peer:
                self._sources.set_confirmed_syncer(dial.place[1])
                self._sources.reached(peer, dial.place[1])
                dial.has_served = True

    def _end_reason(self, dial: _Dial) -> str:
        """Return why a dial ended, or an empty string if another connected first. Record a final refusal."""
        task = dial.task
        if task.cancelled():
            return "" if dial.is_superseded else f"that peer is {'no longer' if dial.has_served else 'not'} the syncer"
        failure = task.exception()
        if isinstance(failure, RefusedError) and self._is_final(dial.place[0]):
            self.refused = failure
        if failure is not None and not isinstance(failure, RefusedError | TransferError | RemoteProtocolError):
            raise failure
        return task.result() if failure is None else NONCE.sub("", str(failure))
