"""Run a model in evaluation mode without changing its training."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import nn

from geo_diloco.numerics.parameters import persistent_buffers


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Switch to evaluation mode. Afterwards, restore each module's mode and any buffer that the body changed."""
    modes = [(module, module.training) for module in model.modules()]
    saved = {id(buffer): buffer.clone() for buffer in persistent_buffers(model).values()}
    slots = [(module, *named) for module, _ in modes for named in module.named_buffers(recurse=False)] if saved else []
    model.eval()
    try:
        yield
    finally:
        model.train(modes[0][1])
        for module, mode in modes:
            module.training = mode
        for module, name, buffer in slots:
            if id(buffer) in saved:
                setattr(module, name, buffer)
                _restore(buffer, saved[id(buffer)])


def _restore(buffer: torch.Tensor, values: torch.Tensor) -> None:
    if buffer.shape != values.shape:
        buffer.data = values
    elif not torch.equal(buffer, values):
        buffer.data.copy_(values)  # a CUDA graph may hold its address
