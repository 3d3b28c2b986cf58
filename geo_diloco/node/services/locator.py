"""Find other peers' addresses, and publish this peer's own in the directory."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlsplit

from geo_diloco.common.retry import at_most
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.manifest import WIRE_VERSION, PeerId, Term
from geo_diloco.node.context import NodeContext
from geo_diloco.node.search import (
    Candidate,
    contact_candidates,
    directory_candidates,
    directory_or_contacts,
    non_mirrors,
    try_peer,
)
from geo_diloco.node.services.claims import ClaimVerifier
from geo_diloco.node.startup.contacts import ContactBook, ContactUpdater
from geo_diloco.protocol.ballots import Rank
from geo_diloco.protocol.events import Sighted, Sighting
from geo_diloco.runtime.bootstrap.fallback import PeerDirectory
from geo_diloco.runtime.bootstrap.http_directory import HttpDirectory
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.discovery.records import MIRROR, PeerRecord, rank_candidates, tcp_of_maddr
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import relay_urls, server_of, url_from_address

PUBLISH_EVERY_S = 20.0
LOOKUP_EVERY_S = 5.0
LOOKUP_TIMEOUT_S = 5.0
"""The timeout for a directory lookup or status request. The lost syncer may have been a DHT node too."""
SIGHTINGS_MAX = 16
REPORTS_PER_LOOKUP = 120
"""The number of progress reports between a connected learner's lookups of new mirrors. The syncer spaces out the
reports in a large run, so the total rate of lookups does not grow with it.
"""


class PeerLocator:
    """Looks up other peers' addresses and publishes this peer's directory record.

    The chain names the syncer and the electors, and the directory names every peer that can serve. Stored contacts are
    the fallback when the directory is empty.
    """

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        directory: PeerDirectory,
        book: ContactBook,
        transfers: TransferContext,
        address: str,
    ) -> None:
        self._ctx, self._driver, self._core = ctx, driver, driver.core
        self._directory, self._book, self._transfers = directory, book, transfers
        self._boot, self._address = driver.core.boot, address
        self.relayed_addresses: Callable[[], Sequence[str]] = lambda: ()
        """Returns this peer's address at each of its relays."""
        self.report_interval_s = 1.0
        """Interval of progress reports that the syncer last asked for."""
        self._records: list[PeerRecord] = []
        self._sighted: tuple[Sighting, ...] = ()
        self._claims = ClaimVerifier(ctx.access, driver, self._report_sightings)
        self._first_lookup_done = asyncio.Event()

    # ---- other peers

    def by_chain(self) -> Sequence[tuple[PeerId, str]]:
        """Return the ids and addresses of the syncer and then the electors."""
        election, ledger = self._core.election, self._core.ledger
        opened = election.opened or ledger.opened
        serving = [] if opened is None else [(opened.syncer, opened.address)]
        return [*serving, *((elector.peer, elector.address) for elector in election.roster or ledger.roster)]

    def by_directory(self) -> Sequence[tuple[PeerId, str]]:
        return [(record.peer, record.address) for record in self._records if record.address]

    def no_mirrors(self) -> set[PeerId]:
        """Return the peers whose records say that they serve no blobs."""
        return non_mirrors(self._records)

    def named(self) -> tuple[str, ...]:
        """Return the addresses of the syncer and the peers that could replace it, from the chain and the directory."""
        return tuple(address for _, address in (*self.by_chain(), *directory_candidates(self._records)) if address)

    async def look_up(self) -> Sequence[Candidate]:
        """Return the directory's candidates, or the saved contacts if it has none, and then the given contacts.

        A private run always has its contacts, since strangers can fill its directory.
        """
        is_private = self._ctx.access.is_private
        try:
            async with asyncio.timeout(LOOKUP_TIMEOUT_S):
                if self._directory.can_find:  # otherwise `keep_records_current` rejoins it, without delaying a failover
                    await self._refresh()
                lists_syncer = self._directory.can_find and any("syncer" in each.roles for each in self._records)
                if not lists_syncer and (is_private or isinstance(self._directory, HttpDirectory)):
                    await self._book.read()  # another process on this machine may know the new syncer
                    await self.contact_updater().refresh()  # or a former one
        except TimeoutError:
            self._ctx.log.note("directory", f"no answer within {LOOKUP_TIMEOUT_S:.0f} s", level="debug")
        if self._ctx.may_elect:
            self._report_sightings()
        always = self._book.known if is_private else self._book.given
        found = [*directory_or_contacts(self._records, self._book.known), *contact_candidates(always)]
        others: dict[tuple[PeerId | None, str], Candidate] = {}
        for peer, address in found:
            if not self._is_own(address):
                others.setdefault((peer, server_of(address)), (peer, address))  # one dial tries all relays
        return list(others.values())

    def _is_own(self, address: str) -> bool:
        return server_of(address) == server_of(self._address)

    async def keep_records_current(self, is_connected: Callable[[], bool]) -> None:
        """Keep the records current: often if an election or a reconnection may depend on them, otherwise rarely."""
        while True:
            await self._refresh()
            await self._check_unique_identity()
            self._first_lookup_done.set()
            if self._ctx.may_elect:
                self._report_sightings()
            if not self._ctx.may_serve:  # `publish` does this for peers that can serve
                await self._directory.ping_if_due()
            waited_s, reports = 0.0, REPORTS_PER_LOOKUP * random.uniform(0.5, 1.5)
            while waited_s < reports * self.report_interval_s:
                await asyncio.sleep(LOOKUP_EVERY_S)
                waited_s += LOOKUP_EVERY_S
                if self._ctx.may_serve or self._is_elector() or (not is_connected() and waited_s >= PUBLISH_EVERY_S):
                    break

    def _is_elector(self) -> bool:
        return any(peer == self._ctx.identity.peer_id for peer, _ in self.by_chain())

    def _report_sightings(self) -> None:
        others = [record for record in rank_candidates(self._records) if record.peer != self._ctx.identity.peer_id]
        sightings = tuple(
            Sighting(record.peer, Rank(record.lineage, record.term, record.head_seq), _claimed_term(record))
            for record in self._claims.verified(others)
        )[:SIGHTINGS_MAX]
        if sightings != self._sighted:
            self._sighted = sightings
            self._driver.feed(Sighted(sightings))

    async def _refresh(self) -> None:
        try:
            self._records = await self._directory.find(self._ctx.run)
        except DirectoryError as exc:
            self._ctx.log.note("directory", str(exc), level="warning", cause=exc)

    async def _check_unique_identity(self) -> None:
        """Raise RunDirError if another running process has this peer's identity.

        A record with this identity may also be left over from an earlier process, so its address must answer.
        """
        own = self._ctx.identity.peer_id
        for record in self._records:
            if record.peer != own or record.boot == self._boot or not record.address or self._is_own(record.address):
                continue
            if await try_peer(self._peer_answering(record), LOOKUP_TIMEOUT_S) == own:
                remedy = f"its folder or {self._ctx.run_dir.root} is a copy; stop one and do not restart it"
                raise RunDirError(f"another process has this peer's identity, at {record.address}: {remedy}")

    async def _peer_answering(self, record: PeerRecord) -> str:
        url = url_from_address(record.address, peer=record.peer)
        return RunStatus.parse(await fetch_status(self._transfers.session, url)).peer

    # ---- this peer

    def own_contacts(self) -> Contacts:
        """Return this peer's HTTP and DHT addresses."""
        return Contacts((*self.relayed_addresses(), self._address), tuple(self._directory.visible_maddrs))

    def contact_updater(self) -> ContactUpdater:
        return ContactUpdater(
            self._book,
            self._transfers.session,
            own=self.own_contacts,
            named=self.named,
            learn=self._directory.learn,
            peer_at=self._peer_at,
        )

    def _peer_at(self, address: str) -> PeerId | None:
        return next((peer for peer, each in (*self.by_chain(), *self.by_directory()) if each == address), None)

    async def publish(self) -> None:
        """Keep this peer's record in the directory. The DHT and HTTP are independent, so one can't delay the other."""
        async with at_most(LOOKUP_TIMEOUT_S):  # check for a duplicate before overwriting its record
            await self._first_lookup_done.wait()
        directory = self._directory
        http = directory if isinstance(directory, HttpDirectory) else directory.http

        async def over_http(record: PeerRecord) -> None:
            await http.publish(record, self._ctx.identity, relay_urls(self.relayed_addresses()))

        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_published(over_http))
            if not isinstance(directory, HttpDirectory):
                group.create_task(self._keep_published(partial(directory.publish, self._ctx.run)))

    async def _keep_published(self, publish: Callable[[PeerRecord], Awaitable[object]]) -> None:
        """Publish the record periodically and whenever this peer's role changes. Retry while the directory is down."""
        while True:
            record = self._record()
            pause_s = PUBLISH_EVERY_S
            try:
                await publish(record)
            except DirectoryError as exc:
                self._ctx.log.note("directory", f"can't publish: {exc}", level="warning", cause=exc)
                pause_s = PUBLISH_EVERY_S / 10
            async with at_most(pause_s):
                await self._driver.wait_until(lambda published=record.roles[0]: self._role() != published)  # type: ignore[misc]

    def _record(self) -> PeerRecord:
        ctx, role, rank = self._ctx, self._role(), self._core.election.best.rank
        return PeerRecord(
            run=ctx.run,
            peer=ctx.identity.peer_id,
            roles=(role, MIRROR) if ctx.config.mirror else (role,),
            address=self._address,
            lineage=rank.lineage,
            term=Term(max(0, rank.term)),
            boot=self._boot,
            head_seq=rank.seq,
            wire_version=WIRE_VERSION,
        )

    def _role(self) -> str:
        return "syncer" if self._core.serves else "standby"


def directory_status(directory: PeerDirectory, invite: Invite | None) -> dict[str, Any]:
    """Return the status fields on how many bootstraps this peer knows, and since when they have not answered."""
    count = directory.num_bootstraps
    if invite is not None and not isinstance(directory, HttpDirectory):
        count -= len(_author_maddrs(invite))
    return {"bootstraps": {"count": count, "silent_since": directory.silent_since}}


def _author_maddrs(invite: Invite) -> set[str]:
    """Return the DHT addresses of the peer that wrote the invite. They come last, and one is on a contact's host."""
    identities = {maddr: maddr.rpartition("/")[2] for maddr in invite.bootstraps}
    last = {maddr for maddr, identity in identities.items() if identity == identities[invite.bootstraps[-1]]}
    hosts = {urlsplit(url_from_address(each)).hostname for each in invite.contacts}
    return last if any(place and place[0] in hosts for place in map(tcp_of_maddr, last)) else set()


def _claimed_term(record: PeerRecord) -> Term | None:
    return record.term if "syncer" in record.roles else None
