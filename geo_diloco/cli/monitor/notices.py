"""Say on stderr what a slow command is waiting for. A fast command prints nothing."""

from __future__ import annotations

import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from geo_diloco.cli.options import say
from geo_diloco.common.observability import printable

INTERVAL_S = 2.0
SILENCE_S = 2.0
REDRAW_S = 1.0


class _PassingLine:
    """A line on the terminal that is redrawn in place, and erased before anything else is written.

    It replaces the streams' `write` and not the streams, because loggers and progress bars hold on to those.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._stderr = sys.stderr
        self._width = 0
        self._is_free = True
        self._written_at = time.monotonic()
        self._writers: dict[Any, Callable[[str], int]] = {
            each: each.write for each in (sys.stdout, sys.stderr) if each is not None and each.isatty()
        }
        for stream, write in self._writers.items():
            stream.write = partial(self._write_other, write)

    def show(self, text: str) -> None:
        """Draw the text after `SILENCE_S` without output, unless a prompt or a progress bar has the line."""
        with self._lock:
            is_silent = time.monotonic() - self._written_at >= SILENCE_S
            if self._writers and self._is_free and is_silent:
                self._draw(text[: shutil.get_terminal_size().columns - 1])

    def close(self) -> None:
        with self._lock:
            self._draw("")
            while self._writers:
                stream, write = self._writers.popitem()
                stream.write = write

    def _write_other(self, write: Callable[[str], int], text: str) -> int:
        with self._lock:
            if text:
                self._draw("")
                self._is_free = text[-1] in ("\n", "\r")
                self._written_at = time.monotonic()
            return write(text)

    def _draw(self, text: str) -> None:
        if padded := text.ljust(self._width):
            self._width = len(text)
            with suppress(OSError, ValueError):
                self._writers[self._stderr](f"\r{padded}\r")
                self._stderr.flush()


@contextmanager
def keep_talking(activity: str) -> Iterator[Callable[[], None]]:
    """On a terminal, show "still <activity>" with the time so far, while nothing else is printed.

    Yields a function that ends this early.
    """
    if sys.stderr is None or not sys.stderr.isatty():
        yield lambda: None
        return
    done = threading.Event()
    began = time.monotonic()
    line = _PassingLine()

    def report() -> None:
        while not done.wait(REDRAW_S):
            line.show(f"still {activity} ({time.monotonic() - began:.0f} s)")

    def stop() -> None:
        done.set()
        line.close()

    try:
        threading.Thread(target=report, name="notices", daemon=True).start()
        yield stop
    finally:
        stop()


@contextmanager
def wait_notices(stage: str) -> Iterator[Callable[[str], None]]:
    """Yield a function that sets the current stage. Print the stage every `INTERVAL_S` if it has changed."""
    done = threading.Event()

    def set_stage(text: str) -> None:
        nonlocal stage
        stage = text

    def report() -> None:
        shown = ""
        while not done.wait(INTERVAL_S):
            if stage != shown:
                shown = stage
                say(f"waiting for {printable(shown)}", err=True)

    thread = threading.Thread(target=report, name="notices", daemon=True)
    thread.start()
    try:
        yield set_stage
    finally:
        done.set()
        thread.join()
