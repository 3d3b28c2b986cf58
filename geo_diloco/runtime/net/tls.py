"""Run TLS 1.3 over asyncio transports, and accept TLS and plain HTTP on one port.

`ssl` implements the protocol. asyncio's adapter for it allocates 256 KiB per connection and buffers in both directions,
which hides backpressure from the transfer scheduler and the rate limits. `TlsTransport` passes flow control through.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from geo_diloco.manifest import PeerId
from geo_diloco.runtime.net.limits import Handlers, RequestQueue
from geo_diloco.runtime.wire.identity import Identity, peer_from_certificate

HANDSHAKE_S = 20.0
"""Time for a client to send its first byte and, with TLS, to complete the handshake."""
HANDSHAKES_AT_ONCE = 4
"""Handshakes per event loop iteration. Each takes milliseconds, and all learners connect when a round opens."""
RECORD_BYTES = 4 << 10
"""The usual TLS record size. Progress is visible only in whole records, so at 16 KiB a slow stream would seem stalled.
"""
WRITE_BYTES = 64 << 10
FAST_RECORD_BYTES = 16 << 10
FAST_WRITE_BYTES = 256 << 10
FAST_BYTES = 512 << 10
FAST_S = 2.0
"""A connection is fast once it has carried FAST_BYTES within this time, and until a write has to wait this long."""
BATCH_S, BATCH_BYTES = 0.01, 32 << 10
"""After reading less than BATCH_BYTES in the middle of a message, pause for BATCH_S so that more data collects.

Reading an upload packet by packet would take more CPU time than merging the contribution in it.
"""
_FEED_BYTES = 17 << 10
"""The size of the slices passed to OpenSSL, whose memory buffers never shrink. One holds the largest record."""
_FAST_ENCRYPTED_BYTES = 4 * FAST_RECORD_BYTES
"""What OpenSSL encrypts in one call for a fast connection. Each call may have to wait for the interpreter lock."""
_HANDSHAKE_RECORD = b"\x16"
_NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
"""OpenSSL's error reasons for a response that is not TLS, before and since version 3.2."""


class PlainTextError(ConnectionResetError):
    """The other end answered the handshake without TLS."""


def peer_of(connection: Any) -> PeerId | None:
    """Return the peer id that the server of a transport or WebSocket proved; None for plain HTTP or a reverse proxy."""
    return cast(PeerId | None, connection.get_extra_info("peer_id"))


def write_size(transport: asyncio.BaseTransport | None) -> int:
    """Return how many bytes of a large body to write at once."""
    is_fast = isinstance(transport, TlsTransport) and transport.speed.is_fast
    return FAST_WRITE_BYTES if is_fast else WRITE_BYTES


class SendingSpeed:
    """Decides whether a connection is fast enough for large records and writes, which take less processor time."""

    def __init__(self) -> None:
        self.is_fast = False
        self._window_at = 0.0
        self._window_bytes = 0
        self._paused_at = 0.0

    def wrote(self, size: int, waiting: int) -> None:
        """Count a write. `waiting` is the number of bytes that the kernel has not accepted yet."""
        now = time.monotonic()
        if now - self._window_at > FAST_S:
            self._window_at = now
            self._window_bytes = 0
        self._window_bytes += size
        if self._window_bytes - waiting >= FAST_BYTES:
            self.is_fast = True

    def paused(self) -> None:
        self._paused_at = time.monotonic()

    def resumed(self) -> None:
        if time.monotonic() - self._paused_at > FAST_S:
            self.is_fast = False


class TlsTransport(asyncio.Transport, asyncio.Protocol):
    """Acts as the protocol of a raw transport and as the transport of an HTTP protocol."""

    def __init__(
        self,
        raw: asyncio.Transport,
        context: ssl.SSLContext,
        protocol: asyncio.Protocol,
        *,
        hostname: str | None = None,
    ) -> None:
        """Take over `raw`. `protocol` gets `connection_made` after the handshake, and `connection_lost` in any case."""
        super().__init__()
        self._raw, self._protocol = raw, protocol
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, is_server, hostname)
        self._info: dict[str, Any] = {"sslcontext": context, "ssl_object": self._tls}
        self._is_established = False
        self._failure: ssl.SSLError | None = None
        self._is_paused = self._is_batching = self._is_mid_message = False
        self.speed = SendingSpeed()
        self.received_at = time.monotonic()
        raw.set_protocol(self)
        if not is_server:
            self.data_received(b"")  # sends the ClientHello

    # ---- called by the raw transport

    def data_received(self, data: bytes) -> None:
        self.received_at = time.monotonic()
        records: list[bytes] = []
        is_open = True
        try:
            is_open = self._decrypt(memoryview(data), records)
        except ssl.SSLError as exc:
            self._failure = exc
        self._flush()
        if self._failure is not None:
            self._raw.abort()
            return
        if records:
            self._is_mid_message = len(records[-1]) in (RECORD_BYTES, FAST_RECORD_BYTES)
            self._protocol.data_received(b"".join(records))
        if not is_open:
            self.eof_received()
            self.close()
        elif len(data) < BATCH_BYTES and self._is_mid_message:
            self._is_batching = True
            self._raw.pause_reading()
            asyncio.get_running_loop().call_later(BATCH_S, self._end_batch)

    def _end_batch(self) -> None:
        self._is_batching = False
        if not self._is_paused:
            self._raw.resume_reading()

    def _decrypt(self, data: memoryview, records: list[bytes]) -> bool:
        """Advance the handshake and append all complete records. Return False once the other end has closed.

        OpenSSL gets more input before it runs out, because it would raise an exception, which is slow.
        """
        while True:
            while data and self._incoming.pending < _FEED_BYTES:
                self._incoming.write(data[:_FEED_BYTES])
                data = data[_FEED_BYTES:]
            try:
                if not self._is_established:
                    self._tls.do_handshake()
                    self._establish()
                record = self._tls.read(FAST_RECORD_BYTES)
            except ssl.SSLWantReadError:
                if not data:
                    return True
                continue
            except ssl.SSLZeroReturnError:
                return False
            if not record:
                return False
            records.append(record)

    def _establish(self) -> None:
        self._is_established = True
        if self._tls.context.verify_mode == ssl.CERT_NONE and (certificate := self._tls.getpeercert(binary_form=True)):
            self._info["peer_id"] = peer_from_certificate(certificate)
        self._protocol.connection_made(self)

    def _flush(self) -> None:
        if (data := self._outgoing.read()) and not self._raw.is_closing():
            self._raw.write(data)

    def eof_received(self) -> None:
        self._protocol.eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # frees OpenSSL's state without a GC pass
        if self._failure is not None:
            is_plain = not self._is_established and self._failure.reason in _NOT_TLS
            exc = (PlainTextError if is_plain else ConnectionResetError)(0, _describe(self._failure))
        protocol.connection_lost(exc)
        self._failure = None

    def pause_writing(self) -> None:
        self.speed.paused()
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self.speed.resumed()
        self._protocol.resume_writing()

    # ---- called by the HTTP protocol

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._raw.is_closing():
            return
        view = memoryview(data).cast("B")
        size = _FAST_ENCRYPTED_BYTES if self.speed.is_fast else RECORD_BYTES
        records = []
        for start in range(0, len(view), size):
            self._tls.write(view[start : start + size])
            records.append(self._outgoing.read())
        self._raw.write(b"".join(records))
        if len(view) >= RECORD_BYTES:
            self.speed.wrote(len(view), self._raw.get_write_buffer_size())

    def close(self) -> None:
        """Send close_notify and close, without waiting for the reply."""
        if not self._raw.is_closing():
            with suppress(ssl.SSLError):
                self._tls.unwrap()
            self._flush()
            self._raw.close()

    def abort(self) -> None:
        self._raw.abort()

    def is_closing(self) -> bool:
        return self._raw.is_closing()

    def can_write_eof(self) -> bool:
        return False

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._info[name] if name in self._info else self._raw.get_extra_info(name, default)

    def get_protocol(self) -> asyncio.BaseProtocol:
        return self._protocol

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = cast(asyncio.Protocol, protocol)

    def is_reading(self) -> bool:
        return not self._is_paused and not self._raw.is_closing()

    def pause_reading(self) -> None:
        self._is_paused = True
        self._raw.pause_reading()

    def resume_reading(self) -> None:
        self._is_paused = False
        if not self._is_batching:
            self._raw.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._raw.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._raw.set_write_buffer_limits(high, low)


def _describe(failure: ssl.SSLError) -> str:
    if isinstance(failure, ssl.SSLCertVerificationError):
        return f"untrusted certificate: {failure.verify_message}"
    return "TLS error: " + (failure.reason or "unknown").lower().replace("_", " ")


class TlsAcceptor:
    """Wraps an HTTP server's protocol factory, and starts TLS on connections whose first byte asks for it."""

    def __init__(self, handlers: Handlers, identity: Identity) -> None:
        self._handlers = handlers
        self._context = identity.tls_context()
        self._pending: set[_PendingConnection] = set()
        self._turns = RequestQueue(HANDSHAKES_AT_ONCE)

    @property
    def connections(self) -> list[Any]:
        """Includes unfinished handshakes, so that they count toward the connection limits."""
        return [*self._handlers.connections, *self._pending]

    def __call__(self) -> asyncio.Protocol:
        return _PendingConnection(self._handlers, self._context, self._pending, self._turns)

    def close(self) -> None:
        """Drop the connections that the HTTP server does not know yet."""
        for connection in list(self._pending):
            connection.transport.abort()


class _PendingConnection(asyncio.Protocol):
    """Holds an accepted connection until it is known to be plain or its handshake is complete."""

    def __init__(
        self,
        make_handler: Callable[[], asyncio.Protocol],
        context: ssl.SSLContext,
        pending: set[_PendingConnection],
        turns: RequestQueue,
    ) -> None:
        self._make_handler, self._context, self._pending = make_handler, context, pending
        self._turns = turns

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if isinstance(transport, TlsTransport):
            self._hand_over(transport)
            return
        self.transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(HANDSHAKE_S, self.transport.abort)
        self._pending.add(self)

    def data_received(self, data: bytes) -> None:
        if data.startswith(_HANDSHAKE_RECORD):
            self.transport.pause_reading()
            self._handshake = asyncio.create_task(self._start_tls(data))
        else:
            self._hand_over(self.transport).data_received(data)

    async def _start_tls(self, hello: bytes) -> None:
        await self._turns.take()
        if not self.transport.is_closing():
            self.transport.resume_reading()
            TlsTransport(self.transport, self._context, self).data_received(hello)

    def connection_lost(self, exc: Exception | None) -> None:
        self._release()

    def _release(self) -> None:
        self._timer.cancel()
        self._pending.discard(self)

    def _hand_over(self, transport: asyncio.Transport) -> asyncio.Protocol:
        self._release()
        handler = self._make_handler()
        transport.set_protocol(handler)
        handler.connection_made(transport)
        return handler
