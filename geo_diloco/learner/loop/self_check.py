"""Compare two ways of computing a batch's loss and gradients, and time them."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from geo_diloco.devices.memory import local_part

PASSES = 3
"""The first pass may compile, and the second may record a graph. All ranks must make the same number."""
SAMPLES = 4096
"""About this many values of each gradient are kept, since a copy of them all may not fit."""
LOSS_TOLERANCE = 0.01
GRADIENT_TOLERANCE = 0.25
TENSOR_TOLERANCE = 0.6
"""The relative errors that 16-bit rounding can explain: in the loss, in all gradients together, and in any one."""
NOISE_FACTOR = 3
"""Dropout makes equal passes differ. This multiple of their difference is allowed besides."""


class PassResult(NamedTuple):
    loss: float
    gradients: list[Tensor]
    weights_sum: float = 0.0
    """That of a few of each parameter's values, which shows whether they have changed."""

    @classmethod
    def of(cls, loss: Tensor, parameters: Sequence[Tensor]) -> PassResult:
        samples = list(map(_sample, parameters))
        joined = torch.cat(samples).cpu().double()
        weights = torch.cat([local_part(each).flatten()[:SAMPLES] for each in parameters]).cpu().double()
        return cls(float(loss), list(joined.split_with_sizes(list(map(len, samples)))), float(weights.sum()))


class Trial(NamedTuple):
    """Several passes over the same rows."""

    results: list[PassResult]
    seconds: float
    """The time of the fastest."""

    @property
    def is_finite(self) -> bool:
        last = self.results[-1]
        return math.isfinite(last.loss) and bool(torch.cat(last.gradients).isfinite().all())

    def had_weights_of(self, other: Trial) -> bool:
        """A learner that pauses adopts new weights meanwhile."""
        return self.results[-1].weights_sum == other.results[-1].weights_sum


def run_trial(compute_loss: Callable[[], Tensor], take_result: Callable[[Tensor], PassResult]) -> Trial:
    results, times = [], []
    for _ in range(PASSES):
        began = time.perf_counter()
        loss = compute_loss().cpu()  # waits for the device
        times.append(time.perf_counter() - began)
        results.append(take_result(loss))
    return Trial(results, min(times))


def gradient_error(found: Trial, reference: Trial) -> float:
    """Return the distance between the gradients, relative to the reference's length."""
    expected = reference.results[-1]
    return float(_distances(found.results[-1], expected).norm() / _lengths(expected).norm().clamp(min=1e-30))


def difference(found: Trial, reference: Trial) -> str | None:
    """Say how `found` differs by more than rounding and dropout explain, if it does."""
    result = found.results[-1]
    *earlier, expected = reference.results
    loss_noise = max(abs(each.loss - expected.loss) for each in earlier)
    if not abs(result.loss - expected.loss) <= LOSS_TOLERANCE * max(1, abs(expected.loss)) + NOISE_FACTOR * loss_noise:
        return f"a loss of {result.loss:.4g} instead of {expected.loss:.4g}"
    lengths = _lengths(expected)
    errors = _distances(result, expected)
    noise = NOISE_FACTOR * _distances(earlier[-1], expected)
    if not errors.norm() <= GRADIENT_TOLERANCE * lengths.norm() + noise.norm():
        return f"gradients that differ by {gradient_error(found, reference):.0%}"
    typical = lengths[lengths > 0].median().nan_to_num()  # a new adapter has no gradient in half of its matrices
    scales = lengths.clamp(min=typical)  # a gradient that should be zero holds only rounding errors
    if not (errors <= TENSOR_TOLERANCE * scales + noise).all():
        return "another gradient for one of the weights"
    return None


def _sample(parameter: Tensor) -> Tensor:
    """An odd stride reaches every column of a matrix whose width is a power of two."""
    own = local_part(parameter)
    stride = own.numel() // SAMPLES | 1
    if parameter.grad is None:
        return own.new_zeros(math.ceil(own.numel() / stride), dtype=torch.float32)
    return local_part(parameter.grad).flatten()[::stride].float()


def _lengths(result: PassResult) -> Tensor:
    return torch.stack([each.norm() for each in result.gradients])


def _distances(one: PassResult, other: PassResult) -> Tensor:
    return torch.stack([torch.dist(*pair) for pair in zip(one.gradients, other.gradients, strict=True)])
