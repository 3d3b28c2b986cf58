"""A directory that accepts bootstrap URLs, and reads records over HTTP when the DHT is unreachable or slow."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import DirectoryError, RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import dht_address, fetch_info
from geo_diloco.runtime.bootstrap.http_directory import HttpDirectory
from geo_diloco.runtime.discovery.dht import Directory
from geo_diloco.runtime.discovery.directory import Greeting
from geo_diloco.runtime.discovery.records import PeerRecord
from geo_diloco.runtime.wire.urls import is_bootstrap_url

DHT_HEAD_START_S = 1.0


class FallbackDirectory(Directory):
    """Behaves like `Directory` unless `initial_peers` includes URLs. `publish` uses only the DHT."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.http = HttpDirectory(self._bootstraps, self._report_status)
        self._responsive: set[str] = set()
        """The URLs that answered their last greeting."""
        self._rejoining: asyncio.Task[None] | None = None

    @property
    def can_find(self) -> bool:
        return (bool(self._responsive) and self.http.can_find) or super().can_find

    async def find(self, run: RunId) -> list[PeerRecord]:
        if not self.http.urls or self._closed:
            return await super().find(run)
        if not (self.num_contacts and self._overlay.is_alive):
            if self._joining and self._joining.done() and (self._rejoining is None or self._rejoining.done()):
                self._rejoining = asyncio.create_task(self._rejoin(), name="rejoin the directory")
            return await self.http.find(run)
        dht = asyncio.create_task(super().find(run))
        lookups = [dht]
        try:
            await asyncio.wait(lookups, timeout=DHT_HEAD_START_S)
            if not dht.done() or dht.exception() or not dht.result():
                lookups.append(asyncio.create_task(self.http.find(run)))
            for lookup in asyncio.as_completed(lookups):
                with suppress(DirectoryError):
                    if found := await lookup:
                        return found
            return dht.result()
        finally:
            await cancel_all(lookups)

    async def close(self) -> None:
        try:
            await cancel_all([self._rejoining] if self._rejoining else [])
            await super().close()
        finally:
            await self.http.close()

    async def _rejoin(self) -> None:
        try:
            await self._repair()
        except (DirectoryError, TimeoutError) as exc:
            self._report_status(str(exc) or "the directory does not answer")

    async def _greet(self, maddr: str) -> Greeting | DirectoryError:
        if not is_bootstrap_url(url := maddr):
            return await super()._greet(maddr)
        try:
            description = await fetch_info(self.http.session, url)
        except (TransferError, RemoteProtocolError) as exc:
            self._responsive.discard(url)
            if isinstance(exc, TransferError):  # the caller names the address
                return DirectoryError(exc.detail, remedy=exc.remedy)
            return DirectoryError(str(exc))
        self._responsive.add(url)
        self._has_tried.set()
        self._is_readable.set()
        try:
            maddr = dht_address(url, description)
        except RemoteProtocolError:
            return DirectoryError("answers over HTTP, but has no DHT")
        result = await super()._greet(maddr)
        if isinstance(result, Greeting):
            return result
        return type(result)(f"answers over HTTP, but not at its DHT address {maddr.partition('/p2p/')[0]}: {result}")

    def _update_silence(self, results: Mapping[str, Greeting | DirectoryError | None]) -> None:
        super()._update_silence(results)
        if self.is_client and self._responsive:  # HTTP is enough for a peer that serves no records
            self.silent_since = None


PeerDirectory = FallbackDirectory | HttpDirectory
"""The directory of a machine with or without hivemind."""
