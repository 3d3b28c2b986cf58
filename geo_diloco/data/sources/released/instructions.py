"""Convert the rows of instruction data to conversations."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from typing import Any

from geo_diloco.data.sources.conventions.instructions import (
    CONTEXT_NAMES,
    MEDIA_NAMES,
    SYSTEM_NAMES,
    TOOLS_NAMES,
    lists_alternatives,
)
from geo_diloco.data.sources.files import Columns, Conversation
from geo_diloco.data.sources.rows import choices, filters, messages
from geo_diloco.data.sources.rows.messages import Message, first_of, is_blank, key_of
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.data.sources.streams import FormatError


def to_conversation(columns: Columns, row: Any) -> Conversation | None:
    """Return None for an empty row. Raises FormatError."""
    row = without(row, columns.ignored or ())
    extras = messages.by_key(row) if isinstance(row, dict) else {}
    for path in (columns.messages, columns.prompt, columns.answer):
        extras.pop(key_of(path or ""), None)
    if columns.messages is None:
        turns = _pair(columns, row, extras)
    else:
        value = lookup(row, columns.messages)
        value = messages.best_path(value) if columns.is_tree else value
        turns = [] if is_blank(value) else messages.to_messages(value)
    if not turns:
        return None
    reasoning = columns.reasoning and messages.to_text(lookup(row, columns.reasoning)).strip()
    if reasoning and turns[-1]["role"] == "assistant" and reasoning not in turns[-1]["content"]:
        turns[-1].setdefault("reasoning_content", reasoning.removeprefix("<think>").removesuffix("</think>"))
    if any(not is_blank(messages.parse_nested(extras.get(name))) for name in MEDIA_NAMES):
        raise FormatError(messages.IMAGES)
    if turns[0]["role"] != "system" and not is_blank(system := first_of(extras, SYSTEM_NAMES)):
        turns.insert(0, messages.message("system", system))
    conversation: dict[str, Any] = {"messages": turns}
    if not is_blank(tools := messages.parse_nested(first_of(extras, TOOLS_NAMES))):
        conversation["tools"] = messages.to_tools(tools)
    for name in {"tools", "reasoning_content"}.intersection(columns.ignored or ()):  # however the row spells them
        for part in (conversation, *turns):
            part.pop(name, None)
    text = json.dumps(conversation, ensure_ascii=False, separators=(",", ":"), default=str)
    return Conversation(text.encode("utf-8", "replace"))


def _pair(columns: Columns, row: Any, extras: Mapping[str, Any]) -> list[Message]:
    prompt, answer = lookup(row, columns.prompt or ""), lookup(row, columns.answer or "")
    given = [value for name in CONTEXT_NAMES if isinstance(value := extras.get(name), str | int | float | list)]
    given += [lookup(row, columns.context)] if columns.context else []
    context = [messages.to_text(value) for value in given if not is_blank(value)]
    if is_blank(prompt) and is_blank(answer):
        return []
    if isinstance(prompt, dict) and "messages" in prompt:
        prompt = prompt["messages"]
    if messages.is_conversation(prompt, turns=False):
        turns = [each | {"weight": 0} if each["role"] == "assistant" else each for each in messages.to_messages(prompt)]
    elif isinstance(prompt, dict) or (isinstance(prompt, list) and prompt and isinstance(prompt[0], str)):
        raise FormatError(
            f"has {prompt!r:.40} as its prompt; write one row per example, or set data.prompt_field to a nested field"
        )
    else:
        text = messages.to_text(prompt)
        if key_of(columns.prompt or "") != "instruction":  # a complete prompt may stand beside its own parts
            context = [each for each in context if len(each) < 20 or each not in text]
        if options := choices.options_of(row, columns.options) if columns.options else []:
            context.append("\n".join(str(each) for each in options if each.text))
            answer = choices.answer_text(options, answer, columns.first_option)
        turns = messages.to_messages(extras["history"]) if not is_blank(extras.get("history")) else []
        turns.append(messages.message("user", "\n\n".join(each for each in (text, *context) if each.strip())))
    if columns.answers_call and messages.is_tool_calls(answer):
        return turns + messages.to_messages([{"role": "assistant", "tool_calls": answer}])
    return turns + _answer("" if columns.options else columns.answer or "", answer)


def _answer(column: str, answer: Any) -> list[Message]:
    if isinstance(answer, dict) and messages.is_conversation([answer], turns=False):
        answer = [answer]
    if messages.is_conversation(answer, turns=False):
        return messages.to_messages(answer)
    if lists_alternatives(column):
        answer = messages.parse_nested(answer)
        answer = answer.get("text", answer) if isinstance(answer, dict) else answer
        answer = answer[0] if isinstance(answer, list) and answer else answer
    return [messages.message("assistant", answer)]


def without(row: Any, names: Collection[str]) -> Any:
    """Return a row without these fields. A name is a dotted path, or a key at any depth."""
    return _without(filters.with_nested_parsed(row), "", {key_of(name) for name in names}, row) if names else row


def _without(value: Any, path: str, names: set[str], original: Any = None) -> Any:
    if isinstance(value, list):
        return [_without(each, path, names) for each in value]
    if not isinstance(value, dict):
        return value
    kept = {}
    for key, each in value.items():
        name = key_of(str(key))
        if name not in names and path + name not in names:
            rest = _without(each, f"{path}{name}.", names)
            is_unchanged = original is not None and rest == each  # text that looks like JSON stays as it was written
            kept[key] = original[key] if is_unchanged else rest
    return kept
