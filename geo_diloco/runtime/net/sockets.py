"""Set TCP options for bulk transfers and read a connection's progress from the kernel.

Unsupported options are skipped. Client and server set the same ones, because the sender controls congestion.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from geo_diloco.system.network import sent_bytes

UNSENT_BYTES_MAX = 32 << 10
"""Limit on a socket's unsent bytes. It is small so that accepted writes track what the network has carried."""
READ_BYTES = 256 << 10
"""aiohttp's read buffer size when there is no download limit. aiohttp buffers up to twice this much."""
_TCP_NOTSENT_LOWAT = 25 if sys.platform == "linux" else getattr(socket, "TCP_NOTSENT_LOWAT", None)
"""A Python that is built for old systems, such as conda's, lacks the name although the kernel has the option."""


def prepare(sock: socket.socket, *, congestion: Sequence[str], receive_bytes: int = 0) -> None:
    """Set a socket's options before it connects or listens. Accepted sockets inherit them.

    The first available algorithm in `congestion` is used. A nonzero `receive_bytes` sets the receive buffer's size.
    """
    if _TCP_NOTSENT_LOWAT is not None:
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, UNSENT_BYTES_MAX)
    if receive_bytes:
        with suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
    if hasattr(socket, "TCP_CONGESTION"):
        for name in congestion:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name.encode())
                return


def socket_factory(
    *, congestion: Sequence[str], receive_bytes: int = 0, dial_from: str = ""
) -> Callable[[tuple[Any, ...]], socket.socket]:
    """Return a function that makes a prepared socket for a result of `getaddrinfo`, bound to `dial_from` if given."""

    def make_socket(info: tuple[Any, ...]) -> socket.socket:
        sock = socket.socket(info[0], info[1], info[2])
        prepare(sock, congestion=congestion, receive_bytes=receive_bytes)
        if dial_from:
            sock.bind((dial_from, 0))
        return sock

    return make_socket


def congestion_in_use(sock: socket.socket) -> str:
    """Return the name of a socket's congestion control algorithm, or "" if it is unavailable."""
    if not hasattr(socket, "TCP_CONGESTION"):
        return ""
    try:
        return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(b"\0").decode("ascii", "replace")
    except OSError:
        return ""


def congestion_granted(congestion: Sequence[str]) -> str:
    """Return the algorithm that a socket gets on this machine when it requests those in `congestion`."""
    with socket.socket() as sock:
        prepare(sock, congestion=congestion)
        return congestion_in_use(sock)


def bytes_acked(transport: Any) -> int | None:
    """Return how many bytes the other end of an asyncio transport has acknowledged, or None if that is unavailable."""
    sock = None if transport is None else transport.get_extra_info("socket")
    return None if sock is None else sent_bytes(sock)
