"""Move fragments between rank 0's host memory and the shards or replicas of all ranks."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geo_diloco.devices.memory import local_part
from geo_diloco.devices.shards import Region, select, shard_region
from geo_diloco.devices.streams import BufferPool, Wait
from geo_diloco.errors import ModelError
from geo_diloco.learner.distributed.failures import rank_failures
from geo_diloco.learner.distributed.group import RankGroup, new_gloo_group
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.state.weights import LocalWeights
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import Layout, TensorSpec

Pieces = tuple[tuple[TensorSpec, Region], ...]
"""What one rank holds of a fragment. Regions are in the coordinates of the full parameter."""
BUFFERS = 2
"""A rank's buffers for each direction, so that a sample and an adoption in one step do not wait for each other."""


class _Delivery(NamedTuple):
    own: Tensor
    arrived: Future[None]

    def wait(self) -> Tensor:
        self.arrived.result()
        return self.own


class DistributedWeights:
    """`Weights` for a model that is replicated, sharded or both.

    All ranks must make the same calls, and only rank 0 passes or receives vectors. Each rank stages its pieces of a
    fragment in a host buffer. Each direction has a background thread, and a process group that nothing else uses.
    """

    def __init__(self, model: nn.Module, group: RankGroup, masters: MasterWeights, layout: Layout) -> None:
        """Raises ModelError if the shards do not add up to the model."""
        self._layout, self._rank = layout, group.rank
        self._regions = {name: shard_region(tensor) for name, tensor in masters.parameters.items()}
        regions = self.regions_by_rank = group.all_gather(self._regions)
        self._pieces = [[_pieces(layout.of(f), each) for each in regions] for f in range(layout.num_fragments)]
        """The pieces that each rank holds, indexed by fragment and then by rank."""
        self._sources = [_sources(layout.of(f), by_rank) for f, by_rank in enumerate(self._pieces)]
        self._local = LocalWeights(masters, self._views, model)
        self.device = self._local.device
        sizes = [sum(self._sizes(f)) for f in range(layout.num_fragments) if not self._is_direct(f)]
        self._read_buffers = BufferPool(max([1, *sizes]), BUFFERS, self.device, rotates=True)
        self._write_buffers = BufferPool(max([1, *sizes]), BUFFERS, self.device)
        self._prepared: dict[int, _Delivery] = {}
        self._anchors: dict[int, _Delivery] = {}
        self._first_copy = sorted({0, *(rank for sources in self._sources for rank in sources.values())})
        """The ranks whose shards rank 0 gathers for a forward pass."""
        self.is_sharded = len(self._first_copy) > 1
        self.is_in_first_copy = self._rank in self._first_copy
        self._gather_group = new_gloo_group()
        self._scatter_group = new_gloo_group()
        self._gathering = ThreadPoolExecutor(1, "geo_diloco gather")
        self._scattering = ThreadPoolExecutor(1, "geo_diloco scatter")

    def read(self, fragment: int, *, minus: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        if out is None:
            out = zero_vector(0 if self._rank else self._layout.num_elements[fragment])
        self.start_read(fragment, out)()
        return out if minus is None else out.sub_(minus)

    def start_read(self, fragment: int, out: Tensor | None = None) -> Wait:
        if out is not None and self._is_direct(fragment):
            return self._local.start_read(fragment, out)
        if self._rank and self._rank not in self._sources[fragment].values():
            return lambda: None
        staged = self._take(self._read_buffers, fragment)
        copied = self._local.start_read(fragment, staged)
        wait = self._gathering.submit(self._gather, fragment, staged, copied, out).result
        self._read_buffers.give_back(staged, wait)
        return wait

    def write(self, fragment: int, vector: Tensor | None = None, *, plus: Tensor | None = None) -> None:
        if vector is not None and plus is not None:
            vector = torch.add(vector, plus, out=zero_vector(len(vector)))
        self.prepare_add(fragment, vector)
        own = self._prepared.pop(fragment).wait()
        self._local.write(fragment, own)
        self._write_buffers.give_back(own)

    def prepare_add(
        self, fragment: int, vector: Tensor | None = None, computed: Future[Any] | None = None
    ) -> Future[Any]:
        if (unused := self._prepared.pop(fragment, None)) is not None:  # that correction was not finite
            self._write_buffers.give_back(unused.wait())
        own = vector if vector is not None and self._is_direct(fragment) else self._take(self._write_buffers, fragment)
        arrived = self._scattering.submit(self._scatter, fragment, vector, own, computed)
        self._prepared[fragment] = _Delivery(own, arrived)
        return arrived

    def add(self, fragment: int, vector: Tensor | None = None) -> Wait:
        if fragment not in self._prepared:
            self.prepare_add(fragment, vector)
        own = self._prepared.pop(fragment).wait()
        wait = self._local.add(fragment, own)
        if own is not vector:
            self._write_buffers.give_back(own, wait)
        return wait

    def share_anchor(self, fragment: int, anchor: Tensor | None = None) -> None:
        """Begin to send the ranks of the first copy their pieces of an anchor, which they keep in main memory."""
        if not self.is_in_first_copy:
            return
        if fragment in self._anchors:
            own = self._anchors[fragment].wait()
        else:
            own = zero_vector(sum(self._sizes(fragment)) if self._rank else 0)
        arrived = self._scattering.submit(self._send_pieces, fragment, anchor, own, self._first_copy[1:])
        self._anchors[fragment] = _Delivery(own, arrived)

    def load_anchors(self, anchors: Sequence[Tensor]) -> None:
        """Write this rank's pieces of the anchors into the model. Rank 0 passes the anchors, and nothing is sent."""
        for fragment, by_rank in enumerate(self._pieces):
            if self._rank:
                self._local.write(fragment, self._anchors[fragment].wait())
            else:
                self._local.write_parts(fragment, [_place(anchors[fragment], *piece) for piece in by_rank[0]])

    def _gather(self, fragment: int, staged: Tensor, copied: Wait, out: Tensor | None) -> None:
        copied()
        own = dict(self._staged_pieces(fragment, staged))
        with rank_failures(), torch.inference_mode():  # the script may have allocated `out` in that mode
            for piece, source in self._sources[fragment].items():
                if self._rank == 0:
                    place = _place(out, *piece)
                    place.copy_(self._receive(place.contiguous(), source) if source else own[piece])
                elif source == self._rank:
                    dist.send(own[piece], 0, self._gather_group)

    def _receive(self, tensor: Tensor, source: int) -> Tensor:
        dist.recv(tensor, source, self._gather_group)
        return tensor

    def _scatter(self, fragment: int, vector: Tensor | None, own: Tensor, computed: Future[Any] | None) -> None:
        """Fill `own` with this rank's pieces of rank 0's vector."""
        if computed is not None:
            futures.wait([computed])  # the other ranks expect the vector even if that fails
        by_rank = self._pieces[fragment]
        with rank_failures(), torch.inference_mode():
            if all(pieces == by_rank[0] for pieces in by_rank):
                dist.broadcast(own, 0, self._scatter_group)
                return
            self._send_pieces(fragment, vector, own, range(1, len(by_rank)))
            if self._rank == 0 and own is not vector:
                for piece, part in self._staged_pieces(fragment, own):
                    part.copy_(_place(vector, *piece))

    def _send_pieces(self, fragment: int, vector: Tensor | None, own: Tensor, ranks: Sequence[int]) -> None:
        """On rank 0, send these ranks their pieces of the vector. On those, receive them into `own`.

        Ranks with the same pieces pass them on to each other, so more copies of the model cost rank 0 nothing.
        """
        suppliers = _suppliers(self._pieces[fragment], ranks)
        supplied = [rank for rank in ranks if suppliers[rank] == self._rank]
        sends: list[Any] = []
        with rank_failures(), torch.inference_mode():
            if self._rank:
                parts = dict(enumerate((part for _, part in self._staged_pieces(fragment, own)), 1))
                supplier = suppliers[self._rank]
                receives: dict[int, Any] = {
                    tag: dist.irecv(part, supplier, self._scatter_group, tag) for tag, part in parts.items()
                }
                for tag, part in parts.items():
                    receives[tag].wait()
                    sends += [dist.isend(part, rank, self._scatter_group, tag) for rank in supplied]
            else:
                places = {piece: _place(vector, *piece).contiguous() for piece in self._sources[fragment]}
                for rank in supplied:
                    for tag, piece in enumerate(self._pieces[fragment][rank], 1):
                        sends.append(dist.isend(places[piece], rank, self._scatter_group, tag))
            for send in sends:
                send.wait()

    def _is_direct(self, fragment: int) -> bool:
        """Whether this is rank 0 and holds the whole fragment, so that it needs no staging."""
        return self._rank == 0 and not any(self._sources[fragment].values())

    def _sizes(self, fragment: int) -> list[int]:
        return [_size(region) for _, region in self._pieces[fragment][self._rank]]

    def _take(self, pool: BufferPool, fragment: int) -> Tensor:
        size = sum(self._sizes(fragment))
        with torch.inference_mode(False):  # the buffer outlives this call
            return pool.take(size) if size else zero_vector(0)  # a pool would not recognise an empty vector

    def _staged_pieces(self, fragment: int, staged: Tensor) -> Iterator[tuple[tuple[TensorSpec, Region], Tensor]]:
        parts = staged.split_with_sizes(self._sizes(fragment))
        for (spec, region), part in zip(self._pieces[fragment][self._rank], parts, strict=True):
            yield (spec, region), part.view([len(indices) for indices in region])

    def _views(self, tensors: Mapping[str, Tensor], fragment: int) -> list[Tensor]:
        return [
            select(local_part(tensors[spec.name]), _relative(region, self._regions[spec.name]))
            for spec, region in self._pieces[fragment][self._rank]
        ]


def _pieces(specs: tuple[TensorSpec, ...], regions: Mapping[str, Region]) -> Pieces:
    pieces = []
    for spec in specs:
        pairs = zip(_spec_region(spec), regions[spec.name], strict=True)
        overlap = tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in pairs)
        if all(overlap):
            pieces.append((spec, overlap))
    return tuple(pieces)


def _sources(specs: tuple[TensorSpec, ...], by_rank: list[Pieces]) -> dict[tuple[TensorSpec, Region], int]:
    """Map each distinct piece of a fragment to the lowest rank that holds it."""
    sources: dict[tuple[TensorSpec, Region], int] = {}
    missing = {spec: spec.num_elements for spec in specs}
    for rank, pieces in enumerate(by_rank):
        for spec, region in pieces:
            if sources.setdefault((spec, region), rank) == rank:
                missing[spec] -= _size(region)
    for spec, count in missing.items():
        if count:
            raise ModelError(f"the shards of {spec.name!r} overlap or leave a gap; wrap the model alike on all ranks")
    return sources


def _suppliers(by_rank: list[Pieces], ranks: Sequence[int]) -> dict[int, int]:
    """Map each of these ranks to the last one before it that holds the same pieces, or else to rank 0."""
    holders: dict[Pieces, int] = {}
    suppliers = {}
    for rank in ranks:
        suppliers[rank] = holders.get(by_rank[rank], 0)
        holders[by_rank[rank]] = rank
    return suppliers


def _place(vector: Tensor | None, spec: TensorSpec, region: Region) -> Tensor:
    """Return a piece's view of rank 0's vector."""
    assert vector is not None
    return select(spec.view(vector), _relative(region, _spec_region(spec)))


def _spec_region(spec: TensorSpec) -> Region:
    whole = tuple(range(size) for size in spec.shape)
    return whole if spec.rows is None else (range(*spec.rows), *whole[1:])


def _relative(region: Region, outer: Region) -> Region:
    return tuple(range(a.start - b.start, a.stop - b.start) for a, b in zip(region, outer, strict=True))


def _size(region: Region) -> int:
    return math.prod(len(indices) for indices in region)
