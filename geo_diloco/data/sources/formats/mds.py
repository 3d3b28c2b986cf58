"""The MDS shards of MosaicML's `streaming`. Positions are rows.

That library needs torchvision and the clients of three clouds, so the format is read here. Numbers are uint32:

    rows | the offset of each row, and of the end | JSON with the columns | the rows

A row has the sizes of its columns of variable size, and then all values. Pickles and images are never decoded.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from itertools import islice, pairwise
from typing import Annotated, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from pydantic import BaseModel, Field

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan, tables, tokens
from geo_diloco.data.sources.rows.tokens import ID_NAMES, MASK_NAME
from geo_diloco.data.sources.streams import FormatError, Opener

ROWS_MAX = 1 << 24
_DESCRIPTION_BYTES_MAX = 1 << 20
_DAMAGED = "not a complete MDS shard; download or write it again"
_ARRAY_DTYPES = {8: "u1", 9: "i1", 16: "u2", 17: "i2", 18: "f2", 32: "u4", 33: "i4", 34: "f4"}
_ARRAY_DTYPES |= {64: "u8", 65: "i8", 66: "f8"}
_NUMBERS = {np.dtype(each).name: each for each in _ARRAY_DTYPES.values()} | {"int": "i8"}


class _Description(BaseModel):
    column_names: list[str]
    column_encodings: list[str]
    column_sizes: list[Annotated[int, Field(ge=0)] | None]


class _Header(NamedTuple):
    offsets: NDArray[Any]
    encodings: dict[str, str]
    sizes: list[int | None]


def _read_header(opener: Opener, file: DataFile) -> _Header:
    with opener.open(file) as stream:
        rows = int.from_bytes(stream.read(4), "little")
        table = stream.read(4 * rows + 4) if rows <= ROWS_MAX else b""
        if len(table) != 4 * rows + 4:
            raise FormatError(_DAMAGED)
        offsets = np.frombuffer(table, "<u4").astype(np.int64)
        length = int(offsets[0]) - 4 - len(table)
        if not 0 < length <= _DESCRIPTION_BYTES_MAX or (np.diff(offsets) < 0).any():
            raise FormatError(_DAMAGED)
        text = stream.read(length)
    try:
        found = _Description.model_validate_json(text)
    except ValueError as error:
        raise FormatError(_DAMAGED) from error
    if not len(set(found.column_names)) == len(found.column_encodings) == len(found.column_sizes):
        raise FormatError(_DAMAGED)
    return _Header(offsets, dict(zip(found.column_names, found.column_encodings, strict=False)), found.column_sizes)


def _rows(opener: Opener, file: DataFile, header: _Header, start: int) -> Iterator[tuple[int, bytes]]:
    offsets = header.offsets[start:]
    with opener.open(file, int(offsets[0]) if len(offsets) else 0) as stream:
        for row, (begin, end) in enumerate(pairwise(map(int, offsets)), start):
            if end - begin > RECORD_BYTES_MAX:
                raise FormatError(f"a row is longer than {RECORD_BYTES_MAX >> 20} MiB; split the document", row=row)
            data = stream.read(end - begin)
            if len(data) < end - begin:
                raise FormatError(_DAMAGED)
            yield row, data


def _cells(header: _Header, row: int, data: bytes) -> dict[str, bytes]:
    at = 4 * header.sizes.count(None)
    variable = (int.from_bytes(data[place : place + 4], "little") for place in range(0, at, 4))
    cells = {}
    for name, fixed in zip(header.encodings, header.sizes, strict=True):
        size = next(variable) if fixed is None else fixed
        cells[name] = data[at : at + size]
        at += size
    if at != len(data):
        raise FormatError(_DAMAGED, row=row)
    return cells


def _holds_bare_ids(header: _Header, name: str) -> bool:
    return header.encodings[name] == "bytes" and name in (*ID_NAMES, MASK_NAME)


def _values(file: DataFile, header: _Header, names: list[str], row: int, data: bytes) -> dict[str, Any]:
    cells = _cells(header, row, data)
    values = {}
    for name in names:
        try:
            if _holds_bare_ids(header, name):
                values[name] = np.frombuffer(cells[name], file.dtype).tolist()
            else:
                values[name] = _decode(header.encodings[name], cells[name])
        except (ValueError, LookupError, RecursionError) as error:
            problem = f"{name!r} is no valid {header.encodings[name]}; correct or remove the row"
            raise FormatError(problem, row=row) from error
    return values


def _decode(encoding: str, data: bytes) -> Any:
    """Return None for what can't be text, ids or a condition's value."""
    kind, *arguments = encoding.split(":")
    if kind == "ndarray":
        return _array(arguments, data)
    if kind in _NUMBERS:
        return np.frombuffer(data, "<" + _NUMBERS[kind]).item()
    if kind in ("json", "str_int", "str_float"):
        return json.loads(data)
    if kind in ("str", "str_decimal"):
        return data.decode()
    if kind != "bytes" or b"\0" in data:
        return None
    return data.decode(errors="replace")


def _array(arguments: list[str], data: bytes) -> Any:
    """The type and the shape precede the values, unless the column's `arguments` state them."""
    dtype = _NUMBERS[arguments[0]] if arguments else _ARRAY_DTYPES[data[0]]
    at = 0 if arguments else 1
    if len(arguments) < 2:
        dimensions, width = divmod(data[at], 4)
        at += 1 + (dimensions << width)
    return np.frombuffer(data[at:], "<" + dtype).tolist()


def _record(file: DataFile, header: _Header, names: list[str], row: int, data: bytes) -> CorpusRecord:
    values = _values(file, header, names, row, data)
    return fields.record_of(values[file.field], file.field, row=row)


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    header = _read_header(opener, file)
    names = tables.needed(file, list(header.encodings))
    if not names or not set(names) <= header.encodings.keys():
        raise FormatError("lacks the columns of the other files; give all files the same columns")
    described = None if file.reading is None else tables.RowScan(file, start)
    for row, data in _rows(opener, file, header, start):
        if described is None:
            yield row, partial(_record, file, header, names, row, data)
        else:
            yield from described.entries(row, partial(_values, file, header, names, row, data))
    if described is not None:
        yield from described.remaining()


def probe(context: Context, file: DataFile) -> DataFile:
    header = _read_header(context.opener, file)
    if file.compression is None and header.offsets[-1] != file.extent:
        raise FormatError(_DAMAGED)
    count = int(np.searchsorted(header.offsets, header.offsets[0] + tables.SAMPLE_BYTES))
    first = list(islice(_rows(context.opener, file, header, 0), min(count, tables.SAMPLE_ROWS)))
    if not first:
        return file.replace(extent=0)
    cells = [_cells(header, *each) for each in first]
    for name in (each for each in ID_NAMES if each in header.encodings and _holds_bare_ids(header, each)):
        file = file.replace(dtype=tokens.bare_dtype(context, file, b"".join(each[name] for each in cells)).str)
    sample = [_values(file, header, list(header.encodings), *each) for each in first]
    file = _with_columns(context, file, header, sample)
    used = tables.needed(file, list(header.encodings))
    if file.holds_tokens:
        read = 4 * sum(len(row[file.field] or ()) for row in sample)
    else:
        read = sum(len(each.get(name, b"")) for each in cells for name in used)
    weight = int(header.offsets[-1] - header.offsets[0]) * read // max(1, sum(len(data) for _, data in first))
    rows = len(header.offsets) - 1
    return file.replace(extent=rows, weight=max(weight, rows))


def _with_columns(context: Context, file: DataFile, header: _Header, sample: list[dict[str, Any]]) -> DataFile:
    kinds: dict[str, fields.Kind] = {}
    for name in header.encodings:
        found = (fields.kind_of(row[name]) for row in sample)
        kinds[name] = next((kind for kind in found if kind != "null"), "other")
    pickled = [name for name, encoding in header.encodings.items() if encoding == "pkl"]
    wanted = [name for name in pickled if name in ID_NAMES or fields.is_text_name(name, context.spec.text_field)]
    if wanted:
        problem = f"column {wanted[0]!r} is pickled, and loading a pickle can run any code"
        raise FormatError(problem, remedy='write it again with the encoding "str" or "ndarray"')
    return tables.resolve(context, file, kinds, sample.copy)
