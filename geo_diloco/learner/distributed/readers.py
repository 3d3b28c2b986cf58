"""Which ranks read which tensors of a checkpoint, so that a node without the folder gets only its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from torch import Tensor

from geo_diloco.devices.shards import Region
from geo_diloco.learner.checkpoint.shard_files import StoredShard, rank_file
from geo_diloco.learner.checkpoint.store import MAIN_FILE, open_checkpoint

Readers = Mapping[tuple[str, str], Sequence[int]]
"""The ranks that read a tensor, by the names of its file and itself. All ranks may read one that is not listed."""


def checkpoint_readers(
    path: Path, parameters: Mapping[str, Tensor], regions: Sequence[Mapping[str, Region]]
) -> Readers:
    """`regions` has each rank's shard of each parameter. Only rank 0 reads the anchors."""
    checkpoint = open_checkpoint(path)
    readers = {(MAIN_FILE, name): [0] for name in checkpoint.tensors if name.startswith("anchor.")}
    for name, stored in checkpoint.shards.tensors.items() if checkpoint.shards else ():
        owner = _parameter_of(name)
        if owner not in parameters or list(parameters[owner].shape) != stored.shape:
            continue
        for shard in stored.shards:
            ranks = [rank for rank, own in enumerate(regions) if _overlaps(shard, own[owner])]
            readers[rank_file(shard.rank), name] = ranks
    return readers


def _parameter_of(name: str) -> str:
    """Return the parameter that a stored tensor of its shape is sharded like when it is restored, or ""."""
    section, _, rest = name.partition(".")
    if section == "model":
        return rest
    parameter, _, key = rest.rpartition(".")
    return parameter if section.startswith("optimizer") and key != "step" else ""


def _overlaps(shard: StoredShard, region: Region) -> bool:
    spans = zip(shard.offsets, shard.sizes, region, strict=True)
    return all(max(start, own.start) < min(start + size, own.stop) for start, size, own in spans)
