"""Helpers for tests that run on several operating systems."""

import ctypes
import os
import sys

import pytest

windows_only = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
unix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs Linux or macOS")
IS_WINE = sys.platform == "win32" and hasattr(ctypes.WinDLL("ntdll"), "wine_get_version")

CTRL_C_EVENT = 0
CTRL_CLOSE_EVENT = 2


def deliver_console_event(event):
    """Do what Windows does: run the handlers in a new thread, and after a closing end the process once they return."""
    import _winapi

    create_thread = ctypes.WinDLL("kernel32").CreateThread
    create_thread.restype = ctypes.c_void_p
    thread = create_thread(None, None, ctypes.WinDLL("kernelbase").CtrlRoutine, ctypes.c_void_p(event), 0, None)
    _winapi.WaitForSingleObject(thread, _winapi.INFINITE)
    if event == CTRL_CLOSE_EVENT:
        os._exit(99)


def is_private(path):
    if sys.platform != "win32":
        return not path.stat().st_mode & 0o077
    api = ctypes.WinDLL("advapi32")
    descriptor = ctypes.create_string_buffer(4096)
    text = ctypes.c_wchar_p()
    assert api.GetFileSecurityW(str(path), 4, descriptor, len(descriptor), ctypes.byref(ctypes.c_ulong()))
    assert api.ConvertSecurityDescriptorToStringSecurityDescriptorW(descriptor, 1, 4, ctypes.byref(text), None)
    allowed = {entry.rpartition(";")[2] for entry in text.value.split(")")[:-1]}
    return len(allowed - {"SY"}) == 1 and not allowed & {"WD", "BU", "AU"}
