"""Read a corpus in a seeded, shuffled order by offset.

Files are cut into blocks that are cheap to seek to, and the blocks are shuffled and laid end to end. An offset into
this order is measured in approximate bytes of text. Stored indexes hold such offsets, so the order must never change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.chunks import DECODED_BYTES_MAX
from geo_diloco.data.sources import CorpusRecord, DataFile, Reader
from geo_diloco.errors import DataError

BLOCKS_MAX = 1 << 18
"""Blocks grow so that there are at most this many, plus one for each file."""


def permutation(size: int, *seeds: int) -> NDArray[np.int64]:
    """Return the same permutation on every NumPy version: only `RandomState` has a frozen stream."""
    words = [word for seed in seeds for word in divmod(seed, 1 << 32)]
    return np.random.RandomState(words).permutation(size)


class CorpusOrder:
    """The shuffled blocks of some files."""

    def __init__(self, files: Sequence[DataFile], *, block_bytes: int, seed: int) -> None:
        self._files = [file for file in files if file.extent > 0]
        block_bytes = max(block_bytes, sum(file.weight for file in files) // BLOCKS_MAX)
        blocks = [(i, *block) for i, file in enumerate(self._files) for block in _blocks(file, block_bytes)]
        self._blocks = np.array(blocks, dtype=np.int64).reshape(-1, 4)[permutation(len(blocks), seed)]
        self._ends = np.cumsum(self._blocks[:, 3])
        self.num_blocks = len(blocks)
        self.size = int(self._ends[-1]) if blocks else 0
        self.num_empty = 0
        """Empty rows that `read` has skipped."""

    def read(self, reader: Reader, start: int, stop: int) -> Iterator[tuple[DataFile, CorpusRecord]]:
        """Yield the records between two offsets. Adjacent pieces of one document are joined."""
        for file, first, last in self.spans(start, stop):
            for record in self.read_span(reader, file, first, last):
                yield file, record

    def read_span(self, reader: Reader, file: DataFile, first: int, last: int) -> Iterator[CorpusRecord]:
        """Like `read`, for one result of `spans`."""
        pieces: list[str] = []
        joined = 0
        for record in reader.read(file, first, last):
            joined = len(record.content) + (joined if pieces else 0)
            if joined > DECODED_BYTES_MAX:
                raise DataError(f"{file.name!r}: a chunk exceeds {DECODED_BYTES_MAX >> 20} MiB; split the file")
            if not isinstance(record.content, str):
                yield record
            elif record.ends and not pieces and not record.content:
                self.num_empty += 1
            elif record.ends:
                yield CorpusRecord("".join([*pieces, record.content]), True)
                pieces = []
            else:
                pieces.append(record.content)
        if pieces:
            yield CorpusRecord("".join(pieces), False)

    def block_start(self, offset: int) -> int:
        """Return the start of the block that holds `offset`."""
        block = int(np.searchsorted(self._ends, offset, side="right"))
        return int(self._ends[block - 1]) if block else 0

    def spans(self, start: int, stop: int) -> Iterator[tuple[DataFile, int, int]]:
        """Yield the files between two offsets, each with a range of positions."""
        for i in range(int(np.searchsorted(self._ends, start, side="right")), self.num_blocks):
            file, position, extent, weight = self._blocks[i].tolist()
            offset = int(self._ends[i]) - weight
            if offset >= stop:
                return
            first = position + max(start - offset, 0) * extent // weight
            last = position + min(stop - offset, weight) * extent // weight
            if first < last:
                yield self._files[file], first, last


def _blocks(file: DataFile, block_bytes: int) -> Iterator[tuple[int, int, int]]:
    """Yield the position, extent and weight of each block. Blocks begin at seek points."""
    weight, granule = max(file.weight, 1), max(file.granule, 1)
    step = -(-block_bytes * file.extent // (weight * granule)) * granule
    for position in range(0, file.extent, step):
        extent = min(step, file.extent - position)
        yield position, extent, max(1, weight * extent // file.extent)
