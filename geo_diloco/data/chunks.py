"""Encode chunks: the runs of records that are digested, served, tokenised and cached as one unit."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import numpy as np
import zstandard
from blake3 import blake3
from numpy.typing import NDArray

from geo_diloco.data.sources import Conversation, CorpusRecord
from geo_diloco.data.sources.formats.tokens import RECORD_TOKENS
from geo_diloco.errors import DataError

DECODED_BYTES_MAX = 256 << 20
"""Limit on a chunk, and therefore on one row of a corpus, and on an index."""
RECORDS_MAX = 1 << 22
"""Limit on the records of a chunk. Even an empty one takes memory."""
_HEADER = struct.Struct("<B?I")
"""The record's kind, whether it ends a document, and its length in bytes."""
_TEXT, _TOKENS, _CONVERSATION = range(3)
_FULL_RECORD = np.dtype([("flags", "<u2"), ("size", "<u4"), ("ids", "<u4", RECORD_TOKENS)])
"""An encoded record of a token file. Only a file's last one is shorter."""
_FULL_HEADER = _HEADER.pack(_TOKENS, False, 4 * RECORD_TOKENS)
_FRAME_START = zstandard.FRAME_HEADER + b"\xa0"
"""Begins a zstd frame of one segment, whose size follows in four bytes (RFC 8878)."""
_FRAME_BLOCK_BYTES = 1 << 17


def encode_chunk(records: Iterable[CorpusRecord]) -> bytes:
    """Return the canonical bytes of the records. Encoded chunks can be concatenated."""
    parts = []
    for record in records:
        if isinstance(content := record.content, str):
            kind, body = _TEXT, content.encode("utf-8", "replace")
        elif isinstance(content, Conversation):
            kind, body = _CONVERSATION, content
        else:
            kind, body = _TOKENS, content.astype("<u4").tobytes()
        parts += [_HEADER.pack(kind, record.ends, len(body)), body]
    return b"".join(parts)


def encode_ids(spans: Sequence[NDArray[Any]]) -> bytes:
    """Return what `encode_chunk` gives for the records of these spans of token files, without a step for each."""
    parts: list[bytes | memoryview] = []
    for ids in spans:
        records = np.empty(len(ids) // RECORD_TOKENS, _FULL_RECORD)
        whole = len(records) * RECORD_TOKENS
        records["flags"] = _TOKENS
        records["size"] = 4 * RECORD_TOKENS
        records["ids"] = ids[:whole].reshape(-1, RECORD_TOKENS)
        parts.append(records.view(np.uint8).data)
        if whole < len(ids):
            parts.append(encode_chunk([CorpusRecord(ids[whole:], False)]))
    return b"".join(parts)


def leading_ids(data: bytes) -> tuple[NDArray[Any], bytes]:
    """Split a chunk into the full records of token files that it begins with, as rows of ids, and the rest."""
    count = len(data) // _FULL_RECORD.itemsize if data.startswith(_FULL_HEADER) else 0
    records = np.frombuffer(data, _FULL_RECORD, count)
    is_other = (records["flags"] != _TOKENS) | (records["size"] != 4 * RECORD_TOKENS)
    count = int(is_other.argmax()) if is_other.any() else count
    return records["ids"][:count], data[count * _FULL_RECORD.itemsize :]


def decode_chunk(data: bytes) -> Iterator[CorpusRecord]:
    offset = count = 0
    try:
        while offset < len(data):
            kind, ends, size = _HEADER.unpack_from(data, offset)
            offset += _HEADER.size + size
            count += 1
            if count > RECORDS_MAX:
                raise ValueError(f"over {RECORDS_MAX:,} records")
            body = data[offset - size : offset]
            if kind == _CONVERSATION:
                yield CorpusRecord(Conversation(body), ends)
            else:
                yield CorpusRecord(body.decode() if kind == _TEXT else np.frombuffer(body, "<u4"), ends)
    except (struct.error, ValueError) as error:
        raise DataError(f"a chunk of the run's corpus is malformed ({error}); tell the run's owner") from error


def content_digest(data: bytes) -> str:
    return blake3(data).hexdigest()


def record_hash(data: bytes) -> int:
    """Return 64 bits that depend only on a record's content."""
    return int.from_bytes(blake3(data).digest(8))


def compress(data: bytes, level: int = 3) -> bytes:
    return zstandard.ZstdCompressor(level=level, write_checksum=True).compress(data)


def plain_frame(data: bytes) -> bytes:
    """Wrap data for `decompress` without compressing it. Unlike `compress`, this gives the same bytes everywhere."""
    parts: list[bytes | memoryview] = [_FRAME_START, len(data).to_bytes(4, "little")]
    for start in range(0, max(1, len(data)), _FRAME_BLOCK_BYTES):
        block = memoryview(data)[start : start + _FRAME_BLOCK_BYTES]
        is_last = start + len(block) == len(data)
        parts += [(len(block) << 3 | is_last).to_bytes(3, "little"), block]
    return b"".join(parts)


def decompress(data: bytes) -> bytes:
    """Decompress untrusted bytes, checking the declared size first. Raises DataError."""
    try:
        if not 0 <= zstandard.frame_content_size(data) <= DECODED_BYTES_MAX:
            raise zstandard.ZstdError(f"the limit is {DECODED_BYTES_MAX >> 20} MiB")
        return zstandard.ZstdDecompressor().decompress(data)
    except zstandard.ZstdError as error:
        raise DataError(f"a part of the run's corpus can't be decompressed ({error}); tell the run's owner") from error
