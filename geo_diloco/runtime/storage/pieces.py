"""Split blobs into verifiable pieces, and describe the pieces and byte ranges that a peer holds.

A blob's digest covers its size and its index, the digests of its 1 MiB pieces. Each piece can therefore be verified
alone, which allows resuming, parallel streams, multiple sources and the repair of a corrupt piece.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from blake3 import blake3

from geo_diloco.errors import BlobError, RemoteProtocolError
from geo_diloco.manifest import Digest
from geo_diloco.protocol.messages import BlobRef

Range = tuple[int, int]
"""A half-open byte range: the first offset, and the offset after the last byte."""


def joined(ranges: Iterable[Range]) -> list[Range]:
    """Sort ranges, drop empty ones, and merge those that touch or overlap."""
    merged: list[Range] = []
    for begin, end in sorted(each for each in ranges if each[0] < each[1]):
        if merged and begin <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((begin, end))
    return merged


def without(ranges: Iterable[Range], others: Iterable[Range]) -> list[Range]:
    """Return the parts of `ranges` that none of `others` covers."""
    remaining: list[Range] = []
    cuts = joined(others)
    at = 0
    for begin, end in joined(ranges):
        while at < len(cuts) and cuts[at][1] <= begin:
            at += 1
        for cut_begin, cut_end in cuts[at:]:
            if cut_begin >= end:
                break
            if begin < cut_begin:
                remaining.append((begin, cut_begin))
            begin = cut_end
        if begin < end:
            remaining.append((begin, end))
    return remaining


def num_bytes(ranges: Iterable[Range]) -> int:
    """Return the total length of non-overlapping ranges."""
    return sum(end - begin for begin, end in ranges)


PIECE_BYTES = 1 << 20
PIECE_DIGEST_BYTES = 32
PART_PIECES = 8
PART_BYTES = PART_PIECES * PIECE_BYTES
"""The size of a blob's parts in a backup or a public location. It is fixed by their formats."""
BLOB_BYTES_MAX = 1 << 40


class IndexMissingError(BlobError):
    """A blob has several pieces, which can't be verified until its index is known."""


@dataclass(frozen=True, slots=True)
class BlobStatus:
    """The parts of a blob that a store holds."""

    complete: bool
    has_index: bool
    held: frozenset[int]
    """The numbers of the complete, verified pieces."""
    unverified: tuple[Range, ...] = ()
    """The byte ranges received so far of unfinished pieces."""

    def lacking(self, blob_size: int) -> list[Range]:
        """Return the byte ranges that have not been received."""
        held = (piece_range(blob_size, i) for i in self.held)
        return without([(0, blob_size)], [*held, *self.unverified])


def num_pieces(size: int) -> int:
    return -(-size // PIECE_BYTES)


def piece_size(size: int, i: int) -> int:
    """Return the size of piece `i` in a blob of `size` bytes. Raises BlobError if there is no such piece."""
    if not 0 <= i < num_pieces(size):
        raise BlobError(f"piece {i} is out of range for a blob of {num_pieces(size)} pieces")
    return min(PIECE_BYTES, size - i * PIECE_BYTES)


def piece_range(size: int, i: int) -> Range:
    """Return the byte range of piece `i` in a blob of `size` bytes."""
    begin = i * PIECE_BYTES
    return begin, begin + piece_size(size, i)


def by_piece(blob_size: int, at: int, chunk: bytes | memoryview) -> Iterator[tuple[int, int, memoryview]]:
    """Split a chunk at blob offset `at` along piece boundaries, yielding (piece number, offset in the piece, bytes)."""
    rest = memoryview(chunk)
    while rest:
        i, offset = divmod(at, PIECE_BYTES)
        size = piece_size(blob_size, i)
        part = rest[: size - offset]
        yield i, offset, part
        at, rest = at + len(part), rest[len(part) :]


def piece_digests(data: bytes | memoryview) -> list[bytes]:
    view = memoryview(data).cast("B")
    return [blake3(view[i : i + PIECE_BYTES]).digest() for i in range(0, len(view), PIECE_BYTES)]


def digest_from_index(size: int, index: bytes) -> Digest:
    """Compute a blob's digest from its size and its index."""
    return Digest(blake3(size.to_bytes(8, "little") + index).hexdigest())


def blob_ref(data: bytes | memoryview) -> BlobRef:
    size = memoryview(data).nbytes
    return BlobRef(digest_from_index(size, b"".join(piece_digests(data))), size)


def check_size(ref: BlobRef) -> None:
    """Raise BlobError if a blob's size is out of range."""
    if not 0 <= ref.size <= BLOB_BYTES_MAX:
        raise BlobError(f"the blob has {ref.size} bytes; at most {BLOB_BYTES_MAX} are supported")


def check_index(ref: BlobRef, index: bytes) -> None:
    """Raise BlobError unless `index` is the concatenated piece digests of `ref`."""
    check_size(ref)
    wanted = num_pieces(ref.size) * PIECE_DIGEST_BYTES
    if len(index) != wanted:
        raise BlobError(f"the index has {len(index)} bytes, expected {wanted}")
    if digest_from_index(ref.size, index) != ref.digest:
        raise BlobError(f"the index does not match blob {ref.digest[:12]}")


def digest_in_index(index: bytes, i: int) -> bytes:
    return index[i * PIECE_DIGEST_BYTES : (i + 1) * PIECE_DIGEST_BYTES]


# ---- HTTP headers that describe a blob --------------------------------------------------------------------------

SIZE_HEADER = "X-Blob-Size"
INDEX_HEADER = "X-Blob-Index"
HELD_HEADER = "X-Blob-Held"
UNVERIFIED_HEADER = "X-Blob-Unverified"
INLINE_INDEX_HEADER = "X-Blob-Piece-Digests"
"""The header that carries the index in base64 along with a blob's bytes, in case the receiver lacks it."""
INDEX_WANTED_HEADER = "X-Blob-Piece-Digests-Wanted"
"""The request header that asks the server to send the index along with a blob's bytes."""
INLINE_INDEX_PIECES_MAX = 128
"""Larger blobs send their index separately: a header is limited to 8 KB, and one more round trip hardly matters."""
CONGESTION_HEADER = "X-Congestion-Control"
"""The server's TCP congestion control, sent with a blob's bytes."""
COMPLETE_HEADER = "X-Blob-Complete"
"""The header of an upload response that says whether the blob is now complete."""
_HEADER_CHARACTERS_MAX = 4000
"""A longer list of ranges is truncated. The omitted ranges are merely sent again."""
_RANGES = re.compile(r"(?:[0-9]{1,13}-[0-9]{1,13}(?:,[0-9]{1,13}-[0-9]{1,13})*)?")


def headers_from_status(ref: BlobRef, status: BlobStatus) -> dict[str, str]:
    ranges: list[list[int]] = []
    for i in sorted(status.held):
        if ranges and ranges[-1][1] == i - 1:
            ranges[-1][1] = i
        else:
            ranges.append([i, i])
    return {
        SIZE_HEADER: str(ref.size),
        INDEX_HEADER: "1" if status.has_index else "0",
        HELD_HEADER: _join_bounded(f"{first}-{last}" for first, last in ranges),
        UNVERIFIED_HEADER: _join_bounded(f"{begin}-{end - 1}" for begin, end in status.unverified),
    }


def _join_bounded(parts: Iterator[str]) -> str:
    joined = ""
    for part in parts:
        if len(joined) + len(part) >= _HEADER_CHARACTERS_MAX:
            break
        joined += f",{part}" if joined else part
    return joined


def status_from_headers(headers: Mapping[str, str], ref: BlobRef) -> BlobStatus:
    """Parse a blob's status. Raises RemoteProtocolError if the headers are malformed or do not fit `ref`."""
    held_ranges, unverified_ranges = headers.get(HELD_HEADER, ""), headers.get(UNVERIFIED_HEADER, "")
    if (
        headers.get(SIZE_HEADER) != str(ref.size)
        or not _RANGES.fullmatch(held_ranges)
        or not _RANGES.fullmatch(unverified_ranges)
    ):
        raise RemoteProtocolError(f"the response does not describe blob {ref.digest[:12]} of {ref.size} bytes")
    held: set[int] = set()
    for first, last in _split(held_ranges):
        if last >= num_pieces(ref.size):
            raise RemoteProtocolError(
                f"the response lists piece {last}, but the blob has {num_pieces(ref.size)} pieces"
            )
        held.update(range(first, last + 1))
    unverified = joined((first, min(last + 1, ref.size)) for first, last in _split(unverified_ranges))
    has_index = headers.get(INDEX_HEADER) == "1"
    return BlobStatus(len(held) == num_pieces(ref.size) and has_index, has_index, frozenset(held), tuple(unverified))


def _split(ranges: str) -> Iterator[tuple[int, int]]:
    for part in filter(None, ranges.split(",")):
        first, last = part.split("-")
        yield int(first), int(last)


def header_from_index(index: bytes) -> str:
    return b64encode(index).decode("ascii")


def index_from_header(text: str) -> bytes:
    """Decode an index. Raises RemoteProtocolError if it is not valid base64."""
    try:
        return b64decode(text, validate=True)
    except ValueError as exc:
        raise RemoteProtocolError("the piece digests are not valid base64") from exc
