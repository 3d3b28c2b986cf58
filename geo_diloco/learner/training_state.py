"""Everything that a learner does to the model and optimizers of one process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geo_diloco.devices.accelerators import renew_allocator_caps
from geo_diloco.devices.memory import Offload, is_out_of_memory, local_part, tensors_in
from geo_diloco.errors import UserError
from geo_diloco.learner.checkpoint.saving import SavedState, Stateful
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.lifecycle.divergence import is_finite
from geo_diloco.learner.schedule import LearningRates
from geo_diloco.learner.state.buffers import ModelBuffers, WeightsWithBuffers
from geo_diloco.learner.state.fsdp import reshard
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.state.weights import Weights, local_weights
from geo_diloco.models.streaming import release_layers
from geo_diloco.numerics.fragments import Layout, plain_buffers

Optimizers = Optimizer | Sequence[Optimizer]
LoadFragment = Callable[[int, Tensor], None]


class TrainingState:
    """A model and its optimizers. Makes no decisions, so several ranks can run the same calls."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Optimizers,
        layout: Layout,
        *,
        weights: Callable[[MasterWeights, Layout], Weights] | None = None,
        masters: MasterWeights | None = None,
    ) -> None:
        """Raises LayoutError if the model is not the run's."""
        self.model, self.layout = model, layout
        self.optimizers = tuple(optimizers) if isinstance(optimizers, Sequence) else (optimizers,)
        self.masters = masters or MasterWeights(layout.bind(model), self.optimizers)
        self.tensors = self.masters.tensors
        self._synchronised = ModelBuffers(model, layout)
        parameters = (weights or partial(local_weights, model=model))(self.masters, layout.without_buffers())
        self.weights: Weights = WeightsWithBuffers(parameters, self._synchronised, layout, self.write_buffers)
        self.saved = SavedState(model, self.optimizers, self.masters)
        self.has_own_schedule = False
        """Whether the script has taken over a learning rate."""
        self.release_caches: Callable[[], None] = lambda: None
        """Frees what the loop keeps on the accelerator besides this state."""
        persistent = {id(tensor) for tensor in model.state_dict(keep_vars=True).values()}
        self._initial_buffers = {
            name: buffer.detach().to("cpu", copy=True)
            for name, buffer in plain_buffers(model).items()
            if id(buffer) in persistent and buffer.is_floating_point() and is_finite(buffer)  # a mask may hold -inf
        }
        self._with_lazy_state = [optimizer for optimizer in self.optimizers if not optimizer.state]
        self._rates: list[LearningRates] = []
        self._offload: Offload | None = None
        self._aside: list[tuple[Tensor, Tensor]] = []
        """During a measurement, each tensor that training has changed, with its copy."""

    def share_anchors(self, anchors: Sequence[Tensor]) -> None:
        """Begin to give other ranks their shards of the anchors that have changed. One process has nothing to do."""

    @contextmanager
    def measuring(self, anchors: Sequence[Tensor]) -> Iterator[LoadFragment]:
        """Let forward passes use the run's weights, and yield a function that tries other values for one fragment."""
        self._put_aside()
        try:
            for fragment, anchor in enumerate(anchors):
                self.weights.write(fragment, anchor)
            yield self.weights.write
        finally:
            self._put_back()

    def _put_aside(self) -> None:
        self.masters.refresh()
        tensors = [*map(local_part, self.tensors.values()), *self._synchronised.views()]
        self._aside = [(tensor, _spare_copy(tensor)) for tensor in tensors]

    def _put_back(self) -> None:
        if self._aside:
            for tensor, copy in self._aside:
                tensor.copy_(copy)
            self._aside = []
            self.masters.publish()

    def _load_buffers(self, fragment: int, vector: Tensor) -> Tensor:
        """Set this process's buffers from a fragment, and return its parameters."""
        parameters, values = self.layout.split(fragment, vector)
        self._synchronised.write(fragment, values)
        return parameters

    def write_buffers(self, fragment: int, values: Tensor) -> None:
        """Set the fragment's synchronised buffers."""
        self._synchronised.write(fragment, values)

    def find_nonfinite(self) -> str | None:
        """Name the first part of the state that holds NaN or infinity."""
        for name, tensor in (self.masters.parameters | self._buffers()).items():
            if not is_finite(tensor):
                return name
        return None if all(map(is_finite, self._optimizer_tensors())) else "the optimizer state"

    @torch.no_grad()
    def reset(self) -> None:
        """Clear gradients and optimizer state, and restore the buffers that are not finite."""
        reshard(self.model)
        self.model.zero_grad(set_to_none=True)
        for optimizer in self._with_lazy_state:
            optimizer.state.clear()
        for tensor in self._optimizer_tensors():
            tensor.zero_()
        for name, buffer in self._buffers().items():
            if not is_finite(buffer):
                buffer.copy_(self._initial_buffers[name])

    def start_schedule(self, factor: float) -> None:
        """Take charge of the learning rates, and scale them by `factor` at the first step."""
        self._rates = [LearningRates(optimizer, self._on_takeover) for optimizer in self.optimizers]
        for rates in self._rates:
            rates.apply_at_first_step(factor)

    def set_rate_factor(self, factor: float) -> None:
        for rates in self._rates:
            rates.apply(factor)

    def replace_beta1(self, old: float, new: float) -> None:
        """Change Adam's first beta in the groups that have the old value. The script has chosen any other."""
        for group in (group for each in self.optimizers for group in each.param_groups):
            if "betas" in group and isinstance(group["betas"][0], float) and group["betas"][0] == old:
                group["betas"] = (new, *group["betas"][1:])

    def replace_weight_decay(self, old: float, new: float) -> None:
        """Change the weight decay in the groups that have the old value."""
        for group in (group for each in self.optimizers for group in each.param_groups):
            if group.get("weight_decay") == old:
                group["weight_decay"] = new

    def offload_bytes(self) -> int:
        """Return the host memory that `offload` needs."""
        release_layers(self.model)
        return Offload(self.model, *self.optimizers, masters=self.tensors).num_bytes

    def offload(self) -> bool:
        """Move the state off the accelerator. Returns False if some of it did not fit."""
        self.release_caches()
        release_layers(self.model)
        self._offload = self._offload or Offload(self.model, *self.optimizers, masters=self.tensors)
        return self._offload.to_host()

    def reload(self) -> bool:
        """Undo `offload`. Returns False if the accelerator has no room."""
        renew_allocator_caps()
        if self._offload is not None and self._offload.restore():
            self._offload = None
        return self._offload is None

    def checkpoint_bytes(self) -> int:
        """Estimate the size of what `capture` returns."""
        tensors = [*self.tensors.values(), *self._buffers().values(), *self._optimizer_tensors()]
        return sum(tensor.numel() * tensor.element_size() for tensor in tensors)

    def pending_optimizer_bytes(self) -> int:
        """Estimate the state that optimizers will create at their first step, as two float32 moments."""
        groups = [group for each in self.optimizers if not each.state for group in each.param_groups]
        return 8 * int(sum(p.numel() for group in groups for p in group["params"] if p.requires_grad))

    def capture(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return the live tensors and the JSON data of a checkpoint."""
        self.masters.refresh()
        return self.saved.capture()

    def restore(self, checkpoint: LearnerCheckpoint) -> None:
        """Raises ModelError if the checkpoint does not fit."""
        self.saved.restore(checkpoint)
        self.masters.publish()

    def register_state(self, name: str, value: Stateful) -> None:
        if not (isinstance(name, str) and name and _is_stateful(value)):
            raise UserError(
                "register_state takes a name and an object with state_dict() and load_state_dict(), "
                f"not {name!r:.60} and a {type(value).__name__}"
            )
        self.saved.register_state(name, value)

    def register_scheduler(self, scheduler: LRScheduler) -> str | None:
        """Let a scheduler set its optimizer's rates. Returns a message if the saved state does not fit."""
        if not _is_stateful(scheduler):
            raise UserError(f"register_scheduler takes a learning rate scheduler, not a {type(scheduler).__name__}")
        own = [rates for rates in self._rates if rates.optimizer is getattr(scheduler, "optimizer", None)]
        for rates in own or self._rates:
            rates.release()
        return self.saved.register_scheduler(scheduler)

    def _on_takeover(self) -> None:
        self.has_own_schedule = True

    def _buffers(self) -> dict[str, Tensor]:
        return {name: buffer for name, buffer in plain_buffers(self.model).items() if name in self._initial_buffers}

    def _optimizer_tensors(self) -> list[Tensor]:
        return list(tensors_in([optimizer.state for optimizer in self.optimizers]))


def _spare_copy(tensor: Tensor) -> Tensor:
    """Copy a tensor on its device, where the last step's gradients have left room. DDP keeps those, and may not."""
    try:
        return tensor.clone()
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    return tensor.to("cpu", copy=True)


def check_model_and_optimizers(model: object, optimizer: object) -> None:
    """Raise UserError unless these are a model and one or more optimizers that train it."""
    call = "peer.learner(model, optimizer)"
    if not isinstance(model, nn.Module):
        raise UserError(f"{call}: the model is a {type(model).__name__}, not a torch.nn.Module")
    reshard(model)  # makes the model list its real parameters
    optimizers = optimizer if isinstance(optimizer, Sequence) and optimizer else [optimizer]
    trained: set[int] = set()
    for each in optimizers:
        if not isinstance(each, Optimizer):
            raise UserError(f"{call}: the optimizer is a {type(each).__name__}, not a torch.optim.Optimizer")
        trained.update(id(parameter) for group in each.param_groups for parameter in group["params"])
    if len(set(map(id, optimizers))) < len(optimizers):
        raise UserError(f"{call}: an optimizer is listed twice; pass each one once")
    if trained.isdisjoint(map(id, model.parameters())):
        raise UserError(
            f"{call}: the optimizer trains none of this model's parameters; make it from "
            "model.parameters(), after the model is on its device"
        )


def _is_stateful(value: object) -> bool:
    return all(callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))
