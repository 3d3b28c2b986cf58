"""Say what a description reads of a file's first rows, and what it leaves out. A guess may be refused or doubted."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.advice import Alternative, Doubt
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions import checks
from geo_diloco.data.sources.conventions.unread import Unread, unread_fields
from geo_diloco.data.sources.files import DataFile, RowReading
from geo_diloco.data.sources.guessing.suggestions import (
    chat_logs,
    has_media,
    is_answer_name,
    shortened,
    suggestions,
)
from geo_diloco.data.sources.rows import filters
from geo_diloco.data.sources.rows.examples import RowReader, required_paths
from geo_diloco.data.sources.rows.messages import IMAGES, MediaError, key_of
from geo_diloco.data.sources.rows.scopes import LOWEST
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import DataSpec, RowSpec

DOUBTED_SHARE = 0.3
"""A guess is doubted if it leaves out this part of the rows' text."""
_OTHER_ANSWER = re.compile(r"rejected|non_preferred|incorrect|wrong")
_MEDIA_MARK = re.compile(r"<\|?(image|audio|video)[ _]?\d*\|?>")


def check_media(reading: RowReading, rows: list[Any]) -> None:
    """Raise MediaError if an example has the mark, such as `<image>`, that stands for a picture of its row."""
    texts = _Texts(reading)
    for row in shortened(rows):
        if has_media(row if isinstance(row, list) else [row]) and _MEDIA_MARK.search(texts.of(row)):
            raise MediaError(f"a row {IMAGES}")


def review(context: Context, file: DataFile, reading: RowReading, rows: list[Any], *, is_new: bool) -> RowReading:
    """Return the reading with the marks of quality that the rows share. Raises FormatError."""
    described = reading.rows
    rows = shortened(rows)
    texts = _Texts(reading)
    unread = _unread(reading, rows, texts)
    try:
        if described.guessed and described.is_chat:
            reading = reading.model_copy(update={"marks": tuple(_check_chats(unread, rows, texts).items())})
        elif is_new and context.spec.text_field == DataSpec.text_field != key_of(described.text_field or ""):
            checks.check_text_fields([each for each in unread if not each.is_harmless], described.text_field or "")
    except FormatError as error:
        raise error.with_remedy_apart() from error
    named = [each for each in unread if not each.is_harmless]
    text = f"reading {_reading_text(described, rows)}"
    if named or described.is_chat:
        remark = f"{text}; not read: {checks.shares_text(named)}" if named else text
        if named and described.text_field is not None and not context.is_init:  # `init` gives commands
            answer = checks.likely_answer(named)
            remark += f"; to train on {answer!r} as the answer, set data.prompt_field = {described.text_field!r} and "
            remark += f"data.answer_field = {answer!r}"
        context.notes.add(file.path, remark, kind=f"{text} {sorted(each.path for each in named)}")
    if is_new and context.advice is not None and context.allows_chats:
        context.advice.doubts += _doubts(context, file, described, named, "\n".join(map(texts.of, rows)))
    return reading


class _Texts:
    """Gives all that a row's records hold as one text, which is empty for a row that can't be read."""

    def __init__(self, reading: RowReading) -> None:
        self._reader = RowReader(reading.model_copy(update={"keep": ()}))

    def of(self, row: Any) -> str:
        contents = [each.content for each in self._records(row)]
        return "\n".join(each.decode() if isinstance(each, bytes) else str(each) for each in contents).strip()

    def turns(self, row: Any) -> list[dict[str, Any]]:
        return [turn for each in self._records(row) if each.content for turn in json.loads(each.content)["messages"]]

    def _records(self, row: Any) -> list[Any]:
        with suppress(FormatError, RecursionError):  # reported with its line when it is read
            return self._reader.records(row)
        return []


def _unread(reading: RowReading, rows: list[Any], texts: _Texts) -> list[Unread]:
    """Return the fields that reach no record, select none, and were not ignored by the user."""
    described = reading.rows
    is_tree = described.messages_form in ("replies", "chatgpt")
    if is_tree and not described.messages_field:
        return []
    unread = unread_fields(rows, texts.of)
    if is_tree:  # the ranking has used the ratings, and the other replies are left out on purpose
        unread = [each for each in unread if not each.path.startswith(f"{described.messages_field}.")]
    if chosen := re.fullmatch(r"(.+)\.(\d+)\..+", described.answer_field or ""):  # one item of a list of answers
        unread = [checks.of_item(each, chosen[1], chosen[2], rows) for each in unread]
    conditions = (*reading.keep, *described.untrained_if, described.answer_if or "")
    settled = [*reading.ignored, *map(filters.path_of, conditions), (described.best or "").removeprefix(LOWEST)]
    if "reasoning_content" in reading.ignored:
        unread = [each for each in unread if not each.holds_reasoning]
    patterns = [_pattern(name) for name in settled if name]
    return [each for each in unread if each.values and not any(name in _pattern(each.path) for name in patterns)]


def _pattern(path: str) -> str:
    """Return a path without positions in lists, in a form in which a part of it is a substring."""
    return "".join(f"<{key}>" for key in map(key_of, path.split(".")) if not key.isdecimal()) or f"<{path}>"


def _check_chats(unread: list[Unread], rows: list[Any], texts: _Texts) -> dict[str, str]:
    """Raise FormatError if the conversations lack what decides their meaning. Return the marks that all rows share."""
    turns = [turn for row in rows for turn in texts.turns(row)]
    if turns and not any(each["role"] == "user" for each in turns):
        raise fields.NoTextError(
            "no conversation has a message from the user, so the questions were not found",
            remedy="name the prompt and the answer in [[data.rows]]",
        )
    answers = [each["content"] for each in turns if each["role"] == "assistant"]
    unread = [each for each in unread if not (each.marks_quality and _is_answered(each, answers))]
    try:
        return dict(checks.check_chat_fields(unread))
    except FormatError as error:
        error.alternatives = _remedies(unread)
        raise


def _is_answered(mark: Unread, answers: list[str]) -> bool:
    """Return whether every answer states this rating, which is then the model's task and no verdict on the answer."""
    name = re.escape(mark.path.rpartition(".")[2])
    if len(mark.values) != len(answers):
        return False
    pairs = zip(mark.values, answers, strict=True)
    return all(re.search(rf"(?i){name}\W+{re.escape(str(value))}", answer) for value, answer in pairs)


def _remedies(unread: Sequence[Unread]) -> list[Alternative]:
    rated = [each for each in unread if each.marks_quality and each.is_undecided]
    lost = [each.path for each in unread if each.offers_options or each.holds_reasoning]
    if not rated:
        return [Alternative("train without that", {"ignore_field": lost})]
    return [
        Alternative("keep the good rows", {"keep_rows": [each.condition for each in rated], "ignore_field": lost}),
        Alternative("keep all rows", {"ignore_field": [each.path for each in rated] + lost}),
    ]


def _doubts(context: Context, file: DataFile, described: RowSpec, unread: list[Unread], read: str) -> list[Doubt]:
    assert context.advice is not None
    sample = context.advice.sample
    where = context.opener.location.describe(file.path)
    if not described.is_chat and (logs := chat_logs(sample)):
        problem = f"{where}: the rows look like the messages of a chat, but each would be a text by itself"
        return [Doubt(problem, logs, file.path, "chat_as_text")]
    lost = [each for each in unread if not _OTHER_ANSWER.search(key_of(each.path)) and not _is_copy(each, read)]
    is_labelled = not described.is_chat and described.text_field is not None
    answers = [each for each in lost if each.holds_answers or (is_labelled and is_answer_name(each.path))]
    much = [each for each in lost if each.share >= DOUBTED_SHARE / 3]
    left_out = answers + (much if sum(each.share for each in much) >= DOUBTED_SHARE else [])
    wanted = {each.path.rpartition(".")[2] for each in left_out}
    alternatives = [each for each in suggestions(sample) if wanted & _last_keys(each)] if wanted else []
    alternatives = [each for each in alternatives if "prompt" in each.options] or alternatives
    if not alternatives:
        return []
    shares = checks.shares_text(list({each.path: each for each in left_out}.values()))
    return [Doubt(f"{where}: the model would not see {shares}", alternatives, file.path, "unread_fields")]


def _is_copy(field: Unread, read: str) -> bool:
    """Return whether a field only repeats what is read, as a formatted copy of the example does."""
    words = [word for value in field.values[:3] for word in re.findall(r"\w{4,}", str(value))[-8:]]
    return len(words) > 3 * len(field.values[:3]) and all(word in read for word in words)


def _last_keys(alternative: Alternative) -> set[str]:
    templates: dict[str, Any] = {key: alternative.options.get(key) for key in ("prompt", "answer", "text")}
    return {path.rpartition(".")[2] for path in required_paths(RowSpec(**templates))}


def _reading_text(described: RowSpec, rows: list[Any]) -> str:
    if described.text_field is not None:
        return f"{described.text_field!r} as plain text"
    if described.text is not None or described.prompt is not None:
        return f"each item of {described.each!r} as described" if described.each else "each row as described"
    place = repr(described.messages_field) if described.messages_field else "each row"
    if described.messages_form == "chatgpt":
        text = "the current branch of each conversation with ChatGPT, without tools and hidden messages"
    elif described.messages_form == "replies":
        text = f"the best-ranked path through the tree in {place}"
    elif described.messages_field is None:
        text = f"prompts from {described.prompt_field!r} and answers from {described.answer_field!r}"
    elif described.messages_form is not None:
        text = f"the formatted chats ({described.messages_form}) in {place} as conversations"
    else:
        text = f"conversations from {place}"
    if context := [name for name in described.context_fields if any(filters.values_at(row, name) for row in rows)]:
        text += f", with the context in {', '.join(map(repr, context))}"
    if described.option_fields:
        text += f", with the options in {', '.join(map(repr, described.option_fields[:10]))}"
    if described.first_option is not None:
        text += f" (the first is number {described.first_option})"
    if described.reasoning_field:
        text += f", with the reasoning in {described.reasoning_field!r}"
    return text + (" (only the first of several answers)" if described.first_answer else "")
