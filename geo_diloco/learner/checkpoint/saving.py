"""Capture and restore the part of a checkpoint that belongs to the model, the optimizers and the script."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import torch
from safetensors import SafetensorError
from torch import Tensor, nn
from torch.optim import Optimizer

from geo_diloco.devices.accelerators import device_module
from geo_diloco.devices.memory import is_dtensor, local_part
from geo_diloco.errors import ModelError, RunDirError
from geo_diloco.learner.checkpoint.contents import StateCollector, StateReader
from geo_diloco.learner.checkpoint.optimizer_state import OptimizerState, state_holders
from geo_diloco.learner.checkpoint.registry import Stateful as Stateful
from geo_diloco.learner.checkpoint.registry import StateRegistry
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.numerics.fragments import plain_buffers


class SavedState:
    """One rank's share of a checkpoint. Runs no collectives."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], masters: MasterWeights) -> None:
        self._model, self._optimizers, self._masters = model, optimizers, masters
        self._registry = StateRegistry(optimizers)
        self._rank, self._world_size = 0, 1
        self._device = next(iter(masters.parameters.values())).device
        self.warnings: list[str] = []
        """What could not be restored exactly. The learner reports and clears these."""

    def set_rank(self, rank: int, world_size: int) -> None:
        self._rank, self._world_size = rank, world_size

    def capture(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return what goes into the main files. With several ranks that is nothing: each writes its own file."""
        if self._world_size > 1:
            return {}, {"not_saved": []}
        tensors, extra = self.capture_rank()
        if dtensors := [name for name, tensor in tensors.items() if is_dtensor(tensor)]:
            extra["dtensors"] = dtensors  # on one rank, a shard is the whole tensor
        return {name: local_part(t) if is_dtensor(t) else t for name, t in tensors.items()}, extra

    def capture_rank(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Return this rank's live tensors (not copies) and JSON data."""
        collector = StateCollector(is_distributed=self._world_size > 1)
        collector.tensors |= {f"model.{name}": tensor for name, tensor in self._masters.tensors.items()}
        for name, buffer in self._buffers().items():
            if self._rank == 0 or is_dtensor(buffer):  # as in DDP, rank 0's buffers count
                collector.tensors[name] = buffer
        device = next(iter(self._masters.tensors.values())).device  # the CPU while offloaded
        extra: dict[str, Any] = {"device": device.type, "not_saved": collector.not_saved}
        for optimizer in self._optimizer_states():
            extra |= optimizer.capture(collector)
        extra |= self._registry.capture(collector)
        collector.tensors[self._rng_name("cpu")] = torch.get_rng_state()
        if (kind := self._device.type) != "cpu":
            collector.tensors[self._rng_name(kind)] = device_module(kind).get_rng_state(self._device)
        return collector.tensors, extra

    @torch.no_grad()
    def restore(self, checkpoint: LearnerCheckpoint) -> None:
        """Load a checkpoint from any number of ranks. Raises ModelError if it does not fit."""
        try:
            reader = StateReader(checkpoint, self._rank, self._world_size)
            for name, tensor in self._masters.tensors.items():
                reader.read_into(f"model.{name}", tensor)
            stored = {name.replace("_orig_mod.", ""): name for name in reader.names}  # older names of compiled models
            for name, buffer in self._buffers().items():
                reader.read_into(stored[name], buffer)
            self.warnings += filter(None, (optimizer.restore(reader) for optimizer in self._optimizer_states()))
            self._restore_rng(reader)
            self._registry.restore(reader)
        except (KeyError, RuntimeError, ValueError) as error:
            raise ModelError(f"this learner's checkpoint does not fit its model and optimizer: {error}") from error
        except (OSError, SafetensorError) as error:
            raise RunDirError(f"cannot read the checkpoint {checkpoint.path}: {error}") from error

    def register_state(self, name: str, value: Stateful) -> None:
        if (warning := self._registry.register(name, value)) is not None:
            self.warnings.append(warning)

    def register_scheduler(self, scheduler: Stateful) -> str | None:
        return self._registry.register_scheduler(scheduler)

    def _restore_rng(self, reader: StateReader) -> None:
        """Restore this rank's random state. A new rank keeps its own seed, so that ranks' dropout masks differ."""
        if (name := self._rng_name("cpu")) in reader.names:
            torch.set_rng_state(reader.read(name))
        if (kind := self._device.type) != "cpu" and (name := self._rng_name(kind)) in reader.names:
            device_module(kind).set_rng_state(reader.read(name), self._device)

    def _rng_name(self, device: str) -> str:
        return f"rng.{device}.{self._rank}" if self._rank else f"rng.{device}"

    def _optimizer_states(self) -> Iterator[OptimizerState]:
        for index, outer in enumerate(self._optimizers):
            for prefix, optimizer in state_holders(outer, f"optimizer{index or ''}"):
                yield OptimizerState(optimizer, prefix, self._masters.parameters, self._masters.tensors)

    def _buffers(self) -> dict[str, Tensor]:
        persistent = {id(tensor) for tensor in self._model.state_dict(keep_vars=True).values()}
        return {f"buffer.{name}": each for name, each in plain_buffers(self._model).items() if id(each) in persistent}
