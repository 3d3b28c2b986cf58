"""Choose the peers from which to fetch entries, updates and snapshots.

Entries come from the syncer. To spare its uplink, blobs come from mirrors, weighted by measured rate, with the syncer
as a fallback. A reachable peer fetches from the syncer directly, because others wait for its copy. No coordination is
needed: a mirror that lacks a blob says so and can be asked again. In a run with collectors, each update comes
from the server that merged it, which spreads the downloads as evenly as the uploads.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from geo_diloco.common.retry import at_most
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import FragmentId, PeerId
from geo_diloco.protocol.messages import BlobRef, Collector
from geo_diloco.runtime.net.client import TransferRefused, fetch_entries, fetch_snapshot
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import TransferContext, blob_name
from geo_diloco.runtime.transfer.fetch import Source, SourcesExhaustedError, fetch_blob
from geo_diloco.runtime.transfer.routes import window_s
from geo_diloco.runtime.transfer.upload import RemoteCopy, upload_blob
from geo_diloco.runtime.wire.signed import Signed
from geo_diloco.runtime.wire.urls import address_from_url, url_from_address

KNOWN_MAX = 1024
"""Maximum peer addresses to remember in each table."""
MIRRORS_AT_ONCE = 3
HEAD_START_S = 1.0
"""How long to try mirrors before the syncer. They need time to fetch a new update themselves."""
PATIENCE_S = 3.0
"""How long to keep querying a mirror for a blob that it does not have yet."""
LARGE_FETCHES_MAX = 2
"""The most large updates that are downloaded at once, for each server that merges.

Two downloads keep a link busy. More would delay each other and overflow the link's queue.
"""
LARGE_BYTES = 64 << 10
"""The size from which an update is large."""
HEAD_START_WINDOWS = 5
"""For how many measurement windows a large update waits for the one before it on a slow link."""
ABANDON_S = 0.5
"""A download starts again once another peer is the presumed syncer, and it has received nothing for this long."""
LIMIT_REACHED = 0.9
"""At this fraction of the download limit, the limit and not the link counts as what sets the rate."""


class SyncerChangedError(TransferError):
    """An upload was cancelled, because its receiver is no longer the syncer."""


class _DownloadTurns:
    """Limits the large updates that are downloaded from one server at once.

    A second download fills the round trip between two others. While downloads take many round trips, that gains little,
    and it delays the older update, which the newer ones must wait for. The second then lets the first go ahead, but
    only for a while, because the first one's connection may be starved.
    """

    def __init__(self, *, is_urgent: bool) -> None:
        """With `is_urgent`, other peers wait for these downloads, so they always run side by side."""
        self._is_urgent = is_urgent
        self._slots = asyncio.Semaphore(LARGE_FETCHES_MAX)
        self._newest_ended: asyncio.Event | None = None
        self._is_slow = False

    @asynccontextmanager
    async def take(self, round_trip_s: float) -> AsyncIterator[None]:
        async with self._slots:
            earlier = self._newest_ended
            ended = self._newest_ended = asyncio.Event()
            try:
                if earlier is not None and self._is_slow and not self._is_urgent:
                    async with at_most(HEAD_START_WINDOWS * window_s(round_trip_s)):
                        await earlier.wait()
                began_at = time.monotonic()
                yield
                self._is_slow = time.monotonic() - began_at >= window_s(round_trip_s)
            finally:
                ended.set()


class SourcePool:
    """Tracks peer addresses from the roster, the directory and Hellos. Use it from the event loop's thread only.

    Requests for the syncer wait until the control connection has found it.
    """

    def __init__(self, transfers: TransferContext, store: BlobStore, *, own: PeerId, is_mirror: bool = False) -> None:
        """`is_mirror` means that other peers fetch blobs from this one."""
        self._transfers = transfers
        self._store = store
        self._own = own
        self._is_mirror = is_mirror
        self._url = ""
        self._is_known = asyncio.Event()
        self._serving_url = ""
        self._serving = asyncio.Event()
        self._uploading: set[asyncio.Future[int]] = set()
        self._collectors: tuple[Collector, ...] = ()
        self._turns: dict[PeerId | None, _DownloadTurns] = {}
        """The turns for downloading the large updates of each collector, and of the syncer under None."""
        self._announced: dict[PeerId, str] = {}
        self._working: dict[tuple[PeerId, str], str] = {}
        """Maps a peer and its announced address to the address at which it last answered."""
        self.roster_addresses: Callable[[], Sequence[tuple[PeerId, str]]] = lambda: ()
        """Returns the addresses on the chain: the syncer's, then those of the electors that can serve."""
        self.directory_addresses: Callable[[], Sequence[tuple[PeerId, str]]] = lambda: ()
        self.no_mirrors: Callable[[], Collection[PeerId]] = lambda: ()
        """Returns the peers that are known not to serve blobs."""

    # ---- addresses

    def set_presumed_syncer(self, base_url: str) -> None:
        """Set the URL of the presumed syncer, from which entries are fetched."""
        self._url = base_url
        self._is_known.set()

    def set_confirmed_syncer(self, base_url: str) -> None:
        """Set the confirmed syncer's URL. Waiting uploads go there, and uploads to an earlier one are cancelled."""
        self._serving.set()
        if base_url != self._serving_url:
            self._serving_url = base_url
            for uploading in self._uploading:
                uploading.cancel()

    def lost(self) -> None:
        """Mark the syncer as unknown. Active uploads continue, because only the control connection may have failed."""
        self._is_known.clear()
        self._serving.clear()
        self._collectors = ()

    def set_collectors(self, collectors: tuple[Collector, ...]) -> None:
        self._collectors = collectors
        servers = {None, *(each.peer for each in collectors)}
        self._turns = {server: turns for server, turns in self._turns.items() if server in servers}

    def collector_url(self, peer: PeerId, address: str) -> str:
        """Return a collector's base URL. Raises TransferError if its address is invalid."""
        try:
            return url_from_address(self.working_address(peer, address), peer=peer)
        except RemoteProtocolError as exc:
            raise TransferError(str(exc)) from exc

    async def base_url(self) -> str:
        """Return the syncer's base URL, waiting until it is known."""
        await self._is_known.wait()
        return self._url

    def record_address(self, peer: PeerId, address: str) -> None:
        """Record the address that a peer announced in its Hello."""
        self._announced.pop(peer, None)
        if address:
            self._announced[peer] = address
        while len(self._announced) > KNOWN_MAX:
            del self._announced[next(iter(self._announced))]

    def reached(self, peer: PeerId, base_url: str) -> None:
        """Use this URL for a peer that proved its identity there, until it announces a new address."""
        named = (*self.roster_addresses(), *self.directory_addresses())
        self._working |= {each: address_from_url(base_url) for each in named if each[0] == peer and each[1]}
        while len(self._working) > KNOWN_MAX:
            del self._working[next(iter(self._working))]

    def working_address(self, peer: PeerId, announced: str) -> str:
        return self._working.get((peer, announced), announced)

    def address_of(self, peer: PeerId) -> str:
        """Return a peer's `host:port`, or "" if none is known."""
        for known in (self.directory_addresses(), self.roster_addresses(), tuple(self._announced.items())):
            for each, address in known:
                if each == peer and address:
                    return self.working_address(peer, address)
        return ""

    def url_of(self, peer: PeerId) -> str | None:
        address = self.address_of(peer)
        with suppress(RemoteProtocolError):
            return url_from_address(address, peer=peer) if address else None
        return None

    def urls(self) -> list[str]:
        """Return the base URLs of all known listening peers, the syncer's first."""
        return [url for url in dict.fromkeys((self._url, *self._others())) if url]

    def _others(self, *, without: Collection[PeerId] = ()) -> list[str]:
        """Return the URLs of the peers on the roster or in the directory, except this peer and the syncer."""
        urls: dict[str, None] = {}
        for peer, address in (*self.roster_addresses(), *self.directory_addresses()):
            with suppress(RemoteProtocolError):
                if peer != self._own and address and peer not in without:
                    urls[url_from_address(self.working_address(peer, address), peer=peer)] = None
        return [url for url in urls if url != self._syncer]

    @property
    def _syncer(self) -> str:
        """The syncer's URL, or "" while the syncer is unknown."""
        return self._url if self._is_known.is_set() else ""

    # ---- fetching

    async def entries(self, from_seq: int, limit: int) -> Sequence[Signed]:
        """Fetch entries from the syncer. Raises TransferError if the request fails."""
        session, counters = self._transfers.session, self._transfers.counters
        while True:
            url = await self.base_url()
            async with self._until_outdated(url):
                return await fetch_entries(session, url, from_seq, limit=limit, counters=counters)

    @asynccontextmanager
    async def _until_outdated(self, syncer: str, progress: Callable[[], int] = lambda: 0) -> AsyncIterator[None]:
        """Cancel and leave the block if it makes no progress while another peer than `syncer` is the presumed one.

        A syncer that is cut off sends no error, so a request would hold up its successor until it times out.
        """
        loop = asyncio.get_running_loop()
        timeout = asyncio.timeout(None)
        timer: asyncio.TimerHandle

        def check(before: int) -> None:
            nonlocal timer
            if self._syncer not in ("", syncer) and progress() == before:
                timeout.reschedule(loop.time())
            else:
                timer = loop.call_later(ABANDON_S, check, progress())

        timer = loop.call_later(ABANDON_S, check, progress())
        try:
            async with timeout:
                yield
        except TimeoutError:
            if not timeout.expired():
                raise
        finally:
            timer.cancel()

    async def blob(self, blob: BlobRef, fragment: FragmentId | None = None) -> None:
        """Download a blob into the store, first waiting until a possible source is known.

        For an update, pass its `fragment`. A large one waits only behind those that the same server merged, so that all
        servers' links are used at once. Raises TransferRefused if the syncer and all other responsive peers lack the
        blob, or TransferError if a retry may succeed.
        """
        if fragment is None or blob.size < LARGE_BYTES:
            return await self._download(blob, fragment)
        origin = self._collector_of(fragment)
        server = None if origin is None else origin.peer
        url = self._url if origin is None else self.collector_url(origin.peer, origin.address)
        round_trip_s = self._transfers.routes.to(url).round_trip_s
        turns = self._turns.setdefault(server, _DownloadTurns(is_urgent=self._is_mirror))
        async with turns.take(round_trip_s):
            await self._download(blob, fragment)

    def _collector_of(self, fragment: FragmentId) -> Collector | None:
        return next((each for each in self._collectors if fragment in each.fragments), None)

    async def _download(self, blob: BlobRef, fragment: FragmentId | None) -> None:
        if not self._syncer and not self._others():
            await self._is_known.wait()
        progress = partial(self._transfers.bandwidth.registry.bytes_done, blob_name(blob))
        silent = ""
        while True:
            syncer = self._syncer
            async with self._until_outdated(syncer, progress):
                return await self._try_sources(blob, fragment, silent)
            silent = silent or syncer

    async def _try_sources(self, blob: BlobRef, fragment: FragmentId | None, silent: str) -> None:
        """`silent` is the URL of a former syncer, which is asked only if the others fail."""
        syncer = self._syncer
        publisher = "" if syncer == silent else syncer
        failures: dict[str, TransferError] = {}
        sources = self._sources_with_collectors(fragment) or self._sources() or [Source(url) for url in self._others()]
        sources = [source for source in sources if source.url != silent or silent == syncer] or sources
        while sources:
            try:
                await fetch_blob(self._transfers, sources, blob, self._store, publisher="" if failures else publisher)
                return
            except SourcesExhaustedError as exc:
                failures |= {source.url: exc.failures.get(source.url, exc) for source in sources}
            rest = [url for url in self._others() if url not in failures]
            sources = [Source(url) for url in self._transfers.routes.ordered(rest)[:MIRRORS_AT_ONCE]]
        refusal = failures.get(syncer)
        raise refusal if isinstance(refusal, TransferRefused) else SourcesExhaustedError(failures)

    def download_rate(self) -> tuple[int, bool]:
        """Return the link's rate in bytes per second, or 0 if it is unknown, and whether `--max-down` sets it."""
        bytes_per_s = self._transfers.download_bytes_per_s
        return bytes_per_s, 0 < LIMIT_REACHED * self._transfers.bandwidth.down.bytes_per_s <= bytes_per_s

    async def blob_from(self, url: str, blob: BlobRef) -> None:
        """Download a blob from a peer that has it. Raises TransferError."""
        await fetch_blob(self._transfers, [Source(url, has_all=True)], blob, self._store)

    def _sources_with_collectors(self, fragment: FragmentId | None) -> list[Source]:
        """Choose the sources of an update in a run with collectors. The other collectors' links are left alone."""
        if fragment is None or not self._collectors or not self._syncer:
            return []
        sources = self._sources(without=[each.peer for each in self._collectors])
        origin = self._collector_of(fragment)
        if origin is None or origin.peer == self._own:
            return sources
        url = self.collector_url(origin.peer, origin.address)
        if self._transfers.routes.is_backed_off(url):
            return sources
        first = [replace(each, url=url) if each.url == self._syncer else each for each in sources]
        return [*first, Source(self._syncer, delay_s=PATIENCE_S, has_all=True)]

    def _sources(self, *, without: Collection[PeerId] = ()) -> list[Source]:
        """Choose the sources to try first, with their fallback delays and their patience for a missing blob."""
        routes, syncer = self._transfers.routes, self._syncer
        others = routes.ordered(self._others(without={*self.no_mirrors(), *without}))[:MIRRORS_AT_ONCE]
        if not syncer:
            return [Source(url) for url in others]
        if self._is_mirror:
            return [Source(syncer, has_all=True), *(Source(url, delay_s=PATIENCE_S) for url in others)]
        worth_waiting_for = {
            url for url in others if routes.to(url).is_worth_waiting_for and not routes.is_backed_off(url)
        }
        mirrors = [Source(url, patience_s=PATIENCE_S if url in worth_waiting_for else 0.0) for url in others]
        return [*mirrors, Source(syncer, delay_s=HEAD_START_S if worth_waiting_for else 0.0, has_all=True)]

    async def signed_snapshots(self) -> list[Signed]:
        """Fetch each peer's newest snapshot, unverified, the syncer's first. Raises TransferError if there is none."""
        found: list[Signed] = []
        why = "no known peer has one"
        for url in filter(None, (self._syncer, *self._others())):
            try:
                signed = await fetch_snapshot(self._transfers.session, url, counters=self._transfers.counters)
            except (TransferError, RemoteProtocolError) as exc:
                why = str(exc)
                continue
            if signed is not None:
                found.append(signed)
        if not found:
            raise TransferError(f"no snapshot: {why}")
        return found

    # ---- uploading

    async def upload(
        self,
        blob: BlobRef,
        url: str,
        *,
        is_new: bool = False,
        on_sent: Callable[[], None] = lambda: None,
    ) -> int:
        """Upload a blob to the collector at `url`, or else to the syncer, and return the rate in bytes per second.

        `is_new` means that the receiver can't have any of it yet. See `upload_blob` for `on_sent`. Raises TransferError
        if the upload fails or the syncer changes meanwhile.
        """
        await self._serving.wait()
        url = url or self._serving_url
        there: RemoteCopy = "none" if is_new else "likely"
        push = upload_blob(self._transfers, url, blob, self._store, there=there, on_sent=on_sent)
        uploading = asyncio.ensure_future(push)
        self._uploading.add(uploading)
        try:
            await asyncio.wait({uploading})
        finally:
            uploading.cancel()
            self._uploading.discard(uploading)
        if uploading.cancelled():
            raise SyncerChangedError("the upload was cancelled, because the syncer changed")
        return uploading.result()

    async def push(self, blob: BlobRef, url: str, *, ask_first: bool = False) -> int:
        """Upload a blob to `url`. With `ask_first`, first query whether the peer already has it."""
        there: RemoteCopy = "likely" if ask_first else "maybe"
        return await upload_blob(self._transfers, url, blob, self._store, there=there)
