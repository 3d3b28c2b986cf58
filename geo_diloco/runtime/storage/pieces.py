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
"""From the first byte to behind the last one."""


def joined(ranges: Iterable[Range]) -> list[Range]:
    """In order, without empty ones, those that touch or overlap as one."""
    done: list[Range] = []
    for begin, end in sorted(each for each in ranges if each[0] < each[1]):
        if done and begin <= done[-1][1]:
            done[-1] = (done[-1][0], max(end, done[-1][1]))
        else:
            done.append((begin, end))
    return done


def without(ranges: Iterable[Range], others: Iterable[Range]) -> list[Range]:
    """What is in `ranges` and in none of the others."""
    left: list[Range] = []
    cuts = joined(others)
    at = 0
    for begin, end in joined(ranges):
        while at < len(cuts) and cuts[at][1] <= begin:
            at += 1
        for cut_begin, cut_end in cuts[at:]:
            if cut_begin >= end:
                break
            if begin < cut_begin:
                left.append((begin, cut_begin))
            begin = cut_end
        if begin < end:
            left.append((begin, end))
    return left


def num_bytes(ranges: Iterable[Range]) -> int:
    """Of ranges that do not overlap."""
    return sum(end - begin for begin, end in ranges)


PIECE_BYTES = 1 << 20
PIECE_DIGEST_BYTES = 32
BLOB_BYTES_MAX = 1 << 40


class IndexMissingError(BlobError):
    """Pieces of a blob of several can't be checked before its index is known."""


@dataclass(frozen=True, slots=True)
class BlobStatus:
    """How much of a blob is held."""

    complete: bool
    has_index: bool
    held: frozenset[int]
    """Pieces that are whole and verified."""
    unverified: tuple[Range, ...] = ()
    """Bytes of other pieces that came so far."""

    def lacking(self, blob_size: int) -> list[Range]:
        """What has yet to come."""
        held = (piece_range(blob_size, i) for i in self.held)
        return without([(0, blob_size)], [*held, *self.unverified])


def num_pieces(size: int) -> int:
    return -(-size // PIECE_BYTES)


def piece_size(size: int, i: int) -> int:
    """Bytes of piece `i` of a blob of `size` bytes. Raises BlobError if there is no such piece."""
    if not 0 <= i < num_pieces(size):
        raise BlobError(f"piece {i} of a blob of {num_pieces(size)} pieces")
    return min(PIECE_BYTES, size - i * PIECE_BYTES)


def piece_range(size: int, i: int) -> Range:
    """Where piece `i` of a blob of `size` bytes lies in it."""
    begin = i * PIECE_BYTES
    return begin, begin + piece_size(size, i)


def by_piece(blob_size: int, at: int, chunk: bytes | memoryview) -> Iterator[tuple[int, int, memoryview]]:
    """Bytes from `at` within a blob on, piece by piece: the piece, the offset in it, its part of them."""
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
    """The blob's digest, from its size and its joined piece digests."""
    return Digest(blake3(size.to_bytes(8, "little") + index).hexdigest())


def blob_ref(data: bytes | memoryview) -> BlobRef:
    size = memoryview(data).nbytes
    return BlobRef(digest_from_index(size, b"".join(piece_digests(data))), size)


def check_size(ref: BlobRef) -> None:
    """Raises BlobError for a size that no blob of ours has."""
    if not 0 <= ref.size <= BLOB_BYTES_MAX:
        raise BlobError(f"a blob of {ref.size} bytes; at most {BLOB_BYTES_MAX} are handled")


def check_index(ref: BlobRef, index: bytes) -> None:
    """Raises BlobError unless these are the joined piece digests of `ref`."""
    check_size(ref)
    wanted = num_pieces(ref.size) * PIECE_DIGEST_BYTES
    if len(index) != wanted:
        raise BlobError(f"index of {len(index)} bytes for a blob whose index has {wanted}")
    if digest_from_index(ref.size, index) != ref.digest:
        raise BlobError(f"index that is not that of blob {ref.digest[:12]}")


def digest_in_index(index: bytes, i: int) -> bytes:
    return index[i * PIECE_DIGEST_BYTES : (i + 1) * PIECE_DIGEST_BYTES]


# ---- what both ends of a transfer say about a blob --------------------------------------------------------------

SIZE_HEADER = "X-Blob-Size"
INDEX_HEADER = "X-Blob-Index"
HELD_HEADER = "X-Blob-Held"
UNVERIFIED_HEADER = "X-Blob-Unverified"
INDEX_BROUGHT_HEADER = "X-Blob-Piece-Digests"
"""With bytes that are sent: the index, in base64, for a receiver that may not have it."""
INDEX_WANTED_HEADER = "X-Blob-Piece-Digests-Wanted"
"""With a question for bytes: the answer may bring the index along."""
INDEX_BROUGHT_PIECES_MAX = 128
"""A longer index is sent by itself: a header has at most 8 KB, and beside so much a round trip is nothing."""
CONGESTION_HEADER = "X-Congestion-Control"
"""The server's TCP congestion control, sent with a blob's bytes."""
COMPLETE_HEADER = "X-Blob-Complete"
"""In the answer to bytes that came: all of the blob is there now."""
_HEADER_CHARACTERS_MAX = 4000
"""A longer list is cut: what is left out is merely sent again, and found to be held."""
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
    """Raises RemoteProtocolError if they can't be about `ref`."""
    held_ranges, came = headers.get(HELD_HEADER, ""), headers.get(UNVERIFIED_HEADER, "")
    if headers.get(SIZE_HEADER) != str(ref.size) or not _RANGES.fullmatch(held_ranges) or not _RANGES.fullmatch(came):
        raise RemoteProtocolError(f"answer that is not about blob {ref.digest[:12]} of {ref.size} bytes")
    held: set[int] = set()
    for first, last in _split(held_ranges):
        if last >= num_pieces(ref.size):
            raise RemoteProtocolError(f"answer about piece {last} of a blob of {num_pieces(ref.size)}")
        held.update(range(first, last + 1))
    unverified = joined((first, min(last + 1, ref.size)) for first, last in _split(came))
    has_index = headers.get(INDEX_HEADER) == "1"
    return BlobStatus(len(held) == num_pieces(ref.size) and has_index, has_index, frozenset(held), tuple(unverified))


def _split(ranges: str) -> Iterator[tuple[int, int]]:
    for part in filter(None, ranges.split(",")):
        first, last = part.split("-")
        yield int(first), int(last)


def header_from_index(index: bytes) -> str:
    return b64encode(index).decode("ascii")


def index_from_header(text: str) -> bytes:
    """Raises RemoteProtocolError if it is no base64."""
    try:
        return b64decode(text, validate=True)
    except ValueError as exc:
        raise RemoteProtocolError("piece digests that are no base64") from exc
