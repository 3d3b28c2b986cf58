"""Choose the columns of a table that are trained on, and convert its rows to records."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions import unread
from geo_diloco.data.sources.conventions.columns import with_columns
from geo_diloco.data.sources.conventions.instructions import find_all_columns, find_columns
from geo_diloco.data.sources.files import Columns, CorpusRecord, DataFile
from geo_diloco.data.sources.released import accounting, instructions
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.messages import is_blank, key_of
from geo_diloco.data.sources.rows.paths import first_key, leaves, lookup
from geo_diloco.data.sources.streams import FormatError


def resolve(
    context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Callable[[], list[Any]]
) -> DataFile:
    """Return the file with its columns chosen. `sample` reads its first rows. Raises FormatError.

    A column named `text` is read as text, unless the spec has chat settings and the rows are instruction data.
    """
    spec = context.spec
    if context.legacy:
        kinds = {name or spec.text_field: kind for name, kind in kinds.items()}
        return file.replace(field=fields.choose_field(context, file, kinds))

    @cache
    def rows() -> list[Any]:
        return [instructions.without(row, spec.ignored_fields or ()) for row in sample()]

    ignored = set(map(key_of, spec.ignored_fields or ()))
    kinds = {name: kind for name, kind in kinds.items() if key_of(name) not in ignored}
    file = with_columns(context, file, kinds, rows, find_all_columns if context.accounts else find_columns)
    if spec.keep_rows or (spec.ignored_fields and file.is_chat):
        _check_conditions(spec.keep_rows or (), sample())
        columns = file.columns or Columns(text=file.field)
        file = file.replace(columns=columns.model_copy(update={"keep": spec.keep_rows, "ignored": spec.ignored_fields}))
    if file.is_chat:
        return accounting.account_for_chat(context, file, rows())
    has_others = any(name != file.field and not unread.is_harmless_name(name) for name in kinds)
    if context.accounts and (has_others or file.columns is not None):
        accounting.account_for_text(context, file, rows())
    if spec.chat is not None:
        accounting.note_transcripts(context, file, rows())
    return file


def _check_conditions(conditions: Iterable[str], rows: list[Any]) -> None:
    for path in map(filters.path_of, conditions):
        if not any(filters.values_at(row, path) for row in rows):
            found = ", ".join(repr(name[:40]) for name in list(leaves(rows))[:20])
            raise fields.NoTextError(f"no column {path!r} (found: {found}); name one of them in data.keep_rows")


def record_of_row(file: DataFile, value: Any, *, at: int | None = None, row: int | None = None) -> CorpusRecord:
    """Convert a row of a file that has `columns`. Raises FormatError."""
    assert file.columns is not None
    if not filters.is_kept(value, file.columns.keep or ()):
        return CorpusRecord("", True)
    accounting.check_marks(file.columns, value, at=at, row=row)
    if (path := file.columns.text) is not None:
        record = fields.record_of(lookup(value, path), path, at=at, row=row)
    else:
        try:
            record = CorpusRecord(instructions.to_conversation(file.columns, value) or "", True)
        except FormatError as error:
            raise FormatError(f"the row {error}", at=at, row=row) from error
        except RecursionError as error:
            raise FormatError("the row is nested too deeply; remove it", at=at, row=row) from error
    if not len(record.content) and file.format in ("json", "jsonl") and _has_other_content(file, value):
        raise FormatError(f"the row has no {file.field!r}, unlike the first rows; correct or remove it", at=at, row=row)
    return record


def _has_other_content(file: DataFile, row: Any) -> bool:
    """Return whether a row lacks the text column but has content in another one.

    Some writers omit null values, so a missing text column alone only means that the row is empty.
    """
    if not isinstance(row, dict):
        return not is_blank(row)
    others = (value for key, value in row.items() if not fields.is_metadata_name(key))
    return first_key(row, file.field) is None and any(each and isinstance(each, str | list | dict) for each in others)
