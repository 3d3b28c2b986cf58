"""Spare the imports of `geo-diloco join` the garbage collector.

torch and transformers create about a million objects that live as long as the process. The collector would visit them
again and again, for a tenth of the time to the first step.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_owns_collector = False


def own_collector() -> None:
    """Let `lasting_imports` take effect. Only a command may call this, because a script's objects are not ours."""
    global _owns_collector
    _owns_collector = True


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Pause collections in the block. If it imports anything, exempt all existing objects from later collections.

    Use it before a model is built, since a cycle among exempt objects is never freed.
    """
    if not (_owns_collector and gc.isenabled()):
        yield
        return
    num_modules = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > num_modules:
            gc.freeze()
        gc.enable()
