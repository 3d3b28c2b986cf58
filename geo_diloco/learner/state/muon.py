"""Muon for the weights of hidden linear layers and AdamW for all other parameters, as one optimizer."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from itertools import filterfalse
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import AdamW, Muon, Optimizer

from geo_diloco.devices.accelerators import has_native_bfloat16
from geo_diloco.devices.memory import is_dtensor, local_part
from geo_diloco.manifest import InnerSpec
from geo_diloco.numerics.parameters import embedding_keys, plain_modules, tie_key, unwrap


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
    use_torch = all(has_native_bfloat16(p.device) and not is_dtensor(p) for p in matrices)
    return (Muon if use_torch else PortableMuon)(
        matrices,
        lr=inner.learning_rate,
        weight_decay=inner.weight_decay,
        momentum=inner.betas[0],
        adjust_lr_fn="match_rms_adamw",
    )


class PortableMuon(Muon):
    """`torch.optim.Muon` for sharded weights and for devices that emulate bfloat16, which it avoids.

    The state is the same, so checkpoints move between the two. Only the options of `make_muon` are implemented.
    """

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            trained = [each for each in group["params"] if each.grad is not None]
            for parameter in filterfalse(is_dtensor, trained):
                _apply(parameter, _orthogonalize(self._direction(parameter, group), group), group)
            if sharded := list(filter(is_dtensor, trained)):
                self._update_shards(sharded, group)

    def _update_shards(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        from geo_diloco.learner.state.sharded_matrices import map_matrices  # slow to import

        direction = partial(self._direction, group=group)
        for parameter, update in map_matrices(partial(_orthogonalize, group=group), parameters, direction):
            _apply(parameter, update, group)

    def _direction(self, parameter: Tensor, group: dict[str, Any]) -> Tensor:
        """Update the momentum, and return this rank's part of the matrix to orthogonalize."""
        assert parameter.grad is not None
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter.grad)
        gradient = local_part(parameter.grad)
        average = local_part(state["momentum_buffer"]).lerp_(gradient, 1 - group["momentum"])
        direction = gradient.lerp(average, group["momentum"])
        return direction.bfloat16() if has_native_bfloat16(parameter.device) else direction


def _apply(parameter: Tensor, update: Tensor, group: dict[str, Any]) -> None:
    rate = float(group["lr"])
    if (weight := local_part(parameter)).numel():
        weight.mul_(1 - rate * group["weight_decay"])
        weight.add_(update, alpha=-rate * 0.2 * math.sqrt(max(parameter.shape)))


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


def _orthogonalize(matrix: Tensor, group: dict[str, Any]) -> Tensor:
    """Move the singular values towards 1 by Newton-Schulz iteration, which an accelerator runs in 16 bits."""
    if matrix.shape[0] > matrix.shape[1]:
        return _orthogonalize(matrix.T, group).T
    linear, cubic, quintic = group["ns_coefficients"]
    matrix = matrix / matrix.norm().clamp(min=group["eps"])
    if matrix.dtype == torch.float32 and not matrix.is_cpu:
        matrix = matrix.half()  # only a normalized matrix is within float16's range
    for _ in range(group["ns_steps"]):
        gram = matrix @ matrix.T
        matrix = matrix.addmm(gram.addmm(gram, gram, beta=cubic, alpha=quintic), matrix, beta=linear)
    return matrix
