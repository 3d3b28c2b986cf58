"""Create an event loop, read a TCP connection's progress, and name connection errors alike on every system."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
import sys
from typing import Protocol

if sys.platform == "win32":
    from geo_diloco.system.windows import sockets as windows
    from geo_diloco.system.windows.loop import serving_loop

_LINUX_INFO = struct.Struct("=120xQ")
"""`tcpi_bytes_acked` in `struct tcp_info`."""
_MACOS_INFO = struct.Struct("=64xQQ")
"""`tcpi_txbytes` and `tcpi_txretransmitbytes` in `struct tcp_connection_info`."""
_TCP_CONNECTION_INFO = 0x106
_WINDOWS_ERRORS = {
    121: errno.ETIMEDOUT,
    1214: errno.EADDRNOTAVAIL,
    1225: errno.ECONNREFUSED,
    1231: errno.ENETUNREACH,
    1232: errno.EHOSTUNREACH,
}
"""An asynchronous connect fails with these codes, for all of which Python reports EINVAL."""


class TransportSocket(Protocol):
    """The socket interface that an asyncio transport exposes."""

    def fileno(self) -> int: ...
    def getsockopt(self, level: int, option: int, size: int, /) -> bytes: ...


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a loop that can host servers."""
    if sys.platform == "win32":
        return serving_loop()
    return asyncio.new_event_loop()


def sent_bytes(sock: TransportSocket) -> int | None:
    """Return a count that grows only while the other end acknowledges data, or None if it is unavailable.

    Linux counts acknowledged bytes. The others count first transmissions, which are at most one window ahead.
    """
    try:
        if sys.platform == "win32":
            sent, repeated = windows.transmitted_bytes(sock.fileno())
            return sent - repeated
        elif sys.platform == "darwin":
            info = sock.getsockopt(socket.IPPROTO_TCP, _TCP_CONNECTION_INFO, _MACOS_INFO.size)
            sent, repeated = _MACOS_INFO.unpack(info)
            return int(sent - repeated)
        else:
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LINUX_INFO.size)
            return int(_LINUX_INFO.unpack(info)[0])
    except (OSError, struct.error):
        return None


def error_number(error: OSError) -> int:
    """Return the constant of `errno` for a failed connection, or 0."""
    return _WINDOWS_ERRORS.get(getattr(error, "winerror", 0), error.errno or 0)


def error_text(error: OSError) -> str:
    """Return the system's own short description of a failed connection."""
    number = error_number(error)
    if sys.platform != "win32" and number > 0:  # Windows' C library has no texts for sockets
        return os.strerror(number)
    return "connection refused" if number == errno.ECONNREFUSED else error.strerror or str(error)
