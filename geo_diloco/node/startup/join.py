"""Join a run from an invite: find the syncer, verify what it serves and download the state.

The invite's bootstraps lead to the directory. If they are slow, stored contacts are tried in parallel (`contacts.py`).

Directory records are not trusted. The manifest must hash to the run id, the snapshot must agree with the proof of its
term (`donors.py`), and all state must match its digests. Slow or unreachable peers are retried, with the reason logged.
A different wire version, layout or run is an error that names the difference.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import urlsplit

from geo_diloco.common.observability import EventLog
from geo_diloco.common.proxies import Proxy, ProxyError, proxy_for
from geo_diloco.common.retry import Backoff, at_most, cancel_all
from geo_diloco.config import PeerConfig, is_loopback, manifest_from_bytes
from geo_diloco.data.stdlib import offer_stdlib
from geo_diloco.errors import (
    BlobError,
    ConfigError,
    DigestMismatch,
    DirectoryError,
    LayoutError,
    ManifestError,
    RefusedError,
    RemoteProtocolError,
    RunOverError,
    TransferError,
)
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX
from geo_diloco.manifest import Digest, PeerId, RunManifest, run_id_from_bytes
from geo_diloco.node.addresses.settings import (
    bootstraps_of,
    http_address,
    is_dht_hidden,
    read_ports,
    transfer_context_for,
)
from geo_diloco.node.context import NEEDED_ROLES, NodeContext
from geo_diloco.node.folder.credentials import save_credential
from geo_diloco.node.folder.finished import finished_message, local_folders
from geo_diloco.node.folder.registry import register_folder
from geo_diloco.node.folder.rundir import RunDir, joined_snapshot
from geo_diloco.node.handlers.reconnect import Place
from geo_diloco.node.resources.estimates import Role
from geo_diloco.node.resources.preflight import check_assets
from geo_diloco.node.search import (
    CANDIDATES_MAX,
    contact_candidates,
    directory_candidates,
    fetch_authority,
    first_answer,
    no_directory_error,
    non_mirrors,
    open_directory,
    try_peer,
    urls_of,
)
from geo_diloco.node.startup.assets import Downloader, check_download
from geo_diloco.node.startup.base_model import fetch_base
from geo_diloco.node.startup.contacts import ContactBook, Introduction, first_introduction, local_server_urls
from geo_diloco.node.startup.donors import check_contents, check_donated
from geo_diloco.node.startup.download import SnapshotDownload, blobs_of, interrupted_snapshot, should_resume
from geo_diloco.node.startup.rebuild import store_initial_fragments
from geo_diloco.node.startup.repair import open_chain
from geo_diloco.node.startup.scratch import map_state_if_needed
from geo_diloco.node.startup.waiting_list import PlaceSeeker
from geo_diloco.numerics.fragments import Layout
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.messages import Snapshot
from geo_diloco.runtime.bootstrap.fallback import PeerDirectory
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.discovery.records import SERVES_BLOBS, PeerRecord
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import (
    ByteCounters,
    PortClosedError,
    Session,
    StalledPathError,
    fetch_layout,
    fetch_manifest,
    fetch_snapshot,
    known_relays,
)
from geo_diloco.runtime.net.control import check_wire_version
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.storage.assets import AssetStore
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.storage.snapshots import load_snapshot, snapshot_loaded_event, snapshots_in
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import Authority
from geo_diloco.runtime.wire.published import PAGE_FILE, SUMMARY_BYTES_MAX, SUMMARY_FILE, is_end_of
from geo_diloco.runtime.wire.signed import Signed, open_snapshot
from geo_diloco.runtime.wire.urls import (
    address_from_url,
    is_nearby,
    is_private,
    is_relayed,
    one_per_server,
    pinned,
    server_of,
    url_from_address,
)

OVER_S = 10.0
"""How long to search for a run that a folder on this machine records as finished."""
HEAD_START_S = 3.0
"""How long the bootstraps, and then the open directory, get before the contacts are queried."""
ALONE_S = 8.0
"""How long a learner or standby with stored state looks for peers before it resumes without them."""
REASONS_MAX = 3
LOCAL_S = 1.0
"""How long a server on this machine has to answer before the run is looked for elsewhere."""


@dataclass
class JoinContext:
    """The connections and manifest of a peer that has found its run but has no model state yet."""

    invite: Invite
    run_dir: RunDir
    identity: Identity
    log: EventLog
    directory: PeerDirectory
    transfers: TransferContext
    book: ContactBook
    manifest: RunManifest = field(default_factory=RunManifest)
    url: str = ""
    """The base URL at which the run was found, or empty if this peer resumes while no other answers."""
    layout: Layout | None = None
    """The run's layout, if its model had to be checked before the assets were downloaded."""
    place_keeper: asyncio.Task[None] | None = None
    """Keeps this machine's place in a run that limits them, until the machine connects."""

    @property
    def session(self) -> Session:
        return self.transfers.session

    @property
    def counters(self) -> ByteCounters:
        return self.transfers.counters

    @property
    def principal(self) -> Principal:
        return Principal.of_invite(self.invite, self.identity)

    def until_refused(self) -> AbstractAsyncContextManager[None]:
        """Sign requests, and raise RefusedError in the body if a contact from the invite or the user refuses them."""
        return sign_requests(self.session, self.principal).until_refused(map(url_from_address, self._named_contacts))

    @property
    def _named_contacts(self) -> tuple[str, ...]:
        return Contacts((*self.invite.contacts, *self.book.given.addresses)).addresses

    async def check_wire_version(self) -> None:
        """Raise WireMismatch before any download. Only a contact from the invite or the user is believed."""
        if not self.url or address_from_url(self.url) not in self._named_contacts:
            return
        async with at_most(HEAD_START_S):
            await check_wire_version(self.session, self.url, self.invite.run)

    def check_role(self, needed: AccessRole) -> None:
        """Raise RefusedError before any large download if the invite does not allow the role."""
        AccessControl(self.manifest, PolicyStore(self.manifest, self.run_dir.root), self.principal).check_own(needed)

    def downloader(self) -> Downloader:
        return Downloader(self.transfers, self.log, self.url, self._find_mirrors)

    def place_seeker(self) -> PlaceSeeker:
        return PlaceSeeker(self.session, self.manifest, self.log, self._find_mirrors)

    async def take_place(self) -> None:
        """Wait until the run has room. Raises RunOverError if it ends first, and RefusedError for a used-up invite."""
        seeker = self.place_seeker()
        answer = await seeker.wait(self.url, self.check_published_end)
        if answer.is_finished and seeker.has_waited:
            raise RunOverError("the run finished while this machine waited for a place; nothing was downloaded")
        if answer.places:
            self.place_keeper = asyncio.create_task(seeker.keep(), name="place")

    async def check_published_end(self) -> None:
        """Raise RunOverError if the run's public page says that it has ended."""
        if message := await _published_end(self):
            raise RunOverError(message)

    async def stop_keeping_place(self) -> None:
        await cancel_all([] if self.place_keeper is None else [self.place_keeper])

    def open_node(
        self, kind: Role, layout: Layout, config: PeerConfig, checkpoints_max: int = CHECKPOINTS_MAX
    ) -> NodeContext:
        """Load this peer's chain and open its stores. Blocks."""
        self.check_role(NEEDED_ROLES[kind])
        chain, token = open_chain(self.run_dir, self.invite.run, self.log), self.invite.token
        parts = kind, self.run_dir, self.manifest, layout, config, self.identity, token, self.log, chain
        ctx = NodeContext(*parts, invite=self.invite, checkpoints_max=checkpoints_max)
        map_state_if_needed(ctx)
        return ctx

    async def find_records(self) -> list[PeerRecord]:
        """Return the run's directory records, or none if the directory is slow or unreachable."""
        if not self.directory.can_find:
            return []
        with suppress(DirectoryError, TimeoutError):
            async with asyncio.timeout(HEAD_START_S):
                return await self.other_records()
        return []

    async def other_records(self) -> list[PeerRecord]:
        """Return the run's records, without one that this peer left before a restart. Raises DirectoryError."""
        return [each for each in await self.directory.find(self.invite.run) if each.peer != self.identity.peer_id]

    async def _find_mirrors(self) -> list[str]:
        """Return base URLs from the directory, then from the contacts."""
        mirrors = [record for record in await self.find_records() if SERVES_BLOBS & set(record.roles)]
        urls = urls_of(directory_candidates(mirrors, CANDIDATES_MAX))
        named = {server_of(address_from_url(each)) for each in (*urls, self.url)}
        contacts = one_per_server((await self.book.read()).addresses)
        urls += [url_from_address(each) for each in contacts if server_of(each) not in named]
        return [url for url in dict.fromkeys([*urls, self.url]) if url]

    async def close(self) -> None:
        await self.stop_keeping_place()
        async with asyncio.TaskGroup() as group:
            group.create_task(self.transfers.close())
            group.create_task(self.directory.close())


async def enter(
    invite: Invite,
    run_dir: RunDir,
    config: PeerConfig,
    log: EventLog,
    *,
    serves: bool = True,
    accept: Callable[[RunManifest], None] = lambda manifest: None,
    watch: Callable[[TransferContext], None] = lambda transfers: None,
) -> JoinContext:
    """Find a peer of the run, and fetch the manifest and its assets. Retries indefinitely and logs why it waits.

    `accept` may raise to refuse the run before anything is downloaded. `watch` is called before the first request.

    Raises RefusedError if this release can't take part in the run, DirectoryError if the DHT daemon can't be started
    or there is nobody to ask, and RunOverError if no peer is found and the run is known to be finished.
    """
    repair = "restore it, or remove it to become a new peer, and then remove the folder `checkpoint` if there is one"
    identity = Identity.load_or_create(run_dir.identity_key, repair=repair)
    run_dir.lock_identity(identity.peer_id)
    if proxy := _proxy_to((*config.contacts, *invite.contacts)):
        log.note("proxy", f"connecting through {proxy}")
    port = read_ports(run_dir).http
    earlier = http_address(config, port, identity.peer_id) if serves and port else ""
    bootstraps = [*invite.all_bootstraps, *bootstraps_of(config)]

    def on_status(status: str) -> None:
        log.note("directory", status, level="debug" if proxy else "info")

    is_unreachable = bool(config.relay) or is_dht_hidden(config)
    is_client = not serves or is_unreachable  # records held by volunteers would leave with them
    directory = await open_directory(
        bootstraps, config, on_status, client_mode=is_client, identity=identity, state_dir=run_dir.directory
    )
    book = ContactBook(
        invite.run, log, own=run_dir.contacts, given=config.contacts, invited=invite.contacts, own_address=earlier
    )
    join = JoinContext(invite, run_dir, identity, log, directory, transfer_context_for(config, run_dir, log), book)
    watch(join.transfers)
    known_relays(join.session).contacts = lambda: book.known.addresses
    try:
        async with join.until_refused():
            await _find_run_or_its_end(join, serves=serves)
            await join.check_wire_version()
            save_credential(run_dir, join.principal)
            if join.url:  # for `status`, while this peer is still downloading
                await book.remember(Contacts(), Contacts((address_from_url(join.url),)))
            register_folder(run_dir.root)
            await asyncio.to_thread(accept, join.manifest)
            check_download(
                "the run's files", sum(asset.size for asset in join.manifest.assets), max_disk=config.max_disk
            )
            join.layout = await asyncio.to_thread(check_assets, join.manifest, config)
            if join.url and not serves:
                await join.take_place()
            verified = await fetch_base(join.manifest, run_dir, join.transfers.bandwidth.down, log)
            absent = [each for each in join.manifest.assets if not (run_dir.assets / each.name).exists()]
            await asyncio.to_thread(offer_stdlib, absent, run_dir.assets)  # this may spare a download
            others = [each for each in join.manifest.assets if each not in verified]
            await join.downloader().fetch_assets(others, AssetStore(run_dir.assets))
    except BaseException:
        await join.close()
        raise
    return join


def _proxy_to(addresses: tuple[str, ...]) -> Proxy | None:
    """Return the proxy that any of these peers is reached through. The DHT can't use it. Raises ConfigError."""
    try:
        for address in Contacts(addresses).addresses:
            with suppress(ValueError):  # reported when it is dialed
                if proxy := proxy_for(url_from_address(address), is_peer=True):
                    return proxy
    except ProxyError as exc:
        raise ConfigError(str(exc)) from exc
    return None


async def _find_run_or_its_end(join: JoinContext, *, serves: bool) -> None:
    run = join.invite.run
    folders = await asyncio.to_thread(local_folders, run)
    message = await asyncio.to_thread(finished_message, run, [join.run_dir, *folders])
    witness = "a folder here" if message else "its public page"
    message = message or await _published_end(join)
    if not message:
        stored = await asyncio.to_thread(_resumable_manifest, join, serves=serves)
        if not stored and _needs_contacts(join) and not (await join.book.read()).addresses:
            raise no_directory_error()
        return await _find_run(join, stored)
    join.log.note("join", f"{witness} shows that the run is finished; looking for its peers for {OVER_S:.0f} s")
    try:
        async with asyncio.timeout(OVER_S):
            await _find_run(join, is_over=True)
    except TimeoutError as exc:
        raise RunOverError(message) from exc


async def _published_end(join: JoinContext) -> str:
    """Explain that the run can no longer be joined, if its public page says so."""
    invite = join.invite
    if not invite.public_url:
        return ""
    is_run_nearby = any(map(is_nearby, invite.contacts))
    with suppress(TransferError, RemoteProtocolError):
        async with at_most(HEAD_START_S):
            url = f"{invite.public_url}/{SUMMARY_FILE}"
            summary = await join.transfers.published.web.read(url, SUMMARY_BYTES_MAX, is_nearby=is_run_nearby)
            if is_end_of(invite.run, summary):
                page = f"{invite.public_url}/{PAGE_FILE}"
                return f"the run is finished, and nobody serves it any more; its result is at {page}"
    return ""


def _needs_contacts(join: JoinContext) -> bool:
    """Return whether only contacts can lead to the run, because this peer has no DHT and no bootstrap URL."""
    return not has_dht() and not join.directory.num_bootstraps


def _resumable_manifest(join: JoinContext, *, serves: bool) -> bytes:
    """Return the stored manifest if this peer has state of the run to resume from, and otherwise nothing.

    A standby must not wait for others: it may be the only peer left that can serve.
    """
    folder = join.run_dir
    with suppress(OSError):
        stored = folder.manifest.read_bytes()
        has_state = folder.joined.exists() if serves else any(folder.checkpoint.glob("save-*"))
        if run_id_from_bytes(stored) == join.invite.run and has_state:
            return stored
    return b""


async def _find_run(join: JoinContext, stored: bytes = b"", *, is_over: bool = False) -> None:
    """Take the manifest from the directory or a contact. If neither answers in time, use the `stored` one, if any."""
    if found := await _on_this_machine(join):
        return _adopt_manifest(join, *found)
    is_unlisted = asyncio.Event()
    ways = (_by_directory(join, is_unlisted), _by_contacts(join, is_unlisted, is_over=is_over))
    searches = [asyncio.ensure_future(each) for each in ways]
    try:
        done, _ = await asyncio.wait(searches, timeout=ALONE_S if stored else None, return_when=asyncio.FIRST_COMPLETED)
        _adopt_manifest(join, *(done.pop().result() if done else (stored, "")))
    finally:
        await cancel_all(searches)


async def _on_this_machine(join: JoinContext) -> tuple[bytes, str] | None:
    """Return the manifest and URL of a server on this machine, whose announced address may lead through a router.

    A relay finds such servers by itself.
    """
    run = join.invite.run
    if all(is_loopback(each) or is_relayed(each) for each in join.invite.contacts[:1]):
        return None

    async def fetch(url: str) -> tuple[bytes, str]:
        return await fetch_manifest(join.session, url, run, counters=join.counters), url

    urls = await asyncio.to_thread(local_server_urls, run, without=join.identity.peer_id)
    return await first_answer(urls, lambda url: try_peer(fetch(url), LOCAL_S))


async def _by_contacts(join: JoinContext, is_unlisted: asyncio.Event, *, is_over: bool) -> tuple[bytes, str]:
    """Return the manifest and URL of the first contact with a valid proof, and learn its DHT addresses."""
    directory, backoff = join.directory, Backoff()
    quiet_until = time.monotonic() + HEAD_START_S
    async with at_most(HEAD_START_S):
        await directory.wait_first_attempt()
    while True:
        if directory.can_find:
            with suppress(TimeoutError):
                await asyncio.wait_for(is_unlisted.wait(), HEAD_START_S)
        known = await join.book.read()
        directory.learn(known.maddrs)
        found = await first_introduction(join.session, join.invite.run, one_per_server(known.addresses))
        if isinstance(found, Introduction):
            is_silent = directory.silent_since is not None or not directory.can_find
            why = "no bootstrap answers" if is_silent else "the directory lists no reachable peer"
            joining = f"joining through {found.address}, {join.book.origin(found.address)}"
            join.log.note("join", f"{why}: {joining}" if directory.num_bootstraps else joining)
            await join.book.remember(Contacts((found.address,)), found.contacts)
            directory.learn(found.contacts.maddrs)
            return found.manifest, found.url
        is_joining = directory.num_bootstraps and directory.silent_since is None and time.monotonic() < quiet_until
        if (found or not directory.can_find) and not (is_joining or is_over):
            hint = f"; {no_directory_error()}" if _needs_contacts(join) else ""
            join.log.note("contacts", _describe_failures(found) + hint, level="warning")
        await backoff.wait()


def _describe_failures(problems: dict[str, Exception]) -> str:
    """Suggest that the run is over only if nothing listens at any address. Silence may have any cause."""
    waiting = "waiting for a peer of the run"
    if not problems:
        return f"{waiting}: no contacts are stored; --contact HOST:PORT names one"
    telling_first = sorted(problems.values(), key=lambda each: (not isinstance(each, StalledPathError), str(each)))
    reasons = "; ".join(map(str, telling_first[:REASONS_MAX]))
    failures = f"no known address answers ({len(problems)} asked): {reasons}"
    if not all(isinstance(each, PortClosedError) for each in problems.values()):
        return f"{waiting}: {failures}"
    verdict = "nobody serves this run, so it may be over"
    if all(map(is_loopback, problems)):
        verdict += " or on another machine (this invite works only on the founder's)"
    return f"{verdict}. Ask its owner, or press Ctrl-C. Meanwhile {waiting}, in case it resumes: {failures}"


async def _by_directory(join: JoinContext, is_unlisted: asyncio.Event) -> tuple[bytes, str]:
    """Return the manifest and URL of the first listed peer whose manifest hashes to the run id.

    No claim to be the syncer can be verified without the manifest. All peers are queried at once, so that a slow one
    causes no delay. `is_unlisted` is set after a fruitless lookup, which ends the head start over the contacts.
    """
    backoff, run = Backoff(), join.invite.run
    await join.directory.wait_readable()
    while True:
        try:
            candidates = directory_candidates(await join.other_records(), CANDIDATES_MAX)
        except DirectoryError as exc:
            join.log.note("directory", str(exc), level="warning", cause=exc)
        else:
            if not candidates and join.directory.num_bootstraps:
                join.log.note("join", f"waiting for the syncer of run {run[:12]}: the directory lists none yet")
            if found := await first_answer(candidates, lambda candidate: _manifest_from(join, *candidate)):
                return found
        is_unlisted.set()
        await backoff.wait()


async def _manifest_from(join: JoinContext, peer: PeerId, address: str) -> tuple[bytes, str] | None:
    """Return the manifest and the peer's base URL, or log the failure and return None."""

    async def fetch() -> tuple[bytes, str]:
        url = url_from_address(address, peer=peer)
        return await fetch_manifest(join.session, url, join.invite.run, counters=join.counters), url

    def warn(error: Exception) -> None:
        join.log.note(f"join {address}", f"no manifest from {address}: {error}", level="warning")

    return await try_peer(fetch(), None, warn)


def _adopt_manifest(join: JoinContext, canonical: bytes, url: str) -> None:
    try:
        join.manifest = manifest_from_bytes(canonical)
    except ManifestError as exc:
        raise RefusedError(f"this software can't take part in the run: {exc}") from exc
    if not url:
        join.log.note("join", "no peer of the run answers; resuming from this peer's own state")
        return
    atomic_write(join.run_dir.manifest, canonical)
    join.url = url
    join.log.note("join", f"found run {join.invite.run[:12]} ({join.manifest.name}) at {address_from_url(url)}")


async def catch_up(join: JoinContext, ctx: NodeContext) -> Place:
    """Load a verified snapshot into `ctx` and return the peer that it came from. Raises LayoutError."""
    backoff, urls = Backoff(), [join.url]
    async with join.until_refused():
        while True:
            for url in filter(None, urls):
                try:
                    return await _catch_up_from(join, url, ctx)
                except (TransferError, RemoteProtocolError, BlobError, DigestMismatch) as exc:
                    join.log.note(
                        "join", f"the run's state could not be fetched, retrying: {exc}", level="warning", cause=exc
                    )
            await backoff.wait()
            listed = directory_candidates(await join.find_records(), CANDIDATES_MAX)
            urls = urls_of([*listed, *contact_candidates(await join.book.read())]) or [join.url]


async def _catch_up_from(join: JoinContext, url: str, ctx: NodeContext, *, followed: bool = False) -> Place:
    """Load the state from the syncer that `url` proves, or from `url` itself if that syncer's address fails."""
    session, counters = join.session, join.counters
    authority = await fetch_authority(
        session, url, run=join.invite.run, founder=join.manifest.founder, counters=counters
    )
    found = authority.found
    await check_same_layout(join, url, found.layout_digest, found.num_elements, ctx.layout)
    opened = authority.opened[authority.term] if authority.opened else None
    serving = url_from_address(opened.address, peer=opened.syncer) if opened else url
    should_follow = serving != url and not followed and not await _is_syncer_at(join, url, serving)
    if should_follow and await _is_reachable(join, serving):
        return await _catch_up_from(join, serving, ctx, followed=True)
    signed = await fetch_snapshot(session, url, counters=counters)
    if signed is None:
        raise TransferError(f"{address_from_url(url)} has no snapshot yet")
    _check_sizes(snapshot := open_snapshot(signed), ctx.layout)
    await check_donated(session, url, signed, snapshot, authority, may_serve=ctx.may_serve)
    serves, url = signed.signer, pinned(url, signed.signer)
    if rebuilt := await ctx.worker.call(store_initial_fragments, ctx, snapshot):
        join.log.note("join", f"rebuilt {rebuilt / 1e6:.1f} MB of initial weights, which need no download")
    others = await _donors(join, snapshot, serves)
    download = SnapshotDownload(join.transfers, ctx.store, syncer=url, others=others, log=join.log)
    signed, snapshot = await _download_snapshot(ctx, download, (signed, snapshot), authority)
    await ctx.worker.call(load_snapshot, snapshot, ctx.outer, ctx.store.get)
    atomic_write(join.run_dir.joined, signed.to_line().encode())
    join.run_dir.joining.unlink(missing_ok=True)
    ctx.loaded = snapshot_loaded_event(snapshot, whole_chain=ctx.may_serve)
    return serves, url


async def _is_syncer_at(join: JoinContext, url: str, serving: str) -> bool:
    """Whether `url` is a shorter way to the syncer, such as its address on this machine or the local network."""
    is_local = is_loopback(address := address_from_url(url)) or is_private(address)
    syncer = urlsplit(serving).username
    if not (is_local and syncer and urlsplit(url).username) or address == address_from_url(serving):
        return False
    return await try_peer(fetch_manifest(join.session, pinned(url, syncer), join.invite.run), None) is not None


async def _is_reachable(join: JoinContext, url: str) -> bool:
    try:
        await fetch_manifest(join.session, url, join.invite.run, counters=join.counters)
    except (TransferError, RefusedError, RemoteProtocolError) as exc:
        join.log.note("syncer", f"the syncer's announced address fails, so another peer supplies the state: {exc}")
        return False
    return True


async def _download_snapshot(
    ctx: NodeContext, download: SnapshotDownload, newest: tuple[Signed, Snapshot], authority: Authority
) -> tuple[Signed, Snapshot]:
    """Finish an interrupted download if that is cheaper and still possible, or else download the newest snapshot."""
    with_momentum, file = ctx.outer.with_momentum, ctx.run_dir.joining
    interrupted = _verified_interrupted(file, authority, ctx.layout)
    if interrupted is not None and await asyncio.to_thread(
        should_resume, interrupted[1], newest[1], ctx.store, with_momentum=with_momentum
    ):
        try:
            await download.fetch(blobs_of(interrupted[1], with_momentum=with_momentum))
            return interrupted
        except TransferError as exc:
            ctx.log.note("join", f"the partly downloaded snapshot is gone; fetching a newer one: {exc}")
    atomic_write(file, newest[0].to_line().encode())
    await download.fetch(blobs_of(newest[1], with_momentum=with_momentum))
    return newest


def _verified_interrupted(file: Path, authority: Authority, layout: Layout) -> tuple[Signed, Snapshot] | None:
    signed = interrupted_snapshot(file)
    if signed is None:
        return None
    try:
        snapshot = open_snapshot(signed)
        check_contents(signed, snapshot, authority)  # its signer was accepted before it was stored
        _check_sizes(snapshot, layout)
    except RemoteProtocolError:
        return None
    return signed, snapshot


async def _donors(join: JoinContext, snapshot: Snapshot, source: PeerId) -> list[str]:
    """Return the URLs of other peers that may have the snapshot's blobs, from the directory and the roster."""
    records = await join.find_records()
    excluded = non_mirrors(records) | {join.identity.peer_id, source}
    candidates = [*directory_candidates(records), *((each.peer, each.address) for each in snapshot.roster)]
    return urls_of((peer, address) for peer, address in candidates if peer not in excluded)


async def check_same_layout(
    join: JoinContext, url: str, digest: Digest, num_elements: tuple[int, ...], layout: Layout
) -> None:
    """Raise LayoutError if this model's fragments differ from the run's. `url` supplies the layout for the message."""
    if digest == layout.digest:
        return
    here = f"{sum(layout.num_elements)} parameters in {layout.num_fragments} fragments (layout {layout.digest[:12]})"
    there = f"{sum(num_elements)} in {len(num_elements)} ({digest[:12]})"
    try:
        theirs = Layout.from_json(await fetch_layout(join.session, url, digest, counters=join.counters))
        difference = f" {layout.first_difference(theirs)};"
    except (TransferError, RemoteProtocolError, LayoutError) as exc:
        join.log.note("join", f"the run's layout could not be fetched for comparison: {exc}", level="warning")
        difference = ""
    raise LayoutError(
        f"this model is not the run's (here: this model; there: the run):{difference} {here} here, {there} there; "
        "same library versions?"
    )


def _check_sizes(snapshot: Snapshot, layout: Layout) -> None:
    sizes = [4 * elements for elements in layout.num_elements]
    if [blob.size for blob in snapshot.theta] != sizes or [blob.size for blob in snapshot.momentum] != sizes:
        raise RemoteProtocolError("the snapshot's fragment sizes do not match this run's model")


def joined_blobs(run_dir: RunDir) -> set[Digest]:
    """Return the digests of the blobs in the snapshot that this peer joined with."""
    snapshot = joined_snapshot(run_dir)
    return set() if snapshot is None else _digests(snapshot)


def reusable_blobs(run_dir: RunDir) -> set[Digest]:
    """Return the digests of the blobs in this peer's own snapshots and in an interrupted download."""
    signed = interrupted_snapshot(run_dir.joining)
    found = {digest for snapshot in snapshots_in(run_dir.state) for digest in _digests(snapshot)}
    with suppress(RemoteProtocolError):
        found |= set() if signed is None else _digests(open_snapshot(signed))
    return found


def _digests(snapshot: Snapshot) -> set[Digest]:
    return {blob.digest for blob in (*snapshot.theta, *snapshot.momentum)}
