"""Reads the stacks of running threads, for the watchers of a rank.

Python 3.11 can collect garbage in the middle of `frame.f_back`, and a finalizer can let the frame's own thread run on.
That thread then frees the frame, and the reader gets some other object or crashes. So collections pause meanwhile.
"""

from __future__ import annotations

import gc
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

_pause_lock = threading.Lock()


class Call(NamedTuple):
    module: str
    function: str
    file: str
    line: int


def thread_stacks() -> dict[int, list[Call]]:
    """Return the calls of each thread by its id, the innermost first."""
    with _paused_collector():
        return {
            thread: [
                Call(str(frame.f_globals.get("__name__")), frame.f_code.co_name, frame.f_code.co_filename, line)
                for frame, line in traceback.walk_stack(top)
            ]
            for thread, top in sys._current_frames().items()
        }


@contextmanager
def _paused_collector() -> Iterator[None]:
    with _pause_lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if was_enabled:
                gc.enable()
