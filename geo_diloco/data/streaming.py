"""Stream the sequences of a share from any cursor, holding one chunk in memory."""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Callable, Container, Generator, Iterator
from fractions import Fraction
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.cache import TokenCache
from geo_diloco.data.chunks import content_digest, decode_chunk
from geo_diloco.data.index import HELDOUT, CorpusIndex
from geo_diloco.data.order import permutation
from geo_diloco.data.repeats import record_key
from geo_diloco.data.tokenizer import Encoder, windows
from geo_diloco.manifest import DataSpec
from geo_diloco.protocol.amendments import DataChanges

__all__ = ["CURSOR_STRIDE", "ChunkSource", "DataSource", "Sequences", "resume", "windows"]

CURSOR_STRIDE = 1 << 28
"""The multiplier in a cursor: `finished_parts * CURSOR_STRIDE + sequences_read_from_the_current_part`."""

LEFT_OUT = 0xFFFF_FFFF
"""Fills a sequence that the owner has left out. It keeps its place, so that cursors stay valid."""

Sequences = Generator[tuple[NDArray[Any], int]]
ChunkId = tuple["ChunkSource", int]


class Fetched(NamedTuple):
    """A chunk that is yet to be tokenised."""

    number: int
    cache_key: str
    data: bytes


class Origins(Protocol):
    def records_of(self, number: int, names: frozenset[str]) -> list[range] | None:
        """Return a chunk's records from these files, or None for all."""


class DataSource(Protocol):
    """The tokens of a run. Calls may block on the network, and raise DataError."""

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        """Yield each remaining sequence of the share, with the cursor after it."""

    def heldout(self) -> NDArray[Any]:
        """Return tokens that are in no share."""

    def close(self) -> None: ...


class ChunkSource:
    """A `DataSource` over an indexed corpus. Not thread-safe.

    A share is a range of parts. A part is a chunk or, where chunks are large to pack or mix well, a slice of one.
    """

    def __init__(
        self,
        spec: DataSpec,
        index: CorpusIndex,
        read: Callable[[int], bytes],
        encoder: Encoder,
        *,
        close: Callable[[], None] = lambda: None,
        cache: TokenCache | None = None,
        mutable: bool = False,
        concurrent: bool = False,
    ) -> None:
        """`read` returns an encoded chunk by number. A `mutable` corpus is read even when its tokens are cached.

        `concurrent`: several threads may call `read`, and therefore `fetch`, at once.
        """
        self._spec, self._index, self._read = spec, index, read
        self.origins: Origins | None = None
        """Set if the chunks are those of the run's corpus, whose files the owner can exclude."""
        self._excluded: frozenset[str] = frozenset()
        self.encoder = encoder
        self.concurrent = concurrent
        self.buffered: Callable[[ChunkId], NDArray[np.uint32]] | None = None
        """Supplies the tokens of chunks, if a loader calls `fetch` and `encode` ahead of time."""
        self._order = functools.lru_cache(2)(lambda epoch: permutation(index.num_chunks, spec.seed, epoch))
        self._share_order = functools.lru_cache(2)(permutation)
        self._close, self._cache, self._mutable = close, cache, mutable
        self.cache_prefix = "chunk"
        """The prefix of this source's cache keys. Sources that share a cache need different ones."""
        self.own_sequences = 0
        """The estimated sequences in a learner's own data, if that replaces the run's source."""
        self.left_out: Container[int] = ()
        """The `record_key` of the held-out records that repeat training records."""
        self.num_chunks = index.num_chunks
        self._slices = -(-index.num_shares // index.num_chunks)
        self.num_parts = self.num_chunks * self._slices
        self._last: tuple[tuple[int, int], NDArray[Any]] | None = None

    def follow(self, changes: DataChanges) -> None:
        """Fill the sequences of the excluded files with `LEFT_OUT` from now on."""
        self._excluded = changes.excluded
        self._last = None

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        return resume(self.parts_of(share, epoch), lambda part: self.part(part, epoch), cursor)

    def heldout(self) -> NDArray[Any]:
        return self.rows(HELDOUT).reshape(-1)

    def rows(self, number: int, *, from_end: bool = False) -> NDArray[Any]:
        """Return the sequences of one chunk."""
        rows = self.encoder.sequences(self.tokens(number), self._spec.sequence_length, from_end=from_end)
        excluded = self._excluded_records(number)
        if excluded is None:
            return left_out_like(rows)
        return np.where((rows == LEFT_OUT).any(axis=1, keepdims=True), np.uint32(LEFT_OUT), rows) if excluded else rows

    def _excluded_records(self, number: int) -> list[range] | None:
        if not self._excluded or self.origins is None or number == HELDOUT:
            return []
        return self.origins.records_of(number, self._excluded)

    def part(self, number: int, epoch: int) -> NDArray[Any]:
        chunk, place = divmod(number, self._slices)
        rows = self._shuffled(chunk, epoch)
        return rows[place * len(rows) // self._slices : (place + 1) * len(rows) // self._slices]

    def chunks_of(self, part: int, epoch: int) -> list[ChunkId]:
        return [(self, part // self._slices)]

    def chunk_at(self, position: int, *, in_order: bool = False) -> int:
        """Return the chunk at a position of `span`. With `in_order`, the chunks follow one another as parts do."""
        epoch, chunk = divmod(position, self.num_chunks)
        return int(self._order(epoch)[chunk]) if self._index.random_access and not in_order else chunk

    def span(self, start: Fraction, stop: Fraction, limit: int, *, in_order: bool = False) -> Iterator[NDArray[Any]]:
        """Yield up to about `limit` sequences between two positions, which count chunks through all epochs."""
        for position in range(math.floor(start), math.ceil(stop)):
            rows = self._shuffled(self.chunk_at(position, in_order=in_order), position // self.num_chunks)
            yield (rows := rows[max(0, int((start - position) * len(rows))) : int((stop - position) * len(rows))])
            if (limit := limit - max(1, len(rows))) <= 0:
                return

    def _shuffled(self, chunk: int, epoch: int) -> NDArray[Any]:
        if self._last is None or self._last[0] != (chunk, epoch):
            self._last = None
            rows = self.rows(chunk, from_end=epoch % 2 == 1)
            self._last = (chunk, epoch), rows[permutation(len(rows), self._spec.seed, epoch, chunk)]
        return self._last[1]

    def tokens(self, number: int) -> NDArray[np.uint32]:
        """Return the tokens of one chunk."""
        if self.buffered is not None:
            return self.buffered((self, number))
        found = self.fetch(number)
        return self.encode(found) if isinstance(found, Fetched) else found

    def fetch(self, number: int) -> NDArray[np.uint32] | Fetched:
        """Return a chunk's tokens if they are cached, and otherwise the chunk."""
        data = self._read(number) if self._mutable else None
        key = f"{self.cache_prefix}-{number}" if data is None else content_digest(data)
        tokens = None if self._cache is None else self._cache.get(key)
        if tokens is not None and not self._excluded_records(number):
            return tokens
        return Fetched(number, key, self._read(number) if data is None else data)

    def encode(self, chunk: Fetched) -> NDArray[np.uint32]:
        """Tokenise and cache a chunk. Up to `encoder.concurrency` threads may do so at once."""
        records = decode_chunk(chunk.data)
        if chunk.number == HELDOUT and self.left_out:
            records = (each for each in records if record_key(each) not in self.left_out)
        tokens = self.encoder.encode(records)
        first = itertools.islice(decode_chunk(chunk.data), 1)
        is_on_disk = self._mutable and all(isinstance(each.content, np.ndarray) for each in first)
        if self._cache is not None and not is_on_disk:
            self._cache.put(chunk.cache_key, tokens)
        excluded = self._excluded_records(chunk.number)
        return self._marked(tokens, chunk.data, excluded) if excluded else tokens

    def _marked(self, tokens: NDArray[np.uint32], data: bytes, records: list[range]) -> NDArray[np.uint32]:
        """Replace the tokens of these records by `LEFT_OUT`. BOS tokens stay, since they decide where rows are cut."""
        is_marked = np.zeros(len(tokens), bool)
        for each in records:
            start, stop = (self.encoder.count(itertools.islice(decode_chunk(data), n)) for n in (each.start, each.stop))
            is_marked[start:stop] = True
        if self.encoder.bos is not None:
            is_marked &= tokens != self.encoder.bos
        return np.where(is_marked, np.uint32(LEFT_OUT), tokens)

    def close(self) -> None:
        self._close()
        self.encoder.close()

    def parts_of(self, share: int, epoch: int) -> range:
        # A learner's own data can have fewer parts than the run has shares.
        shares = min(self._spec.leased_shares or self._spec.num_shares, self.num_parts)
        turn, share = divmod(share, shares)
        if self._index.random_access:
            share = int(self._share_order(shares, self._spec.seed, epoch, turn)[share])
        return range(share * self.num_parts // shares, (share + 1) * self.num_parts // shares)


def left_out_like(rows: NDArray[Any]) -> NDArray[np.uint32]:
    return np.full(rows.shape, LEFT_OUT, np.uint32)


def resume(parts: range, read: Callable[[int], NDArray[Any]], cursor: int) -> Sequences:
    """Yield the sequences of the parts from `cursor` on, each with the cursor after it."""
    first, skip = divmod(cursor, CURSOR_STRIDE)
    for place in range(first, len(parts)):
        rows = read(parts[place])
        for taken in range(skip, len(rows)):
            yield rows[taken], place * CURSOR_STRIDE + taken + 1
        skip = 0
