"""Build a conversation from the columns that a `RowSpec` names. A value's type decides how it is read."""

from __future__ import annotations

from typing import Any

from geo_diloco.data.sources.files import RowReading
from geo_diloco.data.sources.rows import choices, filters, forms, messages
from geo_diloco.data.sources.rows.messages import Message, first_of, is_blank, key_of, message, parse_nested
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.data.sources.rows.scopes import Keys, Scope, WrittenNumber, keys_of, text_of
from geo_diloco.data.sources.streams import FormatError

SYSTEM_NAMES = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
CONTEXT_NAMES = ("context", "passage", "input", "question")
"""Context columns, which are appended to the prompt in this order."""
TOOLS_NAMES = ("tools", "functions")
MEDIA_NAMES = ("image", "images", "image_url", "image_path", "audio", "audios", "video", "videos")
OPTIONAL_NAMES = frozenset({*SYSTEM_NAMES, *CONTEXT_NAMES, *TOOLS_NAMES, *MEDIA_NAMES, "history"})
"""Columns that are read wherever a row has them."""
REPEATED_CHARACTERS_MIN = 20
"""A context of at least this length is not added to a prompt that already holds it."""


class ColumnReader:
    """Methods raise FormatError without a position."""

    def __init__(self, reading: RowReading) -> None:
        self._rows = rows = reading.rows
        self._is_lenient = reading.is_lenient
        self._ignored = {key_of(name.removeprefix(f"{rows.messages_field}.")) for name in reading.ignored}
        """The keys that are removed from each message."""
        self._marks = {filters.path_of(each).partition(".")[0]: each for each in rows.untrained_if}
        self._messages = keys_of(rows.messages_field) if rows.messages_field else None
        self._prompt = keys_of(rows.prompt_field or "")
        self._answer = keys_of(rows.answer_field or "")

    def find(self, scope: Scope, keys: Keys) -> Any:
        return lookup(scope.levels[-1], ".".join(keys)) if self._is_lenient else scope.find(keys)

    def conversation(self, scope: Scope) -> dict[str, Any]:
        rows = self._rows
        row = scope.levels[-1] if isinstance(scope.levels[-1], dict) else {}
        if self._is_lenient:
            row = self._by_usual_names(row)
        turns = self._pair(scope, row) if rows.messages_field is None else self._listed(scope)
        if not turns:
            return {"messages": []}
        if any(not is_blank(parse_nested(row[name])) for name in row if key_of(str(name)) in MEDIA_NAMES):
            raise messages.MediaError(messages.IMAGES)
        reasoning = messages.to_text(row.get(rows.reasoning_field)).strip()
        if reasoning and turns[-1]["role"] == "assistant" and reasoning not in turns[-1]["content"]:
            turns[-1].setdefault("reasoning_content", reasoning.removeprefix("<think>").removesuffix("</think>"))
        if turns[0]["role"] != "system" and not is_blank(system := row.get(rows.system_field)):
            turns.insert(0, message("system", system))
        if "reasoning_content" in self._ignored:  # however the row spells it
            for turn in turns:
                turn.pop("reasoning_content", None)
        tools = None if "tools" in self._ignored else parse_nested(row.get(rows.tools_field))
        return {"messages": turns} if is_blank(tools) else {"messages": turns, "tools": messages.to_tools(tools)}

    def _by_usual_names(self, row: dict[str, Any]) -> dict[str, Any]:
        rows = self._rows
        used = {key_of(path or "") for path in (rows.messages_field, rows.prompt_field, rows.answer_field)}
        usual = {key: value for key, value in messages.by_key(row).items() if key in OPTIONAL_NAMES and key not in used}
        others = {name: value for name, value in row.items() if key_of(str(name)) not in OPTIONAL_NAMES}
        return others | usual | {"system": first_of(usual, SYSTEM_NAMES), "tools": first_of(usual, TOOLS_NAMES)}

    def _listed(self, scope: Scope) -> list[Message]:
        value = scope.levels[-1] if self._messages is None else self.find(scope, self._messages)
        if is_blank(value):
            return []
        form = self._rows.messages_form
        return self._converted(value if form is None else forms.messages_in(value, form))

    def _converted(self, value: Any) -> list[Message]:
        items = parse_nested(value)
        if not (isinstance(items, list) and all(isinstance(each, dict) for each in items)):
            return messages.to_messages(items)
        turns = []
        for item in items:
            if self._ignored:
                item = {key: each for key, each in item.items() if key_of(str(key)) not in self._ignored}
            converted = messages.to_messages([item])
            marks = (self._marks[key] for key in item if key in self._marks)
            turns += _untrained(converted) if any(filters.is_kept(item, [each]) for each in marks) else converted
        return turns

    def _pair(self, scope: Scope, row: dict[str, Any]) -> list[Message]:
        rows = self._rows
        prompt = self.find(scope, self._prompt)
        answer = self.find(scope, self._answer)
        if isinstance(prompt, dict) and "messages" in prompt:
            prompt = prompt["messages"]
        if rows.messages_form is not None and not is_blank(prompt):
            prompt = [each for each in forms.messages_in(prompt, rows.messages_form) if each["content"]]
        if messages.is_conversation(prompt, turns=False):
            return _untrained(self._converted(prompt)) + self._answers(answer)
        if prompt and (isinstance(prompt, dict) or (isinstance(prompt, list) and isinstance(prompt[0], str))):
            raise FormatError(f"has {prompt!r:.40} as its prompt", remedy="write one row per example")
        text = self._text(prompt)
        context = self._context(row, text)
        has_question = any(each.strip() for each in (text, *context))
        is_empty = is_blank(prompt) and is_blank(answer) if self._is_lenient else not has_question
        if is_empty:
            return []
        if options := choices.options_of(row, rows.option_fields) if rows.option_fields else []:
            context.append("\n".join(str(each) for each in options if each.text))
            answer = choices.answer_text(options, answer, rows.first_option)
        history = [] if is_blank(earlier := row.get(rows.history_field or "")) else self._converted(earlier)
        question = message("user", "\n\n".join(each for each in (text, *context) if each.strip()))
        return [*history, question, *self._answers(answer)]

    def _context(self, row: dict[str, Any], prompt: str) -> list[str]:
        given = (row.get(name) for name in self._rows.context_fields)
        as_text = messages.to_text if self._is_lenient else text_of
        context = [as_text(each) for each in given if isinstance(each, str | int | float | list)]
        if self._is_lenient and key_of(self._rows.prompt_field or "") == "instruction":
            return context
        return [each for each in context if len(each) < REPEATED_CHARACTERS_MIN or each not in prompt]

    def _answers(self, answer: Any) -> list[Message]:
        if self._rows.answer_calls and messages.is_tool_calls(answer):
            return messages.to_messages([{"role": "assistant", "tool_calls": answer}])
        if isinstance(answer, dict) and messages.is_conversation([answer], turns=False):
            answer = [answer]
        if messages.is_conversation(answer, turns=False):
            return self._converted(answer)
        if self._rows.first_answer:
            answer = parse_nested(answer)
            answer = answer.get("text", answer) if isinstance(answer, dict) else answer
            answer = answer[0] if isinstance(answer, list) and answer else answer
        return [message("assistant", self._text(answer))]

    def _text(self, value: Any) -> str:
        return value.text if isinstance(value, WrittenNumber) and not self._is_lenient else messages.to_text(value)


def _untrained(turns: list[Message]) -> list[Message]:
    return [each | {"weight": 0} if each["role"] == "assistant" else each for each in turns]
