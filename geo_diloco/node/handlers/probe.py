"""Finds out whether the syncer's process has died, so that an elector need not wait for the lease (rule 8).

The kernel refuses connections to a dead process, but still accepts them for one that is frozen or overloaded. A refusal
counts only at an address where this peer has reached that same process, and only after its last link to it has closed.
The state machine needs two refusals, some time apart, because a forwarder that restarts also refuses connections.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress

from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.ballots import PeerBoot
from geo_diloco.protocol.election.elector import CONFIRM_DEATH_MS
from geo_diloco.protocol.events import SyncerGone
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import PortClosedError
from geo_diloco.runtime.net.control import ControlLink

Connect = Callable[[str, PeerId | None], AbstractAsyncContextManager[ControlLink]]
"""A function that dials a base URL and, if given a peer id, verifies that this peer answers."""

PAUSES_S = (0.0, 0.1, 0.2, 0.4, 0.8, 1.6)
"""The pause before each dial after a lost link. A dying process may close its links before its listening socket."""
AFTER_REFUSAL_S = CONFIRM_DEATH_MS / 1000 + 0.05
"""The pause after a refused dial. It is a little longer than the state machine requires, as timers can fire early."""
VERIFY_EVERY_MS = 60_000
"""The shortest time between two attempts to verify the address of one syncer process."""


class SyncerProbe:
    """Remembers where the followed syncer was reached, and dials there when the link to it is lost."""

    def __init__(
        self,
        driver: Driver,
        connect: Connect,
        url_of: Callable[[PeerId], str | None],
        is_linked: Callable[[PeerId], bool],
    ) -> None:
        self._driver, self._connect, self._url_of, self._is_linked = driver, connect, url_of, is_linked
        self._reached: tuple[PeerBoot, str] | None = None
        """The syncer's process and its URL. The URL is empty if a reverse proxy answered, whose port proves nothing."""
        self._tried: tuple[PeerBoot, int] | None = None
        self._is_probing = False

    def heartbeat(self, link: ControlLink) -> None:
        """Note the syncer's address after an `Append`. If the syncer opened the link, dial it to verify the address."""
        syncer, now = self._driver.core.election.watched_syncer, self._driver.now()
        if syncer is None or syncer != PeerBoot(link.peer, link.boot):
            return
        if link.direct_url:
            self._reached = syncer, link.direct_url
        elif self._reached is None or self._reached[0] != syncer:
            is_due = self._tried is None or self._tried[0] != syncer or now - self._tried[1] >= VERIFY_EVERY_MS
            if is_due and (url := self._url_of(syncer.peer)) is not None:
                self._tried = syncer, now
                self._driver.start(self._verify(syncer, url, link), name="verify the syncer's address")

    async def _verify(self, syncer: PeerBoot, url: str, link: ControlLink) -> None:
        with suppress(TransferError, RemoteProtocolError, RefusedError):
            async with self._connect(url, syncer.peer) as dialed:
                if not link.is_closing:  # otherwise a later process of that peer may have answered
                    self._reached = syncer, dialed.direct_url

    def disconnected(self, peer: PeerId) -> None:
        """Start probing if the last link to the syncer has closed."""
        if self._reached is not None and self._reached[0].peer == peer and self._reached[1] and not self._is_probing:
            self._is_probing = True
            self._driver.start(self._probe(*self._reached), name="probe the syncer")

    async def _probe(self, syncer: PeerBoot, url: str) -> None:
        def is_lost() -> bool:
            return self._driver.core.election.watched_syncer == syncer and not self._is_linked(syncer.peer)

        was_refused = False
        try:
            for pause_s in PAUSES_S:
                await asyncio.sleep(AFTER_REFUSAL_S if was_refused else pause_s)
                if not is_lost():
                    return
                try:
                    async with self._connect(url, syncer.peer):
                        return
                except PortClosedError:
                    was_refused = True
                    if is_lost():
                        self._driver.feed(SyncerGone(syncer.peer, syncer.boot))
                    if not is_lost():
                        return
                except (TransferError, RemoteProtocolError, RefusedError):
                    was_refused = False
        finally:
            self._is_probing = False
