"""A directory that accepts bootstrap URLs, and reads records over HTTP when the DHT is unreachable or slow."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

from geo_diloco.errors import DirectoryError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import dht_address, fetch_info, fetch_verified, merge_records
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.runtime.discovery.directory import Greeting, LookupResult
from geo_diloco.runtime.discovery.records import PeerRecord
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.urls import is_bootstrap_url

DHT_HEAD_START_S = 1.0
STRAGGLER_S = 0.5
"""How long to wait for the other bootstraps once one has returned records."""


class FallbackDirectory(Directory):
    """Behaves like `Directory` unless `initial_peers` includes URLs. Publishing always needs the DHT."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._urls = tuple(filter(is_bootstrap_url, self._bootstraps))
        self._responsive_urls: set[str] = set()
        self._session = make_session()
        self._readable = asyncio.Event()
        self._rejoining: asyncio.Task[None] | None = None

    @property
    def can_find(self) -> bool:
        return bool(self._responsive_urls) or super().can_find

    async def wait_readable(self) -> None:
        waits = [asyncio.ensure_future(each) for each in (self.wait_joined(), self._readable.wait())]
        try:
            await next(asyncio.as_completed(waits))
        finally:
            await _cancel(waits)

    async def find(self, run: RunId) -> list[PeerRecord]:
        if not self._urls or self._closed:
            return await super().find(run)
        if not (self.num_contacts and self._overlay.is_alive):
            if self._joining and self._joining.done() and (self._rejoining is None or self._rejoining.done()):
                self._rejoining = asyncio.create_task(self._rejoin(), name="rejoin the directory")
            return await self._find_over_http(run)
        dht = asyncio.create_task(super().find(run))
        lookups = [dht]
        try:
            await asyncio.wait(lookups, timeout=DHT_HEAD_START_S)
            if not dht.done() or dht.exception() or not dht.result():
                lookups.append(asyncio.create_task(self._find_over_http(run)))
            for lookup in asyncio.as_completed(lookups):
                with suppress(DirectoryError):
                    if found := await lookup:
                        return found
            return dht.result()
        finally:
            await _cancel(lookups)

    async def close(self) -> None:
        try:
            await _cancel([self._rejoining] if self._rejoining else [])
            await super().close()
        finally:
            await self._session.close()

    async def _rejoin(self) -> None:
        try:
            await self._repair()
        except (DirectoryError, TimeoutError) as exc:
            self._report_status(str(exc) or "the directory does not answer")

    async def _find_over_http(self, run: RunId) -> list[PeerRecord]:
        """Merge the bootstraps' answers, because any one of them may be outdated or withhold records."""
        found: list[LookupResult] = []
        problems: list[str] = []

        async def query(url: str) -> None:
            try:
                found.extend(await fetch_verified(self._session, url, run))
                self._responsive_urls.add(url)
            except (TransferError, RemoteProtocolError) as exc:
                self._responsive_urls.discard(url)
                problems.append(str(exc))

        requests = [asyncio.create_task(query(url)) for url in self._urls]
        try:
            for request in asyncio.as_completed(requests):
                await request
                if found:
                    await asyncio.wait(requests, timeout=STRAGGLER_S)
                    break
        finally:
            await _cancel(requests)
        is_outage_known = self.silent_since is not None
        if len(problems) == len(requests) and not is_outage_known:
            self._report_status(f"no bootstrap answers over HTTP: {'; '.join(sorted(problems))}")
        return merge_records(found, run)

    async def _greet(self, maddr: str) -> Greeting | DirectoryError:
        if not is_bootstrap_url(url := maddr):
            return await super()._greet(maddr)
        try:
            maddr = dht_address(url, await fetch_info(self._session, url))
        except (TransferError, RemoteProtocolError) as exc:
            self._responsive_urls.discard(url)
            if isinstance(exc, TransferError):  # the caller names the address
                return DirectoryError(exc.detail, remedy=exc.remedy)
            return DirectoryError(str(exc))
        self._responsive_urls.add(url)
        self._readable.set()
        result = await super()._greet(maddr)
        if isinstance(result, Greeting):
            return result
        return type(result)(f"answers over HTTP, but not at its DHT address {maddr.partition('/p2p/')[0]}: {result}")

    def _update_silence(self, results: Mapping[str, Greeting | DirectoryError | None]) -> None:
        super()._update_silence(results)
        if self.is_client and self._responsive_urls:  # HTTP is enough for a peer that only reads
            self.silent_since = None


async def _cancel(tasks: Collection[asyncio.Future[Any]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
