"""What counts as a full-screen program on Windows."""

import ctypes
import sys
from contextlib import contextmanager
from ctypes.wintypes import DWORD, HANDLE, INT, LPCWSTR, LPVOID

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
POPUP = 0x80000000
WITH_TITLE_BAR = 0x00CF0000


@contextmanager
def hidden_window(style, size):
    from geo_diloco.system.windows.api import function

    create = function("user32", "CreateWindowExW", HANDLE, DWORD, LPCWSTR, LPCWSTR, DWORD, *[INT] * 4, *[LPVOID] * 4)
    window = create(0, "STATIC", "", style, 0, 0, *size, None, None, None, None)
    try:
        yield window
    finally:
        function("user32", "DestroyWindow", INT, HANDLE)(window)


@pytest.mark.parametrize(
    ("state", "style", "share", "expected"),
    [
        (2, POPUP, 1, True),
        (2, POPUP, 0.5, False),
        (2, WITH_TITLE_BAR, 1, False),
        (3, POPUP, 0.5, True),
        (5, POPUP, 1, False),
    ],
)
def test_a_busy_state_counts_only_if_the_foreground_window_covers_its_monitor(
    monkeypatch, state, style, share, expected
):
    from geo_diloco.system.windows import desktop

    def describe_monitor(monitor, reference):
        reference._obj.screen = ctypes.wintypes.RECT(0, 0, 640, 480)
        return 1

    monkeypatch.setattr(desktop, "_notification_state", lambda reference: setattr(reference._obj, "value", state))
    monkeypatch.setattr(desktop, "_monitor_info", describe_monitor)
    with hidden_window(style, (int(640 * share), int(480 * share))) as window:
        monkeypatch.setattr(desktop, "_foreground_window", lambda: window)
        assert desktop.is_full_screen() == expected
