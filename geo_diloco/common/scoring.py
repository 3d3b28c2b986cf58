"""Compare a model's answer with the right one. The report and `evaluate` share these rules."""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections import Counter
from typing import Any, Literal

AnswerForm = Literal["text", "json", "tool_call"]
FORM_NAMES: dict[AnswerForm, str] = {"json": "JSON", "tool_call": "tool calls"}
_Z = 1.96
_WITHOUT_SPACES = re.compile(r"[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff]")
_FENCED = re.compile(r"```(?:json)?(.*)```", re.DOTALL)
_CALL_MARKERS = re.compile(r"</?tool_call>|\[TOOL_CALLS\]|<\|python_tag\|>")
_TAGGED_CALL = re.compile(r"<function=([^<>]+)>(.*)</function>", re.DOTALL)
_TAGGED_ARGUMENT = re.compile(r"\s*<parameter=([^<>]+)>(.*)", re.DOTALL)


def _refuse_constant(name: str) -> None:
    raise ValueError(name)


def json_value(text: str) -> dict[str, Any] | list[Any] | None:
    """Return the object or list that is the whole text, or all of its one code block."""
    text = text.strip()
    fenced = _FENCED.fullmatch(text)
    try:
        value = json.loads(fenced[1] if fenced else text, parse_constant=_refuse_constant)
    except (ValueError, RecursionError):
        return None
    return value if isinstance(value, dict | list) else None


def tool_calls(text: str) -> list[dict[str, Any]] | None:
    """Return the name and the arguments of each call, or None unless there are calls and all are well-formed."""
    before, *marked = _CALL_MARKERS.split(text)
    calls = []
    for part in filter(str.strip, marked or [before]):
        value = json_value(part) or _tagged_call(part)
        for each in value if isinstance(value, list) else [value]:
            if (call := _call(each)) is None:
                return None
            calls.append(call)
    return calls or None


def _tagged_call(text: str) -> dict[str, Any] | None:
    call = _TAGGED_CALL.fullmatch(text.strip())
    if call is None:
        return None
    *parts, rest = call[2].split("</parameter>")
    arguments = [_TAGGED_ARGUMENT.fullmatch(each) for each in parts]
    if rest.strip() or not all(arguments):
        return None
    return {"name": call[1], "arguments": {each[1]: each[2].strip() for each in arguments if each}}


def _call(value: object) -> dict[str, Any] | None:
    if not (isinstance(value, dict) and isinstance(value.get("name"), str)):
        return None
    if not value.keys() <= {"name", "arguments", "parameters", "id", "type"}:
        return None
    arguments = value.get("arguments", value.get("parameters"))
    if isinstance(arguments, str):
        arguments = json_value(arguments)
    return {"name": value["name"], "arguments": arguments} if isinstance(arguments, dict) else None


def form_of(text: str) -> AnswerForm:
    if tool_calls(text) is not None:
        return "tool_call"
    return "text" if json_value(text) is None else "json"


def _parsed(text: str, form: AnswerForm) -> object:
    if form == "text":
        return text.strip()
    return json_value(text) if form == "json" else tool_calls(text)


def is_valid(answer: str, form: AnswerForm) -> bool:
    return _parsed(answer, form) is not None


def is_exact(answer: str, expected: str) -> bool:
    """Compare JSON and tool calls by value, and other answers without the space around them."""
    form = form_of(expected)
    try:
        return _typed(_parsed(answer, form)) == _typed(_parsed(expected, form))
    except RecursionError:
        return answer.strip() == expected.strip()


def _typed(value: object) -> object:
    """Keep `true` apart from 1, which Python takes for equal."""
    if isinstance(value, dict):
        return {key: _typed(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_typed(each) for each in value]
    return isinstance(value, bool), value


def without_reasoning(text: str) -> str:
    """Return what follows a model's reasoning. The prompt may hold the tag that opens it."""
    return text.rpartition("</think>")[2].strip()


def words(text: str) -> list[str]:
    """Split a text, ignoring case and punctuation. In scripts without spaces, each character counts as a word."""
    folded = unicodedata.normalize("NFKC", text).casefold()
    plain = "".join(" " if unicodedata.category(each)[0] == "P" and each != "_" else each for each in folded)
    return _WITHOUT_SPACES.sub(r" \g<0> ", plain).split()


def word_overlap(answer: str, expected: str) -> float:
    """Return the F1 score of the words that two texts share, whatever their order."""
    given = Counter(words(answer))
    wanted = Counter(words(expected))
    total = given.total() + wanted.total()
    return 2 * (given & wanted).total() / total if total else float(is_exact(answer, expected))


def share_interval(right: int, rows: int) -> tuple[float, float]:
    """Return Wilson's 95% interval for a share. `rows` must be positive."""
    centre = right + _Z**2 / 2
    radius = _Z * math.sqrt(right * (rows - right) / rows + _Z**2 / 4)
    return max(0.0, (centre - radius) / (rows + _Z**2)), min(1.0, (centre + radius) / (rows + _Z**2))


def interval_text(right: int, rows: int) -> str:
    low, high = share_interval(right, rows)
    return f"95% interval: {low:.0%} to {high:.0%}"
