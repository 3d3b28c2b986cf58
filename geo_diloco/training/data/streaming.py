"""Stream the sequences of a share from any cursor, holding one chunk in memory."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from geo_diloco.manifest import DataSpec
from geo_diloco.training.data.cache import TokenCache
from geo_diloco.training.data.chunks import content_digest, decode_chunk
from geo_diloco.training.data.index import HELDOUT, CorpusIndex
from geo_diloco.training.data.order import permutation
from geo_diloco.training.data.tokenizer import Encoder

CURSOR_STRIDE = 1 << 28
"""A cursor is the number of finished chunks times this, plus the sequences taken from the next one."""

Sequences = Generator[tuple[NDArray[Any], int], None, None]


class DataSource(Protocol):
    """The tokens of a run. Calls may block on the network, and raise DataError."""

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        """Yield each remaining sequence of the share, with the cursor after it."""

    def heldout(self) -> NDArray[Any]:
        """Return tokens that are in no share."""

    def close(self) -> None: ...


class ChunkSource:
    """A `DataSource` over an indexed corpus. Not thread-safe."""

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
    ) -> None:
        """`read` returns an encoded chunk by number. A `mutable` corpus is read even when its tokens are cached."""
        self._spec, self._index, self._read, self._encoder = spec, index, read, encoder
        self._close, self._cache, self._mutable = close, cache, mutable

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        chunks = self._chunks_of(share, epoch)
        first, skip = divmod(cursor, CURSOR_STRIDE)
        for place in range(first, len(chunks)):
            rows = windows(self.tokens(chunks[place]), self._spec.sequence_length, from_end=epoch % 2 == 1)
            order = permutation(len(rows), self._spec.seed, epoch, chunks[place])
            for taken in range(skip, len(rows)):
                yield rows[order[taken]], place * CURSOR_STRIDE + taken + 1
            skip = 0

    def heldout(self) -> NDArray[Any]:
        return self.tokens(HELDOUT)

    def tokens(self, number: int) -> NDArray[np.uint32]:
        """Return the tokens of one chunk."""
        data = self._read(number) if self._mutable else None
        key = f"chunk-{number}" if data is None else content_digest(data)
        tokens = None if self._cache is None else self._cache.get(key)
        if tokens is None:
            tokens = self._encoder.encode(decode_chunk(self._read(number) if data is None else data))
            if self._cache is not None:
                self._cache.put(key, tokens)
        return tokens

    def close(self) -> None:
        self._close()

    def _chunks_of(self, share: int, epoch: int) -> range:
        # A learner's own data can have fewer chunks than the run has shares.
        chunks = self._index.num_chunks
        shares = min(self._spec.leased_shares or self._spec.num_shares, chunks)
        turn, share = divmod(share, shares)
        if self._index.random_access:
            share = int(permutation(shares, self._spec.seed, epoch, turn)[share])
        return range(share * chunks // shares, (share + 1) * chunks // shares)


def windows(tokens: NDArray[Any], length: int, *, from_end: bool = False) -> NDArray[Any]:
    """Cut tokens into sequences. The remainder is dropped at the end, or with `from_end` at the start."""
    rest = len(tokens) % length
    return (tokens[rest:] if from_end else tokens[: len(tokens) - rest]).reshape(-1, length)
