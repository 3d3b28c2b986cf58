"""Copy bytes between a client's and a server's connection, without keeping any.

A chunk is only peeked at, and leaves the source's socket once the target's socket has taken it. All circuits therefore
share one buffer. A slow reader also slows the sender, whose stall detection counts acknowledged bytes. Those run ahead
by the kernel's receive buffer, which stays small unless the circuit has been fast.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress

from geo_diloco.runtime.bootstrap.relay.bandwidth import CHUNK_BYTES_MAX, CHUNK_BYTES_MIN, FairBandwidth, RunTraffic

IDLE_S = 120.0
"""A circuit that carries nothing for this long is closed. Peers close their idle connections sooner."""
_BUFFER = memoryview(bytearray(CHUNK_BYTES_MAX))


class Circuit:
    """Owns two sockets, and closes them when both directions have ended."""

    def __init__(
        self,
        sockets: tuple[socket.socket, socket.socket],
        bandwidth: FairBandwidth,
        run: RunTraffic,
        on_closed: Callable[[], None],
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.bandwidth = bandwidth
        self.run = run
        self.is_closed = False
        self.active_at = self.loop.time()
        self._sockets = sockets
        self._on_closed = on_closed
        self._open_directions = 2
        self._timer = self.loop.call_later(IDLE_S, self._close_if_idle)
        for source, target in (sockets, reversed(sockets)):
            _Direction(self, source, target).resume()

    def direction_ended(self) -> None:
        self._open_directions -= 1
        if not self._open_directions:
            self.close()

    def _close_if_idle(self) -> None:
        left_s = self.active_at + IDLE_S - self.loop.time()
        if left_s > 0:
            self._timer = self.loop.call_later(left_s, self._close_if_idle)
        else:
            self.close()

    def close(self) -> None:
        if self.is_closed:
            return
        self.is_closed = True
        self._timer.cancel()
        for each in self._sockets:
            self.loop.remove_reader(each)
            self.loop.remove_writer(each)
            each.close()
        self._on_closed()


class _Direction:
    """Waits for one thing at a time: data at the source, room at the target, or the run's turn."""

    def __init__(self, circuit: Circuit, source: socket.socket, target: socket.socket) -> None:
        self._circuit = circuit
        self._source = source
        self._target = target
        self._chunk_bytes = CHUNK_BYTES_MIN
        self._is_target_full = False

    def resume(self) -> None:
        if self._circuit.is_closed:
            return
        if self._is_target_full:
            self._circuit.loop.add_writer(self._target, self._on_room)
        else:
            self._circuit.loop.add_reader(self._source, self._forward)

    def _on_room(self) -> None:
        self._circuit.loop.remove_writer(self._target)
        self._is_target_full = False
        self.resume()

    def _forward(self) -> None:
        circuit = self._circuit
        try:
            sent = self._move_chunk()
        except BlockingIOError:
            return
        except (OSError, EOFError):
            self._end()
            return
        may_continue = True
        if sent:
            circuit.active_at = circuit.loop.time()
            self._chunk_bytes = min(circuit.bandwidth.chunk_bytes, max(CHUNK_BYTES_MIN, 2 * sent))
            may_continue = circuit.bandwidth.pay(circuit.run, sent, self.resume)
        if self._is_target_full or not may_continue:
            circuit.loop.remove_reader(self._source)
            if may_continue:
                self.resume()

    def _move_chunk(self) -> int:
        """Return the number of bytes that the target took."""
        size = self._source.recv_into(_BUFFER, self._chunk_bytes, socket.MSG_PEEK)
        if not size:
            raise EOFError
        try:
            sent = self._target.send(_BUFFER[:size])
        except BlockingIOError:
            sent = 0
        if sent:
            self._source.recv_into(_BUFFER, sent, socket.MSG_TRUNC)  # on Linux, this discards without a copy
        self._is_target_full = sent < size
        return sent

    def _end(self) -> None:
        """Pass the end on. The other direction continues, because it may still hold the last response."""
        self._circuit.loop.remove_reader(self._source)
        with suppress(OSError):
            self._target.shutdown(socket.SHUT_WR)
        self._circuit.direction_ended()
