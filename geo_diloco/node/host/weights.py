"""A model whose trainable weights live in a temporary file instead of memory."""

from __future__ import annotations

import mmap
import tempfile
from itertools import accumulate
from pathlib import Path

import torch
from torch import Tensor, nn

from geo_diloco.numerics.fragments import Layout, named_trainable


class MappedWeights:
    """Replaces a CPU model's trainable parameters with views of a memory-mapped file.

    Views of Theta itself would keep a whole old version alive while merging goes on. Here only the weights used since
    the last `release` are resident; the rest is page cache, which the system can reclaim.
    """

    def __init__(self, model: nn.Module, layout: Layout, folder: Path) -> None:
        self._starts = [0, *accumulate(layout.num_elements)]
        self._file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115
        self._file.truncate(4 * self._starts[-1])
        self._pages = mmap.mmap(self._file.fileno(), 0)
        flat, tensors = torch.frombuffer(self._pages, dtype=torch.float32), named_trainable(model)
        specs = {(tensors[spec.name].data_ptr(), spec.shape): spec for spec in layout.tensors}
        for parameter in model.parameters():  # by address: distinct parameters may be tied
            if spec := specs.get((parameter.data_ptr(), tuple(parameter.shape))):
                start = self._starts[spec.fragment] + spec.offset
                parameter.data = flat[start : start + spec.num_elements].view(spec.shape)

    def load(self, fragment: int, theta: Tensor) -> None:
        """Set one fragment. Raises OSError on a full disk, where writing to the mapping would kill the process."""
        self._file.seek(4 * self._starts[fragment])
        data = theta.numpy().data.cast("B")
        while data:
            data = data[self._file.write(data) :]

    def release(self) -> None:
        """Drop the resident pages. They are read back on the next use."""
        self._pages.madvise(mmap.MADV_DONTNEED)

    def close(self) -> None:
        self._file.close()
