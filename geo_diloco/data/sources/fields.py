"""Finds the text column of a table and converts its values to records."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, Literal

import numpy as np

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import CorpusRecord, DataFile
from geo_diloco.data.sources.streams import FormatError

Kind = Literal["text", "tokens", "chat", "null", "other"]

_TEXT_NAME = re.compile(r"((raw|full|plain|page)[_ ]?)?(texts?|contents?|body|documents?|sentences?|story|article)")
_METADATA_NAME = re.compile(
    r"(.*[_ .-])?(|id|idx|uuid|index|key|url|uri|path|file|filename|name|date|time|timestamp|at|lang|language|label"
    r"|category|type|split|license|hash|sha\d*|md5|version|author|title|source|meta|metadata)"
)
_CHAT = "holds chat messages, not text; train on them in a run made by `geo-diloco init --model NAME --data FILE`"


class NoTextError(FormatError):
    """A well-formed file without a clear text column."""


def normal(name: str) -> str:
    return name.strip().casefold()


def is_text_name(name: str, wanted: str) -> bool:
    return normal(name) == normal(wanted) or (wanted == "text" and bool(_TEXT_NAME.fullmatch(normal(name))))


def is_metadata_name(name: str) -> bool:
    return bool(_METADATA_NAME.fullmatch(normal(name)))


def is_message(keys: Iterable[str]) -> bool:
    names = set(keys)
    return {"role", "content"} <= names or {"from", "value"} <= names


def kind_of(value: Any) -> Kind:
    if value is None or value == [] or value != value:  # pandas writes a missing value as NaN
        return "null"
    if isinstance(value, list):
        if isinstance(value[0], dict) and is_message(value[0]):
            return "chat"
        are_ids = set(map(type, value)) == {int} and min(value) >= 0 and max(value) < 1 << 32
        return "tokens" if are_ids else "other"
    return "text" if isinstance(value, str) else "other"


def choose_field(context: Context, file: DataFile, columns: Mapping[str, Kind]) -> str:
    """Return the column named by data.text_field, ignoring case. If the default is absent, guess the text column."""
    wanted = context.spec.text_field
    found = [wanted] if wanted in columns else [name for name in columns if normal(name) == normal(wanted)]
    if not found and wanted == "text":
        texts = [name for name, kind in columns.items() if kind == "text"]
        found = (
            [name for name, kind in columns.items() if kind == "chat"][:1]
            or [name for name in texts if is_text_name(name, wanted)]
            or [name for name in texts if not is_metadata_name(name)]
        )
        if is_message(columns):
            raise FormatError(f"the file {_CHAT}")
    if len(found) != 1:
        names = ", ".join(repr(name[:40]) for name in list(columns)[:20])
        raise NoTextError(f"no column {wanted!r} (found: {names}); set data.text_field to the one that holds the text")
    name = found[0]
    if columns[name] == "chat":
        raise FormatError(f"column {name!r} {_CHAT}")
    if columns[name] == "other":
        raise NoTextError(f"column {name!r} does not hold text; set data.text_field to one that does")
    if name != wanted:
        context.notes.add(file.path, f"no column {wanted!r}, reading {name!r}; set data.text_field to choose another")
    return name


def record_of(value: Any, field: str, *, at: int | None = None, row: int | None = None) -> CorpusRecord:
    if isinstance(value, str):
        return CorpusRecord("" if value.isspace() else value, True)
    kind = kind_of(value)
    if kind == "null":
        return CorpusRecord("", True)
    if kind == "tokens":
        return CorpusRecord(np.array(value, dtype=np.uint32), False)
    if isinstance(value, list) and all(each is None or isinstance(each, str) for each in value):
        return record_of("\n".join(filter(None, value)), field)
    problem = _CHAT if kind == "chat" else f"is {value!r:.40}, not text; correct the row or set data.text_field"
    raise FormatError(f"{field!r} {problem}", at=at, row=row)
