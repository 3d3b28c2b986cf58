"""Choose the description by which a file is read: one that the manifest states, or else a guess."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from functools import cache
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.advice import Alternative, RowSample
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions.columns import choose_columns
from geo_diloco.data.sources.conventions.instructions import find_all_columns, find_columns
from geo_diloco.data.sources.conventions.unread import is_harmless_name
from geo_diloco.data.sources.files import Conversation, DataFile, RowReading
from geo_diloco.data.sources.guessing import guess, logs
from geo_diloco.data.sources.guessing.review import check_media, review
from geo_diloco.data.sources.guessing.suggestions import field_paths
from geo_diloco.data.sources.guessing.token_rows import id_column, masked_id_column, token_rows
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.conversations import DISCORD_COLUMNS
from geo_diloco.data.sources.rows.examples import DIALOGUE_TURNS_MAX, RowReader, required_paths
from geo_diloco.data.sources.rows.messages import is_blank, key_of
from geo_diloco.data.sources.rows.paths import first_key
from geo_diloco.data.sources.rows.scopes import ALL_VALUES, Scope, keys_of, with_best
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import DataSpec, RowSpec
from geo_diloco.migrations.file_lists import reading_of

_NAMED_FIELDS = ("text_field", "messages_field", "prompt_field", "answer_field")
Rows = Callable[[], list[Any]]


def resolve(context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Rows) -> DataFile:
    """Return the file with its `reading`, or with its `field` if that is all. Raises FormatError."""
    spec = context.spec
    ignored = _removed_fields(spec)
    kinds = {name: kind for name, kind in kinds.items() if key_of(name) not in map(key_of, ignored)}

    @cache
    def rows() -> list[Any]:
        return [filters.without_paths(row, ignored) for row in sample()]

    if context.is_init:
        _keep_sample(context, file, rows())
    if any(each.answer_if for each in spec.own_rows) and rows() in ([], [[]]):
        return file.replace(extent=0)
    if (stated := _stated(context, file, kinds, rows)) is not None:
        if stated.answer_if and context.advice is not None:
            context.advice.doubts += logs.order_doubts(stated, context, file, rows())
        if stated.answer_if and logs.is_log(stated, rows()):
            return _read_as_log(stated, context, file, rows())
        try:
            return _read_as(stated, context, file, kinds, rows, is_new=False)
        except FormatError:
            if not stated.guessed:  # a guess for another file may leave out a decisive field of this one
                raise
    if context.allows_chats and not context.is_init:
        _keep_sample(context, file, rows())
    return _read_as(_guessed(context, file, kinds, rows), context, file, kinds, rows, is_new=True)


def resolve_leniently(context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Rows) -> DataFile:
    """Do what `resolve` does for a run that stores no description. Its tokens depend on this choice of columns."""
    spec = context.spec
    if context.legacy:
        kinds = {name or spec.text_field: kind for name, kind in kinds.items()}
        return file.replace(field=fields.choose_field(context, file, kinds))
    ignored = _removed_fields(spec)
    kinds = {name: kind for name, kind in kinds.items() if key_of(name) not in map(key_of, ignored)}

    @cache
    def rows() -> list[Any]:
        return [filters.without_paths(row, ignored) for row in sample()]

    accounts = context.released == "accounting"
    found = choose_columns(context, file, kinds, rows, find_all_columns if accounts else find_columns)
    if isinstance(found, str) and not spec.keep_rows:
        return file.replace(field=found)
    columns = {"text": found} if isinstance(found, str) else asdict(found)
    reading = RowReading.model_validate(reading_of(columns | {"keep": spec.keep_rows, "ignored": ignored}, file.format))
    _check_conditions(reading.rows, reading.keep, rows)
    return file.replace(reading=review(context, file, reading, rows(), is_new=True) if accounts else reading)


def _keep_sample(context: Context, file: DataFile, rows: list[Any]) -> None:
    assert context.advice is not None
    context.advice.sample = RowSample(rows, None if context.spec.own_rows else file.under)
    logs.collect(context, file, rows)


def _removed_fields(spec: DataSpec) -> tuple[str, ...]:
    """Return the ignored fields, except those by which rows are kept."""
    selecting = set(map(filters.path_of, spec.keep_rows or ()))
    return tuple(name for name in spec.ignored_fields or () if name not in selecting)


def _read_as(
    described: RowSpec, context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], rows: Rows, *, is_new: bool
) -> DataFile:
    spec = context.spec
    is_init = context.is_init
    has_optional_keys = file.format in ("json", "jsonl")
    if is_init and not described.guessed and described.messages_field is not None:
        described = guess.with_chat_defaults(described, rows())
    if is_init or (is_new and spec.chat is not None):
        described = replace(described, end_tokens=described.end_tokens or _end_tokens(described, rows()))
    described = replace(described, files=())
    reading = RowReading(rows=described, keep=spec.keep_rows or (), ignored=_removed_fields(spec))
    _check_conditions(described, reading.keep, rows)
    column = described.text_field or ""
    if context.is_revised and kinds.get(column) == "tokens" and described.each is None:
        how = {"tokens": token_rows(context, file, column, rows()), "has_optional_keys": has_optional_keys}
        return file.replace(field=column, reading=reading.model_copy(update=how))
    if described.answer_if is not None:
        messages = [each.levels[-1] for each in _scopes(described, rows()) if isinstance(each.levels[-1], dict)]
        has_threads = len(rows()) > 1 and len(messages) <= DIALOGUE_TURNS_MAX * len(rows())
        reading = _with_cuts(reading, context, file, messages[: logs.COLLECTED_MAX], has_threads=has_threads)
    elif described.is_chat and described.prompt is None and _has_calls(described, rows()):
        reading = reading.model_copy(update={"joins_calls": True})
    if is_init and described.prompt is not None:
        check_media(reading, rows())
    is_plain = described == RowSpec(text_field=described.text_field, guessed=True) and not reading.keep
    is_one_column = is_plain and kinds.get(described.text_field or "") in ("text", "tokens", "null")
    has_others = any(name != described.text_field and not is_harmless_name(name) for name in kinds)
    if is_init or has_others or not is_one_column or (is_new and context.allows_chats):
        reading = review(context, file, reading, rows(), is_new=is_new)
    if is_one_column:
        return file.replace(field=described.text_field)
    return file.replace(reading=reading.model_copy(update={"has_optional_keys": has_optional_keys}))


def _read_as_log(described: RowSpec, context: Context, file: DataFile, rows: list[Any]) -> DataFile:
    spec = context.spec
    described = replace(described, files=())
    reading = RowReading(rows=described, keep=spec.keep_rows or (), ignored=_removed_fields(spec), is_log=True)
    as_list = replace(described, each=ALL_VALUES)
    listed = [logs.messages_of(rows)]
    if described.messages_form != "slack":
        _check_conditions(as_list, reading.keep, listed.copy)
    if context.is_init and described.messages_form is None:
        check_media(reading.model_copy(update={"rows": as_list}), listed)
    context.notes.add(file.path, f"reading {logs.reading_text(described)}")
    return file.replace(reading=_with_cuts(reading, context, file, listed[0], has_threads=False))


def _with_cuts(
    reading: RowReading, context: Context, file: DataFile, messages: list[dict[str, Any]], *, has_threads: bool
) -> RowReading:
    """`has_threads` says that each of several rows holds a short conversation."""
    reading = reading.model_copy(update={"pause_s": logs.pause_of(reading.rows, messages, has_threads=has_threads)})
    if context.is_strict and messages and messages[0].keys() >= DISCORD_COLUMNS:
        reading = reading.model_copy(update={"is_discords_table": True})
    for remark in logs.cutting_notes(reading, messages):
        context.notes.add(file.path, remark, kind=remark.partition(",")[0])
    return reading


def _has_calls(described: RowSpec, rows: list[Any]) -> bool:
    chats = (json.loads(each) for each in _contents(described, rows) if isinstance(each, Conversation))
    return any("tools" in chat or any("tool_calls" in turn for turn in chat["messages"]) for chat in chats)


def _check_conditions(described: RowSpec, conditions: tuple[str, ...], rows: Rows) -> None:
    for path in map(filters.path_of, conditions):
        if not _has_field(described, path, rows()):
            unfiltered = Alternative("leave out the conditions", {"keep_rows": None})
            problem = f"no column {path!r} ({_found(rows())})"
            raise fields.NoTextError(problem, remedy="name one of them in data.keep_rows", alternatives=[unfiltered])


def _stated(context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], rows: Rows) -> RowSpec | None:
    """Return the manifest's description of this file, or None if it may be guessed. Raises FormatError."""
    spec = context.spec
    complete = [each for each in spec.rows if each.is_complete and not _is_overruled(each, spec)]
    complete.sort(key=lambda each: (file.path not in each.files, bool(each.files)))
    misfits = []
    unanswered = []
    for stated in complete:
        described = logs.fitted(stated, context, file, rows()) if stated.answer_if else stated
        is_log = described.answer_if is not None and logs.is_log(described, rows())
        tried = replace(described, each=ALL_VALUES) if is_log else described
        sample = [logs.messages_of(rows())].copy if is_log else rows
        may_lack_fields = described.messages_form == "slack"  # a day may have only notices, or only bots
        if not may_lack_fields and (misfit := _misfit(tried, kinds, sample)):
            misfits += [] if described.guessed else [misfit]
        elif described.answer_if is None or any(map(len, _contents(tried, sample()))):
            return described
        else:
            unanswered.append(described)
    if unanswered:  # such as a quiet day, which is counted when it is read
        return unanswered[0]
    if misfits:
        raise fields.NoTextError(
            f"{misfits[0]} ({_found(rows())})",
            remedy="give the file the fields that [[data.rows]] of the manifest names",
        )
    return None


def _is_overruled(described: RowSpec, spec: DataSpec) -> bool:
    """Return whether the user has named another column since the description was guessed."""
    named = (key for key in _NAMED_FIELDS if getattr(spec, key) != getattr(DataSpec, key))
    return described.guessed and any(
        key_of(getattr(described, key) or "") != key_of(getattr(spec, key)) for key in named
    )


def _misfit(described: RowSpec, kinds: Mapping[str, fields.Kind], rows: Rows) -> str:
    """Return why a description does not fit a file, or ""."""
    if kinds.get(described.text_field or "") in ("text", "tokens") and described.each is None:
        return ""
    if described.each is not None and not any(_scopes(replace(described, best=None), rows())):
        return f"no row has an item in {described.each!r}"
    if described.best is not None and not any(_scopes(described, rows())):
        return f"no row has a list that is rated by a number in {described.best!r}"
    missing = [path for path in required_paths(described) if not _has_field(described, path, rows())]
    is_blank_column = [first_key(kinds, path) == path and not described.guessed for path in missing]
    if not all(is_blank_column):
        return f"no row has the field {missing[is_blank_column.index(False)]!r}"
    if described.guessed:
        return "" if any(map(len, _contents(described, rows()))) else "no row gives an example"
    return ""


def _scopes(described: RowSpec, rows: list[Any]) -> Iterator[Scope]:
    reader = RowReader(RowReading(rows=described))
    for scope in (scope for row in rows for group in reader.groups(row) for scope in group):
        if (rated := scope if described.best is None else with_best(scope, described.best)) is not None:
            yield rated


def _has_field(described: RowSpec, path: str, rows: list[Any]) -> bool:
    values = (scope.find(keys_of(path)) for scope in _scopes(described, rows))
    return any(each == "" or not is_blank(each) for each in values)


def _contents(described: RowSpec, rows: list[Any]) -> Iterator[Any]:
    reader = RowReader(RowReading(rows=described))
    for row in rows:
        with suppress(FormatError, RecursionError):  # reported with its line when it is read
            yield from (each.content for each in reader.records(row))


def _guessed(context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], rows: Rows) -> RowSpec:
    is_named = any(getattr(context.spec, key) != getattr(DataSpec, key) for key in _NAMED_FIELDS)
    try:
        described = guess.guess(context, file, kinds, rows)
    except FormatError as error:
        may_be_tokens = context.is_revised and isinstance(error, fields.NoTextError) and not is_named
        if not may_be_tokens or (column := id_column(kinds)) is None:
            raise error.with_remedy_apart() from error
        described = RowSpec(text_field=column, guessed=True)
    if context.is_strict and not (is_named or described.is_chat) and (column := masked_id_column(kinds, rows)):
        described = RowSpec(text_field=column, guessed=True)  # the text beside the ids has no mask
    stated = context.spec.rows
    if described.is_chat:
        return replace(described, system=next((each.system for each in stated if each.system), None))
    if not all(each.is_complete for each in stated):
        raise fields.NoTextError("the rows are plain text, which has no system turn", remedy="describe them as chats")
    return described


def _end_tokens(described: RowSpec, rows: list[Any]) -> tuple[str, ...]:
    texts = []
    for content in _contents(described, rows):
        if isinstance(content, Conversation):
            texts += [each["content"] for each in json.loads(content)["messages"] if each["role"] == "assistant"]
        elif isinstance(content, str):
            texts.append(content)
    return guess.end_tokens(texts)


def _found(rows: list[Any]) -> str:
    return "found: " + ", ".join(repr(path[:60]) for path in field_paths(logs.messages_of(rows) or rows)[:20])
