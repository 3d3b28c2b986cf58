"""Parquet and Arrow IPC (which `datasets` writes with save_to_disk, and Feather).

Positions in Parquet are rows. An Arrow file has no row count, so its positions are bytes: the rows of a record batch
are spread evenly over the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import IO, Any

import pyarrow as pa
import pyarrow.parquet as pq

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import SEEK_POINTS_MAX, CorpusRecord, DataFile
from geo_diloco.data.sources.formats import Scan, seek_point, tables
from geo_diloco.data.sources.rows.filters import without_nulls
from geo_diloco.data.sources.streams import FormatError, Opener

_BATCH_BYTES = 1 << 20
_Batches = Iterator[tuple[dict[str, Any], Iterator[tuple[int, int]]]]
"""The used columns of each batch, with the index and the position of each of its rows."""


@contextmanager
def _open(opener: Opener, file: DataFile) -> Iterator[IO[bytes]]:
    try:
        with opener.open_seekable(file) as stream:
            yield stream
    except pa.ArrowException as error:
        cause = " ".join(str(error).split())[:200]
        raise FormatError(f"not a readable {file.format} file ({cause}); download or write it again") from error


def _kind(dtype: Any) -> fields.Kind:
    if pa.types.is_dictionary(dtype):
        return _kind(dtype.value_type)
    if (item := getattr(dtype, "value_type", None)) is not None:
        if pa.types.is_struct(item) and fields.is_message(field.name for field in item):
            return "chat"
        return "tokens" if pa.types.is_integer(item) else "other"
    if dtype in (pa.null(), pa.binary(), pa.large_binary()):
        return "null"  # accepted by name only; some writers store text as binary
    return "text" if dtype in (pa.string(), pa.large_string(), pa.string_view()) else "other"


def _with_field(context: Context, file: DataFile, schema: Any, first_batch: Callable[[], Any]) -> DataFile:
    def sample() -> list[Any]:
        batch = first_batch()
        count = min(tables.SAMPLE_ROWS, 1 + tables.SAMPLE_BYTES * batch.num_rows // max(batch.nbytes, 1))
        return [without_nulls(row) for row in batch.slice(0, count).to_pylist()]

    return tables.resolve(context, file, {field.name: _kind(field.type) for field in schema}, sample)


def _check_field(file: DataFile, schema: Any) -> None:
    if file.reading is not None and not tables.needed(file, schema.names):
        raise FormatError("none of the columns of the other files; give all files the same columns")
    if file.reading is None and schema.names.count(file.field) != 1:
        raise FormatError(f"expected one column {file.field!r}; give all files the same columns")


def _record(file: DataFile, batch: dict[str, Any], index: int, row: int | None) -> CorpusRecord:
    try:
        value = batch[file.field][index].as_py()
        return fields.record_of(value.decode() if isinstance(value, bytes) else value, file.field, row=row)
    except UnicodeDecodeError as error:
        raise FormatError(f"{file.field!r} is not valid UTF-8; correct or remove the row", row=row) from error


def _row(file: DataFile, batch: dict[str, Any], index: int) -> Any:
    """Return a row of a file with a `reading`. An item's null field stays, or its parent's would show through."""
    assert file.reading is not None
    if file.reading.tokens is not None:
        return {name: _with_fast_lists(column[index]) for name, column in batch.items()}
    row = {name: column[index].as_py() for name, column in batch.items()}
    return row if file.reading.rows.each and file.reading.rows.messages_field is None else without_nulls(row)


def _with_fast_lists(value: Any) -> Any:
    """Do what `as_py` does. For a list of integers, NumPy is many times faster."""
    items = value.values if isinstance(value, pa.ListScalar) else None
    has_integers = items is not None and pa.types.is_integer(items.type) and not items.null_count
    return value.values.to_numpy().tolist() if has_integers else value.as_py()


def _entries(file: DataFile, start: int, batches: _Batches) -> Scan:
    rows = None if file.reading is None else tables.RowScan(file, start)
    for batch, places in batches:
        for index, position in places:
            if rows is not None:
                yield from rows.entries(position, partial(_row, file, batch, index))
            else:
                yield position, partial(_record, file, batch, index, position if file.format == "parquet" else None)
    if rows is not None:
        yield from rows.remaining()


def probe(context: Context, file: DataFile) -> DataFile:
    with _open(context.opener, file) as stream:
        return (_probe_parquet if file.format == "parquet" else _probe_arrow)(context, file, stream)


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    with _open(opener, file) as stream:
        yield from _entries(
            file, start, (_scan_parquet if file.format == "parquet" else _scan_arrow)(stream, file, start)
        )


def _scan_arrow(stream: IO[bytes], file: DataFile, start: int) -> _Batches:
    for begin, end, batch in _arrow_batches(stream, file, start):
        if end > start:
            _check_field(file, batch.schema)
            used = {name: batch.column(name) for name in tables.needed(file, batch.schema.names)}
            for column in used.values():
                column.validate(full=True)  # the IPC reader trusts the offsets in the file
            yield used, ((index, begin + index * (end - begin) // len(batch)) for index in range(len(batch)))


def _parquet(stream: IO[bytes]) -> Any:
    return pq.ParquetFile(stream, buffer_size=_BATCH_BYTES, pre_buffer=False)  # reads pages, not whole row groups


def _probe_parquet(context: Context, file: DataFile, stream: IO[bytes]) -> DataFile:
    table = _parquet(stream)
    rows = table.metadata.num_rows
    if not rows:
        return file.replace(extent=0)
    file = _with_field(context, file, table.schema_arrow, lambda: next(table.iter_batches(100, use_threads=False)))
    names = tables.needed(file, table.schema_arrow.names)
    groups = [table.metadata.row_group(index) for index in range(table.num_row_groups)]
    prefixes = tuple(f"{name}." for name in names)
    leaves = [index for index, leaf in enumerate(table.schema) if f"{leaf.path}.".startswith(prefixes)]
    weight = sum(group.column(index).total_uncompressed_size for group in groups for index in leaves)
    if weight < 64 * rows:  # dictionary encoding stores a repeated text only once
        batch = next(table.iter_batches(64, columns=names, use_threads=False))
        weight = max(weight, batch.nbytes * rows // max(batch.num_rows, 1))
    return file.replace(extent=rows, weight=max(weight, rows), granule=max(group.num_rows for group in groups))


def _scan_parquet(stream: IO[bytes], file: DataFile, start: int) -> _Batches:
    table = _parquet(stream)
    _check_field(file, table.schema_arrow)
    row, names = 0, tables.needed(file, table.schema_arrow.names)
    for number in range(table.num_row_groups):
        group = table.metadata.row_group(number)
        if row + group.num_rows <= start:
            row += group.num_rows
            continue
        batch_size = min(1024, 1 + _BATCH_BYTES * group.num_rows // max(group.total_byte_size, 1))
        for batch in table.iter_batches(batch_size, row_groups=[number], columns=names, use_threads=False):
            used = dict(zip(batch.schema.names, batch.columns, strict=True))
            yield used, ((index, row + index) for index in range(max(start - row, 0), len(batch)))
            row += len(batch)


def _is_ipc_file(stream: IO[bytes]) -> bool:
    magic = stream.read(6)
    stream.seek(0)
    return magic == b"ARROW1"


def _arrow_batches(stream: IO[bytes], file: DataFile, start: int) -> Iterator[tuple[int, int, Any]]:
    """Record batches with the positions that they span."""
    options = pa.ipc.IpcReadOptions(use_threads=False)
    if _is_ipc_file(stream):
        reader = pa.ipc.open_file(stream, options=options)
        count = reader.num_record_batches
        for index in range(start * count // file.extent, count):
            yield index * file.extent // count, (index + 1) * file.extent // count, reader.get_batch(index)
        return
    reader = pa.ipc.open_stream(stream, options=options)
    begin = stream.seek(seek_point(file, start, stream.tell()))
    for batch in reader:
        end = stream.tell()
        yield begin, end, batch
        begin = end


def _probe_arrow(context: Context, file: DataFile, stream: IO[bytes]) -> DataFile:
    indexed = _is_ipc_file(stream)
    batches = (each for each in _arrow_batches(stream, file, 0) if each[2].num_rows)
    if (first := next(batches, None)) is None:
        return file.replace(extent=0)
    begin, end, batch = first
    batch.validate(full=True)
    file = _with_field(context, file, batch.schema, lambda: batch)
    span = max(end - begin, 1)
    used = sum(batch.column(name).nbytes for name in tables.needed(file, batch.schema.names))
    file = file.replace(weight=max(1, used * file.extent // span))
    if indexed:
        return file.replace(granule=span)
    if context.opener.location.remote or any("dictionary" in str(field.type) for field in batch.schema):
        return file.replace(granule=file.extent)  # a batch may depend on any dictionary before it
    step, points = max(_BATCH_BYTES, file.extent // SEEK_POINTS_MAX + 1), [0]
    for position, _, _ in batches:
        if position >= points[-1] + step and len(points) <= SEEK_POINTS_MAX:
            points.append(position)
    return file.replace(seek_points=tuple(points[1:]), granule=file.extent // len(points))
