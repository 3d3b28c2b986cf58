"""Spare an ending process the interpreter's last garbage collections."""

from __future__ import annotations

import ctypes
import gc
import os
import platform
import sys


def skip_last_collections() -> None:
    """Exempt all objects from collection. Register this function with `atexit`.

    The last collections would visit everything that torch and transformers have made, which takes seconds.
    """
    gc.freeze()
    if "triton" in sys.modules and platform.libc_ver()[0] == "glibc":
        _silence_c_stderr()


def _silence_c_stderr() -> None:
    """Point the C library's `stderr` at the null device. Python and C++ keep their own streams, and can still print.

    nanobind, which Triton uses, would report the exempt objects as leaks in 26 lines, and has no switch for that.
    """
    libc = ctypes.CDLL(None)
    libc.fopen.restype = ctypes.c_void_p
    if null_stream := libc.fopen(os.fsencode(os.devnull), b"w"):
        ctypes.c_void_p.in_dll(libc, "stderr").value = null_stream
