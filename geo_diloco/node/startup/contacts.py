"""Save other peers' addresses, and use them to find a run whose bootstraps are unreachable.

Contacts are stored in the peer's folder and in a file shared by all peers on the machine, so new peers benefit too. All
are queried at once. The first to return the run's manifest and a valid proof of its syncer wins, so dead or dishonest
contacts cause no delay.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial, reduce
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.config import default_root, is_loopback, manifest_from_bytes
from geo_diloco.errors import ConfigError, ManifestError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId, RunId, run_id_from_bytes
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.registry import known_folders
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import all_answers, fetch_authority, first_answer, try_peer
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts, write_contacts
from geo_diloco.runtime.net.client import Session, explain_timeout, fetch_contacts, fetch_manifest, known_relays
from geo_diloco.runtime.wire.urls import address_from_url, server_of, url_from_address

ANSWER_S = 20.0
"""The timeout for one contact to return the manifest and a proof."""
START_DELAY_S = 1.0
CHECK_S = 5.0
"""How often a running peer checks whether the addresses of the syncer and standbys have changed."""
REFRESH_EVERY_S = 600.0
"""How often those peers are queried even if their addresses have not changed."""
REFRESH_TIMEOUT_S = 5.0
ASKED_MAX = 8
OWN_MADDRS_MAX = 4
"""How many of each responding peer's DHT addresses are saved ahead of the older contacts."""


class ContactBook:
    """The contacts that one peer knows. Use it only on the event loop's thread; file access runs in another."""

    def __init__(
        self,
        run: RunId,
        log: EventLog,
        *,
        own: Path | None = None,
        given: Sequence[str] = (),
        invited: Sequence[str] = (),
        own_address: str = "",
    ) -> None:
        """Use the file `own` besides the shared one. `given` comes from --contact, and `invited` from the invite.

        `own_address` is where this peer listened before a restart. It stays in the files, but is not a known contact.
        """
        self._log, self._own_address = log, own_address
        machine = RunDir(default_root(run)).contacts
        self._paths = [machine] if own is None else list(dict.fromkeys((machine, own)))
        self.given = Contacts(tuple(given))
        self._invited = Contacts(tuple(invited))
        self._saved = Contacts()

    @property
    def known(self) -> Contacts:
        """The contacts from --contact, then the invite's, then the saved ones."""
        others = tuple(each for each in self._saved.addresses if server_of(each) != server_of(self._own_address))
        return self.given.before(self._invited).before(Contacts(others, self._saved.maddrs))

    def origin(self, address: str) -> str:
        if address in self.given.addresses:
            return "given by --contact"
        return "named in the invite" if address in self._invited.addresses else "known from an earlier time"

    async def read(self) -> Contacts:
        """Reload the files, which other peers on this machine may have changed, and return all contacts."""
        saved = Contacts()
        for each in await asyncio.to_thread(lambda: [self._read(path) for path in self._paths]):
            saved = saved.before(each)
        self._saved = saved.before(self._saved)
        return self.known

    async def remember(self, newest: Contacts, unverified: Contacts | None = None) -> None:
        """Save `newest` ahead of the existing contacts, and `unverified` after them if there is room."""
        self._saved = newest.before(self._saved).before(unverified or Contacts())
        await asyncio.to_thread(self._write, newest, unverified or Contacts())

    def _write(self, newest: Contacts, unverified: Contacts) -> None:
        for path in self._paths:
            saved = self._read(path)
            changed = newest.before(saved).before(unverified)
            if changed == saved:
                continue
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                write_contacts(path, changed)
            except OSError as exc:
                self._log.note(
                    "contacts", f"{path} can't be written: {exc.strerror or exc}", level="warning", cause=exc
                )

    def _read(self, path: Path) -> Contacts:
        try:
            return read_contacts(path)
        except (OSError, RemoteProtocolError) as exc:
            self._log.note("contacts", f"{path} can't be read and is not used: {exc}", level="warning")
            return Contacts()


# ---- joining through a contact -----------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class Introduction:
    """A contact's verified answer to a joining peer."""

    address: str
    manifest: bytes
    """The manifest's canonical bytes, which hash to the run id."""
    contacts: Contacts = field(default_factory=Contacts)
    """The contact's own list of peer addresses, unverified."""

    @property
    def url(self) -> str:
        return url_from_address(self.address)


def local_server_urls(run: RunId, *, without: str) -> list[str]:
    """Return where the run's founder and standbys last listened on this machine, leaving out the peer `without`."""
    urls = []
    with suppress(OSError, ConfigError):
        for folder in map(RunDir, known_folders()):
            ports = read_ports(folder)
            if ports.url and ports.peer not in ("", without) and run_id_from_bytes(folder.manifest.read_bytes()) == run:
                urls.append(ports.url)
    return urls


async def first_introduction(
    session: Session, run: RunId, addresses: Sequence[str]
) -> Introduction | dict[str, Exception]:
    """Query the addresses concurrently. Return the first valid answer, or else each address's failure."""
    problems: dict[str, Exception] = {}

    async def ask(address: str) -> Introduction | None:
        record = partial(problems.__setitem__, address)
        found = await try_peer(introduction_from(session, run, address), ANSWER_S, record)
        if isinstance(problems.get(address), TimeoutError):
            problems[address] = await explain_timeout(session, url_from_address(address))
        return found

    return await first_answer(addresses, ask) or problems


async def introduction_from(session: Session, run: RunId, address: str) -> Introduction:
    """Fetch and verify a contact's manifest and election proof.

    Raises TransferError, RefusedError or RemoteProtocolError.
    """
    url = url_from_address(address)
    canonical = await fetch_manifest(session, url, run)
    with suppress(ManifestError):  # the manifest is authentic, so the caller reports why it can't be parsed
        await fetch_authority(session, url, run=run, founder=manifest_from_bytes(canonical).founder)
    contacts = Contacts()
    with suppress(TransferError, RemoteProtocolError):  # its contacts are optional
        contacts = await _contacts_at(session, url)
    return Introduction(address=address, manifest=canonical, contacts=contacts)


async def _contacts_at(session: Session, url: str) -> Contacts:
    """Fetch a peer's contacts, dropping a remote peer's loopback addresses. Raises TransferError or
    RemoteProtocolError.
    """
    found = await fetch_contacts(session, url)
    if is_loopback(address_from_url(url)):
        return found
    return Contacts(
        tuple(each for each in found.addresses if not is_loopback(each)),
        tuple(each for each in found.maddrs if not is_loopback(each)),
    )


# ---- updating the contacts ---------------------------------------------------------------------------------------


class ContactUpdater:
    """A background task that records which known peers respond, and their DHT addresses."""

    def __init__(
        self,
        book: ContactBook,
        session: Session,
        *,
        own: Callable[[], Contacts],
        named: Callable[[], Sequence[str]],
        learn: Callable[[Sequence[str]], None],
        peer_at: Callable[[str], PeerId | None] = lambda address: None,
    ) -> None:
        """`named` returns the addresses of the syncer and standbys. `learn` receives the known DHT addresses."""
        self._book = book
        self._session = session
        self._own = own
        self._named = named
        self._learn = learn
        self._peer_at = peer_at

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        await asyncio.sleep(START_DELAY_S)
        self._learn((await self._book.read()).maddrs)
        refreshed_at, seen = -REFRESH_EVERY_S, frozenset[str]()
        while True:
            await self._book.read()  # a group's member adds the addresses at new relays
            named = frozenset(self._at_stated_relays(self._named()))
            if named != seen or loop.time() - refreshed_at > REFRESH_EVERY_S:
                refreshed_at, seen = loop.time() - random.uniform(0, REFRESH_EVERY_S / 10), named
                await self.refresh()
            await asyncio.sleep(CHECK_S)

    async def refresh(self) -> None:
        """Query the syncer and standbys once, and save the addresses of those that answer."""
        own = self._own()
        own_servers = set(map(server_of, own.addresses))
        named = [each for each in Contacts(tuple(self._named())).addresses if server_of(each) not in own_servers]
        live = await all_answers(named[:ASKED_MAX], self._ask)
        maddrs = [maddr for each in (own, *live.values()) for maddr in each.maddrs[:OWN_MADDRS_MAX]]
        newest = Contacts((*own.addresses, *self._at_stated_relays(live)), tuple(maddrs))
        unverified = reduce(Contacts.before, live.values(), Contacts())
        await self._book.remember(newest, unverified)
        self._learn(self._book.known.maddrs)

    def _at_stated_relays(self, addresses: Iterable[str]) -> list[str]:
        relays = known_relays(self._session)
        return [each for address in addresses for each in relays.addresses_of(address)]

    async def _ask(self, address: str) -> Contacts | None:
        url = url_from_address(address, peer=self._peer_at(address))
        return await try_peer(_contacts_at(self._session, url), REFRESH_TIMEOUT_S)
