"""Rows as long as books. Their pieces are spread over the row's positions, so that chunks are alike in size."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial

from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, DataFile
from geo_diloco.data.sources.formats.text import WORD_GAPS
from geo_diloco.data.sources.streams import Opener, is_plain

LONG_BYTES = 1 << 16
_PIECE_CHARACTERS = 1024
_PROBES = 64
_GAPS = list(map(re.compile, WORD_GAPS))


def typical_line_bytes(opener: Opener, file: DataFile) -> int:
    """Estimate the length of the line in which a random byte lies. No byte is read twice."""
    offsets = range(0, file.extent, -(-file.extent // _PROBES))
    total = 0
    end = 0
    with opener.open(file) as stream:
        for offset in offsets:
            if offset >= end:
                stream.seek(offset)
                end = offset + len(stream.readline(RECORD_BYTES_MAX))
            total += end - offset
    return min(file.extent, 2 * total // len(offsets))


def line_start(opener: Opener, file: DataFile, position: int) -> int:
    """Return where the line that holds `position` begins, or 0 if the file is read from its start anyway."""
    if not is_plain(file) or not opener.location.store.seekable:
        return 0
    size = LONG_BYTES
    while position:
        first = max(0, position - size)
        if (found := opener.head(file, position - first, first).rfind(b"\n")) >= 0:
            return first + found + 1
        position = first
        size = min(2 * size, 16 << 20)
    return 0


def pieces(
    parse: Callable[[], CorpusRecord], position: int, span: int, start: int
) -> Iterator[tuple[int, Callable[[], CorpusRecord]]]:
    """Yield the pieces of a row that takes `span` positions, without most of those before `start`."""
    if position + span <= start:
        return
    record = parse()
    text = record.content
    if not isinstance(text, str) or len(text) <= LONG_BYTES:
        yield position, lambda: record
        return
    count = len(text) // _PIECE_CHARACTERS

    def cut(number: int) -> int:
        if number in (0, count):
            return len(text) if number else 0
        first = number * _PIECE_CHARACTERS
        gaps = filter(None, (each.search(text, first, first + _PIECE_CHARACTERS - 1) for each in _GAPS))
        return next((gap.start() for gap in gaps), first)

    def piece(number: int) -> CorpusRecord:
        return CorpusRecord(text[cut(number) : cut(number + 1)], number == count - 1)

    for number in range(max(0, (start - position) * count // span), count):
        yield position + number * span // count, partial(piece, number)
