"""Run a check between the layers of a model, so that a long forward or backward pass can be abandoned."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import nn


class StepInterrupted(Exception):
    """Raised by a check to abandon the current batch."""


@contextmanager
def checks_between_layers(model: nn.Module, check: Callable[[], None]) -> Iterator[None]:
    """Call `check` in both passes at each item of the outermost module lists, and after the model's forward pass."""
    with ExitStack() as hooks:
        for layer in (model, *layers_of(model)):
            if not isinstance(layer, torch.jit.ScriptModule):
                hooks.enter_context(layer.register_forward_hook(lambda *_: check()))
            if (weight := next((p for p in layer.parameters() if p.requires_grad), None)) is not None:
                hook = weight.register_post_accumulate_grad_hook(lambda _: check())  # type: ignore[no-untyped-call]
                hooks.enter_context(hook)
        yield


def layers_of(module: nn.Module) -> Iterator[nn.Module]:
    """Yield the items of the outermost module lists."""
    for child in module.children():
        yield from [child] if isinstance(module, nn.ModuleList | nn.Sequential) else layers_of(child)
