"""Gradient averaging for a single-process script that is started under torchrun."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from geo_diloco.learner.distributed.group import RankGroup


class GradientAverager:
    """Averages gradients before each optimizer step, if they differ among the ranks at the first one.

    Without it, only rank 0's work would reach the run. A plain module alone proves nothing, because trainers hide
    their DistributedDataParallel wrapper.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizers: Optimizer | Sequence[Optimizer],
        group: RankGroup,
        warn: Callable[[str], None],
    ) -> None:
        self._group, self._warn = group, warn
        self._is_needed: bool | None = None
        self._hooks: list[RemovableHandle] = []
        is_wrapped = any(isinstance(module, nn.parallel.DistributedDataParallel) for module in model.modules())
        if is_wrapped or any(type(parameter) is not nn.Parameter for parameter in model.parameters()):
            return
        for optimizer in optimizers if isinstance(optimizers, Sequence) else [optimizers]:
            trained = [p for each in optimizer.param_groups for p in each["params"] if p.requires_grad]
            inner = getattr(optimizer, "optimizer", optimizer)
            self._hooks.append(inner.register_step_pre_hook(partial(self._average, trained)))

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    @torch.no_grad()
    def _average(self, parameters: list[nn.Parameter], *_: object) -> None:
        if self._is_needed is None:
            gradients = [p.grad for p in parameters if p.grad is not None and p.numel()]
            checksum = repr([float(gradient.to_dense().abs().max()) for gradient in gradients])
            self._is_needed = len(set(self._group.all_gather(checksum))) > 1
            if self._is_needed:
                self._warn(
                    "the ranks' gradients differ, so they are averaged before each step; DistributedDataParallel is "
                    'faster, and join(parallel="off") makes each process a separate learner'
                )
        if not self._is_needed:
            return
        has_gradient = self._group.all_gather([p.grad is not None for p in parameters])
        for parameter, *on_ranks in zip(parameters, *has_gradient, strict=True):
            if any(on_ranks):
                if parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
                dist.all_reduce(parameter.grad.div_(self._group.size))
