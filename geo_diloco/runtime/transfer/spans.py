"""Track the missing bytes of a blob and divide them into spans, one per request.

A span lasts a few seconds, to amortize the round trip. Spans shrink near the end, even below a piece, so that all
streams finish together, but less so on a fast link (`SPAN_S_MIN`). A byte is assigned to at most one stream, so
nothing is sent twice.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass

from geo_diloco.runtime.storage.pieces import PIECE_BYTES, Range, joined, num_bytes, piece_range, without

SPAN_BYTES_MAX = 16 << 20
SPAN_BYTES_MIN = 64 << 10
"""The minimum span size. Shorter spans would cost more in request overhead than they gain."""
BBR_SPAN_BYTES = 640 << 10
"""BBR tolerates loss without many streams, so a one-piece blob is split evenly into spans of at most this size."""
SLOWEST_STREAM_FACTOR = 4
"""A stream may be this many times slower than the mean, as happens under BBR, and still finish with the others."""
SPAN_S = 2.0
"""The longest time that a span should take one stream, unless a span of minimum size takes longer."""
SPAN_S_MIN = 0.1
"""The shortest time that a span of a blob with several pieces should take one stream.

A request costs the server's event loop as much as several hundred kilobytes do, so on a fast link, spans of minimum
size would make that loop the bottleneck.
"""


@dataclass(frozen=True, slots=True)
class Span:
    """A half-open byte range of a blob."""

    begin: int
    end: int

    @property
    def num_bytes(self) -> int:
        return self.end - self.begin

    def pieces(self) -> range:
        return range(self.begin // PIECE_BYTES, -(-self.end // PIECE_BYTES))


@dataclass(frozen=True, slots=True)
class GapReport:
    """The ranges that the receiver reports as missing."""

    lacking: list[Range]
    moved_before: list[Range]
    """`Missing.moved_so_far` at the time of the query. The report may not reflect bytes that arrived later."""


class MissingRanges:
    """The unassigned and in-flight bytes of one blob."""

    def __init__(self, blob_size: int, free: Iterable[Range]) -> None:
        self._size = blob_size
        self._free = joined(free)
        self._assigned: list[Span] = []
        self._moved: list[Range] = []
        self._whole_pieces: set[int] = set()
        """The pieces that must each be moved as one span."""

    @property
    def is_over(self) -> bool:
        return not self._free and not self._assigned

    @property
    def num_bytes(self) -> int:
        """The number of missing bytes that no stream is moving."""
        return num_bytes(self._free)

    @property
    def moved_so_far(self) -> list[Range]:
        return list(self._moved)

    def has_any_of(self, pieces: Collection[int] | None) -> bool:
        """Return whether any unassigned bytes lie in `pieces`. None means all pieces."""
        return next(self._allowed(pieces), None) is not None

    def take(
        self,
        num_streams: int,
        available: Collection[int] | None = None,
        *,
        bytes_per_s: float = 0.0,
        at_least: int = SPAN_BYTES_MIN,
        alone_bytes_per_s: float = 0.0,
        congestion: str = "",
        limit: float = 0.0,
    ) -> Span | None:
        """Assign a span to one of `num_streams` streams, or return None if none is available.

        `available` lists the allowed pieces. `bytes_per_s` is one stream's rate; while it is unknown, a span is
        at most one piece. `at_least` is the minimum size, unless the stream's share of the remainder is smaller.
        `alone_bytes_per_s` is a rate that one stream would reach without the others. `congestion` is the sender's
        congestion control, and `limit` is this peer's rate limit, if it has one. Partly moved pieces come first,
        because they occupy memory.
        """
        first: Range | None = None
        for each in self._allowed(available):
            first = first or each
            if each[0] % PIECE_BYTES:
                first = each
                break
        if first is None:
            return None
        share = self.num_bytes // max(1, num_streams)
        size_max = min(SPAN_BYTES_MAX, share // (SLOWEST_STREAM_FACTOR if num_streams > 1 else 2))
        size_max = min(size_max, int(SPAN_S * bytes_per_s) if bytes_per_s else PIECE_BYTES)
        if congestion == "bbr" and self._size <= PIECE_BYTES:
            size_max = max(size_max, self._size // -(-self._size // BBR_SPAN_BYTES))
        if self._size > PIECE_BYTES:
            size_max = max(size_max, min(SPAN_BYTES_MAX, int(SPAN_S_MIN * alone_bytes_per_s)))
        if limit:
            size_max = min(size_max, int(SPAN_S * limit))
        begin, end = first
        if not self._whole_pieces.intersection(Span(begin, end).pieces()):
            end = _end_of(begin, end, max(SPAN_BYTES_MIN, min(at_least, share), size_max))
        self._free = without(self._free, [(begin, end)])
        self._assigned.append(Span(begin, end))
        return self._assigned[-1]

    def _allowed(self, available: Collection[int] | None) -> Iterator[Range]:
        """Yield the assignable ranges in order.

        A piece that must be moved whole is yielded as a separate range, and only if all of it is unassigned.
        """
        if available is None and not self._whole_pieces:
            yield from self._free
            return
        self._reset_whole_pieces()
        for begin, end in self._free:
            start = begin
            for i in Span(begin, end).pieces():
                piece = piece_range(self._size, i)
                if (available is None or i in available) and i not in self._whole_pieces:
                    continue
                if start < piece[0]:
                    yield start, piece[0]
                if (
                    i in self._whole_pieces
                    and (available is None or i in available)
                    and begin <= piece[0]
                    and piece[1] <= end
                ):
                    yield piece
                start = piece[1]
            if start < end:
                yield start, end

    def _reset_whole_pieces(self) -> None:
        """Mark a piece that must be moved whole as entirely missing, if part of it is missing and none is in flight."""
        for i in sorted(self._whole_pieces):
            piece = piece_range(self._size, i)
            is_in_flight = any(span.begin < piece[1] and piece[0] < span.end for span in self._assigned)
            if not is_in_flight and without([piece], self._free) != [piece]:
                self._free = joined([*self._free, piece])
                self._moved = without(self._moved, [piece])

    def finished(self, span: Span) -> None:
        """Record that a span was transferred completely."""
        self._assigned.remove(span)
        self.moved((span.begin, span.end))

    def moved(self, where: Range) -> None:
        """Record that a byte range has reached the receiver, over any channel."""
        self._free = without(self._free, [where])
        self._moved = joined([*self._moved, where])

    def give_back(self, span: Span) -> None:
        """Return an unfinished span to the queue, except for the bytes that have arrived or are in another span."""
        self._assigned.remove(span)
        others = [(each.begin, each.end) for each in self._assigned]
        self._free = joined([*self._free, *without([(span.begin, span.end)], [*self._moved, *others])])

    def apply_report(self, report: GapReport) -> None:
        """Replace the unassigned ranges with those that the receiver reports as missing and that are not in flight."""
        meanwhile = without(self._moved, report.moved_before)
        taken = [(span.begin, span.end) for span in self._assigned]
        self._free = without(report.lacking, [*taken, *meanwhile])
        self._moved = without(self._moved, self._free)

    def keep_whole(self, i: int) -> None:
        """Require piece `i` to be moved whole by one stream from now on."""
        self._whole_pieces.add(i)


def _end_of(begin: int, end: int, size: int) -> int:
    """Return the end of a span of about `size` bytes. A long span ends on a piece boundary; no tiny rest is left."""
    if end - begin < size + SPAN_BYTES_MIN:
        return end
    whole = (begin + size) // PIECE_BYTES * PIECE_BYTES
    return whole if size >= PIECE_BYTES and whole > begin else begin + size
