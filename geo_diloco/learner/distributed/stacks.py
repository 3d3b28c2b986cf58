"""Reads the stacks of running threads, for the watchers of a rank."""

from __future__ import annotations

import sys
import traceback
from typing import NamedTuple


class Call(NamedTuple):
    module: str
    function: str
    file: str
    line: int


def thread_stacks() -> dict[int, list[Call]]:
    """Return the calls of each thread by its id, the innermost first."""
    return {
        thread: [
            Call(str(frame.f_globals.get("__name__")), frame.f_code.co_name, frame.f_code.co_filename, line)
            for frame, line in traceback.walk_stack(top)
        ]
        for thread, top in sys._current_frames().items()
    }
