"""The one routine by which servers and learners measure a loss on their device."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

import torch

from geo_diloco.devices.memory import empty_caches, is_out_of_memory
from geo_diloco.learner.evaluation.heldout import Evaluator


@dataclass(frozen=True)
class PassSettings:
    """How a peer runs its model."""

    precision: Callable[[], AbstractContextManager[object]]
    leave_float16: Callable[[], None] | None = None
    """Makes `precision` give float32. If it is None, an overflow is not measured again."""


def measure_loss(
    measure: Callable[[], float | None], evaluator: Evaluator, device: torch.device, passes: PassSettings
) -> float | None:
    """Run a measurement of `evaluator`, so that the device's limits do not pass for the model's loss.

    Passes that do not fit are halved, and an overflow of float16, which looks like divergence, is repeated in float32.
    """
    loss = _in_fitting_passes(measure, evaluator, device, passes)
    if loss is None and passes.leave_float16 is not None and _is_float16(device, passes):
        passes.leave_float16()
        return _in_fitting_passes(measure, evaluator, device, passes)
    return loss


def _in_fitting_passes(
    measure: Callable[[], float | None], evaluator: Evaluator, device: torch.device, passes: PassSettings
) -> float | None:
    is_last_attempt = False
    while True:
        try:
            with passes.precision():
                return measure()
        except (RuntimeError, MemoryError) as error:
            if is_last_attempt or not is_out_of_memory(error):
                raise
        is_last_attempt = not evaluator.halve_passes()
        empty_caches([device])


def _is_float16(device: torch.device, passes: PassSettings) -> bool:
    with passes.precision():
        return torch.is_autocast_enabled(device.type) and torch.get_autocast_dtype(device.type) == torch.float16
