"""Refuse a choice of columns that leaves out what decides the meaning of a row."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.conventions import instructions
from geo_diloco.data.sources.conventions.instructions import Columns
from geo_diloco.data.sources.conventions.unread import PROMPT_NAME, Unread
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.messages import (
    ANSWER_NAMES,
    is_conversation,
    key_of,
    parse_nested,
    to_text,
)
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.data.sources.streams import FormatError


def of_item(field: Unread, parent: str, index: str, rows: list[Any]) -> Unread:
    if not field.path.startswith(f"{parent}."):
        return field
    path = f"{parent}.{index}{field.path.removeprefix(parent)}"
    return replace(field, path=path, values=[value for row in rows for value in filters.values_at(row, path)])


def listed_answers(columns: Columns, rows: list[Any]) -> list[list[Any]]:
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
    lists, path = listed_answers(columns, rows), columns.answer or ""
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


def check_chat_fields(unread: Sequence[Unread]) -> Mapping[str, str]:
    """Raise FormatError if a field that decides the meaning of a conversation is unread.

    Return the marks of quality that are the same in all these rows. Later rows must have the same values.
    """
    marks = [each for each in unread if each.marks_quality]
    if undecided := [each for each in marks if each.is_undecided]:
        raise quality_error([each.path for each in undecided], [each.condition for each in undecided])
    if options := [each.path for each in unread if each.offers_options]:
        raise FormatError(
            f"the model would not see the options in {quoted(options)}; write them as a list such as "
            '"choices": ["nail", "pear"], with the right one\'s letter or text as the answer, or to train without '
            f"them, set {_ignoring(options)}"
        )
    if reasoning := [each.path for each in unread if each.holds_reasoning]:
        raise FormatError(
            f"the reasoning in {quoted(reasoning)} would be lost; put it in a column 'reasoning' or in each answer's "
            f"'reasoning_content', or to train without it, set {_ignoring(reasoning)}"
        )
    return {each.path: str(each.values[0]) for each in marks}


def check_text_fields(unread: Sequence[Unread], text: str) -> None:
    """Raise NoTextError if the column that was guessed to be plain text is only a part of instruction data."""
    found = [each.path for each in unread if each.holds_instructions or each.offers_options]
    if unread and PROMPT_NAME.fullmatch(key_of(text)):
        raise fields.NoTextError(
            f"{text!r} holds questions, but no column has a usual name for the answer (found: "
            f"{quoted([each.path for each in unread])}); set data.prompt_field = {text!r} and the answer's column, "
            f"such as data.answer_field = {likely_answer(unread)!r}, or for plain text, data.text_field = {text!r}"
        )
    if found:
        raise fields.NoTextError(
            f"{quoted(found)} would not be read; write one row per example, with the columns 'question', 'answer' and "
            f"optionally 'context' and 'choices', or to train on plain text alone, set data.text_field = {text!r}"
        )


def likely_answer(unread: Sequence[Unread]) -> str:
    def likelihood(field: Unread) -> tuple[bool, bool, float]:
        return not (field.marks_quality or field.offers_options), field.holds_answers, field.share

    return max(unread, key=likelihood).path


def quality_error(paths: Sequence[str], conditions: Sequence[str]) -> FormatError:
    return FormatError(
        f"the rows are rated in {quoted(paths)}, and bad answers would be trained on like good ones; to keep the good "
        f"rows, set data.keep_rows = {json.dumps(conditions, ensure_ascii=False)}, or to keep all, {_ignoring(paths)}"
    )


def _ignoring(paths: Sequence[str]) -> str:
    return f"data.ignored_fields = {json.dumps(paths, ensure_ascii=False)}"


def quoted(paths: Sequence[str]) -> str:
    return ", ".join(repr(path[:60]) for path in paths[:10])


def shares_text(unread: Sequence[Unread]) -> str:
    """List the largest fields with their part of the text."""
    largest = sorted(unread, key=lambda each: -each.share)
    parts = [f"{each.path[:60]!r} ({max(each.share, 0.01):.0%} of the text)" for each in largest[:10]]
    return ", ".join(parts) + (f" and {len(largest) - 10} more" if len(largest) > 10 else "")
