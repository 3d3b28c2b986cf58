"""Encode chunks: the runs of records that are digested, served, tokenised and cached as one unit."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

import numpy as np
import zstandard
from blake3 import blake3

from geo_diloco.errors import DataError
from geo_diloco.training.data.sources import CorpusRecord

DECODED_BYTES_MAX = 256 << 20
"""Limit on a chunk, and therefore on one row of a corpus, and on an index."""
RECORDS_MAX = 1 << 22
"""Limit on the records of a chunk. Even an empty one takes memory."""
_HEADER = struct.Struct("<??I")
"""Whether the record holds token ids, whether it ends a document, and its length in bytes."""


def encode_chunk(records: Iterable[CorpusRecord]) -> bytes:
    """Return the canonical bytes of the records. Encoded chunks can be concatenated."""
    parts = []
    for record in records:
        content = record.content
        body = content.encode("utf-8", "replace") if isinstance(content, str) else content.astype("<u4").tobytes()
        parts += [_HEADER.pack(not isinstance(content, str), record.ends, len(body)), body]
    return b"".join(parts)


def decode_chunk(data: bytes) -> Iterator[CorpusRecord]:
    offset = count = 0
    try:
        while offset < len(data):
            is_tokens, ends, size = _HEADER.unpack_from(data, offset)
            offset += _HEADER.size + size
            count += 1
            if count > RECORDS_MAX:
                raise ValueError(f"over {RECORDS_MAX:,} records")
            body = data[offset - size : offset]
            yield CorpusRecord(np.frombuffer(body, "<u4") if is_tokens else body.decode(), ends)
    except (struct.error, ValueError) as error:
        raise DataError(f"a chunk of the run's corpus is malformed ({error}); tell the run's owner") from error


def content_digest(data: bytes) -> str:
    return blake3(data).hexdigest()


def compress(data: bytes) -> bytes:
    return zstandard.ZstdCompressor(level=3, write_checksum=True).compress(data)


def decompress(data: bytes) -> bytes:
    """Decompress untrusted bytes, checking the declared size first. Raises DataError."""
    try:
        if not 0 <= zstandard.frame_content_size(data) <= DECODED_BYTES_MAX:
            raise zstandard.ZstdError(f"the limit is {DECODED_BYTES_MAX >> 20} MiB")
        return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise DataError(f"a part of the run's corpus can't be decompressed ({error}); tell the run's owner") from error
