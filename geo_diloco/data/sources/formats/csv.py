"""Delimited text with a header row. A row's position is its byte offset."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import IO, Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.advice import RowSample
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions.columns import names_instructions
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, DataFile, RowReading
from geo_diloco.data.sources.formats import Scan, seek_point, tables
from geo_diloco.data.sources.rows import messages
from geo_diloco.data.sources.rows.examples import required_paths, used_columns
from geo_diloco.data.sources.streams import FormatError, Opener, decode

_DELIMITERS = ",\t;|"
_ONE_COLUMN = "\n"
_CHECKED_ROWS = 10
_TITLE_LINES_MAX = 3
_REMEDY = 'put fields that contain a delimiter, quote or line break in quotes, and write a quote as ""'
_NOT_TEXT = re.compile(r"[\d\s.,:/+%eETZ-]*|true|false", re.IGNORECASE)
_MESSAGES = re.compile(r"""\[\s*\{\s*["'](role|content|from)["']\s*:""")


def _rows(stream: IO[bytes], file: DataFile, position: int) -> Iterator[tuple[int, list[str]]]:
    """Rows that are not blank lines. Cells are Latin-1, so that lengths are byte counts."""
    begin = position

    def lines() -> Iterator[str]:
        nonlocal position
        rest = b""
        while data := rest + (chunk := stream.read(max(1 << 16, len(rest)))):
            if position - begin + len(rest) > RECORD_BYTES_MAX:
                raise csv.Error(f"a row is longer than {RECORD_BYTES_MAX >> 20} MiB")
            complete = data.splitlines(keepends=True)
            rest = complete.pop() if chunk else b""
            for line in complete:
                position += len(line)
                yield line.removeprefix(b"\xef\xbb\xbf").decode("latin-1")

    csv.field_size_limit(max(csv.field_size_limit(), RECORD_BYTES_MAX))
    reader = csv.reader(
        lines(),
        delimiter="\u0100" if file.delimiter == _ONE_COLUMN else file.delimiter,  # never occurs in Latin-1
        quoting=csv.QUOTE_NONE if file.quoting == "none" else csv.QUOTE_MINIMAL,
        escapechar="\\" if file.quoting == "backslash" else None,
        skipinitialspace=file.padded,
        strict=True,
    )
    try:
        for row in reader:
            if len(row) > 1 or (row and row[0] != "\x1a"):
                yield begin, row
            begin = position
    except csv.Error as error:
        cause = "text after a closing quote" if "expected after" in str(error) else error
        raise FormatError(f"not valid CSV ({cause}); {_REMEDY}", at=begin) from error


def _names(file: DataFile, header: list[str]) -> list[str]:
    if file.has_header is False:
        return list(map(str, range(len(header))))
    return [decode(cell.encode("latin-1"), file, file.offset).strip() for cell in header]


def _check_width(row: list[str], least: int, most: int, at: int) -> None:
    if "".join(row if len(row) < least else row[most:]).strip():
        raise FormatError(f"the row has {len(row)} fields and the header {most}; {_REMEDY}", at=at)


def _texts(file: DataFile, names: list[str], row: list[str], at: int) -> dict[str, Any]:
    """Return a row by column, with line ends that do not depend on the writer."""
    cells = (decode(cell.encode("latin-1"), file, at).replace("\r\n", "\n").replace("\r", "\n") for cell in row)
    return dict(zip(names, cells, strict=False))


def _values(file: DataFile, names: list[str], row: list[str], at: int) -> dict[str, Any]:
    """Like `_texts`, with lists of messages parsed."""
    values = _texts(file, names, row, at)
    for name, cell in values.items():
        if messages.is_conversation(parsed := messages.parse_nested(cell), turns=False):
            values[name] = parsed
    return values


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    with opener.open(file, file.offset) as stream:
        header = next((row for _, row in _rows(stream, file, file.offset)), [])
    names = _names(file, header)
    if file.reading is not None:
        yield from _scan_described(opener, file, start, header)
        return
    if file.field not in names:
        raise FormatError(f"no column {file.field!r}; give all files the same header", at=file.offset)
    column = names.index(file.field)

    def parse(at: int, row: list[str]) -> CorpusRecord:
        _check_width(row, column + 1, len(header), at)
        cell = row[column] if column < len(row) else ""
        return fields.record_of(decode(cell.encode("latin-1"), file, at), file.field)

    for position, row in _data_rows(opener, file, start, header):
        yield position, partial(parse, position, row)


def _data_rows(opener: Opener, file: DataFile, start: int, header: list[str]) -> Iterator[tuple[int, list[str]]]:
    first = seek_point(file, start, file.offset)
    with opener.open(file, first) as stream:
        for position, row in _rows(stream, file, first):
            is_data = file.has_header is False or (len(row) == 1 and position > file.offset)
            if row != header or is_data:  # concatenated files repeat the header
                yield position, row


def _scan_described(opener: Opener, file: DataFile, start: int, header: list[str]) -> Scan:
    assert file.reading is not None
    names = _names(file, header)
    if not (used := tables.needed(file, names)):
        raise FormatError("none of the columns of the other files; give all files the same header", at=file.offset)
    least = names.index(used[0]) + 1
    by_column = _values if file.reading.rows.prompt_field or file.reading.is_lenient else _texts

    def load(at: int, row: list[str]) -> dict[str, Any]:
        _check_width(row, least, len(header), at)
        return by_column(file, names, row, at)

    rows = tables.RowScan(file, start)
    for position, row in _data_rows(opener, file, start, header):
        yield from rows.entries(position, partial(load, position, row))
    yield from rows.remaining()


def probe(context: Context, file: DataFile) -> DataFile:
    head = context.opener.head(file, 1 << 16)
    if not head.removeprefix(b"\xef\xbb\xbf").strip():
        return file.replace(extent=0)
    file, header = _with_header(context, file, head)
    file, rows = _with_quoting(context, file, len(header))
    if _names_positions(context) and not _has_known_name(context, _names(file, header)):
        file = file.replace(has_header=False)
        rows.insert(0, (file.offset, header))
    names = _names(file, header)
    kinds: dict[str, fields.Kind] = {}
    for index, name in enumerate(names):
        cells = [row[index] for _, row in rows if index < len(row)]
        is_text = fields.is_text_name(name, context.spec.text_field) or not all(map(_NOT_TEXT.fullmatch, cells))
        kinds[name] = "chat" if cells and all(map(_MESSAGES.match, cells)) else "text" if is_text else "other"
    if not _has_known_name(context, names) and not _is_header(names):
        if context.advice is not None:
            context.advice.sample = RowSample([_names(file, each) for each in (header, *dict(rows).values())])
        raise fields.NoTextError(
            f"the first row ({', '.join(repr(name[:40]) for name in names[:10])}) does not look like a header",
            remedy="add one, or name its columns with data.text_field, or with data.prompt_field and data.answer_field",
            at=file.offset,
        )
    if not rows and not context.legacy and _is_header(names):
        return file.replace(extent=0)
    file = tables.resolve(context, file, kinds, lambda: [_values(file, names, row, at) for at, row in rows])
    for name in tables.needed(file, names):
        if names.count(name) > 1:
            raise FormatError(f"two columns are named {name!r}; rename one", at=file.offset)
    return file


def _has_known_name(context: Context, names: list[str]) -> bool:
    is_text = any(fields.is_text_name(name, context.spec.text_field) for name in names)
    is_described = any(used_columns(RowReading(rows=each), names) for each in context.spec.own_rows)
    if context.spec.own_rows and not _names_positions(context):
        return is_described
    return is_described or is_text or (not context.legacy and names_instructions(context.spec, names))


def _names_positions(context: Context) -> bool:
    paths = [path for each in context.spec.own_rows for path in required_paths(each)]
    return bool(paths) and all(path.partition(".")[0].isdecimal() for path in paths)


def _is_header(names: list[str]) -> bool:
    return all(len(name.split()) <= 3 and not re.search(r"^\d+$|[.!?]$|.{40}", name) for name in names)


def _with_header(context: Context, file: DataFile, head: bytes) -> tuple[DataFile, list[str]]:
    """Find the header: the first row that names the text column and is wider than all above it, else the first row.

    `csv.Sniffer` finds no header's place, and no delimiter below a title (`titled.csv` in `test_unusual_rows`).
    """
    candidates = []
    headed = False
    offset, widths = 0, dict.fromkeys(_DELIMITERS, 0)
    for line in head.splitlines(keepends=True)[:30]:
        for delimiter in _DELIMITERS if not re.match(rb'(\xef\xbb\xbf)?("?sep=|# |\s*$)', line) else "":
            padded = 0 < line.count(f"{delimiter} ".encode()) == line.count(delimiter.encode())
            option = file.replace(delimiter=delimiter, offset=offset, padded=padded)
            with suppress(FormatError):
                for _, row in islice(_rows(io.BytesIO(head[offset:]), option, offset), 1):
                    names = _names(option, row)
                    width = sum(map(bool, names))
                    # A title may have as many commas as the header.
                    is_after_title = context.released is None and width > 1 and not headed and _is_header(names)
                    if width > widths[delimiter] or (width == widths[delimiter] and is_after_title):
                        headed = headed or (width > 1 and _is_header(names))
                        candidates.append(((not _has_known_name(context, names), offset, -len(row)), option, row))
                        widths[delimiter] = width
        offset += len(line)
    if not candidates:
        raise fields.NoTextError("no header row; add one that names the text column")
    (unnamed, _, _), file, header = min(candidates, key=lambda candidate: candidate[0])
    if unnamed and not header[-1].strip():  # a spreadsheet pads its title row with empty cells
        for _, option, row in candidates:
            if option.delimiter == file.delimiter and len(row) == len(header) and _is_header(row):
                file, header = option, row
    is_title = len(header) == 1 or not _is_header(_names(file, header))
    if unnamed and is_title and context.released is None and not _names_positions(context):
        wider = ((option, row) for _, option, row in candidates if len(row) > 1 and _is_header(_names(option, row)))
        wider = (each for each in wider if len(head[: each[0].offset].strip().splitlines()) <= _TITLE_LINES_MAX)
        file, header = next((each for each in wider if _heads_a_table(head, *each)), (file, header))
    if head[: file.offset].strip():
        context.notes.add(file.path, "left out: the lines above the header")
    return file.replace(delimiter=_ONE_COLUMN) if len(header) == 1 else file, header


def _heads_a_table(head: bytes, file: DataFile, header: list[str]) -> bool:
    """Return whether the next rows are all as wide as this one."""
    with suppress(FormatError):
        rows = islice(_rows(io.BytesIO(head[file.offset :]), file, file.offset), 1, _CHECKED_ROWS)
        return {len(row) for _, row in rows} == {len(header)}
    return False


def _with_quoting(context: Context, file: DataFile, width: int) -> tuple[DataFile, list[tuple[int, list[str]]]]:
    """The first quoting style under which the beginning of the file is well-formed, and some rows with offsets."""
    limit = 1 << 18 if context.opener.location.remote else 1 << 22
    sample = context.opener.head(file, limit, file.offset)
    styles = ["double", "backslash"] if b'\\"' in sample else ["double"]
    # A writer that quotes would have doubled or escaped a quote in the middle of a field.
    bare_quote = b'""' not in sample and re.search(rb'[^\t\r\n\\]"[^\t\r\n]', sample.removeprefix(b"\xef\xbb\xbf"))
    if bare_quote and file.delimiter in ("\t", _ONE_COLUMN):
        styles = ["none"]
    errors = []
    for style in styles:
        option = file.replace(quoting=style)
        rows: list[tuple[int, list[str]]] = []
        try:
            with context.opener.open(file, file.offset) as stream:
                for position, row in islice(_rows(stream, option, file.offset), 1, None):
                    _check_width(row, 0, width, position)
                    if len(rows) < 100:
                        rows.append((position, row))
                    if position > limit:
                        break
        except FormatError as error:
            errors.append(error)
        else:
            return option, rows
    raise errors[0]
