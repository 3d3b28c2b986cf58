"""Token files with a loss mask, as open-instruct and datatrove write them. Positions are tokens.

Two files lie beside the tokens: the mask, with one byte for each token, and an index of where each example ends.
"""

from __future__ import annotations

import gzip
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import IO

import numpy as np

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan
from geo_diloco.data.sources.loaders import MASK_REMEDY, mask_names
from geo_diloco.data.sources.rows.tokens import tokenised_example
from geo_diloco.data.sources.streams import FormatError, Opener, is_plain

_BLOCK_BYTES = 1 << 20
_RANGE = re.compile(rb"\d{1,15},(\d{1,15})\b.*\s*")


def probe(context: Context, file: DataFile) -> DataFile:
    """Return a probed token file in this format if a mask beside it hides any token, and otherwise as it is."""
    if not is_plain(file) or (mask := _open_mask(context.opener, file)) is None:
        return file
    with mask:
        first = _first_byte(mask)
        mask.seek(first + file.extent - 1)
        if len(mask.read(2)) != 1:
            raise FormatError("its loss mask does not have one byte for each token", remedy=MASK_REMEDY)
        mask.seek(first + 1)
        if not any(0 in block for block in iter(lambda: mask.read(_BLOCK_BYTES), b"")):
            return file
    next(_example_ends(context.opener, file))
    context.notes.add(file.path, "training on the tokens that its loss mask selects")
    return file.replace(format="masked", granule=file.extent)


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    dtype = np.dtype(file.dtype)

    def parse(ids: bytes, marks: bytes) -> CorpusRecord:
        return CorpusRecord(tokenised_example(np.frombuffer(ids, dtype), np.frombuffer(marks, "u1") != 0), True)

    if (mask := _open_mask(opener, file)) is None:
        raise FormatError("its loss mask is missing", remedy="copy that file too")
    with mask, opener.open(file) as stream:
        first = _first_byte(mask)
        position = 0
        for end in _example_ends(opener, file):
            if not position <= end <= min(file.extent, position + RECORD_BYTES_MAX // 8):
                break
            if start <= position < end:
                stream.seek(file.offset + position * dtype.itemsize)
                mask.seek(first + position)
                count = end - position
                yield position, partial(parse, stream.read(count * dtype.itemsize), mask.read(count))
            position = end
    if position != file.extent:
        raise FormatError(f"the index of its examples does not fit it after token {position:,}", remedy=MASK_REMEDY)


def _open_mask(opener: Opener, file: DataFile) -> IO[bytes] | None:
    for name in mask_names(file):
        with suppress(FileNotFoundError, PermissionError):  # object stores answer 403 for a missing key
            return opener.location.open(name)
    return None


def _first_byte(mask: IO[bytes]) -> int:
    head = mask.read(10)
    return 10 + int.from_bytes(head[8:], "little") if head.startswith(b"\x93NUMPY\x01") else 0


def _example_ends(opener: Opener, file: DataFile) -> Iterator[int]:
    """The last is the end of the file. An end token does not tell, since many templates put one after every turn."""
    is_datatroves = file.name.endswith(".ds")
    name = f"{file.name}.index" if is_datatroves else f"{file.name.rpartition('.')[0]}.csv.gz"
    try:
        index = opener.location.open(name)
    except (FileNotFoundError, PermissionError) as error:
        raise FormatError(f"has a loss mask, but no {name} says where its examples end", remedy=MASK_REMEDY) from error
    with index:
        if is_datatroves:
            yield from (int.from_bytes(each, "little") for each in iter(lambda: index.read(8), b""))
        else:
            with gzip.GzipFile(fileobj=index, mode="rb") as lines:
                for line in iter(lambda: lines.readline(1 << 16), b""):
                    yield int(found[1]) if (found := _RANGE.fullmatch(line)) else -1
    yield file.extent
