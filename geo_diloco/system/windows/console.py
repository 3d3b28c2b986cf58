"""Turn the closing of the console window into SIGBREAK, with time to act on it.

Windows calls the handler in a new thread. It ends the process when the handler returns, or after about five seconds.
"""

from __future__ import annotations

import atexit
import ctypes
import signal
import sys
import threading
from ctypes.wintypes import BOOL, DWORD
from functools import cache

assert sys.platform == "win32"

from geo_diloco.system.windows.api import function

_Handler = ctypes.WINFUNCTYPE(BOOL, DWORD)
_set_handler = function("kernel32", "SetConsoleCtrlHandler", BOOL, _Handler, BOOL)

closing = threading.Event()


def _on_event(event: int) -> bool:
    is_key = event in (signal.CTRL_C_EVENT, signal.CTRL_BREAK_EVENT)
    if not is_key:
        closing.set()
        signal.raise_signal(signal.SIGBREAK)
        threading.Event().wait()
    return False  # the C runtime's handler comes next


_handler = _Handler(_on_event)


@cache
def watch() -> None:
    _set_handler(_handler, True)
    atexit.register(_stop_watching)


def _stop_watching() -> None:
    """Remove the handler before the interpreter ends, unless that would wait for it to return."""
    if not closing.is_set():
        _set_handler(_handler, False)
