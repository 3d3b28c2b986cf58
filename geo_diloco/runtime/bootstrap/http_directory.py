"""Use the directory through bootstraps' HTTP ports, which needs no DHT on this machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from geo_diloco.common.retry import Backoff
from geo_diloco.errors import DirectoryError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import fetch_info, fetch_verified, merge_records, publish_record
from geo_diloco.runtime.discovery.directory import RETRY_S, WITHDRAW_S, LookupResult, OnStatus
from geo_diloco.runtime.discovery.records import PeerRecord, tombstone_of
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.bootstrap import BootstrapDescription
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import is_bootstrap_url

STRAGGLER_S = 0.5
"""How long to wait for the other bootstraps once one has returned records."""


class BootstrapClient:
    """Reads and publishes records at the bootstraps that have URLs, and tracks which of them answer."""

    def __init__(self, bootstraps: Sequence[str]) -> None:
        self.urls = tuple(dict.fromkeys(filter(is_bootstrap_url, bootstraps)))
        self.responsive: set[str] = set()
        self._session = make_session()
        self._withdraw: Callable[[], Awaitable[None]] | None = None

    async def describe(self, url: str) -> BootstrapDescription:
        """Fetch a bootstrap's description. Raises TransferError or RemoteProtocolError."""
        return await fetch_info(self._session, url)

    async def find(self, run: RunId) -> list[PeerRecord]:
        """Merge the bootstraps' answers, because any one of them may be outdated or withhold records.

        Raises DirectoryError if all requests fail.
        """
        found: list[LookupResult] = []
        problems: list[str] = []

        async def query(url: str) -> None:
            try:
                found.extend(await fetch_verified(self._session, url, run))
                self.responsive.add(url)
            except (TransferError, RemoteProtocolError) as exc:
                self.responsive.discard(url)
                problems.append(str(exc))

        requests = [asyncio.create_task(query(url)) for url in self.urls]
        try:
            for request in asyncio.as_completed(requests):
                await request
                if found:
                    await asyncio.wait(requests, timeout=STRAGGLER_S)
                    break
        finally:
            await cancel_tasks(requests)
        if problems and len(problems) == len(requests):
            raise DirectoryError(f"no bootstrap answers over HTTP: {'; '.join(sorted(problems))}")
        return merge_records(found, run)

    async def publish(self, record: PeerRecord, identity: Identity, relays: Sequence[str] = ()) -> None:
        """Store this peer's record at each bootstrap that takes it, and at the URLs of its current `relays`."""

        async def send(url: str) -> None:
            with suppress(TransferError, RemoteProtocolError):  # lookups report an outage
                await publish_record(self._session, url, record, identity)

        self._withdraw = partial(self.publish, tombstone_of(record), identity, relays)
        await asyncio.gather(*map(send, {*self.urls, *relays}))

    async def close(self) -> None:
        """Withdraw the published record, if that is quick."""
        async with self._session:
            with suppress(TimeoutError):
                async with asyncio.timeout(WITHDRAW_S):
                    if self._withdraw is not None:
                        await self._withdraw()


class HttpDirectory:
    """The directory of a machine without the DHT. Its members mean the same as those of `DirectoryRules`.

    It ignores multiaddrs. Without a bootstrap URL it is empty, and neither waits nor reports anything.
    """

    def __init__(self, run: RunId, bootstraps: Sequence[str], on_status: OnStatus) -> None:
        """Begin asking the bootstraps for the run's records in the background, until one answers."""
        self.http = BootstrapClient(bootstraps)
        self._on_status = on_status
        self.num_bootstraps = len(self.http.urls)
        self.visible_maddrs: list[str] = []
        self.silent_since: float | None = None
        self._has_tried = asyncio.Event()
        self._reaching = asyncio.create_task(self._reach(run), name="reach a bootstrap")

    @property
    def num_contacts(self) -> int:
        return len(self.http.responsive)

    @property
    def can_find(self) -> bool:
        return bool(self.num_contacts)

    async def wait_first_attempt(self) -> None:
        await self._has_tried.wait()

    async def wait_readable(self) -> None:
        await asyncio.shield(self._reaching)

    async def find(self, run: RunId) -> list[PeerRecord]:
        """Return the run's records, or none during an outage, which is reported once."""
        try:
            records = await self.http.find(run)
        except DirectoryError as exc:
            if self.silent_since is None:
                self.silent_since = time.time()
                self._on_status(str(exc))
            return []
        if self.silent_since is not None:
            self.silent_since = None
            self._on_status("a bootstrap answers again")
        return records

    def learn(self, maddrs: Sequence[str]) -> None:
        """Ignore DHT peers, which this machine can't query."""

    async def ping_if_due(self) -> None:
        """Do nothing, because every lookup asks all bootstraps."""

    async def close(self) -> None:
        try:
            await cancel_tasks([self._reaching])
        finally:
            await self.http.close()

    async def _reach(self, run: RunId) -> None:
        backoff = Backoff(*RETRY_S)
        await self.find(run)
        self._has_tried.set()
        while self.silent_since is not None:
            await backoff.wait()
            await self.find(run)


async def cancel_tasks(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks and wait for them to end, ignoring their errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
