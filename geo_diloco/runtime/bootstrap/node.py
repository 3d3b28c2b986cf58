"""A bootstrap's side of the directory: it stays joined to other bootstraps and looks up records for HTTP clients."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, cast

from geo_diloco.errors import DirectoryError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.fallback import FallbackDirectory
from geo_diloco.runtime.bootstrap.limits import RecordStore
from geo_diloco.runtime.bootstrap.overlay import BoundedOverlay
from geo_diloco.runtime.discovery.directory import QUERY_S, Greeting, SelfDialError
from geo_diloco.runtime.discovery.p2pd import DaemonOptions, StateFolder
from geo_diloco.runtime.discovery.records import hashed_key
from geo_diloco.runtime.wire.bootstrap import RECORDS_PER_RUN_MAX, RecordListing, SignedRecord
from geo_diloco.runtime.wire.identity import Identity

JOIN_EVERY_S = 5.0
PRUNE_EVERY_S = 15.0
CLOCK_WARNING_S = 10.0
LOOKUPS_MAX = 64
LOOKUP_REUSE_S = 1.0
LOOKUP_WAIT_S = 1.5
"""How long a client waits for a DHT lookup. A slower lookup continues and serves the client's next request."""


@dataclass
class _SharedLookup:
    task: asyncio.Task[None]
    done: asyncio.Event = field(default_factory=asyncio.Event)
    records: list[SignedRecord] = field(default_factory=list)


class BootstrapNode(FallbackDirectory):
    """A bootstrap's DHT node.

    Start it without `initial_peers`: unlike a peer, it must never become a DHT client or adopt another node's clock.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.overlay = cast(BoundedOverlay, self._overlay)
        self.joins: dict[str, bool] = {}
        """Whether each of the other bootstraps answered its last ping."""
        self._lookups: dict[RunId, _SharedLookup] = {}

    @staticmethod
    def _make_overlay(options: DaemonOptions, state: StateFolder, identity: Identity | None) -> BoundedOverlay:
        return BoundedOverlay(options, state)

    async def maintain(self, others: Sequence[str]) -> None:
        """Keep p2pd running and `others` joined, until cancelled."""
        self.joins = dict.fromkeys(others, False)
        async with asyncio.TaskGroup() as group:
            group.create_task(self.keep_alive())
            for address in self.joins:
                group.create_task(self._stay_joined(address))
            while True:
                await asyncio.sleep(PRUNE_EVERY_S)
                await self.overlay.prune()

    async def _stay_joined(self, address: str) -> None:
        reported = ""
        while True:
            result = await self._greet(address)
            if isinstance(result, Greeting):
                status = f"joined {address}"
                if abs(result.clock_s) > CLOCK_WARNING_S:
                    status += f", but the clocks differ by over {CLOCK_WARNING_S:.0f} s; correct them and restart"
                if not self.joins[address] and self.overlay.is_alive:
                    with suppress(DirectoryError, TimeoutError):
                        async with asyncio.timeout(QUERY_S):
                            await self.overlay.settle()
            elif isinstance(result, SelfDialError):
                del self.joins[address]
                self._on_status(f"skipping {address}, which has this bootstrap's own identity")
                return
            else:
                status = f"can't join {address}, retrying: {result}"
            self.joins[address] = isinstance(result, Greeting)
            if status != reported:
                self._on_status(reported := status)
            await asyncio.sleep(JOIN_EVERY_S * random.uniform(0.7, 1.0))

    async def listing(self, run: RunId) -> RecordListing:
        """Return a run's records from this node and, unless too many lookups are running, from the rest of the DHT."""
        if run not in self._lookups and len(self._lookups) < LOOKUPS_MAX:
            self._lookups[run] = _SharedLookup(asyncio.create_task(self._look_up(run)))
        if lookup := self._lookups.get(run):
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOKUP_WAIT_S):
                    await lookup.done.wait()
        newest = {each.peer: each for each in self.overlay.records.get(hashed_key(run))}
        for each in lookup.records if lookup else ():  # those that a full store rejected
            newest.setdefault(each.peer, each)
        return RecordListing(time=self.overlay.time(), records=tuple(newest.values())[:RECORDS_PER_RUN_MAX])

    async def _look_up(self, run: RunId) -> None:
        lookup = self._lookups[run]
        try:
            with suppress(DirectoryError, TimeoutError):
                async with asyncio.timeout(QUERY_S):
                    lookup.records = (await self.overlay.get_signed(run))[:RECORDS_PER_RUN_MAX]
            for each in lookup.records:
                self.overlay.records.put(hashed_key(run), each)
            lookup.done.set()
            await asyncio.sleep(LOOKUP_REUSE_S)
        finally:
            del self._lookups[run]

    async def close(self) -> None:
        for lookup in self._lookups.values():
            lookup.task.cancel()
        await super().close()


class HttpOnlyNode:
    """Takes the place of a `BootstrapNode` and its overlay without hivemind, and serves what was published to it."""

    is_alive = False
    num_contacts = 0
    visible_maddrs = ()
    time = staticmethod(time.time)

    def __init__(self) -> None:
        self.overlay = self
        self.records = RecordStore(self.time)
        self.requests: dict[str, int] = {}
        self.joins: dict[str, bool] = {}

    async def maintain(self, others: Sequence[str]) -> None:
        await asyncio.Event().wait()

    async def listing(self, run: RunId) -> RecordListing:
        return RecordListing(time=self.time(), records=tuple(self.records.get(hashed_key(run))))


ServedDirectory = BootstrapNode | HttpOnlyNode
