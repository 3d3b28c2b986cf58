"""Read a TCP connection's statistics."""

from __future__ import annotations

import ctypes
import struct
import sys
from ctypes import byref, c_size_t
from ctypes.wintypes import DWORD, LPVOID

assert sys.platform == "win32"

from geo_diloco.system.windows.api import function

_SIO_TCP_INFO = 0xD8000027
_TCP_INFO_V0 = struct.Struct("<48xQ12xI16x")
"""`BytesOut` and `BytesRetrans`."""

_ioctl = function("ws2_32", "WSAIoctl", DWORD, c_size_t, DWORD, LPVOID, DWORD, LPVOID, DWORD, LPVOID, LPVOID, LPVOID)


def transmitted_bytes(handle: int) -> tuple[int, ...]:
    """Return the bytes that a socket has sent, and how many of those were retransmissions. Raises OSError."""
    version = DWORD(0)
    info = ctypes.create_string_buffer(_TCP_INFO_V0.size)
    request = (_SIO_TCP_INFO, byref(version), ctypes.sizeof(version))
    if _ioctl(handle, *request, info, len(info), byref(DWORD()), None, None) != 0:
        raise ctypes.WinError(ctypes.get_last_error())
    return _TCP_INFO_V0.unpack(info.raw)
