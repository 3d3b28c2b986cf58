"""Fit a description with `answer_if` to a file that has one message in each row, and offer one where it is missing."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import pairwise
from typing import Any

from geo_diloco.data.sources.advice import DataAdvice, Doubt
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.files import DataFile, RowReading, printable
from geo_diloco.data.sources.guessing import suggestions
from geo_diloco.data.sources.rows import slack
from geo_diloco.data.sources.rows.conversations import PAUSE_S, THREAD_PAUSE_S, fields_among, placed
from geo_diloco.data.sources.rows.filters import comparable, path_of
from geo_diloco.data.sources.rows.messages import is_blank, key_of, parse_nested
from geo_diloco.data.sources.rows.scopes import ALL_VALUES, keys_of, walk
from geo_diloco.data.sources.rows.times import DAY_S, seconds_of
from geo_diloco.errors import DataError
from geo_diloco.manifest import LOG_TEMPLATE, DataSpec, MessagesForm, RowSpec
from geo_diloco.system import command_line

COLLECTED_MAX = 2000
MEMBERS_BYTES_MAX = 32 << 20
_THREAD = re.compile(r"conv|dialog|thread|session|ticket|transcript|case|issue")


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
    if not context.is_init:
        return described if described.messages_form == app else replace(described, messages_form=None)
    if described.each == ALL_VALUES:
        described = replace(described, each=suggestions.conversation_column(messages) or ALL_VALUES)
    elif not is_log(described, rows):
        return described
    if app is None and described.prompt == described.answer == LOG_TEMPLATE and not _is_column("text", messages):
        template = suggestions.content_template(messages) or LOG_TEMPLATE
        described = replace(described, prompt=template, answer=template)
    return replace(described, messages_form=app)


def pause_of(described: RowSpec, messages: list[dict[str, Any]], *, has_threads: bool) -> int | None:
    """Return the pause that ends a conversation, or None if nothing cuts this log."""
    fields = fields_among(_names(messages))
    if not (fields.times or fields.ids or fields.kinds):
        return None
    is_thread = has_threads or _THREAD.search(key_of(described.each or ""))
    return THREAD_PAUSE_S if is_thread else PAUSE_S


def reading_text(described: RowSpec) -> str:
    if described.messages_form == "slack":
        return "Slack's messages, with each day and each thread as a chat, and without notices"
    if described.messages_form == "whatsapp":
        return "WhatsApp's messages, without notices and attachments"
    chats = "of one log" if described.each == ALL_VALUES else f"of one log for each {described.each!r}"
    return f"the rows as the messages {chats}"


def cutting_notes(reading: RowReading, messages: list[dict[str, Any]]) -> Iterator[str]:
    """Say how a log is cut into conversations, as far as these messages show it."""
    if (pause_s := reading.pause_s) is None:
        return
    described = reading.rows
    fields = fields_among(_names(messages))
    said = [placed("user", "", each, path_of(described.answer_if or "")) for each in messages]
    if any(each is not None for each in seconds_of([each.time for each in said])):
        pause = f"{pause_s // DAY_S} days" if pause_s > DAY_S else f"{pause_s // 3600} hours"
        holder = "" if reading.is_log or described.each == ALL_VALUES else f"{described.each}."
        flags = command_line([word for name in fields.times for word in ("--ignore-field", holder + name)])
        remedy = "" if described.messages_form == "slack" else f", unless you add {flags}"
        yield f"a pause of over {pause} begins a new conversation{remedy}"
    elif written := next((each.time for each in said if each.time), ""):
        yield f"pauses are ignored, since {written!r} is no known form of a time, such as '2026-03-01 09:30'"
    if {each.reply_to for each in said} & {each.id for each in said if each.id}:
        yield f"a reply follows the message that its {fields.replies[0]!r} names"
    if described.messages_form is None and any(each.is_notice for each in said):
        yield f"the messages that are notices by their {fields.kinds[0]!r} are left out"
    yield "messages that get no answer are left out"


def _names(messages: list[dict[str, Any]]) -> tuple[str, ...]:
    return tuple({name: None for each in messages for name in each})


def order_doubts(described: RowSpec, context: Context, file: DataFile, rows: list[Any]) -> list[Doubt]:
    """Doubt a log that has its newest message first, because each answer would follow the wrong question."""
    messages = messages_of(rows)
    column = keys_of(described.each or "")
    written = [placed("user", "", each).time for each in messages]
    counts = [each if isinstance(each, float) else None for each in map(comparable, written)]
    times = seconds_of(written)
    timed = zip(messages, times if any(times) else counts, strict=True)
    known = [(walk(each, column), time) for each, time in timed if time is not None]
    steps = [later - earlier for (chat, earlier), (other, later) in pairwise(known) if chat == other]
    if not any(steps) or max(steps) > 0:
        return []
    problem = (
        f"{context.opener.location.describe(file.path)}: by {fields_among(_names(messages)).times[0]!r}, the newest "
        "message is first, so each answer would follow the wrong question; sort the rows from old to new"
    )
    return [Doubt(problem, [], file.path, "newest_first")]


def collect_members(context: Context, files: list[DataFile]) -> None:
    """Note the names in Slack's list of members, since its messages may have only their ids."""
    lists = [each for each in files if each.path.rpartition("/")[2] == "users.json"]
    if context.advice is None or not lists:
        return
    with suppress(DataError, OSError, ValueError, RecursionError):
        members = json.loads(context.opener.head(lists[0], MEMBERS_BYTES_MAX))
        for each in members if isinstance(members, list) else ():
            _note_name(context.advice, walk(each, ("id",)), each)


def _note_name(advice: DataAdvice, member: Any, profile: Any) -> None:
    names = (walk(profile, keys_of(path)) for path in ("real_name", "profile.real_name", "name"))
    name = next((each for each in names if each and isinstance(each, str)), None)
    if isinstance(member, str) and name:
        advice.names.setdefault(member, printable(name[:60]))


def collect(context: Context, file: DataFile, rows: list[Any]) -> None:
    """Keep rows that may be messages for `init`. One file, such as a quiet day, does not show who answers."""
    advice = context.advice
    is_nested = file.container == "nested-array"
    if advice is None or is_nested or len(advice.messages) >= COLLECTED_MAX:
        return
    messages = messages_of(rows)
    if _app_of(file, messages) == "slack":
        for each in messages:
            _note_name(advice, each.get("user"), each.get("user_profile"))
        written = filter(None, map(slack.written, messages))
        messages = [{"user": each.get("user"), "text": each["text"]} for each in written]
    if suggestions.has_speakers(messages):
        advice.messages += messages


def doubt_plain_text(context: Context, files: list[DataFile]) -> None:
    """Raise one doubt for all files of a source, if their messages would be read as documents."""
    spec = context.spec
    is_chosen = not context.allows_chats or spec.own_rows or spec.text_field != DataSpec.text_field
    if (advice := context.advice) is None or is_chosen or any(each.is_chat for each in files):
        return
    if not (chats := suggestions.message_rows(advice.messages, advice.names)):
        return
    paths = {each.path for each in files}
    others = [alternative for each in advice.doubts if each.path in paths for alternative in each.alternatives]
    labelled = others[:1] if any(map(suggestions.is_answer_name, advice.messages[0])) else []
    names_conversations = "each" in chats[0].options
    problem = f"{context.opener.location.source}: this looks like the messages of a chat, but would be plain text"
    advice.doubts[:] = [each for each in advice.doubts if each.path not in paths]
    alternatives = [*chats, *labelled] if names_conversations else [*labelled, *chats]
    advice.doubts.append(Doubt(problem, alternatives, files[0].path, "chat_as_text"))
