"""A directory that never answers."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from geo_diloco.runtime.discovery.records import PeerRecord


class UnreachableDirectory:
    """A fake directory whose bootstraps never answer."""

    num_bootstraps = 1
    can_find = False
    silent_since = 1000.0

    def __init__(self) -> None:
        self.learned: list[str] = []

    def learn(self, maddrs: Sequence[str]) -> None:
        self.learned += [maddr for maddr in maddrs if maddr not in self.learned]

    async def wait_first_attempt(self) -> None:
        pass

    async def wait_readable(self) -> None:
        await asyncio.Event().wait()

    async def find(self, run: str) -> list[PeerRecord]:
        return []
