"""Move a script's learning rate schedulers to the run's progress, forwards or back."""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterator, Sequence
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

OWN_LOOP_SCHEDULE = (
    "a scheduler that your own loop steps cannot follow the run, whose learners share the steps; compute the rate from "
    "learner.progress instead"
)
_SCHEDULED_OPTIONS = ("lr", "momentum", "betas")


class SchedulerState:
    """A copy of some schedulers' attributes, and of what they have set in their optimizers."""

    def __init__(self, schedulers: Sequence[Any], options: Sequence[str] = _SCHEDULED_OPTIONS) -> None:
        self._attributes = [(part, _copied(vars(part))) for each in schedulers for part in _with_parts(each)]
        self._options = [
            (each.optimizer, number, {name: _copied(group[name]) for name in options if name in group})
            for each in schedulers
            for number, group in enumerate(each.optimizer.param_groups)
        ]

    def restore(self) -> None:
        for scheduler, attributes in self._attributes:
            vars(scheduler).update(_copied(attributes))
        for optimizer, number, options in self._options:
            group = optimizer.param_groups[number]  # loading a checkpoint replaces the groups
            for name, value in options.items():
                if isinstance(group[name], Tensor):  # a compiled step reads this very tensor
                    group[name].copy_(value)
                else:
                    group[name] = value


class ScriptSchedule:
    """Steps a script's schedulers in place of its trainer. Create it before a checkpoint is loaded into them."""

    def __init__(self, schedulers: Sequence[Any]) -> None:
        counting = [each for each in schedulers if _counts_time(each)]
        self._beginnings = {each: (_position(each), SchedulerState([each], ("lr", "momentum"))) for each in counting}
        self._lengths: dict[Any, int] = {}

    def follow(self, scheduler: Any, length: int) -> str | None:
        """Take over a scheduler that the script would step `length` times. If that is impossible, return a warning."""
        problem = f"{type(scheduler).__name__} cannot follow the run"
        if not _counts_time(scheduler):
            return (
                f"{problem}, so each learner sets its rate by its own steps or evaluations, and the rates may differ; "
                "use a scheduler of torch.optim.lr_scheduler that counts steps or epochs"
            )
        if length < 1:
            return f"{problem}, so it counts this learner's own steps; give the trainer a number of epochs or steps"
        self._lengths[scheduler] = length
        return None

    def state(self) -> SchedulerState:
        return SchedulerState(list(self._lengths))

    def move_to(self, progress: float) -> None:
        """Most schedulers compute each rate from the one before, so going back replays them from the beginning."""
        targets = {each: min(int(progress * length + 1e-6), length - 1) for each, length in self._lengths.items()}
        if any(_position(each) > max(self._beginnings[each][0], target) for each, target in targets.items()):
            for each in targets:
                self._beginnings[each][1].restore()
        steps: list[tuple[float, Any]] = []
        for each, target in targets.items():
            if type(each) is LambdaLR and target != each.last_epoch:
                each.last_epoch = target - 1
            steps += (((position + 1) / self._lengths[each], each) for position in range(_position(each), target))
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", category=UserWarning)  # about moving before the optimizer's first step
            for _, scheduler in sorted(steps, key=lambda step: step[0]):
                scheduler.step()


def _counts_time(scheduler: Any) -> bool:
    """The others react to a metric, or have a `step` of their own design."""
    if not isinstance(scheduler, LRScheduler):
        return False
    arguments = inspect.signature(scheduler.step).parameters.values()
    return not any(each.default is each.empty and each.kind is each.POSITIONAL_OR_KEYWORD for each in arguments)


def _position(scheduler: Any) -> int:
    return int(next(each.last_epoch for each in _with_parts(scheduler) if hasattr(each, "last_epoch")))


def _with_parts(scheduler: Any) -> Iterator[Any]:
    """Yield a scheduler and those that it holds, as `SequentialLR` does."""
    yield scheduler
    for value in vars(scheduler).values():
        for each in value if isinstance(value, list | tuple) else (value,):
            if isinstance(each, LRScheduler):
                yield from _with_parts(each)


def _copied(value: Any) -> Any:
    """Copy containers and tensors, but no other object: a scheduler may refer to its optimizer or trainer."""
    if type(value) is dict:
        return {key: _copied(item) for key, item in value.items()}
    if type(value) is list:
        return [_copied(item) for item in value]
    return value.clone() if isinstance(value, Tensor) else value
