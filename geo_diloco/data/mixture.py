"""Interleave several sources by weight.

The source with the largest weight leads: its shares and epochs are the run's. Each of its parts comes with a span of
every other source. Those spans follow one another through the epochs, so a source repeats only after all of it is used.
That needs the leading source's shares in order. The founder says so in its index. A stored run whose index does not
say so shuffles them.

After an amendment of the weights no source leads. Each has a `_Backlog`: what the later shares would have read of it,
end to end. The new shares take from the backlogs at the new weights, so a change neither repeats nor skips anything.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from fractions import Fraction
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.index import FileList
from geo_diloco.data.order import permutation
from geo_diloco.data.streaming import ChunkId, ChunkSource, Sequences, left_out_like, resume
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec, RunManifest
from geo_diloco.manifest.arithmetic import sum_in_order
from geo_diloco.protocol.amendments import DataChanges, Reweighting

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


class _Span(NamedTuple):
    """The arguments of `ChunkSource.span`."""

    start: Fraction
    stop: Fraction
    in_order: bool = False


class _Backlog:
    """The rest of one source, measured in chunks: the spans of an epoch's remaining shares, then all that follows."""

    def __init__(self, spans: Sequence[_Span], end_of_epoch: Fraction) -> None:
        self._spans = spans
        self._end_of_epoch = end_of_epoch
        self._offsets = [Fraction(0), *accumulate(each.stop - each.start for each in spans)]

    def between(self, start: Fraction, stop: Fraction) -> Iterator[_Span]:
        while start < stop:
            number = bisect_right(self._offsets, start) - 1
            skipped = start - self._offsets[number]
            if number == len(self._spans):
                yield _Span(self._end_of_epoch + skipped, self._end_of_epoch + skipped + stop - start)
                return
            span = self._spans[number]
            length = min(stop, self._offsets[number + 1]) - start
            yield _Span(span.start + skipped, span.start + skipped + length, span.in_order)
            start += length


class _Stage(NamedTuple):
    """The shares of one `Reweighting`."""

    first_share: int
    offsets: list[Fraction]
    """How much of each backlog the earlier stages take."""
    per_share: list[Fraction]

    def offsets_at(self, share: Fraction | int) -> list[Fraction]:
        pairs = zip(self.offsets, self.per_share, strict=True)
        return [offset + (share - self.first_share) * step for offset, step in pairs]


class Mixture:
    """A `DataSource` over several `ChunkSource`s. Not thread-safe.

    The parts of reweighted shares are numbered on from those of the leading source.
    """

    def __init__(self, spec: DataSpec, sources: Sequence[ChunkSource], sizes: Sequence[int]) -> None:
        """`sizes`: the estimated number of sequences in each source. All peers must use the same."""
        self.sources, self._seed = sources, spec.seed
        self._lead = lead = sources[leading(spec)]
        self.encoder = lead.encoder
        """The encoder that the sources share."""
        self._chunks_per_row = [
            Fraction(each.num_chunks, max(size, 1)) for each, size in zip(sources, sizes, strict=True)
        ]
        rows_per_part = Fraction(epoch_size(spec, sizes), lead.num_parts)
        self._steps = [
            Fraction(lead.num_chunks, lead.num_parts) if source is lead else Fraction(weight) * rows_per_part * per_row
            for source, weight, per_row in zip(sources, spec.weights(), self._chunks_per_row, strict=True)
        ]
        """Each source's chunks per part of the leading source."""
        self._num_shares = spec.leased_shares or spec.num_shares
        self._parts_per_share = -(-lead.num_parts // self._num_shares)
        self._rows_per_share = Fraction(max(1, epoch_size(spec, sizes)), min(self._num_shares, lead.num_parts))
        self._stages: list[_Stage] = []
        self._backlogs: list[_Backlog] = []
        self._left_out: list[ChunkSource] = []
        """The sources whose weight is 0 now. Earlier shares do without them too."""

    def follow(self, changes: DataChanges) -> None:
        """Read as the amendments say from now on. Raises DataError."""
        if any(len(each.weights) != len(self.sources) for each in changes.reweightings):
            raise DataError("the run's amended weights do not match its sources; tell the run's owner")
        for source in self.sources:
            source.follow(changes)
        self._stages = []
        self._left_out = []
        if not changes.reweightings:
            return
        self._backlogs = self._backlogs_from(changes.reweightings[0].first_share)
        for each in changes.reweightings:
            self._stages.append(self._next_stage(each))
        weights = changes.reweightings[-1].weights
        self._left_out = [source for source, weight in zip(self.sources, weights, strict=True) if not weight]

    def _backlogs_from(self, first_share: int) -> list[_Backlog]:
        epoch, first = divmod(first_share, self._num_shares)
        before = epoch * self._lead.num_parts
        shares = [self._lead.parts_of(share, epoch) for share in range(first, self._num_shares)]
        shares.sort(key=lambda parts: parts.start)  # a source with several passes in an epoch then ends one at a time
        backlogs = []
        for source, step in zip(self.sources, self._steps, strict=True):
            is_lead = source is self._lead
            spans = [_Span((before + parts.start) * step, (before + parts.stop) * step, is_lead) for parts in shares]
            backlogs.append(_Backlog(spans, (before + self._lead.num_parts) * step))
        return backlogs

    def _next_stage(self, change: Reweighting) -> _Stage:
        offsets = self._stages[-1].offsets_at(change.first_share) if self._stages else [Fraction(0)] * len(self.sources)
        rows = [Fraction(weight / sum_in_order(change.weights)) * self._rows_per_share for weight in change.weights]
        per_share = [count * per_row for count, per_row in zip(rows, self._chunks_per_row, strict=True)]
        return _Stage(change.first_share, offsets, per_share)

    def _stage_of(self, share: int, epoch: int) -> _Stage | None:
        number = epoch * self._num_shares + share
        return next((each for each in reversed(self._stages) if each.first_share <= number), None)

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        return resume(self.parts_of(share, epoch), lambda part: self.part(part, epoch), cursor)

    def parts_of(self, share: int, epoch: int) -> range:
        if self._stage_of(share, epoch) is None:
            return self._lead.parts_of(share, epoch)
        first = self._lead.num_parts + share * self._parts_per_share
        return range(first, first + self._parts_per_share)

    def chunks_of(self, part: int, epoch: int) -> list[ChunkId]:
        """Return the chunks that a part is expected to need."""
        chunks = self._lead.chunks_of(part, epoch) if part < self._lead.num_parts else []
        for source, span in self._spans(part, epoch):
            positions = range(math.floor(span.start), math.ceil(span.stop))[:SPAN_CHUNKS_MAX]
            chunks += [(source, source.chunk_at(position, in_order=span.in_order)) for position in positions]
        return chunks

    def part(self, part: int, epoch: int) -> NDArray[Any]:
        pieces = []
        most_rows = math.ceil(self._rows_per_share / self._parts_per_share)
        if part < self._lead.num_parts:
            pieces.append((self._lead, self._lead.part(part, epoch)))
            most_rows = len(pieces[0][1])
        limit = 8 * most_rows + 64  # no source weighs more, so only wrong sizes reach this
        for source, span in self._spans(part, epoch):
            pieces += [(source, rows) for rows in source.span(span.start, span.stop, limit, in_order=span.in_order)]
        rows = np.concatenate([left_out_like(rows) if source in self._left_out else rows for source, rows in pieces])
        return rows[permutation(len(rows), self._seed, epoch, part)] if len(self.sources) > 1 else rows

    def _spans(self, part: int, epoch: int) -> list[tuple[ChunkSource, _Span]]:
        """Return what a part holds beside a part of the leading source."""
        if part < self._lead.num_parts:
            place = epoch * self._lead.num_parts + part
            others = (
                (each, step) for each, step in zip(self.sources, self._steps, strict=True) if each is not self._lead
            )
            return [(source, _Span(place * step, (place + 1) * step)) for source, step in others]
        share, place = divmod(part - self._lead.num_parts, self._parts_per_share)
        stage = self._stage_of(share, epoch)
        assert stage is not None
        number = epoch * self._num_shares + share
        starts = stage.offsets_at(number + Fraction(place, self._parts_per_share))
        stops = stage.offsets_at(number + Fraction(place + 1, self._parts_per_share))
        ranges = zip(self.sources, self._backlogs, starts, stops, strict=True)
        return [(source, span) for source, backlog, start, stop in ranges for span in backlog.between(start, stop)]

    def heldout(self) -> NDArray[Any]:
        return np.concatenate([source.heldout() for source in self.sources])

    def close(self) -> None:
        for source in self.sources:
            source.close()
