"""Notice the optimizer steps that a loss scaler skips. They change nothing, so they are not work."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Mapping
from functools import cache, wraps
from typing import Any

from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from geo_diloco.errors import ModelError

SKIPS_MAX = 64
"""Each skip halves the scale, which usually starts at 2**16. After so many in a row, no scale will help."""
_scaler_hooks: OrderedDict[int, Callable[[Optimizer], None]] = OrderedDict()


class SkipLimit:
    """Ends a script that would otherwise skip steps for ever."""

    def __init__(self) -> None:
        self._in_a_row = 0

    def record(self, *, skipped: bool) -> None:
        self._in_a_row = self._in_a_row + 1 if skipped else 0
        if self._in_a_row >= SKIPS_MAX:
            raise ModelError(
                f"the loss scaler skipped {SKIPS_MAX} steps in a row, so this model probably overflows float16",
                remedy="make the script train in float32, or in bfloat16 if the GPU has it",
            )


def was_skipped(optimizer: Optimizer, kwargs: Mapping[str, Any]) -> bool:
    """Return whether the `step` that has just run changed nothing, because a gradient scaler found an overflow.

    For a post-step hook. A scaler does not call `step` after an overflow, except on a fused optimizer: that is given
    `found_inf`, or by an older convention the scaler itself, and skips the update on the device. Waits for the device.
    """
    if (scaler := kwargs.get("grad_scaler")) is None:
        return bool(getattr(optimizer, "found_inf", False))
    if (overflows := getattr(scaler, "_found_inf_per_device", None)) is not None:
        return any(overflows(optimizer).values())
    gradients = (p.grad for group in optimizer.param_groups for p in group["params"] if p.grad is not None)
    return not all(each.isfinite().all() for each in gradients)


def register_scaler_hook(hook: Callable[[Optimizer], None]) -> RemovableHandle:
    """Call `hook(optimizer)` after every `GradScaler.step`. An optimizer's own hooks miss most skipped steps."""
    _wrap_scaler_step()
    handle = RemovableHandle(_scaler_hooks)
    _scaler_hooks[handle.id] = hook
    return handle


@cache
def _wrap_scaler_step() -> None:
    """Wrap the class's method, because a script never shows us its scaler."""
    original = GradScaler.step

    @wraps(original)
    def step(self: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> float | None:
        result = original(self, optimizer, *args, **kwargs)
        for hook in list(_scaler_hooks.values()):
            hook(optimizer)
        return result

    GradScaler.step = step  # type: ignore[method-assign]
