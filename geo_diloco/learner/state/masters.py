"""Float32 master weights for bfloat16 and float16 parameters.

Optimizers and the run update the master, and the parameter holds its rounded value. Updates smaller than the
parameter's precision therefore accumulate, and rounding never appears in a delta.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial, wraps
from types import MethodType
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from geo_diloco.devices.memory import local_part
from geo_diloco.errors import ModelError

HALF_DTYPES = (torch.bfloat16, torch.float16)


class MasterWeights:
    """Creates the masters and makes the optimizers step on them. Does nothing for a float32 model."""

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        optimizers: Sequence[Optimizer] = (),
        *,
        on_host: Mapping[Tensor, Tensor] | None = None,
    ) -> None:
        """`on_host` has a master in main memory for every parameter, if the optimizer already steps on those."""
        self.parameters = dict(parameters)
        self.are_on_host = on_host is not None
        """If so, only the masters are ever changed, and the parameters are not read back."""
        self._masters = on_host or {
            p: p.detach().float().requires_grad_(p.requires_grad) for p in parameters.values() if p.dtype in HALF_DTYPES
        }
        self.tensors = {name: self._masters.get(p, p) for name, p in parameters.items()}
        """Each parameter's master, or the parameter itself if it needs none."""
        if self._masters:
            for optimizer in {inner for outer in optimizers for inner in _innermost(outer)}:
                _MasterStep(optimizer, self._masters).install()

    def publish(self) -> None:
        """Round the masters into the parameters."""
        for parameter, master in self._masters.items():
            local_part(parameter).copy_(local_part(master))

    def refresh(self) -> None:
        """Copy the script's direct changes to the parameters into the masters."""
        if self.are_on_host:
            return
        for parameter, master in self._masters.items():
            refresh_master_(local_part(master), local_part(parameter))


def refresh_master_(master: Tensor, parameter: Tensor) -> None:
    """Copy the elements of `parameter` that are no longer the rounded master, for example after a clamp."""
    parameter = parameter.to(master.device)  # they differ after a partial offload
    torch.where(master.to(parameter.dtype) == parameter, master, parameter, out=master)


def _innermost(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Look through wrappers and containers, such as Accelerate's, for the optimizers that do the update."""
    values = [item for value in vars(optimizer).values() for item in (value if isinstance(value, list) else [value])]
    wrapped = [value for value in values if isinstance(value, Optimizer) and value is not optimizer]
    if not wrapped:
        yield optimizer
    for each in wrapped:
        yield from _innermost(each)


def _run_first(optimizer: Optimizer, hook: RemovableHandle) -> None:
    """Put a post-step hook before the others, for which torch has no public way."""
    hooks = getattr(optimizer, "_optimizer_step_post_hooks", None)
    if not isinstance(hooks, OrderedDict) or hook.id not in hooks:
        raise ModelError(
            f"16-bit parameters cannot get float32 master weights with torch {torch.__version__}",
            remedy="keep the trained parameters in float32, and use torch.autocast",
        )
    hooks.move_to_end(hook.id, last=False)


class _MasterStep:
    """Substitutes masters for parameters during the update. The script and its step hooks see only parameters."""

    def __init__(self, optimizer: Optimizer, masters: Mapping[Tensor, Tensor]) -> None:
        self._optimizer, self._masters = optimizer, masters
        self._swapped: list[tuple[list[Tensor], int, Tensor]] = []
        self._depth = 0
        """The nesting depth of `step`. Hooks run again when a subclass calls `super().step()`."""

    def install(self) -> None:
        """Wrap `step`, as `LRScheduler` does. Hooks alone could not undo the substitution after an exception."""
        original = self._optimizer.step

        @wraps(original)
        def step(optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            with optimizer.register_step_pre_hook(self._before), optimizer.register_step_post_hook(self._after) as hook:
                _run_first(optimizer, hook)
                try:
                    return original(*args, **kwargs)
                finally:
                    self._depth = 0
                    self._swap_out()

        self._optimizer.step = MethodType(step, self._optimizer)  # type: ignore[method-assign]

    def _before(self, _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        self._depth += 1
        if self._depth == 1:
            self._swap_in()
            if callable(kwargs.get("closure")):
                kwargs = kwargs | {"closure": partial(self._evaluate, kwargs["closure"])}
            elif len(args) > 1 and callable(args[1]):
                args = (args[0], partial(self._evaluate, args[1]), *args[2:])
        return args, kwargs

    def _after(self, *_: object) -> None:
        self._depth -= 1
        if self._depth == 0:
            self._swap_out()

    def _evaluate(self, closure: Callable[[], object]) -> object:
        self._swap_out()
        loss = closure()
        self._swap_in()
        return loss

    def _swap_in(self) -> None:
        state = self._optimizer.state
        for group in self._optimizer.param_groups:
            for index, parameter in enumerate(group["params"]):
                if (master := self._masters.get(parameter)) is None:
                    continue
                refresh_master_(local_part(master), local_part(parameter))
                self._swapped.append((group["params"], index, parameter))
                group["params"][index] = master
                master.grad = None if parameter.grad is None else parameter.grad.float()
                if parameter in state:
                    values = state[master] = state.pop(parameter)
                    for key, value in values.items():  # from before the run, or cast by load_state_dict
                        if isinstance(value, Tensor) and value.dtype == parameter.dtype:
                            values[key] = value.float()

    def _swap_out(self) -> None:
        state = self._optimizer.state
        for slots, index, parameter in self._swapped:
            master, slots[index] = slots[index], parameter
            master.grad = None
            local_part(parameter).copy_(local_part(master))
            if master in state:
                state[parameter] = state.pop(master)
        self._swapped.clear()
