"""Declare functions of Windows' own libraries."""

from __future__ import annotations

import ctypes
import sys
from ctypes.wintypes import BOOL, HANDLE
from typing import Any

assert sys.platform == "win32"

_LOAD_LIBRARY_SEARCH_SYSTEM32 = 0x800


def function(library: str, name: str, result: Any, *arguments: Any) -> Any:
    """Return a function with these C types. If its result is a BOOL or a HANDLE, a failure raises OSError."""
    loaded = ctypes.WinDLL(library, use_last_error=True, winmode=_LOAD_LIBRARY_SEARCH_SYSTEM32)
    declared = loaded[name]
    declared.restype = result
    declared.argtypes = arguments
    if result in (BOOL, HANDLE):
        declared.errcheck = _check
    return declared


def _check(result: Any, *_: object) -> Any:
    if not result or result == HANDLE(-1).value:
        raise ctypes.WinError(ctypes.get_last_error())
    return result


close_handle = function("kernel32", "CloseHandle", BOOL, HANDLE)
