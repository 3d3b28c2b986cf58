"""Merge and adopt a model's buffers, such as BatchNorm's running statistics.

Buffers follow the parameters in a fragment's vector. Learners send their values instead of a delta, and every result
here lies between its inputs, so a variance stays positive. No outer step or momentum applies to them.
"""

from __future__ import annotations

import torch
from torch import Tensor

from geo_diloco.errors import FrameError
from geo_diloco.numerics.fragments import Layout


class BufferMerge:
    """Takes the weighted mean of floating-point buffers, and the heaviest contribution's integer ones."""

    def __init__(self, layout: Layout, fragment: int) -> None:
        self._integers = [where for spec, where in layout.buffer_slices(fragment) if spec.dtype != "float32"]
        self._sums = torch.zeros(layout.num_buffer_elements[fragment], dtype=torch.float64, device="cpu")
        self._total = self._weight_max = 0.0
        self._heaviest: Tensor | None = None

    def add(self, values: Tensor, weight: float) -> None:
        if weight > self._weight_max:
            self._weight_max, self._heaviest = weight, values
        self._sums.add_(values, alpha=weight)
        self._total += weight

    def result(self, current: Tensor, *, portion: float) -> Tensor:
        """Return the new values. As with parameters, absent learners leave `1 - portion` of `current` in place."""
        if self._heaviest is None:
            return current.clone()
        merged = (self._sums / self._total * portion + current.double() * (1.0 - portion)).float()
        for where in self._integers:
            merged[where] = self._heaviest[where]
        return merged


def adopt_buffers(local: Tensor, reference: Tensor, merged: Tensor) -> Tensor:
    """Return `merged` plus the local change since `reference`, limited to the range between `local` and `merged`.

    Without that change, a learner that samples right after adopting would return the statistics it was just sent.
    """
    local = torch.where(local.isfinite(), local, merged)
    moved = merged + (local - reference).nan_to_num(0.0)
    return moved.clamp(torch.minimum(local, merged), torch.maximum(local, merged))


def check_buffers(values: Tensor, layout: Layout, fragment: int) -> None:
    """Raise FrameError for values that no training produces."""
    for spec, where in layout.buffer_slices(fragment):
        if spec.name.endswith("running_var") and bool((values[where] < 0).any()):
            raise FrameError(f"the variance {spec.name!r} is negative")
