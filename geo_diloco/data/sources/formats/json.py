"""JSON Lines and JSON, told apart by content. A row's position is its byte offset."""

from __future__ import annotations

import codecs
import json
import re
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice, takewhile
from typing import IO, Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.advice import RowSample
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions import instructions
from geo_diloco.data.sources.files import RECORD_BYTES_MAX, CorpusRecord, DataFile, RowReading
from geo_diloco.data.sources.formats import Scan, seek_point, tables
from geo_diloco.data.sources.formats.long_rows import LONG_BYTES, line_start, pieces, typical_line_bytes
from geo_diloco.data.sources.rows import messages
from geo_diloco.data.sources.rows.examples import used_columns
from geo_diloco.data.sources.rows.paths import first_key
from geo_diloco.data.sources.rows.scopes import ALL_VALUES, WrittenNumber
from geo_diloco.data.sources.splits import split_named
from geo_diloco.data.sources.streams import FormatError, Opener, decode, is_plain

_DECODER = json.JSONDecoder(strict=False)
_SPELLING_DECODER = json.JSONDecoder(strict=False, parse_float=WrittenNumber)
_SPACE = re.compile("(?:[ \t\r\n\x1a]+|\xef\xbb\xbf)*")  # concatenated files have byte order marks between rows
NESTING_MAX = 100
_WRAPPER_BYTES_MAX = 1 << 16
_TOO_LONG = f"a row is longer than {RECORD_BYTES_MAX >> 20} MiB; split the document"

_TOO_DEEP = f"a row is nested over {NESTING_MAX} levels deep; flatten or remove it"

_Members = dict[str, tuple[str, int, Any]]
_Rows = Iterator[tuple[int, bytes]]


def _invalid(cause: str, at: int) -> FormatError:
    return FormatError(f"not valid JSON ({cause}); correct or remove the row", at=at)


class _Cursor:
    """Steps through JSON one value at a time. The buffer is Latin-1, so that its indices are byte offsets."""

    def __init__(self, stream: IO[bytes], position: int) -> None:
        self._stream, self._base = stream, position
        self._buffer, self._index = "", 0

    @property
    def position(self) -> int:
        return self._base + self._index

    def _fill(self) -> bool:
        rest = self._buffer[self._index :]
        if len(rest) >= RECORD_BYTES_MAX:
            raise FormatError(_TOO_LONG, at=self.position)
        if more := self._stream.read(max(1 << 16, len(rest))):
            self._base, self._buffer, self._index = self.position, rest + more.decode("latin-1"), 0
        return bool(more)

    def peek(self) -> str:
        """The next character after any whitespace; empty at the end of the file."""
        while True:
            if space := _SPACE.match(self._buffer, self._index):
                self._index = space.end()
            if len(self._buffer) - self._index >= 64 or not self._fill():  # 64: a number is never cut short
                return self._buffer[self._index : self._index + 1]

    def take(self, char: str) -> None:
        if self.peek() != char:
            raise _invalid(f"expected {char!r}" if self.peek() else "the file ends early", self.position)
        self._index += 1

    def value(self) -> tuple[int, bytes]:
        self.peek()
        while True:
            try:
                end = _DECODER.raw_decode(self._buffer, self._index)[1]
            except RecursionError as error:
                raise FormatError(_TOO_DEEP, at=self.position) from error
            except json.JSONDecodeError as error:
                incomplete = error.msg.startswith("Unterminated") or len(self._buffer) - error.pos < 64
                if not (incomplete and self._fill()):
                    raise _invalid(error.msg, self._base + error.pos) from error
            else:
                begin, self._index = self._index, end
                return self._base + begin, self._buffer[begin:end].encode("latin-1")

    def items(self, closing: str) -> _Rows:
        """The remaining values of an array or object, or of the file if `closing` is empty."""
        while self.peek() != closing:
            position, data = self.value()
            if closing == "}":
                self.take(":")
                data = self.value()[1]
            yield position, data
            if self.peek() == "," or (closing and self.peek() != closing):
                self.take(",")
        if closing:
            self.take(closing)


def _rows(opener: Opener, file: DataFile, start: int) -> _Rows:
    if file.format == "json":
        position = seek_point(file, start, file.offset)
        with opener.open(file, position) as stream:
            cursor = _Cursor(stream, position)
            yield from cursor.items({"stream": "", "object": "}"}.get(file.container, "]"))
            while file.container == "array" and cursor.peek():
                cursor.take("[")
                yield from cursor.items("]")
        return
    position = max(start - 1, 0)
    with opener.open(file, position) as stream:
        while line := stream.readline(RECORD_BYTES_MAX):
            if len(line) == RECORD_BYTES_MAX:
                raise FormatError(_TOO_LONG, at=position)
            if position >= start and (data := line.removeprefix(codecs.BOM_UTF8).strip(b" \t\r\n\x1a")):
                yield position, data
            position += len(line)


def _load(file: DataFile, at: int, data: bytes, decoder: json.JSONDecoder = _DECODER) -> Any:
    try:
        return decoder.decode(decode(data, file, at))
    except RecursionError as error:
        raise FormatError(_TOO_DEEP, at=at) from error
    except json.JSONDecodeError as error:
        raise _invalid(error.msg, at) from error


def _checked_row(file: DataFile, at: int, data: bytes, decoder: json.JSONDecoder = _SPELLING_DECODER) -> Any:
    """Load a row, and refuse one that is nested too deeply."""
    row = _load(file, at, data, decoder)
    level = [row] if data.count(b"[") + data.count(b"{") > NESTING_MAX else []
    for _ in range(NESTING_MAX if level else 0):
        members = (each.values() if isinstance(each, dict) else each for each in level)
        level = [each for values in members for each in values if isinstance(each, dict | list)]
    if level and isinstance(row, dict | list):
        raise FormatError(_TOO_DEEP, at=at)
    return row


def _wrapping(file: DataFile) -> Callable[[Any], Any]:
    """Return a function that puts a row back into the file's object, if a description begins at that."""
    if file.wrapper is None:
        return lambda row: row
    key, others = file.wrapper
    parent = _SPELLING_DECODER.decode(f"{{{others}}}")
    return lambda row: {**parent, key: [row]}


def _record(file: DataFile, at: int, data: bytes) -> CorpusRecord:
    value = _load(file, at, data)
    if isinstance(value, dict):
        # Some writers omit null values. A row without the key is empty unless it has content under another key.
        if file.field not in value:
            for key, other in value.items():
                if other and isinstance(other, str | list | dict) and not fields.is_metadata_name(key):
                    raise FormatError(
                        f"the row has {key[:40]!r} but no {file.field!r}; correct it or set data.text_field", at=at
                    )
        value = value.get(file.field)
    if isinstance(value, str) and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:  # half of a surrogate pair, which tokenizers reject
            value = value.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
    return fields.record_of(value, file.field, at=at)


def scan(opener: Opener, file: DataFile, start: int) -> Scan:
    may_begin_inside = file.has_long_rows and file.format == "jsonl"
    start_of_rows = line_start(opener, file, start) if may_begin_inside else start
    rows = None if file.reading is None else tables.RowScan(file, start)
    wrap = _wrapping(file)

    def load(at: int, data: bytes) -> Any:
        return wrap(_checked_row(file, at, data))

    for position, data in _rows(opener, file, start_of_rows):
        span = len(data) if file.format == "json" else 0  # JSON Lines are not read from before `start`
        if rows is None:
            entries: tables.Entries = [(position, partial(_record, file, position, data))]
        else:
            entries = rows.entries(position, partial(load, position, data), span)
        if file.has_long_rows and len(data) > LONG_BYTES:
            entries = (piece for _, parse in entries for piece in pieces(parse, position, len(data), start))
        yield from entries
    if rows is not None:
        yield from rows.remaining()


def _for_long_rows(context: Context, file: DataFile) -> DataFile:
    """Seek no more often than once in a row, and cut the text of long ones."""
    if not context.is_strict or file.extent <= LONG_BYTES:
        return file
    if file.format == "jsonl" and is_plain(file) and not context.opener.location.remote:
        size = typical_line_bytes(context.opener, file)
    else:
        first_rows = takewhile(lambda row: row[0] - file.offset < LONG_BYTES, _rows(context.opener, file, 0))
        size = max((len(data) for _, data in first_rows), default=0)
    if size <= LONG_BYTES:
        return file
    has_one_text = not (file.is_chat or file.holds_tokens or (file.reading and file.reading.rows.each))
    return file.replace(granule=size, has_long_rows=has_one_text or None)


def probe(context: Context, file: DataFile) -> DataFile:
    file = _with_layout(context, file).replace(field=context.spec.text_field)
    kinds: dict[str, fields.Kind] = {}
    for position, data in islice(_rows(context.opener, file, 0), tables.SAMPLE_ROWS):
        row = _load(file, position, data)
        if isinstance(row, dict):
            kinds |= {key: fields.kind_of(row[key]) for key in row if kinds.get(key, "null") in ("null", "other")}
        elif fields.kind_of(row) == "chat" or messages.is_conversation(row):
            kinds[""] = "chat"
        elif fields.kind_of(row) in ("tokens", "other") and not context.spec.own_rows:
            if context.advice is not None:
                context.advice.sample = RowSample([row], file.under)
            raise fields.NoTextError(
                "the row is not an object or a string",
                at=position,
                remedy='write one per document, such as {"text": "..."} or {"input_ids": [...]}',
            )
        if kinds.get(file.field) == "text" and (context.released or context.spec.chat is None):
            break

    def sample() -> list[Any]:
        rows, size = [], 0
        for position, data in islice(_rows(context.opener, file, 0), tables.SAMPLE_ROWS):
            rows.append((_load if context.released else _checked_row)(file, position, data, _DECODER))
            if (size := size + len(data)) > tables.SAMPLE_BYTES:
                break
        return list(map(_wrapping(file), rows))

    if not kinds and not (context.spec.own_rows and file.extent):
        return _for_long_rows(context, file)
    return _for_long_rows(context, tables.resolve(context, file, kinds, sample).replace(under=None))


def _with_layout(context: Context, file: DataFile) -> DataFile:
    file = file.replace(format="json")
    with context.opener.open(file) as stream:
        cursor = _Cursor(stream, 0)
        opening, begin = cursor.peek(), cursor.position
        if not opening:
            return file.replace(extent=0)
        members = {}
        if opening == "[" and any(each.answer_if and each.each == ALL_VALUES for each in context.spec.own_rows):
            return file  # the whole list is one chat log
        if opening == "[":
            cursor.take("[")
            items = cursor.items("]")
            first_item = [] if context.legacy else [_load(file, *item) for item in islice(items, 1)]
            if is_row := messages.is_conversation(first_item, turns=False):
                deque(items, 0)
            if not (is_row and cursor.peek()):  # each of several arrays of messages is one conversation
                return file.replace(container="array", offset=begin + 1)
        elif opening == "{":
            members = _members(cursor, file)
        else:
            cursor.value()
        end, following = cursor.position, cursor.peek()
    if not following:
        return _described(context, file, members) or _unwrapped(context, file, members, begin)
    first = context.opener.head(file, min(cursor.position - begin, RECORD_BYTES_MAX), begin)
    return file.replace(format="jsonl") if first.find(b"\n") >= end - begin else file


def _members(cursor: _Cursor, file: DataFile) -> _Members:
    """Summarise an object's first keys: each value's first character, its offset and its first non-null item."""
    members: _Members = {}
    cursor.take("{")
    while cursor.peek() != "}":
        key = str(_load(file, *cursor.value()))
        cursor.take(":")
        opening, offset, first = cursor.peek(), cursor.position, None
        if opening in ("[", "{"):
            cursor.take(opening)
            for item in cursor.items("]" if opening == "[" else "}"):
                first = _load(file, *item) if first is None else first
        else:
            cursor.value()
        if len(members) < 1000:
            members[key] = opening, offset, first
        if cursor.peek() != "}":
            cursor.take(",")
    cursor.take("}")
    return members


def _described(context: Context, file: DataFile, members: _Members) -> DataFile | None:
    """Lay out a file of one JSON object whose keys the user's description names. Return None if it names none."""
    for described in context.spec.own_rows:
        reading = RowReading(rows=described, keep=context.spec.keep_rows or ())
        named = used_columns(reading, members)
        key = first_key(members, described.each or "")
        if key is None or described.each is None:
            if named or described.each == ALL_VALUES:
                return file
            continue
        rest = described.each[len(key) :]
        needs_whole_list = "," in rest or re.match(r"\.-?\d", rest) or (described.answer_if and not rest)
        others = {name: members[name][1] for name in named if name != key}
        if members[key][0] != "[" or needs_whole_list or (parent := _small_values(context, file, others)) is None:
            return file
        return file.replace(container="nested-array", offset=members[key][1] + 1, wrapper=(key, parent))
    return None


def _small_values(context: Context, file: DataFile, offsets: dict[str, int]) -> str | None:
    """Return the values at these offsets as the members of a JSON object, or None if that is large."""
    pairs = []
    for name, offset in offsets.items():
        with context.opener.open(file, offset) as stream:
            pairs.append(f"{json.dumps(name)}:{decode(_Cursor(stream, offset).value()[1], file, offset)}")
    return ",".join(pairs) if sum(map(len, pairs)) <= _WRAPPER_BYTES_MAX else None


def _unwrapped(context: Context, file: DataFile, members: _Members, begin: int) -> DataFile:
    """Interpret a file of one JSON object: as a single row, a table by column or row number, or a wrapper of rows."""
    wanted = context.spec.text_field
    named = [wanted] if wanted in members else [key for key in members if fields.is_text_name(key, wanted)]
    if any(members[key][0] == '"' for key in named):
        return file
    chat_keys = (*instructions.MESSAGES_NAMES, *messages.PROMPT_NAMES, *messages.ANSWER_NAMES)
    chats = (first for key, (_, _, first) in members.items() if messages.key_of(key) in chat_keys)
    if not context.legacy and any(messages.is_conversation([first], turns=False) for first in chats):
        return file
    if context.released is None and {"mapping", "current_node"} <= members.keys():
        return file
    if members and all(key.isdigit() for key in members):
        return file.replace(container="object", offset=begin + 1)
    lists = [key for key, (opening, _, first) in members.items() if opening == "[" and isinstance(first, str | dict)]
    usable = [key for key in lists if split_named(key) is None]
    keys = (
        [key for key in named if members[key][0] in "[{"]
        or [key for key in lists if split_named(key) == "train"]
        or [key for key in usable if isinstance(members[key][2], dict)]
        or [key for key in usable if len(members) == 1 or key in ("data", "rows", "items", "records", "lines")]
    )
    if len(keys) > 1:
        if context.advice is not None:
            context.advice.sample = RowSample([{key: [members[key][2]] for key in keys}])
        raise fields.NoTextError(f"several lists could hold the rows ({', '.join(keys[:10])}); save one list per file")
    if not keys:
        return file
    others = ", ".join(repr(key) for key in lists[:10] if key != keys[0])
    context.notes.add(file.path, f"reading the rows under {keys[0]!r}" + (f"; left out: {others}" if others else ""))
    opening, offset, _ = members[keys[0]]
    under = None if context.released else keys[0]
    return file.replace(container="nested-array" if opening == "[" else "object", offset=offset + 1, under=under)
