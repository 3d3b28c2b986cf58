"""Locate this rank's shard of a parameter. Nothing here communicates."""

from __future__ import annotations

from torch import Tensor
from torch.distributed.tensor import DTensor, Replicate, Shard

from geo_diloco.devices.memory import local_part
from geo_diloco.errors import ModelError

Region = tuple[range, ...]
"""A block of a tensor: one range of indices per dimension."""


def shard_region(tensor: Tensor) -> Region:
    """Return the position of `local_part` in the full tensor. Raises ModelError for an unsupported placement."""
    region = [range(size) for size in tensor.shape]
    if isinstance(tensor, DTensor):
        mesh = tensor.device_mesh
        for axis, placement in enumerate(tensor.placements):
            if type(placement) is Shard:  # splits as `torch.chunk` does, so the last shards may be short or empty
                indices, index = region[placement.dim], mesh.get_local_rank(axis)
                size = -(-len(indices) // mesh.size(axis))
                region[placement.dim] = indices[index * size : (index + 1) * size]
            elif not isinstance(placement, Replicate):
                raise ModelError(
                    f"a parameter has the placement {placement!r}, and only Shard and Replicate can be synchronised; "
                    "use DDP, FSDP2 or HSDP without tensor parallelism"
                )
    return tuple(region)


def is_later_replica(tensor: Tensor) -> bool:
    """Return whether this is a shard of another copy of the model than the first, as on the second node of HSDP."""
    if not isinstance(tensor, DTensor):
        return False
    axes = [axis for axis, placement in enumerate(tensor.placements) if isinstance(placement, Replicate)]
    return any(tensor.device_mesh.get_local_rank(axis) for axis in axes)


def select(tensor: Tensor, region: Region) -> Tensor:
    """Return a view of a region."""
    return tensor[tuple(slice(indices.start, indices.stop) for indices in region)]


def load_shard_(target: Tensor, full: Tensor) -> None:
    """Copy this rank's part of `full` into a parameter, reading only that part."""
    if (shard := local_part(target)).numel():
        shard.copy_(select(full, shard_region(target)))
