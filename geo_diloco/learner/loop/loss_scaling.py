"""The precision of the built-in loop, which leaves float16 if the model overflows it."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.amp import GradScaler

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.errors import ModelError
from geo_diloco.models.frozen import expand_on_use
from geo_diloco.models.streaming import release_layers

FIRST_SCALE = 2.0**16


class LoopPrecision:
    """The dtype of both passes, and the loss scaler that goes with it."""

    def __init__(self, device: torch.device, dtype: torch.dtype) -> None:
        """`device` holds the gradients."""
        self.device = device
        self.dtype = dtype
        self.scaler = GradScaler(device.type, FIRST_SCALE, enabled=dtype == torch.float16)
        if device.type == "cpu":
            # The scale would move to the loss's device, and torch does not wait for its copy back to the gradients.
            self.scaler.scale(torch.ones(()))

    def scale(self, loss: Tensor) -> Tensor:
        return self.scaler.scale(loss)

    @property
    def overflows_unscaled(self) -> bool:
        """Whether the gradients have overflowed even without scaling. All ranks get the same answer."""
        return self.scaler.get_scale() < 1

    def use_float32(self, model: nn.Module) -> None:
        """Leave float16. Raises ModelError for a sharded model, whose precision is fixed."""
        self.scaler.update(FIRST_SCALE)  # checkpoints hold this scaler, and a restart begins in float16 again
        if any(map(is_dtensor, model.parameters())):
            raise ModelError(
                "this model overflows float16, and FSDP cannot change its precision while it runs",
                remedy="join again with --dtype float32",
            )
        release_layers(model)
        expand_on_use(model, torch.float32)
        self.dtype = torch.float32
        self.scaler = GradScaler(self.device.type, enabled=False)
