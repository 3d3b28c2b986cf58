"""Find a run's peers and its syncer without joining the run, for `status`, `export` and the owner's commands.

Known addresses are tried first, because a DHT client takes seconds to start. Anyone with the invite can be found this
way, so each caller decides what proof it needs.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from geo_diloco.config import default_root
from geo_diloco.errors import DirectoryError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.host.settings import read_ports
from geo_diloco.runtime.bootstrap.fallback import FallbackDirectory
from geo_diloco.runtime.discovery.addresses import DEFAULT_HTTP_PORT, DirectoryAddresses
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.runtime.discovery.directory import OnStatus
from geo_diloco.runtime.discovery.records import by_claim, maddr_of, tcp_of_maddr
from geo_diloco.runtime.net.client import Session, fetch_manifest, fetch_proof, fetch_status
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, Authority, read_proof
from geo_diloco.runtime.wire.status import RunStatus, SyncerInfo
from geo_diloco.runtime.wire.urls import address_from_url, pinned, url_from_address, url_from_host

T = TypeVar("T")
POLL_S = 0.3
SILENT_S = 20.0
"""How long an address is skipped after a timeout."""


@dataclass(frozen=True, kw_only=True)
class LocatedPeer:
    """A peer that served the run's manifest and a status."""

    url: str
    """Pinned to the peer that the status names."""
    status: RunStatus
    raw_status: dict[str, Any] = field(default_factory=dict)


class PeerFinder:
    """Queries known peers for their status and follows the addresses they name."""

    peers_max: int | None = 64
    """Limits the addresses taken from statuses, and those taken from each DHT lookup."""

    def __init__(self, session: Session, invite: Invite, urls: Iterable[str] = (), *, timeout_s: float) -> None:
        self.session, self.invite = session, invite
        self.manifest_bytes = b""
        self.why_not = "no peer has answered yet"
        self._timeout_s = timeout_s
        self._urls = dict.fromkeys(url for url in urls if url)
        self._silent_until: dict[str, float] = {}
        self._in_run: set[str] = set()
        self._failures: dict[str, str] = {}
        self._refusal = ""

    def learn(self, address: str, peer: PeerId | None = None) -> None:
        with suppress(RemoteProtocolError):
            self._urls[url_from_address(address, peer=peer)] = None

    def why_not_from(self, syncer: SyncerInfo | None) -> str:
        """Like `why_not`, but prefer a refusal, then the last syncer's failure: other peers may be long gone."""
        return self._refusal or self._failures.get(syncer.address if syncer else "", self.why_not)

    def read_status(self, url: str, raw: Mapping[str, Any]) -> RunStatus:
        """Parse a peer's status. A subclass may raise RemoteProtocolError to skip the peer."""
        return RunStatus.parse(raw)

    async def ask(self, url: str, accept: Callable[[LocatedPeer], Awaitable[T | None]]) -> T | None:
        """Query one peer and return what `accept` makes of it. If either fails, set `why_not` and return None."""
        if time.monotonic() < self._silent_until.get(url, 0.0):
            return None
        try:
            async with asyncio.timeout(self._timeout_s):
                if url not in self._in_run:
                    self.manifest_bytes = await fetch_manifest(self.session, url, self.invite.run)
                    self._in_run.add(url)
                raw = await fetch_status(self.session, url)
                status = self.read_status(address_from_url(url), raw)
                peer = LocatedPeer(url=pinned(url, status.peer), status=status, raw_status=raw)
                self._refusal = ""
                self._failures.pop(address_from_url(url), None)
                for address in _addresses_in(raw):
                    if self.peers_max is None or len(self._urls) < self.peers_max:
                        self.learn(address)
                return await accept(peer)
        except TimeoutError:
            self.why_not = f"{address_from_url(url)} did not answer within {self._timeout_s:.0f} s"
            self._silent_until[url] = time.monotonic() + SILENT_S
        except (TransferError, RefusedError, RemoteProtocolError) as exc:
            self.why_not = str(exc)
            if isinstance(exc, RefusedError):
                self._refusal = self.why_not
        self._failures[address_from_url(url)] = self.why_not
        return None

    async def first(self, accept: Callable[[LocatedPeer], Awaitable[T | None]]) -> T | None:
        """Query all addresses concurrently, also those learned meanwhile, until `accept` returns a value."""
        tasks: dict[str, asyncio.Task[T | None]] = {}
        try:
            while True:
                for task in tasks.values():
                    if task.done() and (found := task.result()) is not None:
                        return found
                tasks |= {url: asyncio.create_task(self.ask(url, accept)) for url in self._urls if url not in tasks}
                if not (pending := [task for task in tasks.values() if not task.done()]):
                    return None
                await asyncio.wait(pending, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)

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
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _discover(self, known: Contacts, after_s: float) -> None:
        await asyncio.sleep(after_s)
        for address in (*known.addresses, *self.invite.contacts):
            self.learn(address)
        try:
            async with visited_directory(self.invite, known, lambda status: None) as directory:
                while True:
                    try:
                        for record in by_claim(await directory.find(self.invite.run))[: self.peers_max]:
                            self.learn(record.address, record.peer)
                    except DirectoryError as exc:
                        self.why_not = str(exc)
                    await asyncio.sleep(1.0)
        except DirectoryError as exc:
            self.why_not = str(exc)


def known_contacts(run: RunId, given: Sequence[str]) -> Contacts:
    """Return the given contacts, followed by those that peers on this machine have saved."""
    kept = Contacts()
    with suppress(OSError, RemoteProtocolError):  # the next peer that joins here reports a damaged file
        kept = read_contacts(RunDir(default_root(run)).contacts)
    return Contacts(tuple(given)).before(kept)


def likely_urls(invite: Invite, known: Contacts) -> list[str]:
    """List the contacts, a founder on this machine, and the default port of each host in the invite."""
    urls = [
        *map(url_from_address, (*known.addresses, *invite.contacts)),
        read_ports(RunDir(default_root(invite.run))).url,
    ]
    urls += [url_from_host(place[0], DEFAULT_HTTP_PORT) for place in map(tcp_of_maddr, invite.bootstraps) if place]
    return [url for url in dict.fromkeys(urls) if url]


def _addresses_in(raw: Mapping[str, Any]) -> tuple[str, ...]:
    """Read the raw JSON, so that a status whose election does not parse can still lead to the syncer."""
    election = raw.get("election")
    if not isinstance(election, dict):
        return ()
    syncer, offers = election.get("syncer"), election.get("offers")
    addresses = [syncer[1]] if isinstance(syncer, list) and len(syncer) == 2 else []
    addresses += [each.get("address") for each in offers if isinstance(each, dict)] if isinstance(offers, list) else []
    return Contacts(tuple(map(str, addresses))).addresses


async def fetch_authority(session: Session, url: str, *, run: RunId, founder: PeerId) -> Authority:
    """Fetch and verify a peer's election proof. A peer that is still starting has none, which is a TransferError."""
    lines = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX)
    if not lines:
        raise TransferError(f"{address_from_url(url)} has no election proof yet")
    return read_proof(lines, run=run, founder=founder)


@asynccontextmanager
async def visited_directory(invite: Invite, known: Contacts, on_status: OnStatus) -> AsyncIterator[Directory]:
    """Open the directory, over the DHT or HTTP, as a temporary client that publishes nothing."""
    with tempfile.TemporaryDirectory(prefix="geo-diloco-visit-") as folder:
        directory = await FallbackDirectory.start(
            initial_peers=invite.all_bootstraps,
            addresses=DirectoryAddresses(listen=(maddr_of("127.0.0.1", 0),)),
            client_mode=True,
            state_dir=Path(folder),
            on_status=on_status,
        )
        try:
            directory.learn(known.maddrs)
            await directory.wait_readable()
            yield directory
        finally:
            await directory.close()
