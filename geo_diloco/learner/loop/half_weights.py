"""Passes on bfloat16 copies of the trained matrices, which are made once for a step.

Autocast would round each matrix in every pass, and widen each gradient. The copies and the float32 sums of the
gradients stay at fixed addresses, so that a CUDA graph can hold such a pass.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import product

import torch
from torch import Tensor, nn


class HalfWeights:
    """The model keeps its float32 parameters, except inside `backward`."""

    def __init__(self, model: nn.Module) -> None:
        self._slots = [
            (module, name, parameter)
            for module in model.modules()
            for name, parameter in module.named_parameters(recurse=False)
            if parameter.requires_grad
        ]
        rounded = {parameter for module, _, parameter in self._slots if _is_rounded(module, parameter)}
        self._sums: dict[Tensor, Tensor] = {each: torch.empty_like(each) for _, _, each in self._slots}
        self._copies: dict[Tensor, Tensor] = {
            each: torch.empty_like(each, dtype=torch.bfloat16) for each in self._sums if each in rounded
        }

    @property
    def has_gradients(self) -> bool:
        """Whether the step has had a pass already."""
        return any(each.grad is not None for each in self._sums)

    @torch.no_grad()
    def refresh(self) -> None:
        if self._copies:
            torch._foreach_copy_(list(self._copies.values()), list(self._copies))

    def backward(self, compute_loss: Callable[[], Tensor]) -> tuple[Tensor, list[Tensor]]:
        """Add a pass's gradients to the sums. Return its loss, and the parameters to `publish`."""
        with self._in_model() as leaves:
            loss = compute_loss()
            found = torch.autograd.grad(loss, list(leaves.values()), allow_unused=True)
        gradients = {each: gradient for each, gradient in zip(leaves, found, strict=True) if gradient is not None}
        for is_first, is_copy in product((True, False), repeat=2):  # the fast kernels need lists of one type
            chosen = [each for each in gradients if (each.grad is None, each in self._copies) == (is_first, is_copy)]
            if chosen:
                store = torch._foreach_copy_ if is_first else torch._foreach_add_
                store([self._sums[each] for each in chosen], [gradients[each] for each in chosen])
        return loss.detach(), list(gradients)

    def publish(self, parameters: Sequence[Tensor]) -> None:
        """Make the sums these parameters' gradients."""
        for parameter in parameters:
            parameter.grad = self._sums[parameter]

    @contextmanager
    def _in_model(self) -> Iterator[dict[Tensor, nn.Parameter]]:
        """The leaves are new, because autograd ties an old one to the stream of its earlier pass."""
        leaves = {each: nn.Parameter(self._copies.get(each, each).detach()) for each in self._sums}
        try:
            for module, name, parameter in self._slots:
                module.register_parameter(name, leaves[parameter])
            yield leaves
        finally:
            for module, name, parameter in self._slots:
                module.register_parameter(name, parameter)


def _is_rounded(module: nn.Module, parameter: Tensor) -> bool:
    """Whether this is an embedding, or a matrix that autocast would round. Norms and decay rates stay in float32."""
    is_known = isinstance(module, nn.Linear | nn.Embedding) or type(module).__name__.endswith(("Conv1D", "Experts"))
    return is_known and parameter.dim() > 1
