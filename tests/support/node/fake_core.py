"""A stand-in for the core, for tests of the handlers."""

from __future__ import annotations

import asyncio
from typing import Any

from geo_diloco.manifest import CodecSpec, FragmentId, PeerId
from geo_diloco.protocol.events import Event

P0 = FragmentId(0)
ANN = PeerId("a" * 64)
UP = CodecSpec(name="int8", block=64)


class RecordingCore:
    """Records the events that it receives, and returns no effects."""

    deadline = None
    codecs_up = (UP,)
    uses_accelerators = False

    def is_audited(self, blob) -> bool:
        return False

    def __init__(self) -> None:
        self.heard: list[Event] = []
        self.happened = asyncio.Event()

    def handle(self, event: Event, now: int) -> list[Any]:
        self.heard.append(event)
        self.happened.set()
        return []

    def events_of(self, kind: type[Event]) -> list[Any]:
        return [event for event in self.heard if isinstance(event, kind)]

    async def wait_for(self, kind: type[Event], number: int = 1) -> list[Any]:
        async with asyncio.timeout(120):
            while len(found := self.events_of(kind)) < number:
                self.happened.clear()
                await self.happened.wait()
        return found
