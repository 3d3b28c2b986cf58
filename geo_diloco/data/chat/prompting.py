"""How a model was asked in training. A run keeps this in an asset, and an export in `geo_diloco.json`."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import BaseModel, ConfigDict, field_validator

from geo_diloco.common.scoring import form_of, json_value
from geo_diloco.data.chat.template import can_switch_thinking, read_templates
from geo_diloco.data.chunks import decode_chunk
from geo_diloco.data.sources import Conversation
from geo_diloco.data.sources.rows.tokens import is_tokenised_example
from geo_diloco.data.tokenizer_files import load_tokenizer
from geo_diloco.manifest import DataSpec, RowSpec
from geo_diloco.manifest.templates import parse_template

SAMPLED_CHUNKS = 8
"""How much of a source is read, once its system turns and its tools are known to differ."""
SHORT_CHARACTERS_MAX = 200


class Prompting(BaseModel):
    """Holds what the user stated and what all rows share, and nothing of a single row."""

    model_config = ConfigDict(frozen=True)

    system: str | None = None
    tools: str | None = None
    """A JSON list. It is kept as text, because the order of its keys decides the prompt."""
    calls_tools: bool = False
    has_long_answers: bool = False
    """Whether most answers are prose, which has no single right form."""
    enable_thinking: bool | None = None
    """The chat template's variable of this name. None leaves it at the template's default."""
    rows: tuple[RowSpec, ...] = ()
    keep_rows: tuple[str, ...] | None = None
    ignored_fields: tuple[str, ...] | None = None
    encoding: str | None = None

    @field_validator("rows")
    @classmethod
    def _check_templates(cls, rows: tuple[RowSpec, ...]) -> tuple[RowSpec, ...]:
        for each in rows:
            for template in (each.system, each.prompt, each.answer, each.text):
                parse_template(template or "")
        return rows

    @field_validator("tools")
    @classmethod
    def _check_tools(cls, tools: str | None) -> str | None:
        if tools is not None and json_value(tools) is None:
            raise ValueError("the tools are no JSON list")
        return tools

    @property
    def tool_list(self) -> Any:
        return None if self.tools is None else json_value(self.tools)

    @classmethod
    def of_facts(cls, facts: Mapping[str, Any]) -> Prompting:
        """Read the content of `geo_diloco.json`. Raises ValueError."""
        return cls.model_validate(facts.get("prompting", {}))

    def facts(self) -> dict[str, Any]:
        known = self.model_dump(mode="json", exclude_defaults=True)
        return {"prompting": known} if known else {}

    @property
    def form(self) -> str | None:
        """The template of the prompts, if each example was one question in that form."""
        forms = {each.prompt if each.answer_if is None else None for each in self.rows}
        return forms.pop() if len(forms) == 1 else None

    @property
    def template_variables(self) -> dict[str, bool]:
        return {} if self.enable_thinking is None else {"enable_thinking": self.enable_thinking}


def stated_prompting(sources: Sequence[DataSpec]) -> Prompting:
    """Return what the descriptions of the sources say, without reading a row."""
    chats = [each for source in sources for each in source.rows if each.is_chat]
    systems = {_constant(each.system) for each in chats}
    first = next((source for source in sources if any(each.is_chat for each in source.rows)), sources[0])
    return Prompting(
        system=systems.pop() if len(systems) == 1 else None,
        rows=tuple(dict.fromkeys(replace(each, files=()) for each in chats if each.is_complete)),
        keep_rows=first.keep_rows,
        ignored_fields=first.ignored_fields,
        encoding=first.encoding,
    )


def _constant(template: str | None) -> str | None:
    texts, paths = parse_template(template or "")
    return None if paths else texts[0] or None


class ChatHabits:
    """Finds out whether the conversations of a corpus share their system turn and tools, and how they answer."""

    def __init__(self) -> None:
        self._first: bytes | None = None
        self._has_several = False
        self._systems: set[str | None] = set()
        self._tools: dict[tuple[str, ...], Any] = {}
        """Each list of tools as it was first written, by its content."""
        self._has_reasoning = False
        self._has_calls = False
        self._is_long: Counter[bool] = Counter()

    def read(self, chunks: Iterable[bytes], *, is_whole: bool) -> None:
        """Read as many of a source's chunks as the answers need. A sample can't show what all rows share."""
        if not is_whole:
            self._systems.add(None)
            self._tools[()] = None
        for count, chunk in enumerate(chunks, 1):
            for record in decode_chunk(chunk):
                if isinstance(record.content, Conversation) and not is_tokenised_example(record.content):
                    self._add(record.content)
            if count >= SAMPLED_CHUNKS and not (self._may_share or self._may_share_tools):
                return

    @property
    def _may_share(self) -> bool:
        return len(self._systems) <= 1 and None not in self._systems

    @property
    def _may_share_tools(self) -> bool:
        return len(self._tools) <= 1 and () not in self._tools

    def _add(self, conversation: bytes) -> None:
        self._first = self._first or conversation
        self._has_several |= conversation != self._first
        parsed = json.loads(conversation)
        messages = parsed["messages"]
        answers = [each for each in messages if each["role"] == "assistant"]
        self._has_calls |= any(each.get("tool_calls") for each in answers)
        self._is_long.update(map(_is_long, answers))
        if self._may_share_tools:
            tools = parsed.get("tools") or []
            self._tools.setdefault(tuple(sorted(json.dumps(each, sort_keys=True) for each in tools)), tools)
        self._has_reasoning |= any(map(_reasons, messages))
        if self._may_share:
            self._systems.add(messages[0]["content"] if messages[0]["role"] == "system" else None)

    def complete(self, stated: Prompting, tokenizer_folder: Path) -> Prompting:
        if self._first is None:
            return stated
        may_be_one_row = not self._has_several or any(each.each for each in stated.rows)
        shared = next(iter(self._systems)) if self._may_share and not may_be_one_row else None
        thinking = _thinking_switch(tokenizer_folder, has_reasoning=self._has_reasoning)
        shares_tools = self._may_share_tools and self._has_several
        found = {
            "system": stated.system or shared,
            "tools": json.dumps(next(iter(self._tools.values()))) if shares_tools else None,
            "calls_tools": self._has_calls,
            "has_long_answers": self._is_long[True] > self._is_long[False] and not self._has_calls,
            "enable_thinking": thinking,
        }
        return stated.model_copy(update=found)


def _is_long(answer: Mapping[str, Any]) -> bool:
    return len(answer["content"]) > SHORT_CHARACTERS_MAX and form_of(answer["content"]) == "text"


def _reasons(message: Mapping[str, Any]) -> bool:
    inline = message["content"].rpartition("</think>")[0].replace("<think>", "")
    return message["role"] == "assistant" and bool(inline.strip() or message.get("reasoning_content"))


def _thinking_switch(tokenizer_folder: Path, *, has_reasoning: bool) -> bool | None:
    """Return the value of `enable_thinking`, or None if it would change text that was trained without it."""
    template = read_templates(tokenizer_folder)["default"]
    if "enable_thinking" not in template:  # spares loading the tokenizer
        return None
    return has_reasoning if can_switch_thinking(template, load_tokenizer(tokenizer_folder), to=has_reasoning) else None
