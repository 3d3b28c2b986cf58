"""Query a run's peers for their status without joining the run, for `status`, `export` and the owner's commands.

Known addresses are tried first, because a DHT client takes seconds to start. Anyone with the invite can answer, so each
caller decides what proof it needs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial, reduce
from operator import or_
from typing import Any

from geo_diloco.common.peer_names import PeerNames
from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import DirectoryError, RefusedError
from geo_diloco.manifest import PeerId
from geo_diloco.node.search import (
    CANDIDATES_MAX,
    directory_candidates,
    first_answer,
    is_findable,
    no_directory_error,
    referrals,
    try_peer,
    urls_of,
    visited_directory,
)
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.client import Session, fetch_manifest, fetch_status, plain_text
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus, SyncerInfo
from geo_diloco.runtime.wire.urls import address_from_url, pinned

SILENT_S = 20.0
"""How long an address is skipped after a timeout."""


@dataclass(frozen=True, kw_only=True)
class LocatedPeer:
    """A peer that served the run's manifest and a status."""

    url: str
    """The peer's base URL, pinned to the peer id in its status."""
    status: RunStatus
    raw_status: dict[str, Any] = field(default_factory=dict)


def names_known_to(peers: Iterable[LocatedPeer]) -> PeerNames:
    return reduce(or_, (each.status.peer_names for each in peers), PeerNames({}, {}))


def syncer_rank(status: RunStatus) -> tuple[int, int, bool]:
    """Return a sort key that prefers the latest reform and term, and then the syncer."""
    return status.lineage, status.term, status.role == "syncer"


class PeerFinder:
    """Queries known peers for their status and follows the addresses they name."""

    peers_max: int | None = CANDIDATES_MAX
    """The most addresses to collect from peers' statuses, and from each DHT lookup. None means no limit."""

    def __init__(self, session: Session, invite: Invite, urls: Iterable[str] = (), *, timeout_s: float) -> None:
        self.session, self.invite = session, invite
        self.manifest_bytes = b""
        self.why_not = "no peer has answered yet"
        self._timeout_s = timeout_s
        self._urls = dict.fromkeys(url for url in urls if url)
        self._silent_until: dict[str, float] = {}
        self._has_manifest: set[str] = set()
        self._failures: dict[str, str] = {}
        self._refusal = ""
        self._is_findable = True
        self.needs_directory = asyncio.Event()
        """While this is clear, `discovering` does not open the DHT."""
        self.needs_directory.set()

    def learn(self, address: str, peer: PeerId | None = None) -> None:
        """Add an address to the candidates, unless it is malformed."""
        self._urls.update(dict.fromkeys(urls_of([(peer, address)])))

    def why_not_from(self, syncer: SyncerInfo | None) -> str:
        """Return the reason why no syncer answers.

        Prefer a refusal, then the failed request to `syncer`, then the latest failure. The latest says least, because
        it may concern a peer that left long ago.
        """
        if not (self._is_findable or self._refusal or self.manifest_bytes):
            return str(no_directory_error())
        return self._refusal or self._failures.get(syncer.address if syncer else "", self.why_not)

    def request_s(self, seconds: float) -> float:
        """Return the time to allow for a request that normally gets `seconds`. A subclass may allow more."""
        return seconds

    def read_status(self, url: str, raw: Mapping[str, Any]) -> RunStatus:
        """Parse a peer's status. A subclass may raise RemoteProtocolError to skip the peer."""
        return RunStatus.parse(raw)

    async def ask[T](self, url: str, accept: Callable[[LocatedPeer], Awaitable[T | None]]) -> T | None:
        """Query one peer and return the result of `accept`. If either fails, set `why_not` and return None."""
        if time.monotonic() < self._silent_until.get(url, 0.0):
            return None
        return await try_peer(
            self._query(url, accept), self.request_s(self._timeout_s), partial(self._record_failure, url)
        )

    async def _query[T](self, url: str, accept: Callable[[LocatedPeer], Awaitable[T | None]]) -> T | None:
        if url not in self._has_manifest:
            self.manifest_bytes = await fetch_manifest(self.session, url, self.invite.run)
            self._has_manifest.add(url)
        raw = await fetch_status(self.session, url)
        status = self.read_status(address_from_url(url), raw)
        self._refusal = ""
        self._failures.pop(address_from_url(url), None)
        for address in referrals(raw):
            if self.peers_max is None or len(self._urls) < self.peers_max:
                self.learn(address)
        return await accept(LocatedPeer(url=pinned(url, status.peer), status=status, raw_status=raw))

    def _record_failure(self, url: str, error: Exception) -> None:
        self.why_not = plain_text(error)
        if isinstance(error, TimeoutError):
            self.why_not = f"{address_from_url(url)} did not answer within {self.request_s(self._timeout_s):.0f} s"
            self._silent_until[url] = time.monotonic() + SILENT_S
        elif isinstance(error, RefusedError):
            self._refusal = self.why_not
        self._failures[address_from_url(url)] = self.why_not

    async def first[T](self, accept: Callable[[LocatedPeer], Awaitable[T | None]]) -> T | None:
        """Query all addresses concurrently, also those learned meanwhile, until `accept` returns a value."""
        return await first_answer(self._urls, lambda url: self.ask(url, accept))

    async def answers(self) -> list[LocatedPeer]:
        """Return every peer that answers, in the order in which the addresses became known."""
        found: dict[str, LocatedPeer] = {}

        async def collect(peer: LocatedPeer) -> None:
            found[address_from_url(peer.url)] = peer

        await self.first(collect)
        return [found[each] for each in dict.fromkeys(map(address_from_url, self._urls)) if each in found]

    @asynccontextmanager
    async def discovering(self, known: Contacts, *, after_s: float) -> AsyncIterator[None]:
        """After `after_s`, learn the addresses in `known` and keep learning more from the DHT in the background."""
        task = asyncio.create_task(self._discover(known, after_s))
        try:
            yield
        finally:
            await cancel_all([task])

    async def _discover(self, known: Contacts, after_s: float) -> None:
        await asyncio.sleep(after_s)
        self._is_findable = is_findable(self.invite, known)
        for address in (*known.addresses, *self.invite.contacts):
            self.learn(address)
        await self.needs_directory.wait()
        try:
            async with visited_directory(self.invite, known) as directory:
                while True:
                    try:
                        for peer, address in directory_candidates(
                            await directory.find(self.invite.run), self.peers_max
                        ):
                            self.learn(address, peer)
                    except DirectoryError as exc:
                        self.why_not = str(exc)
                    await asyncio.sleep(1.0)
        except DirectoryError as exc:
            self.why_not = str(exc)
