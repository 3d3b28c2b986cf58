"""Tell which files a chunk comes from, so that a file can be named after a spike and then left out.

A chunk joins spans of several files, and a served one does not say where they meet. The founder's scan therefore counts
the records of each span. Without those counts, a chunk can only be left out as a whole.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from geo_diloco.common.observability import printable
from geo_diloco.data.chunks import compress, decompress
from geo_diloco.data.index import CorpusIndex, FileList
from geo_diloco.data.order import CorpusOrder
from geo_diloco.data.sources import DataFile
from geo_diloco.manifest import DataSpec


def pack_counts(chunks: Iterable[Sequence[int]]) -> bytes:
    """Store the number of spans of each chunk, then the records of all spans."""
    listed = list(chunks)
    numbers = [*map(len, listed), *(count for counts in listed for count in counts)]
    return compress(np.array(numbers, "<u4").tobytes())


class ChunkOrigins:
    """The files of one source's training chunks. The list of files is read only when it is needed."""

    def __init__(
        self,
        spec: DataSpec,
        part: int,
        index: CorpusIndex,
        read_files: Callable[[], FileList],
        read_counts: Callable[[], bytes | None],
        read_names: Callable[[], list[str]],
    ) -> None:
        """`spec` is the run's. `read_counts` returns the result of `pack_counts`, if the run has one.

        `read_names` returns the name of each of the run's sources.
        """
        self._spec = spec
        self._part = part
        self.index = index
        self._read_files = read_files
        self._read_counts = read_counts
        self._read_names = read_names

    @functools.cached_property
    def files(self) -> FileList:
        return self._read_files()

    @property
    def is_exact(self) -> bool:
        """Whether a file can be left out without the others that share its chunks."""
        return self._counts is not None or len(self.files.train) == 1

    def name_of(self, file: DataFile) -> str:
        """Return the name under which a file is shown and excluded. It has no comma, since those separate names."""
        return printable(self._prefix + file.path).replace(",", "%2C")

    def spans(self, number: int) -> list[tuple[str, int]]:
        """Return the file of each span of a chunk, and about how many bytes of text it has."""
        chunk = self.index.chunk(number)
        spans = self._order.spans(chunk.start, chunk.stop)
        return [(self.name_of(file), (last - first) * file.weight // file.extent) for file, first, last in spans]

    def records_of(self, number: int, names: frozenset[str]) -> list[range] | None:
        """Return a chunk's records from these files, or None if the whole chunk has to stand for them."""
        is_named = [name in names for name, _ in self.spans(number)]
        if not any(is_named):
            return []
        if all(is_named) or self._counts is None:
            return None
        first_spans, counts = self._counts
        own = counts[first_spans[number] : first_spans[number + 1]].tolist()
        if len(own) != len(is_named):
            return None
        ends = np.cumsum(own).tolist()
        return [range(end - count, end) for end, count, wanted in zip(ends, own, is_named, strict=True) if wanted]

    @functools.cached_property
    def _prefix(self) -> str:
        """In a mixture, the source's name, or its position if two sources have one name."""
        if not self._spec.mix:
            return ""
        names = self._read_names()
        if len(set(names)) < len(names):
            return f"{self._part + 1}/"
        is_one_file = all(each.name == names[self._part] for each in self.files.train)
        return "" if is_one_file else f"{names[self._part]}/"

    @functools.cached_property
    def _order(self) -> CorpusOrder:
        return CorpusOrder(self.files.train, block_bytes=self.index.block_bytes, seed=self._spec.seed)

    @functools.cached_property
    def _counts(self) -> tuple[np.ndarray, np.ndarray] | None:
        """The position of each chunk's first span, and the records of all spans."""
        packed = self._read_counts()
        data = b"" if packed is None else decompress(packed)
        numbers = np.frombuffer(data, "<u4", len(data) // 4)
        num_chunks = self.index.num_chunks
        if len(numbers) < num_chunks:
            return None
        return np.concatenate([[0], np.cumsum(numbers[:num_chunks], dtype=np.int64)]), numbers[num_chunks:]
