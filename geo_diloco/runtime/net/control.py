"""Exchange signed control messages over a WebSocket, so that the core sees only authenticated ones.

Each side supplies half of the connection's nonce, which prevents replay on another connection. An envelope with the
wrong run, recipient, nonce or sender closes the connection, and one whose number does not increase is dropped. The send
queue is bounded: a peer that does not read is disconnected. Text frames hold signed lines and binary frames hold packed
entries.
"""

from __future__ import annotations

import asyncio
import json
import re
import secrets
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

import aiohttp
from aiohttp import WSMsgType, web

from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import WIRE_VERSION, BootId, PeerId, RunId
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.ballots import Vote
from geo_diloco.protocol.messages import DeltaReport, Envelope
from geo_diloco.runtime.net.access import AccessControl, AccessDenied, Recheck
from geo_diloco.runtime.net.client import (
    CONNECT_S,
    ByteCounters,
    Session,
    make_session,
    share_relays,
    translate_http_errors,
)
from geo_diloco.runtime.net.limits import RateLimit, RequestQueue
from geo_diloco.runtime.net.relay_choice import KnownRelays
from geo_diloco.runtime.net.signing import CredentialRefused, sign_requests
from geo_diloco.runtime.net.tls import peer_of
from geo_diloco.runtime.wire.credentials import Credential
from geo_diloco.runtime.wire.identity import Identity, is_peer_id, verify
from geo_diloco.runtime.wire.releases import PeerRelease, WireMismatch
from geo_diloco.runtime.wire.signed import LINE_BYTES_MAX, MESSAGE_LINE_BYTES_MAX, Signed, open_envelope, unpack_line
from geo_diloco.runtime.wire.urls import address_from_url, pinned
from geo_diloco.version import __version__

HEARTBEAT_S = 10.0
SEND_STALL_S = 30.0
CLOSE_S = 1.0
"""Timeout for the WebSocket closing handshake."""
FLUSH_S = 2.0
"""Timeout for sending the queued messages and closing. It is short so that leaving is quick."""
URGENT_TURNS = 6
"""How many of a connection's first messages get priority in the server's request queue.

This is enough for a Hello, its Welcome, and any access policy and entries that precede them.
"""
QUEUE_MESSAGES_MAX = 1024
QUEUE_BYTES_MAX = 64 << 20

CLOSE_LEAVING = 1000
CLOSE_PROTOCOL = 4400
"""Close code: the other end violated the protocol."""
CLOSE_REFUSED = 4403
"""Close code: the other end is not admitted, and retrying will not help."""
CLOSE_REPLACED = 4409
"""Close code: another process with the same identity opened a newer connection."""
_LOST = "connection lost"
_TOO_SLOW = "too slow: it does not read what it is sent"
_REASON_BYTES_MAX = 120
_NONCE_HALF = re.compile(r"[0-9a-f]{32}")

_Socket = web.WebSocketResponse | aiohttp.ClientWebSocketResponse
_Outgoing = str | bytes | Callable[[], str]


class ControlLink:
    """One end of a control connection. Use it from the event loop's thread only.

    Iterating yields verified envelopes, and signed entries that the caller must verify with `open_entry`. When the
    iteration ends, the connection is closed and `close_reason` says why.
    """

    def __init__(
        self,
        socket: _Socket,
        *,
        run: RunId,
        own: PeerId,
        peer: PeerId | None,
        nonce: str,
        counters: ByteCounters,
        rate_limit: RateLimit | None = None,
        turns: RequestQueue | None = None,
    ) -> None:
        """Wrap an open WebSocket.

        `rate_limit` limits the other end's message rate. `turns` is the queue in which the messages of all the server's
        connections wait to be processed.
        """
        self.nonce = nonce
        self.close_reason = ""
        self.boot = BootId("")
        """The boot id of the process at the other end, known from its first envelope."""
        self.evidence = ""
        """The signed text of the last envelope received if it was a vote, and otherwise ""."""
        self.is_refused = False
        """Whether the other end refused this peer permanently."""
        self.direct_url = ""
        """The URL that this end dialed, if the peer itself answered there rather than a reverse proxy."""
        self._socket = socket
        self._run = run
        self._own = own
        self._peer = peer
        self._is_dialing = peer is not None
        self._counters = counters
        self._rate_limit = rate_limit
        self._turns = turns
        self._turns_taken = 0
        self._outgoing: deque[_Outgoing] = deque()
        self._outgoing_bytes = 0
        self.rights = Rights(peer=self.peer, role="viewer")
        """The other end's rights, as set by `authorize`."""
        self._recheck: Recheck | None = None
        self._wake = asyncio.Event()
        self._closing = asyncio.Event()
        self._close_code = CLOSE_LEAVING
        self._number_in = -1
        self._number_out = 0

    @property
    def peer(self) -> PeerId:
        """The peer at the other end. The accepting end learns it from the first envelope."""
        return self._peer or PeerId("")

    @property
    def is_relayed(self) -> bool:
        """Whether the other end dialed this peer through a relay."""
        return bool(self._socket.get_extra_info("is_relayed"))

    @property
    def is_closing(self) -> bool:
        return self._closing.is_set()

    async def wait_closing(self) -> None:
        """Wait until the connection starts to close, for any reason."""
        await self._closing.wait()

    def next_number(self) -> int:
        """Return the sequence number for the next outgoing envelope."""
        self._number_out += 1
        return self._number_out

    def send(self, line: str | bytes) -> None:
        """Queue a signed or packed line. Does nothing if the link is closing, and disconnects if the queue is full."""
        self._queue(line)

    def send_sealed(self, seal: Callable[[], str]) -> None:
        """Queue a message that `seal` signs just before sending, so that a broadcast does not block the event loop."""
        self._queue(seal)

    def _queue(self, outgoing: _Outgoing) -> None:
        if self.is_closing:
            return
        size = 0 if callable(outgoing) else len(outgoing)
        if len(self._outgoing) >= QUEUE_MESSAGES_MAX or self._outgoing_bytes + size > QUEUE_BYTES_MAX:
            self._outgoing.clear()
            self.close(_TOO_SLOW)
            self._abort()
            return
        self._outgoing.append(outgoing)
        self._outgoing_bytes += size
        self._wake.set()

    def authorize(self, check: Callable[[], Rights]) -> None:
        """Set `rights`, and close the connection if they later end or the peer's role changes. Raises AccessDenied."""

        def refresh() -> None:
            role, self.rights = self.rights.role, check()
            if self.rights.role != role:
                self.close("the peer's role has changed")

        def refuse(denial: AccessDenied) -> None:
            if self._is_dialing:
                self.close(f"peer {self.peer[:8]} may no longer serve this run ({denial.reason})")
            else:
                self.close(str(denial), code=CLOSE_REFUSED)
            asyncio.get_running_loop().call_later(FLUSH_S, self._abort)  # a slow reader must not prolong its access

        self.rights = check()
        if not self.is_closing:
            self._recheck = Recheck(refresh, refuse)

    def close(self, reason: str = "", *, code: int = CLOSE_LEAVING) -> None:
        """Close the connection after sending the queued messages. Only the first reason is kept."""
        if not self.is_closing:
            self._closing.set()
            if self._recheck is not None:
                self._recheck.cancel()
            self._close_code = code
            self.close_reason = self.close_reason or reason or "closed"
            self._wake.set()

    def __aiter__(self) -> ControlLink:
        return self

    async def __anext__(self) -> Envelope | Signed:
        item = await self.receive()
        if item is None:
            raise StopAsyncIteration
        return item

    async def receive(self) -> Envelope | Signed | None:
        """Return the next envelope or entry, or None once the connection is closed."""
        while True:
            try:
                message = await self._socket.receive()
            except ConnectionError:  # aiohttp answered a queued ping after the connection was lost
                self.close(_LOST)
                return None
            if message.type is WSMsgType.TEXT or (message.type is WSMsgType.BINARY and self._peer is not None):
                await self._take_turn()
                self._counters.control_in += len(message.data)
                try:
                    text = message.data if message.type is WSMsgType.TEXT else self._unpack(message.data)
                    item = self._verify(text, is_packed=text is not message.data)
                except RemoteProtocolError as exc:
                    self.close(str(exc), code=CLOSE_PROTOCOL)
                    return None
                if self._rate_limit is not None and not self._is_delta_report(item):
                    await self._rate_limit.take(len(text))
                if item is not None and not self.is_closing:
                    return item
            elif message.type is WSMsgType.CLOSE:
                self._other_end_closed(message.data, message.extra)
                return None
            elif message.type in (WSMsgType.CLOSING, WSMsgType.CLOSED, WSMsgType.ERROR):
                self.close(_size_error(message.data) or _LOST)
                return None
            else:
                self.close("binary message on a control connection", code=CLOSE_PROTOCOL)
                return None

    def _is_delta_report(self, item: Envelope | Signed | None) -> bool:
        """Return whether a collector reports on a delta. Such reports grow with the run, so they are not limited."""
        return self.rights.role == "standby" and isinstance(item, Envelope) and isinstance(item.message, DeltaReport)

    async def _take_turn(self) -> None:
        """Wait in the shared request queue, with priority for the first few messages after the greeting.

        The greeting queues normally, which paces new connections. A peer whose Hello is answered late would reconnect,
        and its handshake would add to the load that caused the delay.
        """
        if self._turns is not None:
            taken, self._turns_taken = self._turns_taken, self._turns_taken + 1
            await self._turns.take(urgent=0 < taken <= URGENT_TURNS)

    def _unpack(self, packed: bytes) -> str:
        return unpack_line(packed, bytes_max=LINE_BYTES_MAX if self._is_dialing else MESSAGE_LINE_BYTES_MAX)

    def _verify(self, text: str, *, is_packed: bool) -> Envelope | Signed | None:
        signed = Signed.from_line(text)
        if signed.purpose == "amendment" or (signed.purpose == "entry" and self._peer is not None):
            return signed
        if is_packed:
            raise RemoteProtocolError("a packed line is not a chain entry", peer=self._peer or "unknown")
        envelope = open_envelope(signed)
        if self._peer is not None and envelope.sender != self._peer:
            raise RemoteProtocolError(f"envelope from another peer than {self._peer[:8]}", peer=envelope.sender)
        for name, actual, expected in (
            ("run", envelope.run, self._run),
            ("receiver", envelope.to, self._own),
            ("nonce", envelope.nonce, self.nonce),
        ):
            if actual != expected:
                raise RemoteProtocolError(f"envelope for another {name}", peer=envelope.sender)
        self._peer, self.boot = envelope.sender, envelope.boot
        self.evidence = text if isinstance(envelope.message, Vote) else ""
        if envelope.number <= self._number_in:
            return None
        self._number_in = envelope.number
        return envelope

    def _other_end_closed(self, code: int | None, reason: str | None) -> None:
        text = "".join(character for character in (reason or "") if character.isprintable())
        if code == CLOSE_REPLACED and self._is_dialing:
            text = (
                "another process has joined with this peer's identity, so one of their folders is a copy of the other; "
                "join again with a new, empty --run-dir, which gives this peer an identity of its own"
            )
        self.is_refused = code in (CLOSE_REFUSED, CLOSE_REPLACED)
        self.close(text or (f"closed by the other end ({code})" if code else _LOST))

    # ---- sending

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Send queued messages while the context is active. On exit, flush the queue within `FLUSH_S` and close."""
        writer = asyncio.create_task(self._write(), name="control writer")
        try:
            yield
        finally:
            self.close()
            try:
                await asyncio.wait_for(writer, FLUSH_S)
            except TimeoutError:
                self._abort()
            except asyncio.CancelledError:
                self._abort()
                writer.cancel()
                raise

    async def _write(self) -> None:
        """Send queued messages until the link closes. Connection errors are not raised; `receive` reports them."""
        try:
            while await self._wait_outgoing():
                await self._take_turn()
                if not self._outgoing:  # the queue overflowed and was cleared meanwhile
                    continue
                outgoing = self._outgoing.popleft()
                line = outgoing() if callable(outgoing) else outgoing
                self._outgoing_bytes -= 0 if callable(outgoing) else len(outgoing)
                async with asyncio.timeout(SEND_STALL_S):
                    if isinstance(line, str):
                        await self._socket.send_str(line)
                    else:
                        await self._socket.send_bytes(line)
                self._counters.control_out += len(line)
            await _close(self._socket, code=self._close_code, message=_truncate_reason(self.close_reason))
        except TimeoutError:
            self.close(_TOO_SLOW)
            self._abort()
        except aiohttp.ClientError, OSError:
            self.close(_LOST)
            self._abort()

    async def _wait_outgoing(self) -> bool:
        """Return True when a message is queued, or False once the link is closing and the queue is empty."""
        while not self._outgoing:
            if self.is_closing:
                return False
            self._wake.clear()
            await self._wake.wait()
        return True

    def _abort(self) -> None:
        """Shut the socket down without flushing, which wakes both the reader and a blocked writer."""
        transport_socket = self._socket.get_extra_info("socket")
        if transport_socket is not None:
            with suppress(OSError):
                transport_socket.shutdown(2)


async def _close(socket: _Socket, *, code: int = aiohttp.WSCloseCode.OK, message: bytes = b"") -> None:
    """Raises TimeoutError if the other end does not answer."""
    socket._heartbeat = None  # that answer would make aiohttp schedule another ping, and nothing would cancel it
    async with asyncio.timeout(CLOSE_S):
        await socket.close(code=code, message=message)


def new_nonce_half() -> str:
    return secrets.token_hex(16)


def is_nonce_half(text: str) -> bool:
    return _NONCE_HALF.fullmatch(text) is not None


@dataclass(frozen=True, slots=True)
class _Greeting:
    peer: PeerId
    nonce: str
    credential: Credential | None
    policy: str


def greeting(access: AccessControl, nonce: str) -> str:
    """Build the accepting end's first message, which proves its identity and shows its credential and policy."""
    own = access.own
    fields: dict[str, object] = {"nonce": nonce, "run": own.run, "peer": own.identity.peer_id}
    fields |= {"wire": WIRE_VERSION, "version": __version__}
    signature = own.identity.sign(_greeting_statement(own.run, nonce))
    credential = own.credential.to_string() if own.credential else ""
    return json.dumps({**fields, "signature": signature, "credential": credential, "policy": access.policy.signed})


def _greeting_statement(run: RunId, nonce: str) -> bytes:
    return f"geo-diloco greeting 1\n{run}\n{nonce}".encode()


def _server_rights(server: _Greeting, access: AccessControl | None) -> Rights:
    if access is None:
        return Rights(peer=server.peer, role="standby")
    return access.check(server.peer, server.credential, "standby")


def _check_server(server: _Greeting, address: str, expected: PeerId | None, access: AccessControl | None) -> None:
    if expected is not None and server.peer != expected:
        raise RemoteProtocolError(f"{address} is another peer than {expected[:8]}", peer=server.peer)
    if access is not None and server.policy:
        access.policy.offer(server.policy)
    try:
        _server_rights(server, access)
    except AccessDenied as exc:
        raise RemoteProtocolError(f"{address} may not serve this run ({exc.reason})", peer=server.peer) from exc


@asynccontextmanager
async def connect_control(
    session: Session,
    base_url: str,
    identity: Identity,
    run: RunId,
    *,
    expected_peer: PeerId | None = None,
    counters: ByteCounters | None = None,
    access: AccessControl | None = None,
) -> AsyncIterator[ControlLink]:
    """Open a control connection to a peer. On exit, send the queued messages and close it.

    Raises TransferError if the peer is unreachable, and RefusedError if it refuses this peer or has another run or wire
    version. Raises RemoteProtocolError if it is not `expected_peer`, violates the protocol, or lacks standby rights
    according to `access`.
    """
    own_nonce = new_nonce_half()
    socket = await _dial(session, pinned(base_url, expected_peer), own_nonce)
    try:
        server = await _read_greeting(socket, address_from_url(base_url), run, own_nonce)
        _check_server(server, address_from_url(base_url), expected_peer, access)
        counters = counters or ByteCounters()
        link = ControlLink(
            socket, run=run, own=identity.peer_id, peer=server.peer, nonce=server.nonce, counters=counters
        )
        link.direct_url = base_url if peer_of(socket) == server.peer else ""
        async with link.running():
            link.authorize(lambda: _server_rights(server, access))
            if access is not None and access.policy.signed not in ("", server.policy):
                link.send(access.policy.signed)
            yield link
    finally:
        with suppress(TimeoutError, aiohttp.ClientError, OSError):
            await _close(socket)


async def check_peer_at(
    base_url: str,
    run: RunId,
    expected: PeerId,
    *,
    access: AccessControl | None = None,
    relays: KnownRelays | None = None,
) -> None:
    """Check that a peer accepts a new connection at this URL. Raises as `connect_control` does."""
    async with make_session() as session:
        if relays is not None:
            share_relays(session, relays)
        if access is not None:
            sign_requests(session, access.own)
        server = await _fetch_greeting(session, pinned(base_url, expected), run)
    _check_server(server, address_from_url(base_url), expected, access)


async def check_wire_version(session: Session, base_url: str, run: RunId) -> None:
    """Raise WireMismatch if the peer greets with another wire version. Other failures are left to later requests."""
    try:
        await _fetch_greeting(session, base_url, run)
    except WireMismatch:
        raise
    except RefusedError, RemoteProtocolError, TransferError:
        pass


async def _fetch_greeting(session: Session, base_url: str, run: RunId) -> _Greeting:
    own_nonce = new_nonce_half()
    socket = await _dial(session, base_url, own_nonce)
    try:
        return await _read_greeting(socket, address_from_url(base_url), run, own_nonce)
    finally:
        with suppress(TimeoutError):
            await _close(socket)


async def _dial(session: Session, base_url: str, nonce: str) -> aiohttp.ClientWebSocketResponse:
    async with (
        translate_http_errors(base_url),
        asyncio.timeout(CONNECT_S + 2),
    ):  # lets a connect timeout report its cause first
        try:
            return await session.ws_connect(
                f"{base_url}/v1/control?nonce={nonce}",
                heartbeat=HEARTBEAT_S,
                max_msg_size=LINE_BYTES_MAX,
                compress=0,
                timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_S),
            )
        except CredentialRefused as exc:
            raise exc.denial from exc


async def _read_greeting(
    socket: aiohttp.ClientWebSocketResponse, base_url: str, run: RunId, own_nonce: str
) -> _Greeting:
    proven = peer_of(socket)
    async with translate_http_errors(base_url), asyncio.timeout(CONNECT_S):
        message = await socket.receive()
    if message.type is not WSMsgType.TEXT:
        raise TransferError(f"{base_url} closed the connection: {message.extra or message.data or 'no reason given'}")
    try:
        fields = json.loads(message.data)
        peer, nonce, their_run, wire = fields["peer"], fields["nonce"], fields["run"], fields["wire"]
    except (ValueError, RecursionError, KeyError, TypeError) as exc:
        raise RemoteProtocolError(f"{base_url} sent a malformed greeting") from exc
    if wire != WIRE_VERSION:
        raise WireMismatch(PeerRelease.from_user_agent(f"geo-diloco/{fields.get('version')} wire/{wire}"))
    if their_run != run:
        raise RefusedError(f"{base_url} serves run {str(their_run)[:12]}, wanted {run[:12]}")
    if not is_peer_id(peer):
        raise RemoteProtocolError(f"{base_url} sent a greeting without a peer id")
    if proven not in (None, peer):
        raise RemoteProtocolError(f"{base_url} sent a greeting whose peer id does not match its TLS key", peer=peer)
    server_nonce = nonce.removesuffix(own_nonce) if isinstance(nonce, str) and nonce.endswith(own_nonce) else ""
    if not is_nonce_half(server_nonce):
        raise RemoteProtocolError(f"{base_url} sent a greeting with another connection's nonce", peer=peer)
    credential, policy = fields.get("credential"), fields.get("policy")
    is_signed = verify(peer, _greeting_statement(run, nonce), fields.get("signature"))
    if not is_signed or not isinstance(credential, str) or not isinstance(policy, str):
        raise RemoteProtocolError(f"{base_url} did not prove its identity", peer=peer)
    return _Greeting(PeerId(peer), nonce, Credential.parse(credential) if credential else None, policy)


def _truncate_reason(reason: str) -> bytes:
    return reason.encode()[:_REASON_BYTES_MAX].decode("utf-8", "ignore").encode()


def _size_error(data: object) -> str:
    is_too_big = isinstance(data, aiohttp.WebSocketError) and data.code == aiohttp.WSCloseCode.MESSAGE_TOO_BIG
    return "message above the size limit" if is_too_big else ""
