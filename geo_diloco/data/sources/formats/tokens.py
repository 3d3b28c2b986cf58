"""Token shards: .npy, llm.c, Megatron (.bin with .idx) and bare arrays as nanoGPT writes them. Positions are tokens."""

from __future__ import annotations

import io
import itertools
import math
import re
import struct
from functools import lru_cache, partial
from typing import IO, Any

import numpy as np
from numpy.typing import NDArray

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan, masked
from geo_diloco.data.sources.formats.megatron import open_index
from geo_diloco.data.sources.loaders import REWRITE
from geo_diloco.data.sources.separators import missing_separator
from geo_diloco.data.sources.streams import FormatError, Opener

RECORD_TOKENS = 256
_ID_LIMIT = 1 << 20
"""An upper bound on token ids, larger than any vocabulary in use."""
_LLMC_DTYPES = {struct.pack("<2i", 20240520, 1): "<u2", struct.pack("<2i", 20240801, 7): "<u4"}
_LLMC_HEADER_BYTES = 1024
_LLMC_OTHER_MAGICS = (20240326, 20240327, 20240328, 20240522, 20240527, 20240803)
_LITDATA_NAME = re.compile(r"chunk-\d+-\d+(\.zstd(:\d+)?)?\.bin")
_SAMPLE_DOCUMENTS = 100
_SAMPLE_TOKENS = 1 << 21
_WINDOW_TOKENS = 1 << 20
"""A scan looks up the documents of this many tokens at a time."""
WHOLE_DOCUMENT_TOKENS = 1 << 16
"""In a file that gets end tokens, only a longer document than this is divided between records."""
_SET_DTYPE = 'set data.token_dtype to "uint16" or "uint32"'

_Layout = tuple[np.dtype[Any], int, int | None]
"""Element type, header bytes, and the number of tokens if the file states it."""


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    dtype = np.dtype(file.dtype)

    @lru_cache(2)
    def ends_in(window: int) -> NDArray[Any]:
        return _document_ends(opener, file, window * _WINDOW_TOKENS, (window + 1) * _WINDOW_TOKENS + RECORD_TOKENS)

    def record_start(position: int) -> int:
        return position if file.end_token is None else _record_start(ends_in(position // _WINDOW_TOKENS), position)

    def parse(at: int, data: bytes) -> CorpusRecord:
        ids = _checked_ids(data, dtype, at).astype(np.uint32)
        if file.end_token is not None:
            ids = _with_end_tokens(ids, ends_in(at // _WINDOW_TOKENS) - at, file.end_token)
        return CorpusRecord(ids, False)

    first = start + -start % RECORD_TOKENS
    at = record_start(first)
    with opener.open(file, file.offset + at * dtype.itemsize) as stream:
        for position in itertools.count(first, RECORD_TOKENS):
            stop = record_start(position + RECORD_TOKENS)
            if stop <= at:
                continue
            if not (data := stream.read((stop - at) * dtype.itemsize)):
                return
            yield position, partial(parse, at, data)
            at = stop


def read_ids(opener: Opener, stream: IO[bytes], file: DataFile, start: int, stop: int) -> NDArray[Any]:
    """Return the ids of all records that `scan` gives in [start, stop), with one read."""
    dtype = np.dtype(file.dtype)
    first = start + -start % RECORD_TOKENS
    last = min(stop + -stop % RECORD_TOKENS, file.extent)
    if file.end_token is not None:
        ends = _document_ends(opener, file, first, last)
        first = _record_start(ends, first)
        last = _record_start(ends, last)
    count = max(0, last - first)
    stream.seek(file.offset + first * dtype.itemsize)
    data = stream.read(count * dtype.itemsize)
    if len(data) < count * dtype.itemsize:
        raise EOFError("it has become shorter")
    ids = _checked_ids(data, dtype, first)
    return ids if file.end_token is None else _with_end_tokens(ids, ends - first, file.end_token)


def _document_ends(opener: Opener, file: DataFile, start: int, stop: int) -> NDArray[Any]:
    """Return the ends that `_record_start` needs for the positions from `start` to `stop`."""
    with open_index(opener, file, required=True) as index:
        assert index is not None
        return index.document_ends(max(0, start - 1), stop + WHOLE_DOCUMENT_TOKENS)


def _record_start(ends: NDArray[Any], position: int) -> int:
    """Move a position to the start of the next document, if that is near.

    A chunk joins records from different places. Were they cut anywhere, halves of two documents would pass for one.
    """
    following = int(np.searchsorted(ends, position))
    is_near = following < len(ends) and ends[following] - position <= WHOLE_DOCUMENT_TOKENS
    return int(ends[following]) if position and is_near else position


def _with_end_tokens(ids: NDArray[Any], ends: NDArray[Any], token: int) -> NDArray[np.uint32]:
    """`ends` are sorted, and may lie outside `ids`."""
    ends = ends[np.searchsorted(ends, 0, "right") : np.searchsorted(ends, len(ids), "right")]
    wide = ids.astype(np.uint32)
    return np.insert(wide, ends[wide[ends - 1] != token], token)


def _checked_ids(data: bytes, dtype: np.dtype[Any], at: int) -> NDArray[Any]:
    ids = np.frombuffer(data, dtype)
    may_be_invalid = len(ids) and (dtype.kind == "i" or dtype.itemsize > 2)
    if may_be_invalid and not 0 <= int(ids.min()) <= int(ids.max()) < 1 << 31:
        raise FormatError(f"a negative or oversized id follows token {at}; use a file of input ids, not of labels")
    return ids


def probe(context: Context, file: DataFile) -> DataFile:
    head = context.opener.head(file, 1 << 15)
    dtype, offset, count = _npy(head) or _llmc(file, head) or _megatron(context, file) or _bare(context, file, head)
    stored = file.extent - offset
    count = stored // dtype.itemsize if count is None else count
    if file.compression is None and stored != count * dtype.itemsize:
        raise FormatError(f"{stored:,} bytes do not hold {count:,} tokens of {dtype.name}; download or write it again")
    largest = int(_view(head[offset:], dtype.str).max(initial=0))
    if context.vocabulary is not None and largest >= context.vocabulary:
        raise FormatError(
            f"token id {largest} (read as {dtype.name}) is outside the model's vocabulary of {context.vocabulary}; "
            "choose a model with a larger vocab_size, tokenise the corpus with the model's tokenizer, or check "
            "data.token_dtype"
        )
    file = file.replace(dtype=dtype.str, offset=offset, extent=count, weight=4 * count)
    if context.is_strict and (file := masked.probe(context, file)).has_loss_mask:
        return file
    return file.replace(end_token=_missing_end(context, file)) if context.is_revised and not offset else file


def _view(data: bytes, dtype: str) -> Any:
    return np.frombuffer(data, dtype, len(data) // np.dtype(dtype).itemsize)


def _npy(head: bytes) -> _Layout | None:
    if not head.startswith(b"\x93NUMPY"):
        return None  # Dolma's .npy files have no header
    stream, npy = io.BytesIO(head), np.lib.format
    read_header = npy.read_array_header_1_0 if npy.read_magic(stream) == (1, 0) else npy.read_array_header_2_0
    try:
        shape, fortran, dtype = read_header(stream)
    except Exception as error:  # NumPy parses the header as Python source and lets the parser's errors through
        raise FormatError("the .npy header is damaged; download or write the file again") from error
    if dtype.kind not in "iu":
        raise FormatError(f"an array of {dtype.name}, not of token ids; save integers or remove it from the corpus")
    if fortran:
        raise FormatError("the array is stored column by column; save numpy.ascontiguousarray(tokens) instead")
    return dtype, stream.tell(), math.prod(shape)


def _llmc(file: DataFile, head: bytes) -> _Layout | None:
    if head[:8] not in _LLMC_DTYPES:
        return None
    count = int.from_bytes(head[8:12], "little")
    wide = file.extent - _LLMC_HEADER_BYTES == 4 * count  # some forks write uint32 under the first magic number
    return np.dtype("<u4" if wide else _LLMC_DTYPES[head[:8]]), _LLMC_HEADER_BYTES, count


def _megatron(context: Context, file: DataFile) -> _Layout | None:
    with open_index(context.opener, file) as index:
        return None if index is None else (index.dtype, 0, index.num_tokens)


def _missing_end(context: Context, file: DataFile) -> int | None:
    """Return the token to add, if an index tells the documents apart and no token does."""
    with open_index(context.opener, file) as index:
        if index is None:
            return None
        try:
            ends = index.document_ends(0, _SAMPLE_TOKENS)[:_SAMPLE_DOCUMENTS]
        except FormatError:
            context.notes.add(file.path, "its index has no valid list of documents, so no end token is added")
            return None
    if len(ends) < 2:
        return None
    ids = _view(context.opener.head(file, int(ends[-1]) * np.dtype(file.dtype).itemsize), file.dtype)
    return missing_separator(context, file, np.split(ids, ends[:-1]))


def _check_has_no_other_header(file: DataFile, head: bytes) -> None:
    first, second = struct.unpack("<2I", head[:8].ljust(8))
    chunk = _LITDATA_NAME.fullmatch(file.path.rpartition("/")[2])
    if chunk and (chunk[1] or second == 4 * first + 8):
        raise FormatError("a LitData chunk, which can't be read", remedy=REWRITE)
    if head.startswith(b"LITPKDS"):
        raise FormatError("a packed chunk of lit-gpt, which can't be read", remedy=REWRITE)
    if first in _LLMC_OTHER_MAGICS and second < 16:
        raise FormatError(
            "a model, tokenizer or test of llm.c, and no training data", remedy="move it out of the corpus"
        )


def _bare(context: Context, file: DataFile, head: bytes) -> _Layout:
    if context.is_revised:
        _check_has_no_other_header(file, head)
    return bare_dtype(context, file, head), 0, None


def bare_dtype(context: Context, file: DataFile, head: bytes) -> np.dtype[Any]:
    """Return the type of ids that have no header. Raises FormatError."""
    given, evident = context.spec.token_dtype, _evident_dtype(head)
    if given is not None and evident not in (None, given):
        remedy = "remove it" if evident == "uint64" else f'set it to "{evident}"'
        raise FormatError(f"data.token_dtype is {given}, but the values are those of {evident}; {remedy}")
    if given is None:
        if evident is None:
            raise FormatError(f"no header, and the values do not show the token width; {_SET_DTYPE}")
        if evident == "uint16" and (context.vocabulary or 0) > 1 << 16:
            raise FormatError(
                f"another tokenizer probably wrote this file: its ids have 16 bits, and the model has "
                f"{context.vocabulary:,} tokens; use a model with that tokenizer, or tokenise the corpus again. To "
                'train on these ids all the same, confirm them with data.token_dtype = "uint16"'
            )
        hint = "" if evident == "uint64" else " (see data.token_dtype)"
        context.notes.add(file.path, f"no header, read as {evident} tokens{hint}")
    return np.dtype(given or evident).newbyteorder("<")


def _evident_dtype(head: bytes) -> str | None:
    """Infer the token width. Ids read too wide are far too large; read too narrow, every second one is near zero."""
    if len(head) < 64 or int(_view(head, "<u2").max()) < 16 or not re.search(rb"[\x00-\x08]", head):
        return None  # too few or too small to tell, or plain text
    return next(name for name in ("uint64", "uint32", "uint16") if int(_view(head, name).max()) < _ID_LIMIT)
