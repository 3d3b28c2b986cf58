"""Turns SIGINT, SIGTERM and SIGHUP into a clean shutdown.

The first signal asks the peer to leave. During slow steps that need no cleanup (imports, building a model, reading
data) it also raises SystemExit. A second signal interrupts the shutdown, unless it follows immediately: one Ctrl-C
often arrives twice, from the terminal and from a parent process that forwards it. SIGHUP never interrupts.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

from geo_diloco.runtime.terminal import outlive_terminal, stop_signals

AGAIN_S = 1.0
"""A signal that comes sooner after the first is the same one again."""


class StopSignals:
    """Installs and restores the signal handlers. Does nothing outside the main thread."""

    def __init__(self, on_told: Callable[[str], None] = lambda name: None) -> None:
        self.raises = False
        """Whether the first signal also ends what the main thread is doing."""
        self.is_saving = False
        """While the last checkpoint is written, a repeated SIGTERM is ignored. SIGINT still interrupts."""
        self.has_deadline = False
        """A repeated SIGTERM is also ignored if `--leave-within` bounds the shutdown."""
        self.told = threading.Event()
        self._on_told = on_told
        self._told_at: float | None = None
        self._before: dict[signal.Signals, Any] = {}

    def take_over(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        outlive_terminal()
        for number in stop_signals():
            self._before.setdefault(number, signal.signal(number, self._on_signal))

    def give_back(self) -> None:
        for number, handler in self._before.items():
            if handler is not None:
                signal.signal(number, handler)
        self._before.clear()

    def __enter__(self) -> StopSignals:
        self.take_over()
        return self

    def __exit__(self, *_: object) -> None:
        self.give_back()

    def check(self) -> None:
        """Raises SystemExit if the signal has come."""
        if self.told.is_set():
            raise SystemExit(0)

    @contextlib.contextmanager
    def raising(self) -> Iterator[None]:
        """While inside, the first signal ends what the main thread is doing."""
        before, self.raises = self.raises, True
        try:
            self.check()
            yield
        finally:
            self.raises = before

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if is_hangup := number == signal.SIGHUP:
            outlive_terminal(hung_up=True)
        if self._told_at is not None:
            is_ignored = is_hangup or (number == signal.SIGTERM and (self.is_saving or self.has_deadline))
            if time.monotonic() - self._told_at >= AGAIN_S and not is_ignored:
                raise KeyboardInterrupt
            return
        self._told_at = time.monotonic()
        self.told.set()
        self._on_told(signal.Signals(number).name)
        if self.raises:
            raise SystemExit(0)
