"""Account for every field of a file's rows: it is read, harmless, named to the user, or a reason to stop."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from geo_diloco.manifest import DataSpec
from geo_diloco.training.data.sources.files import Columns, DataFile
from geo_diloco.training.data.sources.formats import Context, fields
from geo_diloco.training.data.sources.released import instructions
from geo_diloco.training.data.sources.released.unread import PROMPT_NAME, Unread, unread_fields
from geo_diloco.training.data.sources.rows import filters
from geo_diloco.training.data.sources.rows.messages import (
    ANSWER_NAMES,
    is_conversation,
    is_transcript,
    key_of,
    parse_nested,
    to_text,
)
from geo_diloco.training.data.sources.rows.paths import lookup
from geo_diloco.training.data.sources.streams import FormatError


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
    if any(len(each) > 1 for each in _listed_answers(columns, rows)):
        is_first = instructions.lists_alternatives(columns.answer or "")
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
                raise _quality_error([path], [mark.condition], at=at, row=row)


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


def of_item(field: Unread, parent: str, index: str, rows: list[Any]) -> Unread:
    if not field.path.startswith(f"{parent}."):
        return field
    path = f"{parent}.{index}{field.path.removeprefix(parent)}"
    return replace(field, path=path, values=[value for row in rows for value in filters.values_at(row, path)])


def _listed_answers(columns: Columns, rows: list[Any]) -> list[list[Any]]:
    """Return the answers that are lists of texts or of other objects than messages and their parts."""
    if columns.answer is None or columns.options or columns.answers_call:
        return []
    answers = [lookup(row, columns.answer) for row in rows]
    if instructions.lists_alternatives(columns.answer):
        answers = list(map(parse_nested, answers))
    lists = [each for each in answers if isinstance(each, list) and each and not is_conversation(each, turns=False)]
    return [each for each in lists if isinstance(each[0], str) or to_text(each).startswith("[{")]


def check_listed_answers(columns: Columns, rows: list[Any]) -> None:
    """Refuse a list of answers whose first may be a bad one or only a step, or that would be read as one."""
    lists, path = _listed_answers(columns, rows), columns.answer or ""
    if not lists:
        return
    first = lists[0][0]
    if instructions.lists_alternatives(path) and isinstance(first, dict):
        keys = [key for key in first if key_of(key) in (*ANSWER_NAMES, "text", "content")] or list(first)
        chosen = ".".join([path, "0", *keys[:1]])
    elif instructions.lists_alternatives(path):
        is_rated = any(
            isinstance(value, list) and key_of(key) in ("labels", "scores", "ratings")
            for row in rows
            for key, value in row.items()
        )
        chosen = f"{path}.0" if is_rated else ""
    else:
        is_pairs = isinstance(first, str) and len(lists) == len(rows) > 1 and all(len(each) == 2 for each in lists)
        chosen = f"{path}.0" if is_pairs else ""
    if chosen:
        raise FormatError(
            f"{path!r} is a list, which may hold rival answers or the steps of one; write the answer as one text, "
            f"or to train on the first item, set data.answer_field = {chosen!r}"
        )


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
        text += f", with the options in {_names(columns.options)}"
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


def check_chat_fields(unread: Sequence[Unread]) -> Mapping[str, str]:
    """Raise FormatError if a field that decides the meaning of a conversation is unread.

    Return the marks of quality that are the same in all these rows. Later rows must have the same values.
    """
    marks = [each for each in unread if each.marks_quality]
    if undecided := [each for each in marks if each.is_undecided]:
        raise _quality_error([each.path for each in undecided], [each.condition for each in undecided])
    if options := [each.path for each in unread if each.offers_options]:
        raise FormatError(
            f"the model would not see the options in {_names(options)}; write them as a list such as "
            '"choices": ["nail", "pear"], with the right one\'s letter or text as the answer, or to train without '
            f"them, set {_ignoring(options)}"
        )
    if reasoning := [each.path for each in unread if each.holds_reasoning]:
        raise FormatError(
            f"the reasoning in {_names(reasoning)} would be lost; put it in a column 'reasoning' or in each answer's "
            f"'reasoning_content', or to train without it, set {_ignoring(reasoning)}"
        )
    return {each.path: str(each.values[0]) for each in marks}


def check_text_fields(unread: Sequence[Unread], text: str) -> None:
    """Raise NoTextError if the column that was guessed to be plain text is only a part of instruction data."""
    found = [each.path for each in unread if each.holds_instructions or each.offers_options]
    if unread and PROMPT_NAME.fullmatch(key_of(text)):
        raise fields.NoTextError(
            f"{text!r} holds questions, but no column has a usual name for the answer (found: "
            f"{_names([each.path for each in unread])}); set data.prompt_field = {text!r} and the answer's column, "
            f"such as data.answer_field = {likely_answer(unread)!r}, or for plain text, data.text_field = {text!r}"
        )
    if found:
        raise fields.NoTextError(
            f"{_names(found)} would not be read; write one row per example, with the columns 'question', 'answer' and "
            f"optionally 'context' and 'choices', or to train on plain text alone, set data.text_field = {text!r}"
        )


def likely_answer(unread: Sequence[Unread]) -> str:
    def likelihood(field: Unread) -> tuple[bool, bool, float]:
        return not (field.marks_quality or field.offers_options), field.holds_answers, field.share

    return max(unread, key=likelihood).path


def _quality_error(paths: Sequence[str], conditions: Sequence[str], **where: Any) -> FormatError:
    return FormatError(
        f"the rows are rated in {_names(paths)}, and bad answers would be trained on like good ones; to keep the good "
        f"rows, set data.keep_rows = {json.dumps(conditions, ensure_ascii=False)}, or to keep all, {_ignoring(paths)}",
        **where,
    )


def _ignoring(paths: Sequence[str]) -> str:
    return f"data.ignored_fields = {json.dumps(paths, ensure_ascii=False)}"


def _names(paths: Sequence[str]) -> str:
    return ", ".join(repr(path[:60]) for path in paths[:10])


def shares_text(unread: Sequence[Unread]) -> str:
    """List the largest fields with their part of the text."""
    largest = sorted(unread, key=lambda each: -each.share)
    parts = [f"{each.path[:60]!r} ({max(each.share, 0.01):.0%} of the text)" for each in largest[:10]]
    return ", ".join(parts) + (f" and {len(largest) - 10} more" if len(largest) > 10 else "")
