"""A model whose trainable weights live in a temporary file instead of memory."""

from __future__ import annotations

import math
import mmap
import tempfile
from itertools import accumulate
from pathlib import Path

import torch
from torch import Tensor, nn

from geo_diloco.numerics.fragments import Layout, plain_buffers


class MappedWeights:
    """Replaces a CPU model's trainable parameters with views of a memory-mapped file.

    Views of Theta itself would keep a whole old version alive while merging goes on. Here only the weights used since
    the last `release` are resident; the rest is page cache, which the system can reclaim.
    """

    def __init__(self, model: nn.Module, layout: Layout, folder: Path) -> None:
        self._model, self._layout, tensors = model, layout, layout.bind(model)
        # The file is ordered by parameter, so that one that spans fragments is still a single view.
        *starts, total = accumulate((tensor.numel() for tensor in tensors.values()), initial=0)
        self._starts = dict(zip(tensors, starts, strict=True))
        self._file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115
        self._file.truncate(4 * total)
        self._pages = mmap.mmap(self._file.fileno(), 0)
        flat = torch.frombuffer(self._pages, dtype=torch.float32)
        places = {(tensor.data_ptr(), tensor.shape): self._starts[name] for name, tensor in tensors.items()}
        for parameter in model.parameters():  # by address: distinct parameters may be tied
            if (start := places.get((parameter.data_ptr(), parameter.shape))) is not None:
                parameter.data = flat[start : start + parameter.numel()].view(parameter.shape)

    def load(self, fragment: int, theta: Tensor) -> None:
        """Set one fragment. Raises OSError on a full disk, where writing to the mapping would kill the process."""
        buffers = plain_buffers(self._model) if self._layout.buffers else {}
        for spec in self._layout.of(fragment):
            if spec.is_buffer:
                spec.select(buffers[spec.name].detach()).copy_(spec.view(theta))
                continue
            skipped = spec.rows[0] * math.prod(spec.shape[1:]) if spec.rows else 0
            self._file.seek(4 * (self._starts[spec.name] + skipped))
            data = spec.view(theta).view(-1).numpy().data.cast("B")
            while data:
                data = data[self._file.write(data) :]

    def release(self) -> None:
        """Drop the resident pages. They are read back on the next use."""
        self._pages.madvise(mmap.MADV_DONTNEED)

    def close(self) -> None:
        self._file.close()
