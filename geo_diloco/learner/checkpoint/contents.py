"""One rank's view of a checkpoint's tensors and JSON data, whatever the number of ranks that wrote it."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor

from geo_diloco.devices.memory import is_dtensor, tensor_bytes
from geo_diloco.learner.checkpoint.nested import flatten
from geo_diloco.learner.checkpoint.store import LearnerCheckpoint
from geo_diloco.learner.checkpoint.tensorfile import TensorFile


class StateCollector:
    """Collects live tensors under their names in a checkpoint."""

    def __init__(self, *, is_distributed: bool) -> None:
        self.tensors: dict[str, Tensor] = {}
        self.not_saved: list[str] = []
        self._is_distributed = is_distributed

    def nested(self, label: str, value: object) -> Any:
        """Return a container as JSON data, or None if it cannot be stored.

        With several ranks, a plain tensor is named after its contents. Replicas are then stored once, and two ranks
        have equal JSON data exactly if their values are equal.
        """
        found: dict[str, Tensor] = {}
        numbers = itertools.count()

        def store(tensor: Tensor) -> str:
            if not self._is_distributed:
                name = f"nested.{len(self.tensors) + len(found)}"
            elif is_dtensor(tensor):
                name = f"nested.{label}.{next(numbers)}"
            else:
                name = f"nested.{_content_digest(tensor)}"
            found[name] = tensor
            return name

        try:
            data = flatten(value, store)
        except TypeError as error:
            self.not_saved.append(f"{label} ({error})")
            return None
        self.tensors |= found
        return data


class StateReader:
    """Reads one tensor at a time and reshards it. Runs no collectives."""

    def __init__(self, checkpoint: LearnerCheckpoint, rank: int, world_size: int) -> None:
        shards = checkpoint.shards
        self.ranks: Sequence[Mapping[str, Any]] = [checkpoint.extra] if shards is None else shards.ranks
        """The JSON data of each rank that wrote the checkpoint."""
        self.own = self.ranks[rank % len(self.ranks)]
        self.is_resized = len(self.ranks) != world_size
        self._whole = checkpoint.tensors
        self._sharded = {} if shards is None else shards.tensors
        self._dtensors = {name for name, stored in self._sharded.items() if stored.is_dtensor}
        self._dtensors.update(checkpoint.extra.get("dtensors", ()))
        self._files: dict[int, TensorFile] = {}
        if shards is not None and checkpoint.path is not None:
            self._files = {number: TensorFile(checkpoint.path / name) for number, name in enumerate(shards.files)}
        self.names = dict.fromkeys([*self._whole, *self._sharded]).keys()

    def was_dtensor(self, name: str) -> bool:
        return name in self._dtensors

    def keep_only(self, names: Iterable[str]) -> None:
        """Read these tensors into host memory and close the files."""
        self._whole = {name: self.read(name) for name in names}
        self._sharded, self._files = {}, {}

    def read_into(self, name: str, target: Tensor) -> None:
        if name not in self._sharded:
            _copy_part(name, self._whole[name], target)
            return
        from geo_diloco.learner.checkpoint.shard_storage import load_shards

        load_shards(name, target.detach(), self._sharded[name], self._files)

    def read(self, name: str, like: Tensor | None = None) -> Tensor:
        """Return a tensor with its stored dtype, on the CPU or placed as `like` is."""
        if name in self._sharded:
            stored = self._sharded[name]
            target = _allocate(torch.Size(stored.shape), getattr(torch, stored.dtype), like)
            self.read_into(name, target)
            return target
        whole = self._whole[name]
        if not is_dtensor(like):
            return whole if like is None else whole.to(like.device)
        target = _allocate(whole.shape, whole.dtype, like)
        _copy_part(name, whole, target)
        return target


def _allocate(shape: torch.Size, dtype: torch.dtype, like: Tensor | None) -> Tensor:
    """Allocate a tensor with the device and sharding of `like`, or on the CPU if that is None.

    If `like` is a DTensor of another shape, the result is replicated instead, or a plain tensor if it is a scalar.
    """
    if like is not None and like.shape == shape:
        return torch.empty_like(like.detach(), dtype=dtype)
    if like is not None and shape:
        return like.detach().new_empty(shape, dtype=dtype)
    return torch.empty(shape, dtype=dtype, device="cpu" if like is None else like.device)


def _copy_part(name: str, whole: Tensor, target: Any) -> None:
    """Copy this rank's part of a whole tensor."""
    if whole.shape != target.shape:
        raise ValueError(f"{name} was saved with shape {tuple(whole.shape)}, not {tuple(target.shape)}")
    if is_dtensor(target):
        from geo_diloco.learner.checkpoint.shard_storage import load_whole

        load_whole(name, target.detach(), whole)
    else:
        target.detach().copy_(whole)


def _content_digest(tensor: Tensor) -> str:
    hasher = blake3(f"{tensor.dtype}{tuple(tensor.shape)}".encode())
    for chunk in tensor_bytes(tensor):
        hasher.update(chunk)
    return hasher.hexdigest(16)
