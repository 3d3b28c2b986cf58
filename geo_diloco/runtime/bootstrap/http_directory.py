"""Read the directory from bootstraps' HTTP ports, which needs no DHT on this machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from typing import Any

from geo_diloco.common.retry import Backoff
from geo_diloco.errors import DirectoryError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import fetch_info, fetch_verified, merge_records
from geo_diloco.runtime.discovery.availability import missing_dht_error
from geo_diloco.runtime.discovery.directory import RETRY_S, LookupResult, OnStatus
from geo_diloco.runtime.discovery.records import PeerRecord
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.bootstrap import BootstrapDescription
from geo_diloco.runtime.wire.urls import is_bootstrap_url

STRAGGLER_S = 0.5
"""How long to wait for the other bootstraps once one has returned records."""


class BootstrapReader:
    """Queries the bootstraps that have URLs, and tracks which of them answer."""

    def __init__(self, bootstraps: Sequence[str]) -> None:
        self.urls = tuple(dict.fromkeys(filter(is_bootstrap_url, bootstraps)))
        self.responsive: set[str] = set()
        self._session = make_session()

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

    async def close(self) -> None:
        await self._session.close()


class HttpDirectory:
    """The read-only directory of a machine without hivemind. Its members mean the same as those of `DirectoryRules`.

    It ignores multiaddrs. Without a bootstrap URL it is empty, and neither waits nor reports anything.
    """

    def __init__(self, run: RunId, bootstraps: Sequence[str], on_status: OnStatus) -> None:
        """Begin asking the bootstraps for the run's records in the background, until one answers."""
        self._reader = BootstrapReader(bootstraps)
        self._on_status = on_status
        self.num_bootstraps = len(self._reader.urls)
        self.visible_maddrs: list[str] = []
        self.silent_since: float | None = None
        self._has_tried = asyncio.Event()
        self._reaching = asyncio.create_task(self._reach(run), name="reach a bootstrap")

    @property
    def num_contacts(self) -> int:
        return len(self._reader.responsive)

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
            records = await self._reader.find(run)
        except DirectoryError as exc:
            if self.silent_since is None:
                self.silent_since = time.time()
                self._on_status(str(exc))
            return []
        if self.silent_since is not None:
            self.silent_since = None
            self._on_status("a bootstrap answers again")
        return records

    async def publish(self, run: RunId, record: PeerRecord) -> bool:
        raise missing_dht_error("publishing an address")

    def learn(self, maddrs: Sequence[str]) -> None:
        """Ignore DHT peers, which this machine can't query."""

    async def ping_if_due(self) -> None:
        """Do nothing, because every lookup asks all bootstraps."""

    async def close(self) -> None:
        try:
            await cancel_tasks([self._reaching])
        finally:
            await self._reader.close()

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
