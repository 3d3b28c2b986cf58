"""Apply a function to whole matrices whose rows are sharded, with a different matrix on each rank.

    rank 0:  A0 B0        A0 A1 -> f(A)        f(A)0 f(B)0
    rank 1:  A1 B1   =>   B0 B1 -> f(B)   =>   f(A)1 f(B)1

Copies of the model on other nodes repeat the work, so nothing passes between them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard, distribute_tensor

MatrixFunction = Callable[[Tensor], Tensor]


def map_matrices(
    function: MatrixFunction, parameters: Sequence[Tensor], part_of: MatrixFunction
) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each parameter with this rank's part of the result. All ranks must pass the same parameters.

    `part_of` returns this rank's part of a parameter's input. A rank holds one whole matrix at a time.
    """
    by_mesh: dict[DeviceMesh, list[DTensor]] = defaultdict(list)
    for parameter in cast("Sequence[DTensor]", parameters):
        *outer, inner = parameter.placements
        if inner == Shard(0) and all(each.is_replicate() for each in outer):
            by_mesh[parameter.device_mesh].append(parameter)
        else:
            yield parameter, _on_every_rank(function, parameter, part_of(parameter))
    for mesh, matrices in by_mesh.items():
        ranks = mesh.get_group(mesh.ndim - 1)
        matrices.sort(key=lambda each: sorted(each.shape))  # those of one turn then take equally long
        for start in range(0, len(matrices), ranks.size()):
            turn = matrices[start : start + ranks.size()]
            results = _on_one_rank_each(function, turn, [part_of(each) for each in turn], ranks)
            yield from zip(turn, results, strict=True)


def _on_one_rank_each(
    function: MatrixFunction, matrices: Sequence[Tensor], parts: list[Tensor], ranks: dist.ProcessGroup
) -> list[Tensor]:
    rows, columns = matrices[ranks.rank()].shape if ranks.rank() < len(matrices) else (0, 0)
    shard_rows = -(-rows // ranks.size())
    shard_sizes = [columns * max(0, min(shard_rows, rows - rank * shard_rows)) for rank in range(ranks.size())]
    part_sizes = [each.numel() for each in parts] + [0] * (ranks.size() - len(parts))
    joined = torch.cat([each.flatten() for each in parts])
    whole = joined.new_empty((rows, columns))
    dist.all_to_all_single(whole.view(-1), joined, shard_sizes, part_sizes, ranks)
    if rows:
        whole.copy_(function(whole))
    dist.all_to_all_single(joined, whole.view(-1), part_sizes, shard_sizes, ranks)
    return [result.view_as(part) for result, part in zip(joined.split_with_sizes(part_sizes), parts, strict=False)]


def _on_every_rank(function: MatrixFunction, like: DTensor, part: Tensor) -> Tensor:
    """Serve the other placements that a script may choose."""
    sharded = DTensor.from_local(part, like.device_mesh, like.placements, shape=like.shape, stride=like.stride())
    result = function(sharded.full_tensor())
    return distribute_tensor(result, like.device_mesh, like.placements, src_data_rank=None).to_local()
