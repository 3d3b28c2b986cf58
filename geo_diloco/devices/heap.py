"""Control when glibc returns freed main memory to the system. With another C library these functions do nothing."""

from __future__ import annotations

import ctypes
import sys
from contextlib import suppress

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
SETTLING_STEPS = 4
"""The first steps on a CPU allocate the optimizer's state among the gradients, and leave holes that stay unused."""
SETTLING_ELEMENTS_MIN = 1 << 24
"""With fewer trained values, those holes are too small to matter."""


def keep_free_memory() -> None:
    """Keep freed blocks of up to 32 MB for reuse, so that a pass on the CPU need not fault its pages in again."""
    _call("mallopt", _M_MMAP_THRESHOLD, 32 << 20)
    _call("mallopt", _M_TRIM_THRESHOLD, 2**31 - 1)


def release_free_memory() -> None:
    """Return freed heap pages to the system. glibc otherwise keeps freed blocks of up to 32 MB resident."""
    _call("malloc_trim", 0)


def _call(name: str, *arguments: int) -> None:
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            getattr(ctypes.CDLL(None), name)(*arguments)
