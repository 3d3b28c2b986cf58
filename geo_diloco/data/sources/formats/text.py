"""Text files: one document each, read in pieces.

The file is divided into cells of equal size. A piece runs from the cut in one cell to the cut in the next, and its
position is the start of its cell. A cut depends on its cell alone, so readers agree on it wherever they begin.
"""

from __future__ import annotations

import re
from functools import partial

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan
from geo_diloco.data.sources.streams import Opener, decode

_CELL = 1024


def probe(context: Context, file: DataFile) -> DataFile:
    return file


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    def parse(data: bytes, at: int, ends: bool) -> CorpusRecord:
        return CorpusRecord(decode(data, file, at), ends)

    position = -(-start // _CELL) * _CELL
    with opener.open(file, position) as stream:
        cell = stream.read(_CELL)
        if position and len(cell) < _CELL:
            return  # a short last cell belongs to the piece before it
        begin = _cut(cell) if position else 0
        while len(following := stream.read(_CELL)) == _CELL:
            end = _cut(following)
            yield position, partial(parse, cell[begin:] + following[:end], position + begin, False)
            position, cell, begin = position + _CELL, following, end
        yield position, partial(parse, cell[begin:] + following, position + begin, True)


def _cut(cell: bytes) -> int:
    """Choose where to cut a cell: after its first line end, else before its first whitespace, else at its start."""
    if end := cell.find(b"\n", 0, -1) + 1:
        return end
    found = re.search(rb"\s", cell) or re.search(rb"[^\x80-\xbf]", cell)
    return found.start() if found else 0
