"""Convert the usual spellings of conversations to the form that Hugging Face chat templates take.

Functions raise FormatError without a position; the caller adds it.
"""

from __future__ import annotations

import ast
import json
import math
import re
import warnings
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any

from geo_diloco.data.sources.streams import FormatError

Message = dict[str, Any]

PLURAL_ANSWER_NAMES = ("outputs", "completions", "responses", "answers", "targets")
"""The names of columns that list several answers."""
PROMPT_NAMES = ("instruction", "prompt", "question", "query", "problem", "user", "human", "input", "inputs", "request")
ANSWER_NAMES = (
    *("output", "completion", "response", "solution", "answer", "assistant", "gpt", "bot", "reply", "target"),
    *PLURAL_ANSWER_NAMES,
)
"""The usual names of prompt and answer columns, each in order of preference."""
IMAGES = "has images, audio or video, and only text can be trained on; remove those rows or parts"

_ROLE_KEYS = ("role", "from", "speaker", "author", "sender")
_CONTENT_KEYS = ("content", "value", "text", "parts", "message", "utterance")
_ROLES = {
    spelling: role
    for role, spellings in {
        "system": "system developer",
        "user": "user human prompter customer client",
        "assistant": "assistant gpt chatgpt bot chatbot model ai agent bard bing",
        "tool": "tool function observation ipython function_response tool_response",
        "call": "function_call tool_call",
    }.items()
    for spelling in spellings.split()
}
_MEDIA_PART = re.compile(r"image|audio|video|document|^(input_)?file|inline_?data")
_NESTED = re.compile(r"""\s*(\[\s*[\[{"'\]]|\{\s*["'])""")
_SPEAKER = re.compile(r"(?:^\s*(?:### )?|\n\n|### )(System|Human|User|Assistant): ?")
_LITERAL_CHARACTERS_MAX = 1 << 22


class MediaError(FormatError):
    """A row whose answer may depend on more than its text. No other description of it would help."""


@lru_cache(maxsize=4096)
def key_of(name: str) -> str:
    """Return a column or key name in lower case, with underscores between its words."""
    return re.sub(r"[\s-]+", "_", name.strip().casefold())


def is_blank(value: Any) -> bool:
    if isinstance(value, str):
        return not value.strip()
    return value is None or value != value or value == [] or value == {}  # pandas writes a missing value as NaN


def by_key(row: Mapping[Any, Any]) -> dict[str, Any]:
    """Return the values that are not null, under normalised keys."""
    return {key_of(str(key)): value for key, value in row.items() if value is not None and value == value}


def first_of(row: Mapping[str, Any], keys: Iterable[str]) -> Any:
    return next((row[key] for key in keys if key in row), None)


def parse_nested(value: Any) -> Any:
    """Parse a list or object that was saved as JSON or as a Python literal. Return anything else unchanged."""
    if not isinstance(value, str) or not _NESTED.match(value):
        return value
    try:
        return json.loads(value, strict=False)
    except (ValueError, RecursionError):
        if len(value) > _LITERAL_CHARACTERS_MAX:
            return value
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.literal_eval(value.strip().replace("}\n {", "}, {"))  # NumPy prints arrays without commas
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return value


def is_conversation(value: Any, *, turns: bool = True) -> bool:
    """Whether a value is a list of messages or, with `turns`, of objects that each hold a prompt and its answer."""
    if not (isinstance(value, list) and value and isinstance(value[0], dict)):
        return False
    first = by_key(value[0])
    if {"role", "content"} <= first.keys() or {"from", "value"} <= first.keys():
        return True
    if key_of(str(first_of(first, _ROLE_KEYS))) in _ROLES and not first.keys().isdisjoint(_CONTENT_KEYS):
        return True
    return turns and not first.keys().isdisjoint(PROMPT_NAMES) and not first.keys().isdisjoint(ANSWER_NAMES)


def is_transcript(value: Any) -> bool:
    """Whether a value is a text such as "Human: ... Assistant: ...", with a blank line or "###" before each turn."""
    return isinstance(value, str) and bool(_SPEAKER.match(value)) and "Assistant" in _SPEAKER.findall(value)


def is_tool_calls(value: Any) -> bool:
    calls = parse_nested(value)
    is_list = isinstance(calls, list) and bool(calls)
    return is_list and all(isinstance(each, dict) and {"name", "arguments"} <= each.keys() for each in calls)


def is_tree(value: Any) -> bool:
    return (
        isinstance(value, dict) and isinstance(value.get("replies"), list) and not value.keys().isdisjoint(_ROLE_KEYS)
    )


def best_path(root: Any) -> list[Any]:
    """Follow the best-ranked reply to each message of a tree, except those that reviewers deleted or refused."""
    path = []
    while isinstance(root, dict):
        path.append(root)
        replies = [each for each in root.get("replies") or () if isinstance(each, dict)]
        usable = [each for each in replies if not each.get("deleted") and each.get("review_result") is not False]
        root = min(usable, key=_rank, default=None)
    return path


def _rank(reply: Mapping[str, Any]) -> float:
    rank = reply.get("rank")
    return rank if isinstance(rank, int | float) else math.inf


def to_messages(value: Any) -> list[Message]:
    """Convert messages, turns with a prompt and an answer, such pairs, alternating strings, or a transcript."""
    items = parse_nested(value)
    if is_transcript(items):
        pieces = _SPEAKER.split(items)[1:]
        return [
            message(_ROLES[name.lower()], text.strip()) for name, text in zip(pieces[::2], pieces[1::2], strict=True)
        ]
    if not isinstance(items, list):
        raise FormatError(f"is {value!r:.40}, not a list of messages; correct or remove the row")
    messages: list[Message] = []
    for index, item in enumerate(items):
        if isinstance(item, dict):
            messages += _convert(by_key(item))
        elif isinstance(item, list) and len(item) == 2:
            messages += [message("user", item[0]), message("assistant", item[1])]
        elif isinstance(item, str):
            messages.append(message("assistant" if index % 2 else "user", item))
        elif item is not None:
            raise FormatError(f"has {item!r:.40} where a message belongs; correct or remove the row")
    return messages


def message(role: str, content: Any) -> Message:
    return {"role": role, "content": to_text(content)}


def to_text(value: Any) -> str:
    """Return the text of a string, a list of strings or typed parts. Other values are written as JSON."""
    if isinstance(value, str):
        return value
    if is_blank(value):
        return ""
    if isinstance(value, dict) and "parts" in value:
        value = value["parts"]
    if _is_parts(value):
        return _Parts(value).text
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return "\n".join(value)
    return json.dumps(value, ensure_ascii=False, default=str)


def _is_parts(value: Any) -> bool:
    """Whether a list holds typed parts, and not data such as a tool's result."""
    parts = [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []
    return any(each.get("type") in ("text", "image", "image_url") or each.keys() == {"text"} for each in parts)


class _Parts:
    """The typed parts of one message, in the spellings of OpenAI, Anthropic and Gemini."""

    def __init__(self, parts: list[Any]) -> None:
        self.text = self.reasoning = ""
        self.calls: list[Message] = []
        self.results: list[Message] = []
        for part in parts:
            self._add(by_key(part) if isinstance(part, dict) else {"text": part})

    def _add(self, part: dict[str, Any]) -> None:
        kind = key_of(str(part.get("type", "")))
        if any(map(_MEDIA_PART.search, [kind] if kind else part)):
            raise MediaError(IMAGES)
        if kind in ("thinking", "reasoning") or part.get("thought") is True:
            self.reasoning += to_text(first_of(part, ("thinking", *_CONTENT_KEYS)))
        elif (call := part if kind == "tool_use" else first_of(part, ("functioncall", "function_call"))) is not None:
            self.calls.append(_tool_call(call))
        elif kind == "tool_result":
            self.results.append(_tool_result(part.get("content"), None, part.get("tool_use_id")))
        elif isinstance(result := first_of(part, ("functionresponse", "function_response")), dict):
            self.results.append(_tool_result(result.get("response"), result.get("name"), result.get("id")))
        elif isinstance(text := first_of(part, _CONTENT_KEYS), str):
            self.text += text
        elif part:
            raise FormatError(f"has a part that is not text ({part!r:.60}); correct or remove the row")


def _convert(item: dict[str, Any]) -> Iterator[Message]:
    spelling = first_of(item, _ROLE_KEYS)
    if spelling is None:
        yield from _turn(item)
        return
    role = _ROLES.get(key_of(str(spelling.get("role") if isinstance(spelling, dict) else spelling)))
    content = first_of(item, _CONTENT_KEYS)
    if role is None:
        raise FormatError(f"has the role {spelling!r:.40}; rename it to system, user, assistant or tool")
    if not is_blank(first_of(item, ("images", "image"))):
        raise MediaError(IMAGES)
    if content is None and role in ("system", "user") and (others := sorted(item.keys() - {*_ROLE_KEYS, "name", "id"})):
        raise FormatError(f"has a message with {others[0][:40]!r} and no text; put its text under 'content'")
    if role == "call":
        role, content, item = "assistant", "", item | {"tool_calls": content}
    if isinstance(content, dict) and "parts" in content:
        content = content["parts"]
    has_parts = isinstance(content, list) and (role != "tool" or "parts" in item or _is_parts(content))
    parts = _Parts(content if has_parts else [to_text(content)])
    yield from parts.results
    if parts.results and not parts.text:
        return
    if role == "tool":
        yield _tool_result(parts.text, item.get("name"), item.get("tool_call_id"))
    elif role == "assistant":
        yield _answer(item, parts)
    else:
        yield message(role, parts.text)


def _turn(item: dict[str, Any]) -> Iterator[Message]:
    prompt, answer = first_of(item, PROMPT_NAMES), first_of(item, ANSWER_NAMES)
    if prompt is None and answer is None and item:
        raise FormatError(f"has a message without a role ({item!r:.60}); correct or remove the row")
    if not is_blank(item.get("system")):
        yield message("system", item["system"])
    if prompt is not None:
        yield message("user", prompt)
    if answer is not None:
        yield message("assistant", answer)


def _answer(item: dict[str, Any], parts: _Parts) -> Message:
    answer = message("assistant", parts.text)
    if reasoning := parts.reasoning or to_text(first_of(item, ("reasoning_content", "thinking", "reasoning"))):
        answer["reasoning_content"] = reasoning
    given = parse_nested(item.get("tool_calls") or item.get("function_call") or [])
    if calls := parts.calls + [_tool_call(each) for each in (given if isinstance(given, list) else [given])]:
        answer["tool_calls"] = calls
    if item.get("weight") == 0:
        answer["weight"] = 0
    return answer


def _tool_call(call: Any) -> Message:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict) or not isinstance(function.get("name"), str):
        raise FormatError(f"has a tool call without a name ({call!r:.60}); correct or remove the row")
    arguments = parse_nested(first_of(function, ("arguments", "args", "input", "parameters")))
    if is_blank(arguments) or arguments == "{}":
        arguments = {}
    identifier = {"id": call["id"]} if call.get("id") else {}
    return {**identifier, "type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _tool_result(content: Any, name: Any, call: Any) -> Message:
    return message("tool", content) | {key: value for key, value in (("name", name), ("tool_call_id", call)) if value}


def with_calls_joined(turns: Iterable[Message]) -> list[Message]:
    """Add calls to the assistant's turn before them. In a turn of their own, the model would learn to stop there."""
    joined: list[Message] = []
    for turn in turns:
        last = joined[-1] if joined else {}
        continues = last.get("role") == turn["role"] == "assistant" and last.get("weight") == turn.get("weight")
        if not (continues and turn.get("tool_calls")):
            joined.append(turn)
            continue
        for key in ("content", "reasoning_content"):
            if turn.get(key):
                last[key] = "\n".join(filter(None, (last.get(key), turn[key])))
        last.setdefault("tool_calls", []).extend(turn["tool_calls"])
    return joined


def to_tools(value: Any) -> list[Any]:
    """Return tool definitions as JSON schemas under `function`, which is where chat templates look."""
    tools = parse_nested(value)
    tools = [tools] if isinstance(tools, dict) else tools
    if not isinstance(tools, list):
        raise FormatError(f"has tools that are not a JSON list ({value!r:.40}); correct or remove the row")
    converted = []
    for tool in map(parse_nested, tools):
        declared = isinstance(tool, dict) and first_of(by_key(tool), ("functiondeclarations", "function_declarations"))
        for each in declared if isinstance(declared, list) else [tool]:
            is_bare = isinstance(each, dict) and "name" in each and "function" not in each
            converted.append({"type": "function", "function": each} if is_bare else each)
    return converted
