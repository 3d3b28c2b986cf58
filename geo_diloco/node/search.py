"""List the peers that may be a run's syncer, and query them.

Every search uses the candidates from this module. None of them is trusted: contacts can be stale, and anyone with an
invite can publish a directory record. Each caller therefore passes its own check to `first_answer` or `all_answers`.

    Caller             Candidates, in order                       A peer is accepted if it
    join               directory; contacts after a head start     serves the manifest; a contact also a valid proof
    status, watch      `likely_urls`; referrals; directory        serves the manifest and claims to be the syncer
    export             contacts; referrals; directory             is the syncer named by its election proof
    owner's commands   local peer; referrals; contacts; directory is named by its proof and proves its key
    doctor             contacts; directory; referrals             serves the manifest and accepts the credential
    a running peer     hint; chain; `directory_or_contacts`       passes the state machine's checks

A running peer keeps the connection that succeeds, so `Reconnector` dials its candidates itself.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

from geo_diloco.common.retry import cancel_all
from geo_diloco.config import PeerConfig, default_root
from geo_diloco.errors import DirectoryError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.node.addresses.settings import directory_addresses, read_ports, uses_dht
from geo_diloco.node.folder.founding import default_roots
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.bootstrap.fallback import FallbackDirectory, PeerDirectory
from geo_diloco.runtime.bootstrap.http_directory import HttpDirectory
from geo_diloco.runtime.discovery.addresses import DEFAULT_HTTP_PORT
from geo_diloco.runtime.discovery.availability import has_dht, missing_dht_error
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts
from geo_diloco.runtime.discovery.directory import OnStatus
from geo_diloco.runtime.discovery.records import SERVES_BLOBS, PeerRecord, rank_candidates, tcp_of_maddr
from geo_diloco.runtime.net.client import ByteCounters, Session, fetch_proof
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, Authority, read_proof
from geo_diloco.runtime.wire.urls import address_from_url, is_address, is_bootstrap_url, url_from_address, url_from_host

Candidate = tuple[PeerId | None, str]
"""A peer's id, or None if it is unknown, and its address."""
CANDIDATES_MAX = 64
"""The default limit on the candidates taken from one directory lookup, which anyone with an invite can fill."""
POLL_S = 0.3
"""The interval at which a search checks for new candidates or repeats its queries."""

# ---- candidates


def directory_candidates(records: Iterable[PeerRecord], limit: int | None = None) -> list[tuple[PeerId, str]]:
    """Return the peers that claim to be the syncer, highest term first, and then the standbys."""
    return [(record.peer, record.address) for record in rank_candidates(records)[:limit]]


def contact_candidates(*contacts: Contacts) -> list[Candidate]:
    return [(None, address) for each in contacts for address in each.addresses]


def directory_or_contacts(records: Iterable[PeerRecord], contacts: Contacts) -> Sequence[Candidate]:
    """Return the directory's candidates, or the contacts if it has none."""
    return directory_candidates(records) or contact_candidates(contacts)


def non_mirrors(records: Iterable[PeerRecord]) -> set[PeerId]:
    """Return the peers whose records say that they serve no blobs."""
    return {record.peer for record in records if record.roles and not SERVES_BLOBS & set(record.roles)}


def urls_of(candidates: Iterable[Candidate]) -> list[str]:
    """Return the distinct base URLs, pinned to the peer where it is known. Malformed addresses are skipped."""
    return list(dict.fromkeys(url_from_address(each, peer=peer) for peer, each in candidates if is_address(each)))


def known_contacts(run: RunId, given: Sequence[str], *folders: RunDir) -> Contacts:
    """Return the given contacts, then those saved in `folders`, then those that all peers on this machine share."""
    known = Contacts(tuple(given))
    for folder in (*folders, RunDir(default_root(run))):
        with suppress(OSError, RemoteProtocolError):  # the next peer that joins here reports a damaged file
            known = known.before(read_contacts(folder.contacts))
    return known


def likely_urls(invite: Invite, known: Contacts) -> list[str]:
    """List the contacts, a founder on this machine, and the default port of each host in the invite."""
    urls = [
        *map(url_from_address, (*known.addresses, *invite.contacts)),
        *(read_ports(RunDir(root)).url for root in default_roots(invite.run)),
    ]
    urls += [url_from_host(place[0], DEFAULT_HTTP_PORT) for place in map(tcp_of_maddr, invite.bootstraps) if place]
    return [url for url in dict.fromkeys(urls) if url]


def referrals(raw_status: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the addresses of the syncer and the other peers that a status names.

    This reads the raw JSON, so that a status whose election does not parse can still lead to the syncer.
    """
    election = raw_status.get("election")
    if not isinstance(election, dict):
        return ()
    syncer, offers = election.get("syncer"), election.get("offers")
    addresses = [syncer[1]] if isinstance(syncer, list) and len(syncer) == 2 else []
    addresses += [each.get("address") for each in offers if isinstance(each, dict)] if isinstance(offers, list) else []
    return Contacts(tuple(map(str, addresses))).addresses


def has_directory(bootstraps: Iterable[str]) -> bool:
    """Return whether this machine can look up records. Without the DHT, that takes a bootstrap's URL."""
    return has_dht() or any(map(is_bootstrap_url, bootstraps))


def no_directory_error() -> DirectoryError:
    """Build the error for a search that has neither a directory nor a contact that answers."""
    return missing_dht_error(
        "finding a run without a bootstrap URL or a peer's current address",
        alternative="name its syncer or a standby with --contact HOST:PORT, get an invite that names one",
    )


def is_findable(invite: Invite, known: Contacts) -> bool:
    """Return whether this machine has a directory or a contact to ask for the run."""
    return bool(invite.contacts or known.addresses) or has_directory(invite.all_bootstraps)


async def open_directory(
    bootstraps: Sequence[str], config: PeerConfig, on_status: OnStatus, *, client_mode: bool, **options: Any
) -> PeerDirectory:
    """Open the directory over the DHT, or else over HTTP. `options` go to `Directory.start`. Raises DirectoryError."""
    if uses_dht(config):
        where = directory_addresses(config)
        try:
            return await FallbackDirectory.start(
                initial_peers=bootstraps, addresses=where, client_mode=client_mode, on_status=on_status, **options
            )
        except DirectoryError as error:
            if not (client_mode and any(map(is_bootstrap_url, bootstraps))):
                raise
            on_status(f"using HTTP instead of the DHT: {error}")
    return HttpDirectory(bootstraps, on_status)


@asynccontextmanager
async def visited_directory(
    invite: Invite, known: Contacts, on_status: OnStatus = lambda status: None
) -> AsyncIterator[PeerDirectory]:
    """Open the directory as a temporary client that publishes nothing."""
    with tempfile.TemporaryDirectory(prefix="geo-diloco-visit-") as folder:
        directory = await open_directory(
            invite.all_bootstraps, PeerConfig(), on_status, client_mode=True, state_dir=Path(folder)
        )
        try:
            directory.learn(known.maddrs)
            await directory.wait_readable()
            yield directory
        finally:
            await directory.close()


async def listed_over_http(run: RunId, bootstraps: Sequence[str]) -> list[str]:
    """Return the base URLs of the servers that the bootstraps list. This spares the DHT, whose import loads torch."""
    directory = HttpDirectory(bootstraps)
    try:
        return urls_of(directory_candidates(await directory.find(run), CANDIDATES_MAX))
    finally:
        await directory.close()


# ---- queries


async def try_peer[T](
    request: Awaitable[T], timeout_s: float | None, on_failure: Callable[[Exception], object] = lambda error: None
) -> T | None:
    """Await a request to one peer. If it times out, fails or is refused, call `on_failure` and return None."""
    try:
        async with asyncio.timeout(timeout_s):
            return await request
    except (TimeoutError, TransferError, RefusedError, RemoteProtocolError) as error:
        on_failure(error)
        return None


async def first_answer[K, T](candidates: Collection[K], ask: Callable[[K], Coroutine[Any, Any, T | None]]) -> T | None:
    """Query all candidates concurrently, return the first answer that is not None, and cancel the other queries.

    Candidates that are added to the collection during the search are queried too.
    """
    tasks: dict[K, asyncio.Task[T | None]] = {}
    try:
        while True:
            for task in tasks.values():
                if task.done() and (answer := task.result()) is not None:
                    return answer
            for candidate in candidates:
                if candidate not in tasks:
                    tasks[candidate] = asyncio.create_task(ask(candidate))
            if not (pending := [task for task in tasks.values() if not task.done()]):
                return None
            await asyncio.wait(pending, timeout=POLL_S, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_all(tasks.values())


async def all_answers[K, T](candidates: Collection[K], ask: Callable[[K], Awaitable[T | None]]) -> dict[K, T]:
    """Query all candidates concurrently, and return the answers that are not None in the candidates' order."""
    answers: dict[K, T | None] = {}

    async def collect(candidate: K) -> None:
        answers[candidate] = await ask(candidate)

    await first_answer(candidates, collect)
    return {each: answer for each in candidates if (answer := answers.get(each)) is not None}


async def fetch_authority(
    session: Session, url: str, *, run: RunId, founder: PeerId, counters: ByteCounters | None = None
) -> Authority:
    """Fetch and verify a peer's election proof. A peer that is still starting has none, which is a TransferError."""
    lines = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX, counters=counters)
    if not lines:
        raise TransferError(f"{address_from_url(url)} has no election proof yet")
    return read_proof(lines, run=run, founder=founder)
