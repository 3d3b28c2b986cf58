"""Notice a relay that has frozen or lost its link, and close the connections through it.

Such a relay closes nothing, so each connection would wait for its own timeout, which is longer than a syncer's lease.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection

from geo_diloco.common.proxies import ConnectError, open_transport
from geo_diloco.common.retry import cancel_all
from geo_diloco.runtime.net.relay import RelayChannel, RelayRefusedError, translate_relay_errors
from geo_diloco.runtime.net.sockets import socket_factory
from geo_diloco.runtime.net.tls import TlsTransport
from geo_diloco.runtime.wire.relay import Challenge, Introduce

QUIET_S = 4.0
"""A relay is probed once nothing has arrived through it for this long. A syncer's heartbeats are closer together."""
PROBE_S = 4.0
LOOK_S = 0.5


async def probe_relay(endpoint: str) -> ConnectError | None:
    """Return why the relay does not answer a new connection, or None if it does."""
    try:
        with translate_relay_errors():
            async with asyncio.timeout(PROBE_S):
                transport = await open_transport(f"http://{endpoint}", socket_factory(congestion=()), PROBE_S)
                try:
                    channel = RelayChannel(transport)
                    channel.send(Introduce())
                    await channel.answer(Challenge)
                finally:
                    transport.abort()
    except RelayRefusedError:
        return None
    except ConnectError as failure:
        return failure
    return None


async def any_relay_answers(endpoints: Collection[str]) -> bool:
    probes = [asyncio.create_task(probe_relay(each)) for each in endpoints]
    try:
        for probe in asyncio.as_completed(probes):
            if await probe is None:
                return True
        return False
    finally:
        await cancel_all(probes)


def silence_text(endpoints: Collection[str]) -> str:
    """Say that none of these relays answers."""
    problem = "the relay does not answer" if len(endpoints) == 1 else "no relay answers"
    return f"{problem} ({', '.join(endpoints)})"


class RelayWatch:
    """Watches the connections of one client or server. Use it from the event loop's thread only."""

    def __init__(
        self, relays: Callable[[], Collection[str]], on_silent: Callable[[str], None] = lambda endpoint: None
    ) -> None:
        """`relays` returns the endpoints that could take over. Without another, a relay is never given up."""
        self._relays = relays
        self._on_silent = on_silent
        self._connections: dict[str, list[asyncio.Transport]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    def add(self, endpoint: str, raw: asyncio.Transport) -> None:
        if endpoint not in self._connections:
            self._connections[endpoint] = []
            task = asyncio.create_task(self._watch(endpoint), name="relay watch")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._connections[endpoint].append(raw)

    async def close(self) -> None:
        """Stop watching, and leave the connections open."""
        await cancel_all(self._tasks)

    async def _watch(self, endpoint: str) -> None:
        checked_at = time.monotonic()
        try:
            while self._open(endpoint):
                await asyncio.sleep(LOOK_S)
                if time.monotonic() - max(checked_at, self._heard_at(endpoint)) < QUIET_S:
                    continue
                if await self._is_alone_silent(endpoint):
                    self._on_silent(endpoint)
                    for raw in self._open(endpoint):
                        raw.abort()
                checked_at = time.monotonic()
        finally:
            del self._connections[endpoint]

    async def _is_alone_silent(self, endpoint: str) -> bool:
        """A full link or a busy machine delays all relays alike, so another must answer where this one does not."""
        others = [each for each in self._relays() if each != endpoint]
        if not others or not self._open(endpoint):
            return False
        began_at = time.monotonic()
        if await probe_relay(endpoint) is None:
            return False
        has_other = await any_relay_answers(others)
        return has_other and self._heard_at(endpoint) < began_at

    def _open(self, endpoint: str) -> list[asyncio.Transport]:
        self._connections[endpoint] = [raw for raw in self._connections[endpoint] if not raw.is_closing()]
        return self._connections[endpoint]

    def _heard_at(self, endpoint: str) -> float:
        protocols = [raw.get_protocol() for raw in self._open(endpoint)]
        return max((each.received_at for each in protocols if isinstance(each, TlsTransport)), default=0.0)
