"""Call `Learner.step` from optimizer hooks, and end a loop that does not check for the end of the run."""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geo_diloco.learner.integrations.meter import StepMeter
from geo_diloco.learner.integrations.skips import SkipLimit, register_scaler_hook, was_skipped
from geo_diloco.learner.step import Learner

LossGetter = Callable[[], Tensor | float | None]


class TrainingFinished(SystemExit):
    """Unwinds a training loop between two steps. `Peer.__exit__` suppresses it; elsewhere it exits with status 0."""


def unwrap_optimizers(optimizer: Any) -> list[Any]:
    """Return the optimizers inside sequences, containers such as torchtitan's and wrappers such as Accelerate's."""
    if isinstance(optimizer, list | tuple):
        return [inner for each in optimizer for inner in unwrap_optimizers(each)]
    for name in ("optimizers", "optimizer"):
        if isinstance(inner := getattr(optimizer, name, None), Optimizer | list | tuple):
            return unwrap_optimizers(inner)
    return [optimizer]


class StepHooks:
    """Reports a step to the learner whenever the last optimizer has updated its parameters.

    When training is over, the current iteration still completes, so the last checkpoint includes its scheduler step.
    The next iteration raises `TrainingFinished` before it changes any weight.
    """

    def __init__(
        self,
        learner: Learner,
        optimizers: Sequence[Optimizer],
        meter: StepMeter,
        loss: LossGetter | None = None,
        model: nn.Module | None = None,
    ) -> None:
        """`model` is the one that the script calls, if that is not the learner's."""
        model = learner.model if model is None else model
        self._learner, self._meter, self._loss = learner, meter, loss
        self._last_optimizer = optimizers[-1]
        self._skips = SkipLimit()
        self._is_stepping = False
        self._was_called = False
        self._is_over = learner.should_stop()
        self._data_has_ended = False
        eager = torch.compiler.disable
        self._handles = meter.watch(model)
        if self._handles:
            # Prepended, so that FSDP2 has not gathered any parameters when the hook raises.
            self._handles.append(model.register_forward_pre_hook(eager(self._before_forward), prepend=True))  # type: ignore[no-untyped-call]
        self._handles += [each.register_step_pre_hook(eager(self._before_step)) for each in optimizers]  # type: ignore[no-untyped-call]
        self._handles.append(optimizers[-1].register_step_post_hook(eager(self._after_step)))  # type: ignore[no-untyped-call]
        self._handles.append(register_scaler_hook(self._after_scaler))

    def limit(self, batches: Iterator[Tensor]) -> Iterator[Tensor]:
        """Yield batches until training is over. Iterating again raises, which ends an outer loop over epochs."""
        if self._data_has_ended:
            raise TrainingFinished
        while not self._is_over and (batch := next(batches, None)) is not None:
            yield batch
        self._data_has_ended = True

    def remove(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    def _before_forward(self, model: nn.Module, args: Any) -> None:
        if self._is_over and model.training and torch.is_grad_enabled():
            raise TrainingFinished

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._is_stepping = not _only_allocates_state(optimizer)
        if self._is_stepping and self._is_over:
            raise TrainingFinished

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._was_called = True
        if not self._is_stepping or _is_nested_step(optimizer):
            return
        if was_skipped(optimizer, kwargs):
            self._skip()
        else:
            self._skips.record(skipped=False)
            tokens, loss = self._meter.take()
            self._is_over = self._learner.step(tokens, loss if self._loss is None else self._loss())

    def _after_scaler(self, optimizer: Optimizer) -> None:
        if self._last_optimizer in unwrap_optimizers(optimizer):
            if not self._was_called:
                self._skip()
            self._was_called = False

    def _skip(self) -> None:
        if self._is_over:
            raise TrainingFinished
        self._meter.discard()
        self._skips.record(skipped=True)
        self._is_over = self._learner.should_stop()


def _is_nested_step(optimizer: Optimizer) -> bool:
    """Detect a subclass's `super().step()`, which runs hooks again. Uses the stack, which survives exceptions."""
    hook_runner = type(optimizer).step.__code__
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_code is hook_runner)
    return sum(frame.f_locals.get("self") is optimizer for frame in frames) > 1


def _only_allocates_state(optimizer: Optimizer) -> bool:
    """Recognise the step with zero rates and gradients that `torch.distributed.checkpoint` takes on a new optimizer."""
    groups = optimizer.param_groups
    if optimizer.state or any(group.get("lr", 1) != 0 for group in groups):
        return False
    gradients = (p.grad for group in groups for p in group["params"] if p.grad is not None)
    return not any((each.to_local() if hasattr(each, "to_local") else each).any() for each in gradients)
