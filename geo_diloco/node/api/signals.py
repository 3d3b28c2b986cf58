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

from geo_diloco.system import HANGUP, outlive_terminal, stop_signals

DUPLICATE_S = 1.0
"""A signal within this many seconds of the first one is treated as a duplicate."""


class StopSignals:
    """Installs and restores the signal handlers. Does nothing outside the main thread."""

    def __init__(self, on_stop: Callable[[str], None] = lambda name: None) -> None:
        self.raises = False
        """Whether the first signal also raises SystemExit in the main thread."""
        self.is_saving = False
        """Whether the last checkpoint is being written. If so, a repeated SIGTERM is ignored, but SIGINT is not."""
        self.has_deadline = False
        """Whether `--leave-within` limits the shutdown's duration. If so, a repeated SIGTERM is ignored."""
        self.stop_requested = threading.Event()
        self._on_stop = on_stop
        self._first_signal_at: float | None = None
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def install(self) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        outlive_terminal()
        for number in stop_signals():
            self._previous_handlers.setdefault(number, signal.signal(number, self._on_signal))

    def restore(self) -> None:
        for number, handler in self._previous_handlers.items():
            if handler is not None:
                signal.signal(number, handler)
        self._previous_handlers.clear()

    def __enter__(self) -> StopSignals:
        self.install()
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def check(self) -> None:
        """Raise SystemExit if a stop was requested."""
        if self.stop_requested.is_set():
            raise SystemExit(0)

    @contextlib.contextmanager
    def raising(self) -> Iterator[None]:
        """Within the block, make the first signal raise SystemExit in the main thread."""
        before, self.raises = self.raises, True
        try:
            self.check()
            yield
        finally:
            self.raises = before

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if is_hangup := number == HANGUP:
            outlive_terminal(hung_up=True)
        if self._first_signal_at is not None:
            is_ignored = is_hangup or (number == signal.SIGTERM and (self.is_saving or self.has_deadline))
            if time.monotonic() - self._first_signal_at >= DUPLICATE_S and not is_ignored:
                raise KeyboardInterrupt
            return
        self._first_signal_at = time.monotonic()
        self.stop_requested.set()
        self._on_stop(signal.Signals(number).name)
        if self.raises:
            raise SystemExit(0)
