"""Emulate a network between the processes of one machine, with a `Relay` in front of each listening peer.

Peers announce their relay's port and need not know of it. The relay finds the connecting process in the system's socket
table, so all connections from a host share its link, and a partition can separate any two hosts.
"""

from __future__ import annotations

import asyncio
import threading
from collections import defaultdict
from collections.abc import Collection, Coroutine, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, nullcontext
from functools import partial
from typing import Any, Self

from geo_diloco.bench.harness.relay import Flow, Flows, LinkQueue, Relay
from geo_diloco.bench.harness.usage import dialer_or_parent
from geo_diloco.node.addresses.settings import free_port

_UNSHAPED_BYTES_PER_S = 1.25e9
_LAG_PROBE_S = 0.02
_CALL_S = 60.0

Passed = Mapping[tuple[str, str], tuple[int, int]]
"""Bytes sent to the server and bytes sent back, for each (client, server) pair."""


class RelayNetwork[HostId]:
    """A context manager that runs the relays in a thread. Connections from unregistered processes are rejected."""

    def __init__(self, *, round_trip_s: float = 0.0) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="relays", daemon=True)
        self._relays = AsyncExitStack()
        link = partial(LinkQueue, _UNSHAPED_BYTES_PER_S, round_trip_s / 2)
        self._links: dict[HostId, tuple[LinkQueue, LinkQueue]] = defaultdict(lambda: (link(), link()))
        self._flows: dict[tuple[HostId, HostId], Flows] = {}
        self._flags: dict[HostId, tuple[str, ...]] = {}
        self._hosts: dict[int, HostId] = {}
        self._late_s = 0.0

    def __enter__(self) -> Self:
        self._probe_lag(self._loop.time())
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._call(self._relays.aclose())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_CALL_S)
        self._loop.close()

    def flags(self, host: HostId) -> tuple[str, ...]:
        """Return the flags that make a peer reachable through the host's relay, which starts on first use."""
        if host not in self._flags:
            relay = Relay(0, partial(self._route, host))
            relay_port = self._call(self._relays.enter_async_context(relay.running()))
            port = relay.target_port = free_port("127.0.0.1")  # chosen last, so that the relay cannot take it
            self._flags[host] = "--host", "127.0.0.1", "--port", str(port), "--announce", f"127.0.0.1:{relay_port}"
        return self._flags[host]

    def inside(self, host: HostId) -> AbstractContextManager[None]:
        """Return a context that does nothing.

        A relay recognises a host's processes by pid, so they need not be started inside a network namespace.
        """
        return nullcontext()

    def started(self, host: HostId, pid: int) -> None:
        """Register a process as running on the host, with its children."""
        self._hosts[pid] = host

    def shape(self, host: HostId, up_bytes_per_s: float, down_bytes_per_s: float, round_trip_s: float) -> None:
        """Set the rates and delay of the host's link."""

        async def change() -> None:
            for link, rate in zip(self._links[host], (up_bytes_per_s, down_bytes_per_s), strict=True):
                link.bytes_per_s, link.delay_s = rate, round_trip_s / 2

        self._call(change())

    def cut(self, one: Collection[HostId], other: Collection[HostId]) -> None:
        """Silently stall all traffic between two groups of hosts, on new connections too, until `heal`."""

        async def change() -> None:
            for flow in (flow for a in one for b in other for flow in (*self._between(a, b), *self._between(b, a))):
                flow.is_open.clear()

        self._call(change())

    def heal(self) -> None:
        for flows in self._flows.copy().values():
            for flow in flows:
                self._loop.call_soon_threadsafe(flow.is_open.set)

    def passed(self) -> dict[tuple[HostId, HostId], tuple[int, int]]:
        return {hosts: (up.passed, down.passed) for hosts, (up, down) in self._flows.copy().items()}

    def late_s(self) -> float:
        """Return the relays' longest stall since the last call. On a busy machine, all links stall with them."""

        async def read_and_reset() -> float:
            late_s, self._late_s = self._late_s, 0.0
            return late_s

        return self._call(read_and_reset())

    def _call[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(_CALL_S)

    def _probe_lag(self, due: float) -> None:
        self._late_s = max(self._late_s, self._loop.time() - due)
        self._loop.call_later(_LAG_PROBE_S, self._probe_lag, self._loop.time() + _LAG_PROBE_S)

    def _between(self, client: HostId, server: HostId) -> Flows:
        up, down = self._links[client]
        return self._flows.setdefault((client, server), (Flow(up), Flow(down)))

    async def _route(self, server: HostId, client: asyncio.StreamWriter) -> Flows | None:
        port, relay_port = (client.get_extra_info(end)[1] for end in ("peername", "sockname"))
        # In a thread, because every link stalls while the loop is busy.
        pid = await asyncio.to_thread(dialer_or_parent, port, relay_port, list(self._hosts.copy()))
        return None if pid is None else self._between(self._hosts[pid], server)
