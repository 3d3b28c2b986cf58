"""Limit the connections, message rate and event loop time that remote peers can take.

Connections are capped in total and per address, so a client that hoards sockets locks itself out first. Idle ones make
way for new ones. A sender that is too fast is delayed; its messages are never dropped.
"""

from __future__ import annotations

import asyncio
import functools
import hashlib
import hmac
import ipaddress
import math
import secrets
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol, cast

from geo_diloco.system import raise_file_limit

CLIENTS_MAX = 16_384
CONNECTIONS_MAX = 4096
CONNECTIONS_MIN = 64
RESERVE_FRACTION = 1 / 16
"""The reserve for standbys and for the first connection of an address, in addition to the connection limit."""
RECOUNT_S = 1.0
RECENT_S = 120.0
NONCE_LIFETIME_S = 60.0
"""How long an order's nonce stays valid."""


class HttpConnection(Protocol):
    """The interface of aiohttp's handler of one connection. `transport` is None once it is closed."""

    transport: asyncio.Transport | None


class Handlers(Protocol):
    """The interface of aiohttp's low-level server: a protocol factory that lists its open connections."""

    @property
    def connections(self) -> list[Any]: ...
    def __call__(self) -> asyncio.Protocol: ...


def connections_max() -> int:
    """Return the connection limit: half of the files that this process may open, within fixed bounds."""
    return max(CONNECTIONS_MIN, min(CONNECTIONS_MAX, raise_file_limit(2 * CONNECTIONS_MAX) // 2))


class ConnectionLimiter:
    """Caps open connections. One address gets at most half of them.

    At a limit, a new connection replaces the one that has been idle longest. If none is idle, a reserve still admits
    the addresses for which `is_preferred` holds, and the first connection of any other address.

    Closed connections are noticed only when a limit seems reached, and at most once a second, so that admitting a
    connection does not require scanning all others.
    """

    def __init__(
        self,
        handlers: Handlers,
        *,
        limit: int,
        is_preferred: Callable[[str], bool] = lambda address: False,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._handlers = handlers
        self._limit = limit
        self._is_preferred = is_preferred
        self._clock = clock
        self._counts: Counter[str] = Counter()
        self._total = 0
        self._counted_at = -math.inf
        self._busy: Counter[str] = Counter()
        self._total_busy = 0
        self._idle: OrderedDict[HttpConnection, str] = OrderedDict()
        """The address of each connection that is between requests, longest idle first."""
        self._idle_by_address: dict[str, OrderedDict[HttpConnection, None]] = {}

    def admits(self, address: str) -> bool:
        """Return whether another connection from `address` is allowed, and count it if so."""
        if self._is_full(address) and self._clock() - self._counted_at >= RECOUNT_S:
            self._recount()
        if self._is_full(address) and not self._close_idle(address):
            may_use_reserve = not self._counts[address] or self._is_preferred(address)
            if not may_use_reserve or self._is_full(address, int(RESERVE_FRACTION * self._limit)):
                return False
        self._counts[address] += 1
        self._total += 1
        return True

    def release(self, address: str) -> None:
        """Stop counting a connection that `handlers` no longer lists."""
        if self._counts[address]:
            self._total -= 1
            self._counts[address] -= 1
            if not self._counts[address]:
                del self._counts[address]

    @contextmanager
    def serving(self, connection: HttpConnection, address: str) -> Iterator[None]:
        """Count a connection as busy within the block, and as idle afterwards."""
        self._forget_idle(connection)
        self._busy[address] += 1
        self._total_busy += 1
        try:
            yield
        finally:
            self._total_busy -= 1
            self._busy[address] -= 1
            if not self._busy[address]:
                del self._busy[address]
            if connection.transport is not None:
                self._idle[connection] = address
                self._idle_by_address.setdefault(address, OrderedDict())[connection] = None

    def busy_fraction(self, address: str) -> float:
        """Return how much of the total limit, or of the limit of `address` if that is more, is serving requests."""
        return max(self._total_busy, 2 * self._busy[address]) / self._limit

    def _is_full(self, address: str, reserve: int = 0) -> bool:
        return self._total >= self._limit + reserve or self._counts[address] >= (self._limit + reserve) // 2

    def _recount(self) -> None:
        self._counted_at = self._clock()
        self._counts = Counter(network_of(address_of(each.transport)) for each in self._handlers.connections)
        self._total = self._counts.total()
        for connection in [each for each in self._idle if each.transport is None]:
            self._forget_idle(connection)

    def _close_idle(self, address: str) -> bool:
        """Close the longest idle connection that makes room for `address`, and return whether there was one."""
        is_address_full = self._counts[address] >= self._limit // 2
        connection = next(iter(self._idle_by_address.get(address, ()) if is_address_full else self._idle), None)
        if connection is None:
            return False
        self._counts[self._idle[connection]] -= 1
        self._total -= 1
        self._forget_idle(connection)
        if connection.transport is not None:
            connection.transport.abort()
        return True

    def _forget_idle(self, connection: HttpConnection) -> None:
        if (address := self._idle.pop(connection, None)) is not None:
            del self._idle_by_address[address][connection]
            if not self._idle_by_address[address]:
                del self._idle_by_address[address]

    def make_protocol(self) -> asyncio.Protocol:
        """Create the protocol for a new connection."""
        return _LimitedProtocol(self, self._handlers)


class _LimitedProtocol(asyncio.Protocol):
    """Passes a new connection to its handler, or aborts it if it exceeds a limit."""

    def __init__(self, limiter: ConnectionLimiter, handlers: Handlers) -> None:
        self._limiter = limiter
        self._handlers = handlers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if not self._limiter.admits(network_of(address_of(transport))):
            cast(asyncio.Transport, transport).abort()
            return
        handler = self._handlers()
        cast(asyncio.Transport, transport).set_protocol(handler)
        handler.connection_made(transport)


def address_of(transport: asyncio.BaseTransport | None) -> str:
    """Return the remote IP address of a transport, or "" if it is unknown."""
    peer = None if transport is None else transport.get_extra_info("peername")
    return str(peer[0]) if isinstance(peer, tuple) and peer else ""


@functools.lru_cache(maxsize=CONNECTIONS_MAX)
def network_of(address: str) -> str:
    """Return the key under which an address is limited. One IPv6 host can use a whole /64."""
    try:
        parsed = ipaddress.IPv6Address(address)
    except ValueError:
        return address
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((int(parsed), 64), strict=False))


class TokenBucket:
    """A token bucket that may go into debt. It holds up to `burst_s` seconds' worth of `rate`."""

    def __init__(self, rate: float, burst_s: float, now: float, *, starts_full: bool = True) -> None:
        self._rate, self._burst_s, self._updated_at = rate, burst_s, now
        self._balance_s = burst_s if starts_full else 0.0

    def take(self, amount: float, now: float) -> float:
        """Take `amount` tokens, and return the seconds until the bucket is out of debt."""
        self._balance_s = min(self._burst_s, self._balance_s + (now - self._updated_at)) - amount / self._rate
        self._updated_at = now
        return max(0.0, -self._balance_s)


class RateLimit:
    """Delays a sender that exceeds a rate of messages or bytes, after an initial burst.

    An honest learner sends two messages per fragment and interval, plus one per second. Every message is recorded on
    the tape, so the defaults also bound how fast a stranger can fill the disk.
    """

    def __init__(
        self,
        *,
        messages_per_s: float = 100.0,
        bytes_per_s: float = float(64 << 10),
        burst_s: float = 20.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._messages = TokenBucket(messages_per_s, burst_s, clock())
        self._bytes = TokenBucket(bytes_per_s, burst_s, clock())

    def wait_s(self, size: int, *, messages: int = 1) -> float:
        """Count `messages` messages of `size` bytes in total, and return the seconds to wait before the next one."""
        now = self._clock()
        return max(self._messages.take(messages, now), self._bytes.take(size, now))

    async def take(self, size: int) -> None:
        wait_s = self.wait_s(size)
        if wait_s > 0.0:
            await asyncio.sleep(wait_s)


class ClientTable[K, V]:
    """Holds the state of the `CLIENTS_MAX` most recently seen clients. A busy client is never evicted."""

    def __init__(self, is_busy: Callable[[V], bool] = lambda state: False) -> None:
        self._is_busy = is_busy
        self._states: OrderedDict[K, V] = OrderedDict()

    def __len__(self) -> int:
        return len(self._states)

    def get(self, client: K, create: Callable[[], V]) -> V:
        """Return a client's state, creating it if necessary, and mark the client as the most recent."""
        state = self._states.pop(client, None) or create()
        while len(self._states) >= CLIENTS_MAX:  # ends, because there are far fewer connections
            oldest_client, oldest = self._states.popitem(last=False)
            if self._is_busy(oldest):
                self._states[oldest_client] = oldest
        self._states[client] = state
        return state


class RecentPeers:
    """Holds the addresses of up to `size` peers that made a request in the last `RECENT_S`. The first to come stay."""

    def __init__(self, size: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._size, self._clock = size, clock
        self._seen: OrderedDict[str, tuple[float, str]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._seen)

    def __contains__(self, peer: str) -> bool:
        return peer in self._seen

    def add(self, peer: str, address: str) -> None:
        now = self._clock()
        self._seen.pop(peer, None)
        while self._seen and now - next(iter(self._seen.values()))[0] > RECENT_S:
            self._seen.popitem(last=False)
        if len(self._seen) < self._size:
            self._seen[peer] = now, address

    def has_address(self, address: str) -> bool:
        return any(each == address for _, each in self._seen.values())


class NonceRegistry:
    """Issues expiring single-use nonces for orders. Issuing stores nothing, so a flood can't evict a nonce."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._used: dict[str, float] = {}
        """The creation time of each used nonce that has not expired. Only accepted orders add to it."""

    def new(self, now: float) -> str:
        """Issue a nonce. `now` is a monotonic time in seconds."""
        payload = f"{int(now * 1000):016x}{secrets.token_hex(8)}"
        return payload + self._mac(payload)

    def take(self, nonce: str, now: float) -> bool:
        """Consume a nonce, and return whether it is authentic, unexpired and unused.

        Verify the order's signer before calling this, so that strangers cannot fill the table of used nonces.
        """
        payload, mac = nonce[:32], nonce[32:]
        if not nonce.isascii() or not hmac.compare_digest(mac, self._mac(payload)):
            return False
        issued_at = int(payload[:16], 16) / 1000
        self._used = {each: at for each, at in self._used.items() if now - at <= NONCE_LIFETIME_S}
        if now - issued_at > NONCE_LIFETIME_S or nonce in self._used:
            return False
        self._used[nonce] = issued_at
        return True

    def _mac(self, payload: str) -> str:
        return hmac.new(self._key, payload.encode(), hashlib.sha256).hexdigest()


REQUESTS_PER_ITERATION = 8


class RequestQueue:
    """Admits a fixed number of requests per event loop iteration, in order of arrival.

    An iteration runs everything that is ready. Signing or verifying a thousand messages in one would block all I/O.
    """

    def __init__(self, per_iteration: int = REQUESTS_PER_ITERATION) -> None:
        """`per_iteration` is the number of requests admitted per event loop iteration."""
        self._per_iteration = per_iteration
        self._remaining = per_iteration
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._urgent: deque[asyncio.Future[None]] = deque()
        self._is_refill_scheduled = False

    async def take(self, *, urgent: bool = False) -> None:
        """Wait for a turn. Urgent callers go before all others."""
        self._schedule_refill()
        if self._remaining > 0 and not self._waiting:
            self._remaining -= 1
            return
        turn = asyncio.get_running_loop().create_future()
        (self._urgent if urgent else self._waiting).append(turn)
        await turn

    def _schedule_refill(self) -> None:
        if not self._is_refill_scheduled:
            self._is_refill_scheduled = True
            asyncio.get_running_loop().call_soon(self._refill)

    def _refill(self) -> None:
        self._is_refill_scheduled = False
        self._remaining = self._per_iteration
        while self._remaining and (queue := self._urgent or self._waiting):
            turn = queue.popleft()
            if not turn.done():  # otherwise the waiter was cancelled
                turn.set_result(None)
                self._remaining -= 1
        if self._urgent or self._waiting:
            self._schedule_refill()
