"""Read the keyboard's, mouse's and game controllers' activity, and prevent sleep."""

from __future__ import annotations

import ctypes
import os
import struct
import sys
from ctypes import byref
from ctypes.wintypes import BOOL, DWORD, HANDLE, INT, LPVOID, RECT
from functools import cache
from typing import Any

assert sys.platform == "win32"

from geo_diloco.system.windows.api import function

_SERVICES_SESSION = 0
_QUNS_BUSY = 2
"""Reported for a full-screen window, but also for as long as an overlay such as NVIDIA's is shown."""
_FULL_SCREEN_STATES = (3, 4)
"""QUNS_RUNNING_D3D_FULL_SCREEN and QUNS_PRESENTATION_MODE."""
_MONITOR_DEFAULTTONEAREST = 2
_DESKTOP_CLASSES = ("Progman", "WorkerW")
_ES_CONTINUOUS = 0x80000000
_ES_SYSTEM_REQUIRED = 1
_XUSER_MAX_COUNT = 4
_XINPUT_STATE = struct.Struct("<4xH2B4h")
"""The buttons, two triggers and four axes of the sticks."""
_TRIGGER_AT_REST = 30
_STICK_AT_REST = 12_000
"""Of 32,767. Worn sticks do not return to the centre."""

_session_of = function("kernel32", "ProcessIdToSessionId", BOOL, DWORD, LPVOID)
_ticks_ms = function("kernel32", "GetTickCount", DWORD)
_set_execution_state = function("kernel32", "SetThreadExecutionState", DWORD, DWORD)
_last_input = function("user32", "GetLastInputInfo", BOOL, LPVOID)
_notification_state = function("shell32", "SHQueryUserNotificationState", DWORD, LPVOID)
# A window may close at any moment, so these return 0 on failure instead of raising.
_foreground_window = function("user32", "GetForegroundWindow", LPVOID)
_class_name = function("user32", "GetClassNameW", DWORD, HANDLE, LPVOID, INT)
_client_area = function("user32", "GetClientRect", DWORD, HANDLE, LPVOID)
_monitor_of = function("user32", "MonitorFromWindow", LPVOID, HANDLE, DWORD)
_monitor_info = function("user32", "GetMonitorInfoW", DWORD, HANDLE, LPVOID)


class _MonitorInfo(ctypes.Structure):
    _fields_ = (("size", DWORD), ("screen", RECT), ("work_area", RECT), ("flags", DWORD))


class _LastInput(ctypes.Structure):
    _fields_ = (("size", DWORD), ("ticks_ms", DWORD))


def input_age_s() -> float | None:
    """Return the time since the last key or mouse event, or None in a service, which cannot see the desktop."""
    session = DWORD()
    _session_of(os.getpid(), byref(session))
    if session.value == _SERVICES_SESSION:
        return None
    last = _LastInput(ctypes.sizeof(_LastInput))
    _last_input(byref(last))
    return DWORD(_ticks_ms() - last.ticks_ms).value / 1000  # the counter wraps after 49 days


def is_full_screen() -> bool:
    state = DWORD()
    _notification_state(byref(state))
    return _foreground_covers_monitor() if state.value == _QUNS_BUSY else state.value in _FULL_SCREEN_STATES


def _foreground_covers_monitor() -> bool:
    """A maximised window's title bar is outside its client area, and the desktop itself does not count."""
    window = _foreground_window()
    name = ctypes.create_unicode_buffer(64)
    if not window or not _class_name(window, name, len(name)) or name.value in _DESKTOP_CLASSES:
        return False
    area = RECT()
    monitor = _MonitorInfo(ctypes.sizeof(_MonitorInfo))
    if not (
        _client_area(window, byref(area))
        and _monitor_info(_monitor_of(window, _MONITOR_DEFAULTTONEAREST), byref(monitor))
    ):
        return False
    screen = monitor.screen
    return bool(area.right >= screen.right - screen.left and area.bottom >= screen.bottom - screen.top)


def is_controller_held() -> bool:
    if (read := _controller_reader()) is None:
        return False
    state = ctypes.create_string_buffer(_XINPUT_STATE.size)
    for controller in range(_XUSER_MAX_COUNT):
        if read(controller, state) != 0:  # not connected
            continue
        buttons, left, right, *axes = _XINPUT_STATE.unpack(state.raw)
        is_pulled = max(left, right) > _TRIGGER_AT_REST
        is_tilted = max(abs(axis) for axis in axes) > _STICK_AT_REST
        if buttons or is_pulled or is_tilted:
            return True
    return False


@cache
def _controller_reader() -> Any:
    try:
        return function("xinput1_4", "XInputGetState", DWORD, DWORD, LPVOID)
    except OSError:  # some server editions lack it
        return None


def require_system(is_required: bool) -> None:
    """Keep the machine awake until this thread withdraws the request or ends."""
    _set_execution_state(_ES_CONTINUOUS | (_ES_SYSTEM_REQUIRED if is_required else 0))
