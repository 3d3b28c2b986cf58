"""A stand-in for a peer that calls hooks during training."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import nn

from geo_diloco.learner.step import Learner
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import build_model
from tests.support.training.dense_model import DENSE
from tests.support.training.one_peer import OnePeer


class HookedPeer(OnePeer):
    """Calls `hook` with the micro-batch size in the middle of each backward pass, and keeps the gradients."""

    def __init__(self, hook: Callable[[int], object] = lambda size: None) -> None:
        super().__init__(1)
        self.hook = hook
        self.gradients: list[Any] = []
        self.sizes: list[int] = []

    def build_model(self, *, initialize: bool = True) -> nn.Module:
        return build_model(ModelSpec(config=DENSE))

    def learner(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> Learner:
        model.get_submodule("model.norm").register_full_backward_hook(self._backward)
        optimizer.register_step_pre_hook(lambda *_: self.gradients.extend(p.grad for p in model.parameters()))
        learner = super().learner(model, optimizer)
        self.control = learner.control
        return learner

    def data(self) -> Iterator[torch.Tensor]:
        yield torch.randint(32, (4, 11), generator=torch.Generator().manual_seed(0))

    def _backward(self, module: nn.Module, inputs: Any, outputs: Any) -> None:
        self.sizes.append(len(outputs[0]))
        self.hook(self.sizes[-1])
