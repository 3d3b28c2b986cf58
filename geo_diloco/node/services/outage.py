"""Say once that no relay answers, in place of the many failures that follow from it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from geo_diloco.common.observability import Level
from geo_diloco.common.retry import at_most
from geo_diloco.node.context import NodeContext
from geo_diloco.node.startup.consent import is_member
from geo_diloco.runtime.net.relay_choice import KnownRelays
from geo_diloco.runtime.net.relay_watch import any_relay_answers, silence_text

NETWORK_TOPICS = frozenset(("link", "upload", "download", "election", "directory", "contacts", "standby", "relay"))
PROBE_EVERY_S = 2.0
RETURN_S = 30.0
"""How long after a relay's return the run may take to find its syncer, before failures are shown again."""
SWITCH_S = 10.0
"""A link that is back within this time, through another relay, is worth no warning."""
LOOK_S = 0.25
HELD_MAX = 32


class OutageReporter:
    """Holds each warning about the network back until a relay has answered, and drops it if none does."""

    def __init__(
        self, ctx: NodeContext, relays: KnownRelays, has_syncer: Callable[[], bool], needs_relay: Callable[[], bool]
    ) -> None:
        """`needs_relay` returns whether this peer lacks a connection that only a relay can give it."""
        self._needs_relay = needs_relay
        self._ctx = ctx
        self._relays = relays
        self._has_syncer = has_syncer
        self._loop = asyncio.get_running_loop()
        self._held: dict[str, str] = {}
        self._has_held = asyncio.Event()
        self._is_cut_off = False
        self._is_repeating = False

    async def run(self) -> None:
        self._ctx.log.holds_back = self._holds_back
        try:
            while True:
                await self._has_held.wait()
                endpoints = self._relays.endpoints()
                if len(endpoints) > 1 and await any_relay_answers(endpoints):
                    await _wait_until(self._has_syncer, SWITCH_S)
                is_silent = not await any_relay_answers(endpoints)
                if is_silent and await _wait_until(self._needs_relay, SWITCH_S):  # frozen links take time to close
                    await self._wait_out()
                self._repeat_held()
        finally:
            self._ctx.log.holds_back = lambda topic, text, level: False

    def _holds_back(self, topic: str, text: str, level: Level) -> bool:
        if topic.partition(" ")[0] not in NETWORK_TOPICS or self._is_repeating:
            return False
        if level != "warning":
            return self._is_cut_off and level == "info" and topic != "relay"
        if not self._relays.endpoints() or (topic not in self._held and len(self._held) >= HELD_MAX):
            return self._is_cut_off
        self._held[topic] = text
        self._loop.call_soon_threadsafe(self._has_held.set)
        return True

    def _repeat_held(self) -> None:
        self._has_held.clear()
        held = self._held
        self._held = {}
        self._is_repeating = True
        for topic, text in held.items():
            is_over = topic.partition(" ")[0] in ("link", "upload") and self._has_syncer()
            self._ctx.log.forget(topic)
            self._ctx.log.note(topic, text, level="info" if is_over else "warning")
        self._is_repeating = False

    async def _wait_out(self) -> None:
        log = self._ctx.log
        silence = silence_text(self._relays.stated() or self._relays.endpoints())
        sequel = "training goes on, and is merged later" if self._ctx.trains else "trying again"
        level: Level = "info" if is_member(self._ctx.run_dir) else "warning"  # a member speaks for its processes
        log.note("outage", f"{silence}; {sequel}", level=level)
        self._is_cut_off = True
        while self._needs_relay() and not await any_relay_answers(self._relays.endpoints()):  # noqa: ASYNC110
            await asyncio.sleep(PROBE_EVERY_S)
        log.note("outage", "connected again", resolves=("outage",))
        await asyncio.sleep(PROBE_EVERY_S)
        if await _wait_until(self._has_syncer, RETURN_S):
            await asyncio.sleep(PROBE_EVERY_S)
            self._held.clear()
        self._is_cut_off = False


async def _wait_until(condition: Callable[[], bool], limit_s: float) -> bool:
    async with at_most(limit_s):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(LOOK_S)
    return condition()
