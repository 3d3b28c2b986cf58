"""Register servers at a relay, and join each client to a connection that its server opens.

The relay never dials. Both connections of a circuit come to it, so no message can make it connect anywhere.
"""

from __future__ import annotations

import asyncio
import ipaddress
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.runtime.bootstrap.limits import RequestLimiter, RequestRate
from geo_diloco.runtime.bootstrap.relay.bandwidth import FairBandwidth, RunTraffic
from geo_diloco.runtime.bootstrap.relay.cache import PieceCache
from geo_diloco.runtime.bootstrap.relay.circuit import Circuit
from geo_diloco.runtime.net.limits import address_of, network_of
from geo_diloco.runtime.net.relay import RelayChannel
from geo_diloco.runtime.net.sockets import prepare
from geo_diloco.runtime.wire.relay import (
    ACCEPT_S,
    SILENCE_S,
    Accept,
    Challenge,
    CircuitOpen,
    Connect,
    Incoming,
    Introduce,
    Nearby,
    Ping,
    RefusalCode,
    Register,
    RelayRefusal,
    RelayReport,
    Returning,
)
from geo_diloco.runtime.wire.urls import route_of
from geo_diloco.system import raise_file_limit

REGISTRATIONS_MAX = 256
CIRCUITS_MAX = 4096
FILES_PER_CIRCUIT = 4
"""A circuit has two sockets. As many files again are left to the rest of the bootstrap."""
CLIENT_FRACTION = 1 / 4
"""The part of all circuits that one client address may hold."""
CONNECT_RATES = RequestRate(100), RequestRate(math.inf)
"""There is no limit in total, because the clients of one run could use it up."""
FIRST_MESSAGE_S = 10.0
PING_PAUSE_S = 0.1
LEFT_KEPT = 1024

IPAddress = ipaddress.IPv4Address | ipaddress.IPv6Address


class _Refuse(Exception):
    """Ends a connection with a refusal."""

    def __init__(self, code: RefusalCode) -> None:
        self.code = code


@dataclass
class _RelayedRun:
    """What one run holds. It exists while it has a registration or a circuit."""

    id: str
    traffic: RunTraffic = field(default_factory=RunTraffic)
    registrations: int = 0
    circuits: int = 0


@dataclass
class _Server:
    """A registered founder or standby."""

    claim: Register
    channel: RelayChannel
    source: IPAddress
    run: _RelayedRun
    waiting: set[asyncio.Future[RelayChannel]] = field(default_factory=set)
    """The dial-backs that it was asked for, and that have not arrived."""


class RelayServer:
    """The registrations and circuits of one relay.

    A run gets another registration or circuit only while it holds fewer than are free. It can therefore take half of
    what the other runs leave, and there is always room for the next.
    """

    def __init__(self, secret: str, *, bytes_per_s: int = 0) -> None:
        """`bytes_per_s` limits the traffic of all runs together, unless it is 0."""
        self.secret = secret
        self.bandwidth = FairBandwidth(bytes_per_s)
        self.cache = PieceCache(self.bandwidth)
        self.circuits_max = min(CIRCUITS_MAX, raise_file_limit(FILES_PER_CIRCUIT * CIRCUITS_MAX) // FILES_PER_CIRCUIT)
        self.num_circuits = 0
        """Includes the clients that wait for their server."""
        self.refusals: Counter[RefusalCode] = Counter()
        self._servers: dict[str, _Server] = {}
        """The registered servers by route."""
        self._left: dict[str, None] = {}
        """The routes whose servers closed their registration themselves, oldest first."""
        self._runs: dict[str, _RelayedRun] = {}
        self._clients: Counter[str] = Counter()
        self._tickets: dict[str, asyncio.Future[RelayChannel]] = {}
        self._circuits: dict[str, Circuit] = {}
        self._limiter = RequestLimiter(*CONNECT_RATES)

    @property
    def num_registrations(self) -> int:
        return len(self._servers)

    def has_server_at(self, network: str) -> bool:
        return any(network_of(str(each.source)) == network for each in self._servers.values())

    def close(self) -> None:
        for circuit in list(self._circuits.values()):
            circuit.close()

    async def serve(self, channel: RelayChannel, on_admitted: Callable[[], None]) -> None:
        """Handle one connection. `on_admitted` is called once it counts towards the relay's own limits."""
        try:
            async with asyncio.timeout(FIRST_MESSAGE_S):
                message = await channel.receive()
            if isinstance(message, Accept):
                await self._accept(channel, message)
                return
            source = _source(channel)
            if self._limiter.admit(network_of(str(source))):
                raise _Refuse("over-limit")
            if isinstance(message, Introduce):
                await self._register(channel, source, on_admitted)
            elif isinstance(message, Connect):
                await self._connect(channel, source, message, on_admitted)
            else:
                raise _Refuse("malformed")
        except _Refuse as refusal:
            self._refuse(channel, refusal.code)
        except RemoteProtocolError:
            self._refuse(channel, "malformed")
        except (OSError, EOFError):
            return
        finally:
            channel.transport.abort()

    def _refuse(self, channel: RelayChannel, code: RefusalCode) -> None:
        self.refusals[code] += 1
        channel.send(RelayRefusal(code=code))

    # ---- servers

    async def _register(self, channel: RelayChannel, source: IPAddress, on_admitted: Callable[[], None]) -> None:
        claim = await self._authenticate(channel)
        route = route_of(claim.peer)
        run = self._runs.get(claim.run) or _RelayedRun(claim.run)
        earlier = self._servers.get(route)
        if earlier is None and run.registrations >= REGISTRATIONS_MAX - len(self._servers):
            raise _Refuse("full")
        if earlier is not None:  # the server's address has changed, unless this is another process
            if (earlier.claim.process, earlier.claim.run) != (claim.process, claim.run):
                raise _Refuse("in-use")
            earlier.channel.transport.abort()
        server = _Server(claim, channel, source, run)
        self._servers[route] = server
        self._runs[run.id] = run
        self._left.pop(route, None)
        run.registrations += 1
        on_admitted()
        try:
            with self.cache.serving(route, channel.send, run.traffic):
                await self._answer_pings(server)
        except EOFError:
            if self._servers.get(route) is server:
                self._remember_left(route)
        finally:
            if self._servers.get(route) is server:
                del self._servers[route]
            for accepted in server.waiting:
                if not accepted.done():
                    accepted.set_exception(_Refuse("no-answer"))
            run.registrations -= 1
            self._forget_if_unused(run)

    async def _authenticate(self, channel: RelayChannel) -> Register:
        nonce = secrets.token_hex(16)
        channel.send(Challenge(nonce=nonce, has_cache=True))
        async with asyncio.timeout(FIRST_MESSAGE_S):
            claim = await channel.receive()
        if not isinstance(claim, Register):
            raise _Refuse("malformed")
        if not claim.knows(self.secret, nonce):
            raise _Refuse("wrong-secret")
        if not claim.is_signed():
            raise _Refuse("wrong-key")
        return claim

    async def _answer_pings(self, server: _Server) -> None:
        traffic = server.run.traffic
        while True:
            now = asyncio.get_running_loop().time()
            report = RelayReport(
                time_s=now,
                busy_s=time.thread_time(),
                run_bytes=traffic.num_bytes,
                held_s=traffic.held_s(now),
                limit_bytes_per_s=self.bandwidth.bytes_per_s,
            )
            server.channel.send(report)
            async with asyncio.timeout(SILENCE_S):
                message = await server.channel.receive()
            if isinstance(message, Returning):
                return
            if not isinstance(message, Ping):
                raise _Refuse("malformed")
            await asyncio.sleep(PING_PAUSE_S)

    def _remember_left(self, route: str) -> None:
        self._left[route] = None
        if len(self._left) > LEFT_KEPT:
            del self._left[next(iter(self._left))]

    def _forget_if_unused(self, run: _RelayedRun) -> None:
        if not run.registrations and not run.circuits:
            del self._runs[run.id]

    async def _accept(self, channel: RelayChannel, accept: Accept) -> None:
        """Pass a server's new connection to the client that waits for it."""
        waiting = self._tickets.pop(accept.ticket, None)
        if waiting is not None and not waiting.done():
            waiting.set_result(channel)
            with suppress(RemoteProtocolError):
                async with asyncio.timeout(ACCEPT_S):
                    await channel.receive()  # ends when `_connect` has taken the socket

    # ---- clients

    async def _connect(
        self, channel: RelayChannel, source: IPAddress, request: Connect, on_admitted: Callable[[], None]
    ) -> None:
        server = self._servers.get(request.route)
        if server is None:
            raise _Refuse("left" if request.route in self._left else "offline")
        if request.prefers_direct and server.claim.local and _is_same_site(source, server.source):
            channel.send(Nearby(address=server.claim.local))
            return
        ticket = secrets.token_hex(16)
        with ExitStack() as held:
            held.enter_context(self._circuit_slot(server.run, network_of(str(source))))
            on_admitted()
            accepted = await self._call_back(server, Incoming(ticket=ticket, source=str(source)))
            server_socket = held.enter_context(_take_socket(accepted))
            channel.send(CircuitOpen())
            sockets = held.enter_context(_take_socket(channel)), server_socket
            held.callback(self._circuits.pop, ticket, None)
            self._circuits[ticket] = Circuit(sockets, self.bandwidth, server.run.traffic, held.pop_all().close)

    @contextmanager
    def _circuit_slot(self, run: _RelayedRun, client: str) -> Iterator[None]:
        # A closed circuit may leave an unpaid chunk in each direction.
        held_by_run = max(run.circuits, run.traffic.num_waiting // 2)
        if held_by_run >= self.circuits_max - self.num_circuits:
            raise _Refuse("full")
        if self._clients[client] >= CLIENT_FRACTION * self.circuits_max:
            raise _Refuse("over-limit")
        self.num_circuits += 1
        self._clients[client] += 1
        run.circuits += 1
        try:
            yield
        finally:
            self.num_circuits -= 1
            self._clients[client] -= 1
            if not self._clients[client]:
                del self._clients[client]
            run.circuits -= 1
            self._forget_if_unused(run)

    async def _call_back(self, server: _Server, incoming: Incoming) -> RelayChannel:
        accepted: asyncio.Future[RelayChannel] = asyncio.get_running_loop().create_future()
        self._tickets[incoming.ticket] = accepted
        server.waiting.add(accepted)
        server.channel.send(incoming)
        try:
            async with asyncio.timeout(ACCEPT_S):
                return await accepted
        except TimeoutError:
            raise _Refuse("no-answer") from None
        finally:
            self._tickets.pop(incoming.ticket, None)
            server.waiting.remove(accepted)


def _source(channel: RelayChannel) -> IPAddress:
    if not (text := address_of(channel.transport)):
        raise EOFError
    address = ipaddress.ip_address(text.partition("%")[0])
    return getattr(address, "ipv4_mapped", None) or address


def _is_same_site(one: IPAddress, other: IPAddress) -> bool:
    """Whether two machines may share a local network. A large site's router has several neighbouring addresses."""
    return other in ipaddress.ip_network((one, 24 if one.version == 4 else 64), strict=False)


def _take_socket(channel: RelayChannel) -> socket.socket:
    """Take a connection away from its transport. Raises OSError if it is closed."""
    taken: socket.socket = channel.transport.get_extra_info("socket").dup()
    channel.transport.abort()
    prepare(taken, congestion=("bbr",))
    return taken
