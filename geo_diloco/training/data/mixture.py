"""Interleave several sources by weight.

The source with the largest weight leads: its shares and epochs are the run's. Each of its parts comes with a span of
every other source. Those spans follow one another through the epochs, so a source repeats only after all of it is used.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.training.data.index import FileList
from geo_diloco.training.data.order import permutation
from geo_diloco.training.data.streaming import ChunkId, ChunkSource, Sequences, resume

SMALL_SEQUENCES = 20
SPAN_CHUNKS_MAX = 64
"""The most chunks of a span that are read ahead. Wrong sizes can make a span of any length."""


def heldout_sequences(manifest: RunManifest, files: FileList, size: int) -> int:
    """Return how many sequences of a source to evaluate on. A small text source in a mixture is not held out."""
    is_small = manifest.data.mix and size < SMALL_SEQUENCES and not (files.is_chat or files.heldout)
    return 0 if is_small else manifest.evaluation.sequences


def leading(spec: DataSpec) -> int:
    """Return the index of the leading source. An epoch is one pass over that source."""
    return spec.weights().index(max(spec.weights()))


def epoch_size(spec: DataSpec, sizes: Sequence[float]) -> int:
    """Return the size of an epoch from the size of each source, in the same unit."""
    return round(sizes[leading(spec)] / max(spec.weights()))


class Mixture:
    """A `DataSource` over several `ChunkSource`s. Not thread-safe."""

    def __init__(self, spec: DataSpec, sources: Sequence[ChunkSource], sizes: Sequence[int]) -> None:
        """`sizes`: the estimated number of sequences in each source. All peers must use the same."""
        self.sources, self._seed = sources, spec.seed
        self._lead = sources[leading(spec)]
        self.encoder = self._lead.encoder
        """The encoder that the sources share."""
        per_part = Fraction(epoch_size(spec, sizes), self._lead.num_parts)
        self._others = [
            (source, Fraction(weight) * per_part * source.num_chunks / max(size, 1))
            for source, weight, size in zip(sources, spec.weights(), sizes, strict=True)
            if source is not self._lead
        ]
        """The non-leading sources, each with its number of chunks per part of the leading source."""

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        return resume(self.parts_of(share, epoch), lambda part: self.part(part, epoch), cursor)

    def parts_of(self, share: int, epoch: int) -> range:
        return self._lead.parts_of(share, epoch)

    def chunks_of(self, part: int, epoch: int) -> list[ChunkId]:
        """Return the chunks that a part is expected to need."""
        chunks = self._lead.chunks_of(part, epoch)
        place = epoch * self._lead.num_parts + part
        for source, step in self._others:
            positions = range(math.floor(place * step), math.ceil((place + 1) * step))
            chunks += [(source, source.chunk_at(position)) for position in positions[:SPAN_CHUNKS_MAX]]
        return chunks

    def part(self, part: int, epoch: int) -> NDArray[Any]:
        own, place = self._lead.part(part, epoch), epoch * self._lead.num_parts + part
        limit = 8 * len(own) + 64  # no other source weighs more, so only wrong sizes reach this
        spans = (source.span(place * step, (place + 1) * step, limit) for source, step in self._others)
        rows = np.concatenate([own, *(rows for span in spans for rows in span)])
        return rows[permutation(len(rows), self._seed, epoch, part)] if self._others else rows

    def heldout(self) -> NDArray[Any]:
        return np.concatenate([source.heldout() for source in self.sources])

    def close(self) -> None:
        for source in self.sources:
            source.close()
