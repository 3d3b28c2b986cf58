"""The .idx file beside Megatron's .bin, which gives the type of the tokens and where each document ends.

header | length of each sequence (int32) | its byte offset (int64) | first sequence of each document (int64)
"""

from __future__ import annotations

import re
import struct
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.streams import FormatError, Opener

_HEADER = struct.Struct("<9sQBQQ")
_DTYPES = {1: "u1", 2: "i1", 3: "<i2", 4: "<i4", 5: "<i8", 8: "<u2"}
_SEQUENCES_READ_MAX = 1 << 24


class MegatronIndex:
    """Reads only the entries that are asked for, since an index may have gigabytes."""

    def __init__(self, stream: IO[bytes], name: str, header: bytes) -> None:
        _, version, code, sequences, boundaries = _HEADER.unpack(header)
        self._invalid = f"{name} is not a Megatron index (version 1) of integer tokens; write it again"
        if version != 1 or code not in _DTYPES or not 0 < sequences < 1 << 40:
            raise FormatError(self._invalid)
        self._stream = stream
        self._sequences: int = sequences
        self._boundaries: int = min(boundaries, 1 << 40)
        self._offsets_at = _HEADER.size + 4 * sequences
        self._boundaries_at = _HEADER.size + 12 * sequences
        self.dtype: np.dtype[Any] = np.dtype(_DTYPES[code])
        last_length = int(self._read("<u4", _HEADER.size, sequences - 1, 1)[0])
        self.num_tokens = int(self._read("<u8", self._offsets_at, sequences - 1, 1)[0]) // self.dtype.itemsize
        self.num_tokens += last_length

    def document_ends(self, start: int, stop: int) -> NDArray[Any]:
        """Return the positions in (start, stop] that follow the last token of a document."""
        numbers = range(self._boundaries)
        first, last = (bisect_right(numbers, each, key=lambda n: self._positions(n, 1)[0]) for each in (start, stop))
        ends = np.unique(self._positions(first, last - first)) if first < last else np.empty(0, np.int64)
        return ends.compress((start < ends) & (ends <= stop))

    def _positions(self, first: int, count: int) -> NDArray[Any]:
        sequences = self._read("<i8", self._boundaries_at, first, count)
        low = int(sequences.min())
        high = int(sequences.max())
        if low < 0 or high > self._sequences:
            raise FormatError(self._invalid)
        offsets = self._read("<i8", self._offsets_at, low, min(high + 1, self._sequences) - low)
        starts: NDArray[Any] = np.append(offsets // self.dtype.itemsize, self.num_tokens)
        return np.asarray(starts.take(sequences - low))

    def _read(self, dtype: str, table: int, first: int, count: int) -> NDArray[Any]:
        width = np.dtype(dtype).itemsize
        self._stream.seek(table + first * width)
        data = self._stream.read(min(count, _SEQUENCES_READ_MAX) * width)
        if len(data) != count * width:
            raise FormatError(self._invalid)
        return np.frombuffer(data, dtype)


@contextmanager
def open_index(opener: Opener, file: DataFile, *, required: bool = False) -> Iterator[MegatronIndex | None]:
    """Yield None if the token file has no such index."""
    name, found = re.subn(
        r"\.(bin|BIN)(\.\w+)?$", lambda m: ".idx" if m[1] == "bin" else ".IDX", file.member or file.name
    )
    try:
        if not found or file.tar_span is not None:
            raise FileNotFoundError
        stream = opener.archive(file).open(name) if file.member else opener.location.open(name)
    except (FileNotFoundError, PermissionError, KeyError) as error:  # object stores answer 403 for a missing key
        if required:
            raise FormatError(f"its documents end where {name} says; copy that file too") from error
        yield None
        return
    with stream:
        header = stream.read(_HEADER.size).ljust(_HEADER.size)
        yield MegatronIndex(stream, name, header) if required or header.startswith(b"MMIDIDX\0\0") else None
