"""Fit a description with `answer_if` to a file that has one message in each row, and offer one where it is missing."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import pairwise
from typing import Any

from geo_diloco.manifest import LOG_TEMPLATE, DataSpec, MessagesForm, RowSpec
from geo_diloco.training.data.sources.advice import Doubt
from geo_diloco.training.data.sources.context import Context
from geo_diloco.training.data.sources.files import DataFile
from geo_diloco.training.data.sources.guessing import suggestions
from geo_diloco.training.data.sources.rows import slack
from geo_diloco.training.data.sources.rows.messages import is_blank, key_of, parse_nested
from geo_diloco.training.data.sources.rows.scopes import ALL_VALUES, keys_of, walk

COLLECTED_MAX = 2000
_TIME = re.compile(r"ts|(date_?)?time(stamp)?(_ms)?|date|(created|sent)(_?at)?")


def messages_of(rows: list[Any]) -> list[dict[str, Any]]:
    """Return the first rows, or the first items of a file that was read as one list."""
    items = rows[0] if len(rows) == 1 and isinstance(rows[0], list) else rows
    return [each for each in items[: suggestions.ITEMS_MAX] if isinstance(each, dict)]


def _app_of(file: DataFile, messages: list[dict[str, Any]]) -> MessagesForm | None:
    if file.format == "whatsapp":
        return "whatsapp"
    is_slack = any(each.get("type") == "message" and "ts" in each for each in messages)
    return "slack" if is_slack and file.format in ("json", "jsonl") else None


def _is_column(path: str, messages: list[dict[str, Any]]) -> bool:
    values = [parse_nested(walk(each, keys_of(path))) for each in messages]
    return not all(map(is_blank, values)) and not any(isinstance(each, list | dict) for each in values)


def is_log(described: RowSpec, rows: list[Any]) -> bool:
    """Return whether the rows must be gathered. A list that holds a whole conversation is read like any nested one."""
    if described.answer_if is None:
        return False
    if described.each != ALL_VALUES:
        return _is_column(described.each or "", messages_of(rows))
    return described.messages_form is not None or not any(isinstance(each, list) for each in rows[:1])


def fitted(described: RowSpec, context: Context, file: DataFile, rows: list[Any]) -> RowSpec:
    """Return the description for this file. Only `init` adds to it, because it writes the result down."""
    messages = messages_of(rows)
    app = _app_of(file, messages)
    if context.advice is None:
        return described if described.messages_form == app else replace(described, messages_form=None)
    if described.each == ALL_VALUES:
        described = replace(described, each=suggestions.conversation_column(messages) or ALL_VALUES)
    elif not is_log(described, rows):
        return described
    if app is None and described.prompt == described.answer == LOG_TEMPLATE and not _is_column("text", messages):
        template = suggestions.content_template(messages) or LOG_TEMPLATE
        described = replace(described, prompt=template, answer=template)
    return replace(described, messages_form=app)


def reading_text(described: RowSpec) -> str:
    if described.messages_form == "slack":
        return "Slack's messages, with each day and each thread as a chat, and without notices"
    if described.messages_form == "whatsapp":
        return "WhatsApp's messages as one chat, without notices and attachments"
    chats = "of one chat" if described.each == ALL_VALUES else f"of one chat for each {described.each!r}"
    return f"the rows as the messages {chats}"


def order_doubts(described: RowSpec, context: Context, file: DataFile, rows: list[Any]) -> list[Doubt]:
    """Doubt a log that has its newest message first, because each answer would follow the wrong question."""
    messages = messages_of(rows)
    column = keys_of(described.each or "")
    neighbours = [pair for pair in pairwise(messages) if walk(pair[0], column) == walk(pair[1], column)]
    for name in (name for each in messages[:1] for name in each if _TIME.fullmatch(key_of(name))):
        with suppress(ValueError):
            steps = [_seconds(later.get(name)) - _seconds(earlier.get(name)) for earlier, later in neighbours]
            if any(steps) and max(steps) <= 0:
                problem = (
                    f"{context.opener.location.describe(file.path)}: by {name!r}, the newest message is first, so each "
                    "answer would follow the wrong question; sort the rows from old to new"
                )
                return [Doubt(problem, [], file.path)]
    return []


def _seconds(time: Any) -> float:
    with suppress(ValueError):
        return float(str(time))
    return datetime.fromisoformat(str(time)).replace(tzinfo=UTC).timestamp()


def collect(context: Context, file: DataFile, rows: list[Any]) -> None:
    """Keep rows that may be messages for `init`. One file, such as a quiet day, does not show who answers."""
    advice = context.advice
    is_nested = file.container == "nested-array"
    if advice is None or is_nested or len(advice.messages) >= COLLECTED_MAX:
        return
    messages = messages_of(rows)
    if _app_of(file, messages) == "slack":
        written = filter(None, map(slack.written, messages))
        messages = [{"user": each.get("user"), "text": each["text"]} for each in written]
    if suggestions.has_speakers(messages):
        advice.messages += messages


def doubt_plain_text(context: Context, files: list[DataFile]) -> None:
    """Raise one doubt for all files of a source, if their messages would be read as documents."""
    spec = context.spec
    is_chosen = spec.chat is None or spec.own_rows or spec.text_field != DataSpec.text_field
    if (advice := context.advice) is None or is_chosen or any(each.is_chat for each in files):
        return
    if not (chats := suggestions.message_rows(advice.messages)):
        return
    paths = {each.path for each in files}
    others = [alternative for each in advice.doubts if each.path in paths for alternative in each.alternatives]
    labelled = others[:1] if any(map(suggestions.is_answer_name, advice.messages[0])) else []
    names_conversations = "each" in chats[0].options
    problem = f"{context.opener.location.source}: this looks like the messages of a chat, but would be plain text"
    advice.doubts[:] = [each for each in advice.doubts if each.path not in paths]
    advice.doubts.append(Doubt(problem, [*chats, *labelled] if names_conversations else [*labelled, *chats]))
