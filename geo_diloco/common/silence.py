"""Measure how long another process has shown no sign of life."""

from __future__ import annotations

import time

GAP_MAX_S = 2.0
"""The most that counts between two looks. In a longer gap the watcher stood still too, as on a sleeping laptop."""


class Silence:
    def __init__(self) -> None:
        self._seconds = 0.0
        self._looked_at = time.monotonic()

    def measure(self, *, is_silent: bool) -> float:
        """Return the seconds for which every look has found silence. Look at least once a second."""
        now = time.monotonic()
        gap_s = min(GAP_MAX_S, now - self._looked_at)
        self._looked_at = now
        self._seconds = self._seconds + gap_s if is_silent else 0.0
        return self._seconds
