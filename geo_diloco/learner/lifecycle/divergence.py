"""Detect NaN and infinity in a learner's state, and limit how often it is reset."""

from __future__ import annotations

import math
from collections.abc import Callable

import torch
from torch import Tensor

from geo_diloco.devices.memory import local_part
from geo_diloco.errors import ModelError
from geo_diloco.manifest import RunManifest

RESETS_MAX = 3
"""The most resets in quick succession. The next divergence is an error."""
STABLE_STEPS = 200
"""The minimum number of stable steps after the warm-up before earlier resets are forgotten."""
BAD_LOSSES_MAX = 8
"""Consecutive non-finite losses that cause a reset even though the state is finite."""


def is_finite(tensor: Tensor) -> bool:
    """Check all values in one pass, without a temporary of the tensor's size."""
    tensor = local_part(tensor)
    if tensor.is_sparse:
        tensor = tensor.coalesce().values()
    if not tensor.is_floating_point() or tensor.element_size() == 1 or tensor.numel() == 0:
        return True
    return all(math.isfinite(bound) for bound in torch.aminmax(tensor))


class DivergenceGuard:
    """Decides when a learner resets to the run's model, and when it gives up."""

    def __init__(self, find_nonfinite: Callable[[], str | None], manifest: RunManifest) -> None:
        self._find_nonfinite = find_nonfinite
        self._stable_steps = manifest.inner.warmup_steps + max(STABLE_STEPS, 2 * manifest.sync.interval_steps)
        self._num_resets = self._reset_step = self._num_bad_losses = 0

    def check_loss(self, loss: float) -> bool:
        """Return True if this loss calls for a reset. A step that the script or a gradient scaler skipped does not."""
        self._num_bad_losses = 0 if math.isfinite(loss) else self._num_bad_losses + 1
        return self._num_bad_losses >= BAD_LOSSES_MAX or (self._num_bad_losses > 0 and bool(self._find_nonfinite()))

    def count_reset(self, step: int, where: str) -> None:
        """Raise ModelError if resets do not help."""
        self._num_resets = self._num_resets + 1 if step - self._reset_step <= self._stable_steps else 1
        self._reset_step, self._num_bad_losses = step, 0
        if self._num_resets > RESETS_MAX:
            raise ModelError(
                f"this learner's model diverged again soon after each of {RESETS_MAX} resets: NaN or infinity in "
                f"{where} at step {step}. Those values were neither saved nor sent. Lower the learning rate, train in "
                "float32, or check this machine's data and hardware; then join again"
            )
