"""Allocation of fragment-sized vectors."""

from __future__ import annotations

import mmap
import sys
from contextlib import suppress

import numpy as np
import torch
from torch import Tensor

_MAPPED_BYTES_MIN = 1 << 20
_HUGE_PAGE_BYTES = 2 << 20


def zero_vector(num_elements: int) -> Tensor:
    """Return a float32 CPU vector of zeros whose memory goes back to the system when it is freed.

    glibc serves blocks of up to 32 MB from per-thread heaps, where freed fragments stay resident. Large vectors get a
    mapping of their own instead, which also takes no memory until it is written.
    """
    if 4 * num_elements < _MAPPED_BYTES_MIN:
        return torch.zeros(num_elements, dtype=torch.float32, device="cpu")
    if sys.platform == "win32":  # its allocator treats large blocks in this way by itself
        return torch.from_numpy(np.zeros(num_elements, np.float32))
    size = 4 * num_elements
    # Linux aligns a mapping of whole huge pages. The padding is never touched, and the tail keeps small pages.
    pages = mmap.mmap(-1, size + -size % _HUGE_PAGE_BYTES, flags=mmap.MAP_PRIVATE)
    if sys.platform == "linux":
        with suppress(AttributeError, OSError):  # saves most page faults
            pages.madvise(mmap.MADV_NOHUGEPAGE)
            pages.madvise(mmap.MADV_HUGEPAGE, 0, size - size % _HUGE_PAGE_BYTES)
    return torch.frombuffer(pages, dtype=torch.float32, count=num_elements)
