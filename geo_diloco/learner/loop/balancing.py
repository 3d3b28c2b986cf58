"""Balance a mixture of experts by its routers' biases (arXiv 2408.15664), and report the experts that fall idle."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geo_diloco.manifest import RunManifest
from geo_diloco.models.experts import LOAD, ExpertLayer, expert_layers
from geo_diloco.numerics.parameters import plain_modules
from geo_diloco.protocol.metrics import IDLE_EXPERTS, IDLE_SHARE

BIAS_RATE = 0.01
"""The step of an idle expert's bias. One with a tenth too few tokens gets DeepSeek-V3's step of 0.001."""
REPORT_STEPS = 100


def _bias_change(load: Tensor) -> Tensor:
    """Follow the size of each error. A step by its sign alone is too slow for a high learning rate, or oscillates."""
    shortfall = (1 - len(load) * load / load.sum().clamp(min=1)).clamp(min=-1)
    return BIAS_RATE * (shortfall - shortfall.mean())


class ExpertBalancer:
    """Trains the biases that the run synchronises. It needs `fast_kernels`, which counts the tokens."""

    def __init__(
        self,
        model: nn.Module,
        manifest: RunManifest,
        device: torch.device,
        report: Callable[[Mapping[str, float]], None],
        *,
        is_parallel: bool = False,
    ) -> None:
        self._trained = frozenset(manifest.sync.buffers or ())
        self._layers = [each for each in expert_layers(model) if manifest.model.is_pretraining or self._trains(each)]
        self._modules = dict(plain_modules(model))
        self._report = report
        self._is_parallel = is_parallel
        self._loads = [torch.zeros(each.num_experts + 1, dtype=torch.int64, device=device) for each in self._layers]
        self._totals = [torch.zeros_like(each[:-1]) for each in self._loads]
        self._steps = 0
        for layer, load in zip(self._layers, self._loads, strict=True):
            vars(layer.experts)[LOAD] = load

    def step(self) -> None:
        """Call it after each optimizer step, on every rank. Only a report waits for the device."""
        if not self._layers:
            return
        for layer, load, total in zip(self._layers, self._take_loads(), self._totals, strict=True):
            total.add_(load)
            if layer.bias is not None and self._trains(layer):
                owner, _, name = layer.bias.rpartition(".")
                bias = getattr(self._modules[owner], name)
                bias.add_(_bias_change(load).view_as(bias))
        self._steps += 1
        if self._steps % REPORT_STEPS == 0:
            self._report_idle()

    def _trains(self, layer: ExpertLayer) -> bool:
        return layer.bias in self._trained

    def _take_loads(self) -> list[Tensor]:
        """Return the tokens of each expert in this step, over all ranks."""
        joined = torch.cat(self._loads)
        for load in self._loads:
            load.zero_()
        if self._is_parallel:
            dist.all_reduce(joined)
        return [each[:-1] for each in torch.split(joined, list(map(len, self._loads)))]

    def _report_idle(self) -> None:
        totals = [each.cpu().double() for each in self._totals]
        are_idle = [each < IDLE_SHARE * each.mean() for each in totals if each.any()]
        if are_idle:
            self._report({IDLE_EXPERTS: float(torch.cat(are_idle).double().mean())})
        for total in self._totals:
            total.zero_()
