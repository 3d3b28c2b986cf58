"""Tell whether a person is using this machine, and keep it from sleeping."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from contextlib import suppress

import psutil

from geo_diloco.system.processes import start_detached

if sys.platform == "win32":
    from geo_diloco.system.windows import desktop as windows

PROBE_S = 5.0
_GNOME = (
    "gdbus call --session --dest org.gnome.Mutter.IdleMonitor --object-path /org/gnome/Mutter/IdleMonitor/Core "
    "--method org.gnome.Mutter.IdleMonitor.GetIdletime"
)


def input_age_s() -> float | None:
    """Return the time since the last input on a login terminal or the desktop, or None if it cannot be read."""
    if sys.platform == "win32":
        return windows.input_age_s()
    ages = []
    for user in psutil.users():
        with suppress(OSError):
            if user.terminal:
                ages.append(abs(time.time() - os.stat(f"/dev/{user.terminal}").st_atime))
    desktops = (
        (sys.platform == "darwin", "ioreg -c IOHIDSystem -d 4", r'"HIDIdleTime" = (\d+)', 1e-9),
        ("GNOME" in os.environ.get("XDG_CURRENT_DESKTOP", ""), _GNOME, r"uint64 (\d+)", 1e-3),
        ("DISPLAY" in os.environ, "xprintidle", r"^(\d+)$", 1e-3),
    )
    for applies, command, pattern, unit_s in desktops:
        if applies and (match := re.search(pattern, probe_output(command))):
            ages.append(int(match[1]) * unit_s)
            break
    return min(ages, default=None)


def is_playing() -> bool | None:
    """Return whether a program fills the screen or a game controller is in use. Only Windows can tell."""
    if sys.platform == "win32":
        return windows.is_full_screen() or windows.is_controller_held()
    return None


def probe_output(command: str) -> str:
    """Return a command's output, or an empty string if it is not installed or hangs."""
    try:
        ran = subprocess.run(command.split(), stdin=subprocess.DEVNULL, capture_output=True, timeout=PROBE_S)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return ran.stdout.decode(errors="replace")


class WakeLock:
    """Keeps an idle Mac or Windows PC awake, but lets its screen turn off. Use it from one thread."""

    def __init__(self) -> None:
        self._helper: subprocess.Popen[bytes] | None = None

    def hold(self) -> None:
        if sys.platform == "win32":
            windows.require_system(True)
        if sys.platform == "darwin" and self._helper is None:
            command = ["caffeinate", "-i", "-w", str(os.getpid())]  # it ends with this process
            self._helper = start_detached(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)

    def release(self) -> None:
        if sys.platform == "win32":
            windows.require_system(False)
        if self._helper is not None:
            self._helper.kill()
            self._helper.wait()
            self._helper = None
