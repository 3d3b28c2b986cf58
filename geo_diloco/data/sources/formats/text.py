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

WORD_GAPS = (r"(?<=[A-Za-z0-9]) ", r"(?<=\S) ", "(?<=[A-Za-z0-9])[,.;:\r\n]|(?<=\\S)(\u3002|\uff0c)")
"""The places where tokenizers split a text anyway, the surest first."""
_GAPS = [re.compile(each.encode()) for each in WORD_GAPS]
_CELL = 1024


def probe(context: Context, file: DataFile) -> DataFile:
    """Without served chunks, learners check their digests, so the cuts of a stored run must stay in place."""
    spec = context.spec
    may_cut_anew = context.is_revised and (spec.serve or spec.own is not None)
    return file.replace(cuts_at_words=True) if may_cut_anew and spec.tokenizer != "bytes" else file


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    def parse(data: bytes, at: int, ends: bool) -> CorpusRecord:
        return CorpusRecord(decode(data, file, at), ends)

    cut = _cut_at_word if file.cuts_at_words else _cut
    position = -(-start // _CELL) * _CELL
    with opener.open(file, position) as stream:
        cell = stream.read(_CELL)
        if position and len(cell) < _CELL:
            return  # a short last cell belongs to the piece before it
        begin = cut(cell) if position else 0
        while len(following := stream.read(_CELL)) == _CELL:
            end = cut(following)
            yield position, partial(parse, cell[begin:] + following[:end], position + begin, False)
            position, cell, begin = position + _CELL, following, end
        yield position, partial(parse, cell[begin:] + following, position + begin, True)


def _cut_at_word(cell: bytes) -> int:
    gaps = filter(None, (each.search(cell) for each in _GAPS))
    return next((gap.start() for gap in gaps), None) or _cut(cell)


def _cut(cell: bytes) -> int:
    """Choose where to cut a cell: after its first line end, else before its first whitespace, else at its start."""
    if end := cell.find(b"\n", 0, -1) + 1:
        return end
    found = re.search(rb"\s", cell) or re.search(rb"[^\x80-\xbf]", cell)
    return found.start() if found else 0
