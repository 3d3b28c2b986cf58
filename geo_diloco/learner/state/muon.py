"""Muon for the weights of hidden linear layers and AdamW for all other parameters, as one optimizer."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import batched, filterfalse
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import AdamW, Muon, Optimizer

from geo_diloco.devices.accelerators import has_native_bfloat16
from geo_diloco.devices.memory import is_dtensor, local_part
from geo_diloco.manifest import InnerSpec
from geo_diloco.numerics.parameters import embedding_keys, plain_modules, tie_key, unwrap

DEVICE_STACK_ELEMENTS = 1 << 25
CPU_STACK_ELEMENTS = 1 << 18
"""The most weights in a stack of several matrices. A CPU gains from stacks only while they fit its caches."""


def hidden_matrices(model: nn.Module) -> list[Tensor]:
    """Return the trainable weights of linear layers and their LoRA adapters, except embeddings and the output layer."""
    embeddings = embedding_keys(unwrap(model), plain_modules(model))
    linear = {
        id(module.weight)
        for module in model.modules()
        if isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D"  # GPT-2's linear layer
    }
    weights = [p for p in model.parameters() if id(p) in linear and p.requires_grad and p.dim() == 2]
    return [p for p in weights if tie_key(p) not in embeddings]


def make_muon(matrices: list[Tensor], inner: InnerSpec) -> Muon:
    """Build Muon with updates scaled to AdamW's size, so that the two share a learning rate."""
    return StackedMuon(
        matrices,
        lr=inner.learning_rate,
        weight_decay=inner.weight_decay,
        momentum=inner.betas[0],
        adjust_lr_fn="match_rms_adamw",
    )


class StackedMuon(Muon):
    """`torch.optim.Muon` that takes equal matrices together, accepts sharded ones, and avoids emulated bfloat16.

    The state is torch's. Only the options of `make_muon` are implemented.
    """

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            trained = [each for each in group["params"] if each.grad is not None]
            for matrices in _stacks(filterfalse(is_dtensor, trained)):
                _apply(matrices, _orthogonalize(self._directions(matrices, group), group), group)
            if sharded := list(filter(is_dtensor, trained)):
                self._update_shards(sharded, group)

    def _update_shards(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        from geo_diloco.learner.state.sharded_matrices import map_matrices  # slow to import

        updates = map_matrices(
            lambda whole: _orthogonalize(whole[None], group)[0],
            parameters,
            lambda parameter: self._directions([parameter], group)[0],
        )
        for parameter, update in updates:
            _apply([parameter], update[None], group)

    def _directions(self, matrices: Sequence[Tensor], group: dict[str, Any]) -> Tensor:
        """Update the momenta, and return a stack of this rank's parts of the matrices to orthogonalize."""
        gradients = [local_part(cast("Tensor", each.grad)) for each in matrices]
        averages = [local_part(self._momentum(each)) for each in matrices]
        torch._foreach_lerp_(averages, gradients, 1 - group["momentum"])
        first = gradients[0]
        dtype = torch.bfloat16 if has_native_bfloat16(first.device) else first.dtype
        stack = first.new_empty((len(matrices), *first.shape), dtype=dtype)
        torch._foreach_copy_(stack.unbind(), torch._foreach_lerp(gradients, averages, group["momentum"]))
        return stack

    def _momentum(self, parameter: Tensor) -> Tensor:
        state: dict[str, Tensor] = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        return state["momentum_buffer"]


def _stacks(matrices: Iterable[Tensor]) -> Iterator[Sequence[Tensor]]:
    """Yield matrices of the same form, as many at a time as a stack holds."""
    by_form: dict[object, list[Tensor]] = defaultdict(list)
    for matrix in matrices:
        by_form[matrix.shape, matrix.dtype, matrix.device].append(matrix)
    for equal in by_form.values():
        limit = CPU_STACK_ELEMENTS if equal[0].is_cpu else DEVICE_STACK_ELEMENTS
        yield from batched(equal, max(1, limit // equal[0].numel()))  # noqa: B911 - the last stack may be smaller


def _apply(matrices: Sequence[Tensor], updates: Tensor, group: dict[str, Any]) -> None:
    rate = float(group["lr"])
    weights = list(map(local_part, matrices))
    if weights[0].numel():
        size = rate * 0.2 * math.sqrt(max(matrices[0].shape))
        torch._foreach_mul_(weights, 1 - rate * group["weight_decay"])
        torch._foreach_add_(weights, updates.to(weights[0].dtype).unbind(), alpha=-size)


class MuonWithAdamW(Optimizer):
    """Steps both optimizers, and holds their parameter groups and state for schedules and checkpoints."""

    def __init__(self, muon: Muon, adamw: AdamW) -> None:
        super().__init__([*muon.param_groups, *adamw.param_groups], {})
        self._muon, self._adamw = muon, adamw
        self._share_state()

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for part in self.parts:
            part.step()
        return loss

    @property
    def parts(self) -> tuple[Optimizer, ...]:
        return self._muon, self._adamw

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)  # replaces the groups and the state with new objects
        self._share_state()

    def _share_state(self) -> None:
        count = len(self._muon.param_groups)
        self._muon.param_groups, self._adamw.param_groups = self.param_groups[:count], self.param_groups[count:]
        self._muon.state = self._adamw.state = self.state


def _orthogonalize(stack: Tensor, group: dict[str, Any]) -> Tensor:
    """Move each matrix's singular values towards 1 by Newton-Schulz iteration, which an accelerator runs in 16 bits."""
    linear, cubic, quintic = group["ns_coefficients"]
    is_tall = stack.shape[1] > stack.shape[2]
    stack = stack / torch.linalg.matrix_norm(stack, keepdim=True).clamp(min=group["eps"])
    if stack.dtype == torch.float32 and not stack.is_cpu:
        stack = stack.half()  # only a normalized matrix is within float16's range
    for _ in range(group["ns_steps"]):
        gram = stack.mT @ stack if is_tall else stack @ stack.mT
        polynomial = gram.baddbmm(gram, gram, beta=cubic, alpha=quintic)
        factors = (stack, polynomial) if is_tall else (polynomial, stack)
        stack = stack.baddbmm(*factors, beta=linear)
    return stack
