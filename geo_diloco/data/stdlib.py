"""The built-in corpus: the source of Python's standard library, about 10 MB, held in memory."""

from __future__ import annotations

import functools
from typing import Any

from numpy.typing import NDArray

from geo_diloco.data.order import permutation
from geo_diloco.data.streaming import Sequences
from geo_diloco.data.tokenizer import Encoder
from geo_diloco.data.tokens import documents, encode_documents, share_of, share_tokens
from geo_diloco.errors import DataError
from geo_diloco.manifest import DataSpec

STDLIB_BYTES = 10_000_000
"""Approximate size, for planning shares."""


class StdlibSource:
    """A `DataSource` that shuffles all sequences in each epoch and deals them out to the shares."""

    def __init__(self, spec: DataSpec, encoder: Encoder) -> None:
        self._spec, self._encoder = spec, encoder
        self._order = functools.lru_cache(2)(lambda epoch: permutation(len(self._rows), spec.seed, epoch))

    @functools.cached_property
    def _rows(self) -> NDArray[Any]:
        spec = self._spec
        training = (each for each in documents(spec) if share_of(each.name, spec) != "heldout")
        rows = self._encoder.sequences(encode_documents(training, self._encoder), spec.sequence_length)
        if not len(rows):
            raise DataError(f"data.source = 'stdlib' has less than one sequence of {spec.sequence_length} tokens")
        return rows

    def sequences(self, share: int, epoch: int, cursor: int) -> Sequences:
        order = self._order(epoch)[share :: self._spec.leased_shares]
        for taken in range(cursor, len(order)):
            yield self._rows[order[taken]], taken + 1

    def heldout(self) -> NDArray[Any]:
        return share_tokens(self._spec, "heldout", encoder=self._encoder)

    def close(self) -> None:
        self._order.cache_clear()
        self._encoder.close()
