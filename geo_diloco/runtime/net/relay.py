"""Exchange messages with a relay, and turn its refusals into errors. `wire/relay.py` describes the protocol."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager

from geo_diloco.common.proxies import ConnectError, ProxyTargetError
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.runtime.wire.relay import (
    ACCEPT_S,
    LINE_BYTES_MAX,
    CircuitOpen,
    Connect,
    Nearby,
    RefusalCode,
    RelayMessage,
    RelayRefusal,
    parse_line,
)
from geo_diloco.system import network

ANSWER_S = ACCEPT_S + 1.5
"""How long to wait for a relay's answer. It is longer than the relay waits for a server."""
UNSENT_BYTES_MAX = 256 << 10


_REFUSALS: dict[RefusalCode, tuple[str, str]] = {
    "off": ("does not relay", "start that bootstrap with --relay"),
    "malformed": ("does not understand this release", "run the same release of geo-diloco there and here"),
    "wrong-secret": ("refused the secret", "give --relay the address that the bootstrap prints now"),
    "wrong-key": ("refused this peer's signature", "run the same release of geo-diloco there and here"),
    "in-use": ("serves another process with this peer's identity", "one of the two folders is a copy, so stop one"),
    "full": ("is full", "try again later, or use another relay"),
    "over-limit": ("gets too many connections from this address", "try again later"),
    "offline": ("has no connection to that peer", "the peer is stopped, offline, or has an old --relay address"),
    "left": ("reports that this peer has stopped", ""),
    "no-answer": ("got no answer from that peer", "the peer is overloaded, or has just lost its connection"),
}


class RelayDownError(ConnectError):
    """The relay itself fails, which says nothing about the peers behind it."""


class RelayRefusedError(ConnectError):
    """The relay answered with a refusal."""

    def __init__(self, code: str) -> None:
        unknown = (f"refused the connection ({code})", "")
        problem, remedy = next((texts for known, texts in _REFUSALS.items() if known == code), unknown)
        super().__init__(f"the relay {problem}", remedy)
        self.code = code


class RelayChannel(asyncio.Protocol):
    """Sends and receives messages on a transport, with bounded buffers."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self._buffer = bytearray()
        self._changed = asyncio.Event()
        self._failure: Exception | None = None
        transport.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) > LINE_BYTES_MAX:
            self.transport.pause_reading()
        self._changed.set()

    def eof_received(self) -> None:
        self.transport.abort()  # the default would wait until the other end has read everything

    def connection_lost(self, exc: Exception | None) -> None:
        self._failure = exc or EOFError("the connection was closed")
        self._changed.set()

    def send(self, message: RelayMessage) -> None:
        """Queue a message. The connection is dropped if the other end has stopped reading."""
        if self.transport.get_write_buffer_size() > UNSENT_BYTES_MAX:
            self.transport.abort()
        if not self.transport.is_closing():
            self.transport.write(message.to_line())

    async def receive(self) -> RelayMessage:
        """Raises RemoteProtocolError, OSError, or EOFError if the other end has closed the connection."""
        while b"\n" not in self._buffer and len(self._buffer) <= LINE_BYTES_MAX:
            if self._failure is not None:
                raise self._failure
            self._changed.clear()
            self.transport.resume_reading()
            await self._changed.wait()
        line, _, self._buffer = self._buffer.partition(b"\n")
        return parse_line(bytes(line))

    async def answer[M: RelayMessage](self, *kinds: type[M]) -> M:
        """Receive the relay's next message, which must be of one of these kinds. Raises RelayRefusedError too."""
        message = await self.receive()
        if isinstance(message, RelayRefusal):
            raise RelayRefusedError(message.code)
        if not isinstance(message, kinds):
            raise RemoteProtocolError(f"unexpected message {message.type!r}")
        return message


@contextmanager
def translate_relay_errors() -> Iterator[None]:
    """Convert failures of the connection to a relay into RelayDownError."""
    try:
        yield
    except RemoteProtocolError as exc:
        raise RelayDownError("the service on that port is not a relay", "check the port") from exc
    except ProxyTargetError as exc:
        raise RelayDownError(f"the relay does not answer: {exc.problem}", exc.remedy) from exc
    except (OSError, EOFError, UnicodeError) as exc:
        own = "" if isinstance(exc, ConnectionError | EOFError) else "this machine's connection, "
        remedy = f"check {own}that `geo-diloco relay` or the bootstrap is running, and that its TCP port is open"
        raise RelayDownError(f"the relay does not answer ({_cause(exc)})", remedy) from exc


def _cause(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "timed out"
    return (network.error_text(error) if isinstance(error, OSError) else str(error)).lower()


async def request_circuit(transport: asyncio.Transport, route: str, *, prefers_direct: bool) -> str | None:
    """Ask the relay to join this connection to a peer. Return None if it did, or else the peer's local address."""
    protocol = transport.get_protocol()
    channel = RelayChannel(transport)
    try:
        channel.send(Connect(route=route, prefers_direct=prefers_direct))
        async with asyncio.timeout(ANSWER_S):
            answer: CircuitOpen | Nearby = await channel.answer(CircuitOpen, Nearby)
    finally:
        transport.set_protocol(protocol)
    if isinstance(answer, CircuitOpen):
        return None
    if not prefers_direct:
        raise RemoteProtocolError("the relay named a local address unasked")
    return answer.address


def is_dialable(endpoint: str) -> bool:
    """Whether a peer could listen at this `ip:port`. Link-local addresses, where clouds keep credentials, are out."""
    host, _, port = endpoint.rpartition(":")
    try:
        address = ipaddress.IPv6Address(host[1:-1]) if host.startswith("[") else ipaddress.IPv4Address(host)
    except ValueError:
        return False
    address = getattr(address, "ipv4_mapped", None) or address
    is_special = address.is_link_local or address.is_multicast or address.is_unspecified
    return not is_special and 0 < int(port) < 65536
