"""Account for every field of a file's rows: it is read, harmless, named to the user, or a reason to stop."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import Any

from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions.checks import (
    check_chat_fields,
    check_listed_answers,
    check_text_fields,
    likely_answer,
    listed_answers,
    of_item,
    quality_error,
    quoted,
    shares_text,
)
from geo_diloco.data.sources.conventions.instructions import lists_alternatives
from geo_diloco.data.sources.conventions.unread import Unread, unread_fields
from geo_diloco.data.sources.files import Columns, DataFile
from geo_diloco.data.sources.released import instructions
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.messages import (
    is_transcript,
    key_of,
)
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import DataSpec


def account_for_chat(context: Context, file: DataFile, rows: list[Any]) -> DataFile:
    """Say what is read of these first rows, and return the file with the marks that they share. Raises FormatError."""
    columns = file.columns
    assert columns is not None
    unread = _unread(columns, rows)
    if columns.is_tree:  # the ranking has used the ratings, and the other replies are left out on purpose
        unread = [each for each in unread if not each.path.startswith(f"{columns.messages}.")]
    if context.accounts:
        check_listed_answers(columns, rows)
        marks = check_chat_fields(unread)
        _check_has_user(columns, rows)
        file = file.replace(columns=columns.model_copy(update={"marks": tuple(marks.items()) or None}))
    named = [each for each in unread if not each.is_harmless]
    text = f"reading {_reading_text(columns)}"
    if any(len(each) > 1 for each in listed_answers(columns, rows)):
        is_first = lists_alternatives(columns.answer or "")
        text += " (only the first of several answers)" if is_first else " (a list is joined as lines)"
    remark = f"{text}; not read: {shares_text(named)}" if named else text
    context.notes.add(file.path, remark, kind=f"{text} {sorted(each.path for each in named)}")
    return file


def account_for_text(context: Context, file: DataFile, rows: list[Any]) -> None:
    """Name what plain text leaves out of these first rows. Raises FormatError."""
    columns = file.columns or Columns(text=file.field)
    path = columns.text or ""
    rows = [row for row in rows if isinstance(row, dict)]
    named = [each for each in _unread(columns, rows) if not each.is_harmless]
    is_guessed = context.spec.text_field == DataSpec.text_field and key_of(path) != DataSpec.text_field
    if is_guessed:
        check_text_fields(named, path)
    if named:
        largest = likely_answer(named)
        remark = (
            f"reading {path!r} as plain text; not read: {shares_text(named)}; to train on {largest!r} as the answer, "
            f"set data.prompt_field = {path!r} and data.answer_field = {largest!r}"
        )
        context.notes.add(file.path, remark, kind=f"{path} {sorted(each.path for each in named)}")


def note_transcripts(context: Context, file: DataFile, rows: list[Any]) -> None:
    if rows and all(is_transcript(lookup(row, file.field)) for row in rows):
        remedy = f"to train on the answers alone, set data.messages_field = {file.field!r}"
        context.notes.add(file.path, f"reading the transcripts in {file.field!r} as plain text; {remedy}")


def check_marks(columns: Columns, value: Any, *, at: int | None, row: int | None) -> None:
    """Raise FormatError if a row is rated differently from the first rows."""
    for path, usual in columns.marks or ():
        for each in filters.values_at(value, path):
            if filters.comparable(each) != filters.comparable(usual):
                mark = Unread(path=path, values=[usual, each], share=0.0)
                raise quality_error([path], [mark.condition], at=at, row=row)


def _unread(columns: Columns, rows: list[Any]) -> list[Unread]:
    """Return the fields that neither reach the records nor select the rows, which lack the ignored fields."""
    columns = columns.model_copy(update={"ignored": None})
    selecting = {key_of(filters.path_of(each)) for each in columns.keep or ()}
    if columns.text is None:
        unread = unread_fields(rows, lambda row: instructions.to_conversation(columns, row))
    else:
        unread = unread_fields(rows, lambda row: lookup(row, columns.text or ""))
    if chosen := re.fullmatch(r"(.+)\.(\d+)\..+", columns.answer or ""):  # one item of a list of answers
        unread = [of_item(each, chosen[1], chosen[2], rows) for each in unread]
    return [each for each in unread if each.values and key_of(each.path) not in selecting]


def _reading_text(columns: Columns) -> str:
    if columns.is_tree:
        text = f"the best-ranked path through each tree in {columns.messages!r}"
    elif columns.messages is not None:
        text = f"conversations from {columns.messages!r}" if columns.messages else "each row as a conversation"
    else:
        text = f"prompts from {columns.prompt!r} and answers from {columns.answer!r}"
    if columns.context:
        text += f", with the passage in {columns.context!r}"
    if columns.options:
        text += f", with the options in {quoted(columns.options)}"
    if columns.first_option is not None:
        text += f" (the first is number {columns.first_option})"
    return text + (f", with the reasoning in {columns.reasoning!r}" if columns.reasoning else "")


def _check_has_user(columns: Columns, rows: list[Any]) -> None:
    turns = []
    for row in rows:
        with suppress(FormatError, RecursionError):  # reported with its line when it is read
            if conversation := instructions.to_conversation(columns, row):
                turns += json.loads(conversation)["messages"]
    if turns and not any(each["role"] == "user" and each["content"].strip() for each in turns):
        raise FormatError(
            "no conversation has a message from the user, so the questions were not found; name their column with "
            "data.messages_field or data.prompt_field, or set data.text_field to train on plain text"
        )
