"""Storage for `torch.distributed.checkpoint` (DCP), which decides who writes a shard and reshards on loading.

DCP's default storage unpickles its metadata. Its safetensors storage holds a rank's whole file in memory while writing.
Importing DCP is slow, so import this module only when it is needed.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import LoadPlan, LoadPlanner, SavePlan, SavePlanner, WriteItemType
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter, WriteResult
from torch.distributed.tensor import DTensor, Replicate
from torch.futures import Future

from geo_diloco.errors import RunDirError
from geo_diloco.learner.checkpoint.shard_files import INDEX, ShardIndex, StoredShard, StoredTensor, rank_file
from geo_diloco.learner.checkpoint.tensorfile import write_tensors
from geo_diloco.numerics.buffers import zero_vector

_Files = Mapping[int, Mapping[str, Tensor]]


def divide_shards(tensors: Mapping[str, Tensor], extra: dict[str, Any], group: ProcessGroup) -> RankShards:
    """Return what this rank must write of the state of all. Collective; raises RunDirError on every rank or on none.

    Plain tensors with the same name count as replicas and are written once.
    """
    state = {name: _reduced(tensor.detach()) for name, tensor in tensors.items()}
    planner = DefaultSavePlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    shards = RankShards(group.rank(), extra)
    try:
        save(state, storage_writer=shards, planner=planner, process_group=group)
    except CheckpointException as error:
        rank, cause = _first_failure(error)
        raise RunDirError(f"rank {rank}: {cause}") from cause
    return shards


def load_shards(name: str, target: Tensor, stored: StoredTensor, files: _Files) -> None:
    """Fill this rank's part of `target`, reading one stored shard at a time. Runs no collectives."""
    planner = DefaultLoadPlanner(flatten_state_dict=False, flatten_sharded_tensors=False)
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            load({name: target}, storage_reader=_ShardReader(name, stored, files), planner=planner, no_dist=True)
    except CheckpointException as error:
        _, cause = _first_failure(error)
        raise cause from None


def load_whole(name: str, target: Tensor, whole: Tensor) -> None:
    """Fill this rank's part of `target` from an unsharded tensor."""
    shard = StoredShard(rank=0, offsets=[0] * whole.ndim, sizes=list(whole.shape))
    load_shards(name, target, StoredTensor(shape=shard.sizes, dtype="", shards=[shard]), {0: {name: whole}})


def _first_failure(error: CheckpointException) -> tuple[int, Exception]:
    """Unwrap the first error from DCP's exception, which wraps every failure, even KeyboardInterrupt."""
    rank = min(error.failures)
    cause = error.failures[rank][0]
    if not isinstance(cause, Exception):
        raise cause
    return rank, cause


def _reduced(tensor: Tensor) -> Tensor:
    """Reduce a partial DTensor across its ranks. Otherwise DCP would store only one rank's part of the sum."""
    if isinstance(tensor, DTensor) and any(each.is_partial() for each in tensor.placements):
        return tensor.redistribute(placements=[Replicate() if p.is_partial() else p for p in tensor.placements])
    return tensor


def _completed[T](result: T) -> Future[T]:
    future: Future[T] = Future()
    future.set_result(result)
    return future


class RankShards(StorageWriter):
    """Keeps the live tensors that DCP assigns to one rank, so that they can be written without collectives."""

    def __init__(self, rank: int, extra: dict[str, Any]) -> None:
        self._rank = rank
        self._extra = extra
        self._plans: list[SavePlan] = []
        self._tensors: dict[str, Tensor] = {}

    @property
    def num_bytes(self) -> int:
        return sum(tensor.nbytes for tensor in self._tensors.values())

    def stage(self) -> None:
        """Copy the tensors to main memory, which `write` frees again. Training may then go on."""
        lengths = [4 * math.ceil(tensor.nbytes / 16) for tensor in self._tensors.values()]  # aligned for any dtype
        parts = zero_vector(sum(lengths)).split_with_sizes(lengths)
        self._tensors = {
            name: part.view(tensor.dtype)[: tensor.numel()].view(tensor.shape).copy_(tensor)
            for (name, tensor), part in zip(self._tensors.items(), parts, strict=True)
        }

    def write(self, folder: Path) -> list[str]:
        """Write this rank's file, and on rank 0 the index. Return their names. They are not synced yet."""
        name = rank_file(self._rank)
        try:
            write_tensors(self._tensors, folder / name)
        finally:
            self._tensors.clear()
        if self._rank:
            return [name]
        self._index().write(folder)
        return [name, INDEX]

    # ---- called by DCP

    def reset(self, checkpoint_id: object = None) -> None:
        """Do nothing, because the folder never changes."""

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: object) -> bool:
        return False

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because the folder already exists."""

    def prepare_local_plan(self, plan: SavePlan) -> SavePlan:
        return SavePlan(plan.items, storage_data=self._extra)

    def prepare_global_plan(self, plans: list[SavePlan]) -> list[SavePlan]:
        self._plans = plans
        return [SavePlan(plan.items) for plan in plans]

    def write_data(self, plan: SavePlan, planner: SavePlanner) -> Future[list[WriteResult]]:
        shards: dict[str, Any] = {item.index.fqn: planner.resolve_data(item) for item in plan.items}
        if len(shards) != len(plan.items):
            raise ValueError("a tensor with several shards on one rank cannot be stored")
        self._tensors = shards
        return _completed([])

    def finish(self, metadata: Metadata, results: list[list[WriteResult]]) -> None:
        """Do nothing, because `write` adds the index."""

    def _index(self) -> ShardIndex:
        tensors: dict[str, StoredTensor] = {}
        for rank, plan in enumerate(self._plans):
            for item in plan.items:
                name, data = item.index.fqn, item.tensor_data
                assert data is not None
                if name not in tensors:
                    dtype = str(data.properties.dtype).removeprefix("torch.")
                    is_dtensor = item.type == WriteItemType.SHARD
                    tensors[name] = StoredTensor(shape=list(data.size), dtype=dtype, is_dtensor=is_dtensor, shards=[])
                if data.chunk.sizes.numel():
                    shard = StoredShard(rank=rank, offsets=list(data.chunk.offsets), sizes=list(data.chunk.sizes))
                    tensors[name].shards.append(shard)
        return ShardIndex(tensors=tensors, ranks=[plan.storage_data for plan in self._plans])


class _ShardReader(StorageReader):
    """Serves one tensor. DCP unpickles only entries that are not tensors, and this reader has none."""

    def __init__(self, name: str, stored: StoredTensor, files: _Files) -> None:
        self._name, self._stored, self._files = name, stored, files

    def reset(self, checkpoint_id: object = None) -> None:
        """Do nothing, because the files never change."""

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: object) -> bool:
        return False

    def set_up_storage_reader(self, metadata: Metadata, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        """Do nothing, because the files are already open."""

    def read_metadata(self, *args: Any, **kwargs: Any) -> Metadata:
        chunks = [ChunkStorageMetadata(torch.Size(s.offsets), torch.Size(s.sizes)) for s in self._stored.shards]
        return Metadata({self._name: TensorStorageMetadata(TensorProperties(), torch.Size(self._stored.shape), chunks)})

    def prepare_local_plan(self, plan: LoadPlan) -> LoadPlan:
        return plan

    def prepare_global_plan(self, plans: list[LoadPlan]) -> list[LoadPlan]:
        return plans

    def read_data(self, plan: LoadPlan, planner: LoadPlanner) -> Future[None]:
        for item in plan.items:
            if item.lengths.numel() == 0:
                continue
            assert item.storage_index.index is not None
            file = self._files[self._stored.shards[item.storage_index.index].rank]
            box = tuple(slice(at, at + size) for at, size in zip(item.storage_offsets, item.lengths, strict=True))
            target = planner.resolve_tensor(item).detach()
            target.copy_(file[self._name][box])
            planner.commit_tensor(item, target)
        return _completed(None)
