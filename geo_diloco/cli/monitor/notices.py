"""Say on stderr what a slow command is waiting for. A fast command prints nothing."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from geo_diloco.cli.options import say
from geo_diloco.observability import printable

INTERVAL_S = 2.0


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
