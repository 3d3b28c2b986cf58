"""Use the directory through bootstraps' HTTP ports, which needs no DHT on this machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from geo_diloco.common.retry import cancel_all
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import fetch_verified, merge_records, publish_record
from geo_diloco.runtime.discovery.directory import WITHDRAW_S, LookupResult, OnStatus
from geo_diloco.runtime.discovery.records import PeerRecord, tombstone_of
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import is_bootstrap_url

STRAGGLER_S = 0.5
"""How long to wait for the other bootstraps once one has returned records."""


class HttpDirectory:
    """Reads and publishes records at the bootstraps that have URLs. Its members mean the same as in `DirectoryRules`.

    It ignores multiaddrs. Without a bootstrap URL it is empty, and neither waits nor reports anything.
    """

    def __init__(self, bootstraps: Sequence[str], on_status: OnStatus = lambda status: None) -> None:
        self.urls = tuple(dict.fromkeys(filter(is_bootstrap_url, bootstraps)))
        self.num_bootstraps = len(self.urls)
        self.visible_maddrs: list[str] = []
        self.silent_since: float | None = None
        self.session = make_session()
        self._on_status = on_status
        self._withdraw: Callable[[], Awaitable[None]] | None = None

    @property
    def can_find(self) -> bool:
        return bool(self.urls) and self.silent_since is None

    async def find(self, run: RunId) -> list[PeerRecord]:
        """Merge the bootstraps' answers, because any one of them may be outdated or withhold records.

        There are none during an outage, which is reported once.
        """
        found: list[LookupResult] = []
        problems: list[str] = []

        async def query(url: str) -> None:
            try:
                found.extend(await fetch_verified(self.session, url, run))
            except (TransferError, RemoteProtocolError) as exc:
                problems.append(str(exc))

        requests = [asyncio.create_task(query(url)) for url in self.urls]
        try:
            for request in asyncio.as_completed(requests):
                await request
                if found:
                    await asyncio.wait(requests, timeout=STRAGGLER_S)
                    break
        finally:
            await cancel_all(requests)
        is_silent = bool(problems) and len(problems) == len(requests)
        if is_silent and self.silent_since is None:
            self.silent_since = time.time()
            self._on_status(f"no bootstrap answers over HTTP: {'; '.join(sorted(problems))}")
        elif not is_silent and self.silent_since is not None:
            self.silent_since = None
            self._on_status("a bootstrap answers again")
        return merge_records(found, run)

    async def publish(self, record: PeerRecord, identity: Identity, relays: Sequence[str] = ()) -> None:
        """Store this peer's record at each bootstrap that takes it, and at the URLs of its current `relays`."""

        async def send(url: str) -> None:
            with suppress(TransferError, RemoteProtocolError):  # lookups report an outage
                await publish_record(self.session, url, record, identity)

        self._withdraw = partial(self.publish, tombstone_of(record), identity, relays)
        await asyncio.gather(*map(send, {*self.urls, *relays}))

    async def close(self) -> None:
        """Withdraw the published record, if that is quick."""
        async with self.session:
            with suppress(TimeoutError):
                async with asyncio.timeout(WITHDRAW_S):
                    if self._withdraw is not None:
                        await self._withdraw()

    async def wait_readable(self) -> None:
        """Return at once, because there is nothing to join."""

    wait_first_attempt = wait_readable

    def learn(self, maddrs: Sequence[str]) -> None:
        """Ignore DHT peers, which this machine can't query."""

    async def ping_if_due(self) -> None:
        """Do nothing, because every lookup asks all bootstraps."""
