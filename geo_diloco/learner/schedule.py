"""Apply the manifest's learning rate schedule to the parameter groups that the script does not schedule itself."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from geo_diloco.manifest import InnerSpec

STEPS_MIN = 100
MERGES_MIN = 12
"""The fewest steps, and merges of each fragment, that a run should have. Batch sizes are limited to reach them."""


def schedule_factor(progress: float, inner: InnerSpec, cooldown_at: float | None = None) -> float:
    """Return the learning rate factor at this fraction of the run, from 1 down to `final_share`, without warm-up.

    From the progress `cooldown_at` on, it falls in a straight line to 0 instead.
    """
    progress = min(max(progress, 0.0), 1.0)
    if cooldown_at is not None and progress > cooldown_at:
        return schedule_factor(cooldown_at, inner) * (1.0 - progress) / (1.0 - cooldown_at)
    if inner.schedule == "constant":
        return 1.0
    left = (1.0 + math.cos(math.pi * progress)) / 2.0 if inner.schedule == "cosine" else 1.0 - progress
    return inner.final_share + (1.0 - inner.final_share) * left


class OwnProgress:
    """The run's progress as one learner extends it, since merges lag by an interval and stop in an outage."""

    def __init__(self, merged: float) -> None:
        self._merged = merged
        self._value = merged

    def at(self, merged: float) -> float:
        """Return the progress. It goes back only if the merged progress does, as after an extension."""
        self._value = merged if merged < self._merged else max(merged, self._value)
        self._merged = merged
        return self._value

    def add(self, part_of_run: float) -> None:
        self._value = min(1.0, self._value + part_of_run)

    def spread(self, trained: float, left: float) -> None:
        """Count `trained` of the tokens that were `left` before the learner's limit, where progress reaches 1."""
        if left > 0:
            self.add((1 - self._value) * min(1.0, trained / left))


class CooldownClock:
    """Paces a cooldown by the learner's own tokens, so that its rate reaches 0 at its limit whatever is merged."""

    def __init__(self) -> None:
        self._own: OwnProgress | None = None
        self._tokens = 0

    def progress(self, merged: float, cooldown_at: float | None, tokens: int, limit: int | None) -> float:
        """Return the progress that sets the rate, after the learner has trained `tokens` in all."""
        if cooldown_at is None:
            self._own = None
            return merged
        if self._own is None:
            self._own = OwnProgress(max(merged, cooldown_at))
        elif limit is not None:
            self._own.spread(max(0, tokens - self._tokens), limit - self._tokens)
        self._tokens = tokens
        return self._own.at(max(merged, cooldown_at))


class LearningRates:
    """Sets each group's rate to its initial rate times a factor, until a scheduler or the script sets that rate."""

    def __init__(self, optimizer: torch.optim.Optimizer, on_takeover: Callable[[], None]) -> None:
        self.optimizer = optimizer
        self._on_takeover = on_takeover
        self._hook: RemovableHandle | None = None
        self._initial: dict[int, float] = {}
        """The initial rates by group index, for the groups that still follow the schedule."""
        self._written: dict[int, tuple[Any, float]] = {}
        """The object last stored in each group, and its value then."""
        for index, group in enumerate(optimizer.param_groups):
            if group.get("lr") is not None:
                self._initial[index] = float(group["lr"])
                self._written[index] = group["lr"], self._initial[index]
                if not isinstance(group["lr"], torch.Tensor):  # the script may fill a tensor in place
                    self._write(index, 1.0)

    def apply_at_first_step(self, factor: float) -> None:
        """Defer `apply` to `optimizer.step()`: a scheduler created before then must see the unscaled rates."""
        try:
            self._hook = self.optimizer.register_step_pre_hook(lambda *_: self._scale(factor))
        except AttributeError:  # a wrapper that skips Optimizer.__init__
            self._scale(factor)

    def apply(self, factor: float) -> None:
        if self._hook is not None:
            self._hook.remove()
            self._hook = None
        self._scale(factor)

    def release(self) -> None:
        """Stop setting any group's rate, because the script now does."""
        self._initial.clear()

    def _scale(self, factor: float) -> None:
        for index in list(self._initial):
            group = self.optimizer.param_groups[index]
            stored, value = self._written[index]
            if "initial_lr" in group or group["lr"] is not stored or float(stored) != value:
                del self._initial[index]
                self._on_takeover()
            else:
                self._write(index, factor)

    def _write(self, index: int, factor: float) -> None:
        group = self.optimizer.param_groups[index]
        rate = self._initial[index] * factor  # a new object, so assigning even an equal rate is noticed
        group["lr"] = torch.full_like(group["lr"], rate) if isinstance(group["lr"], torch.Tensor) else rate
        self._written[index] = group["lr"], float(group["lr"])
