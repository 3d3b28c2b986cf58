"""Detect NaN and infinity in a learner's state, and reset it to the run's model."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

from geo_diloco.errors import ModelError
from geo_diloco.manifest import RunManifest
from geo_diloco.training.nested import tensors_in
from geo_diloco.training.replica import Replica

RESETS_MAX = 3
"""Resets in quick succession; the next divergence is an error."""
STABLE_STEPS = 200
"""Steps after the warm-up, at least, after which earlier resets no longer count."""
BAD_LOSSES_MAX = 8
"""Consecutive non-finite losses that cause a reset even though the state is finite."""


def is_finite(tensor: Tensor) -> bool:
    """Check all values in one pass, without a temporary of the tensor's size."""
    tensor = tensor.detach()
    if tensor.is_sparse:
        tensor = tensor.coalesce().values()
    if not tensor.is_floating_point() or tensor.element_size() == 1 or tensor.numel() == 0:
        return True
    return all(math.isfinite(bound) for bound in torch.aminmax(tensor))


class DivergenceGuard:
    """Create it before loading a checkpoint: it keeps the initial buffers, which the run does not synchronise."""

    def __init__(
        self, model: nn.Module, optimizer: torch.optim.Optimizer, replica: Replica, manifest: RunManifest
    ) -> None:
        self._model, self._optimizer, self._replica = model, optimizer, replica
        persistent = model.state_dict().keys()
        self._buffers = {
            name: buffer.detach().to("cpu", copy=True)
            for name, buffer in model.named_buffers()
            if name in persistent and buffer.is_floating_point() and is_finite(buffer)  # a mask may hold -inf
        }
        self._has_lazy_state = not optimizer.state
        self._stable_steps = manifest.inner.warmup_steps + max(STABLE_STEPS, 2 * manifest.sync.interval_steps)
        self._num_resets = self._reset_step = self._num_bad_losses = 0

    def check_state(self) -> str | None:
        """Name the first part of the state that is not finite."""
        buffers = {name: buffer for name, buffer in self._model.named_buffers() if name in self._buffers}
        for name, tensor in (self._replica.tensors | buffers).items():
            if not is_finite(tensor):
                return name
        return None if all(map(is_finite, tensors_in(self._optimizer.state))) else "the optimizer state"

    def check_loss(self, loss: float) -> bool:
        """Return True if this loss calls for a reset. A step that the script or a gradient scaler skipped does not."""
        self._num_bad_losses = 0 if math.isfinite(loss) else self._num_bad_losses + 1
        return self._num_bad_losses >= BAD_LOSSES_MAX or (self._num_bad_losses > 0 and self.check_state() is not None)

    @torch.no_grad()
    def reset(self) -> None:
        """Load the anchors, clear gradients and optimizer state, and restore the buffers that are not finite."""
        self._replica.discard_work()
        self._model.zero_grad(set_to_none=True)
        if self._has_lazy_state:
            self._optimizer.state.clear()
        for tensor in tensors_in(self._optimizer.state):
            tensor.zero_()
        for name, buffer in self._model.named_buffers():
            if name in self._buffers and not is_finite(buffer):
                buffer.copy_(self._buffers[name])
        self._num_bad_losses = 0

    def count_reset(self, step: int, where: str) -> None:
        """Raise ModelError if resets do not help."""
        self._num_resets = self._num_resets + 1 if step - self._reset_step <= self._stable_steps else 1
        self._reset_step = step
        if self._num_resets > RESETS_MAX:
            raise ModelError(
                f"this learner's model diverged again soon after each of {RESETS_MAX} resets: NaN or infinity in "
                f"{where} at step {step}. Those values were neither saved nor sent. Lower the learning rate, train in "
                "float32, or check this machine's data and hardware; then join again"
            )
