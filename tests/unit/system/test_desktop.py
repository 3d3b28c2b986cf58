"""What counts as a full-screen program on Windows."""

import sys
from ctypes.wintypes import RECT

import pytest

if sys.platform == "win32":
    from geo_diloco.system.windows import desktop

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")
BUSY = 2
GAME = 3
IDLE = 5


@pytest.mark.parametrize(
    ("state", "window_class", "size", "expected"),
    [
        (BUSY, "Player", (640, 480), True),
        (BUSY, "Editor", (640, 450), False),
        (BUSY, "Progman", (640, 480), False),
        (GAME, "Game", (320, 240), True),
        (IDLE, "Player", (640, 480), False),
    ],
)
def test_a_busy_state_counts_only_if_the_window_covers_its_monitor(monkeypatch, state, window_class, size, expected):
    def succeeding(target, **fields):
        for name, value in fields.items():
            setattr(target, name, value)
        return 1

    answers = {
        "_notification_state": lambda result: succeeding(result._obj, value=state),
        "_foreground_window": lambda: 1,
        "_class_name": lambda window, result, length: succeeding(result, value=window_class),
        "_client_area": lambda window, result: succeeding(result._obj, right=size[0], bottom=size[1]),
        "_monitor_info": lambda monitor, result: succeeding(result._obj, screen=RECT(640, 0, 1280, 480)),
    }
    for name, answer in answers.items():
        monkeypatch.setattr(desktop, name, answer)
    assert desktop.is_full_screen() == expected


def test_a_window_that_has_closed_covers_nothing(monkeypatch):
    monkeypatch.setattr(desktop, "_foreground_window", lambda: 0x7FFF1234)
    assert not desktop._foreground_covers_monitor()
