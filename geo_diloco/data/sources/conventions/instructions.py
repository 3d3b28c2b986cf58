"""Recognise instruction data by its columns."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.conventions.unread import REASONING_NAME
from geo_diloco.data.sources.rows import choices, messages
from geo_diloco.data.sources.rows.messages import first_of, is_blank, key_of
from geo_diloco.data.sources.rows.paths import leaves, lookup
from geo_diloco.data.sources.streams import FormatError
from geo_diloco.manifest import DataSpec

MESSAGES_NAMES = ("messages", "conversations", "conversation", "contents", "dialogue", "dialog", "chat", "turns")
_PASSAGE_NAMES = ("article", "story", "paragraph")
_WEAK_PAIRS = (
    *(("source", "target"), ("src", "tgt"), ("context", "response"), ("q", "a")),
    *(("text", answer) for answer in ("response", "answer", "completion", "output", "reply")),
    *(("input_text", answer) for answer in ("output_text", "target_text")),
)
"""Names that mean a prompt and its answer only in these combinations."""
_SINGLE_MESSAGE = "each row is a single message; write one row per conversation, with a list under 'messages'"
_PREFERRED = re.compile(r"(.*_)?chosen(_(response|answer|text|output))?|preferred_output")
_REJECTED = re.compile(r"(.*_)?rejected(_(response|answer|text|output))?|non_preferred_output")


@dataclass(frozen=True, kw_only=True)
class Columns:
    """The paths at which a table has its text, its messages, or a prompt and an answer."""

    text: str | None = None
    messages: str | None = None
    """Empty if the row itself is the list of messages."""
    prompt: str | None = None
    answer: str | None = None
    options: tuple[str, ...] = ()
    first_option: Literal[0, 1] | None = None
    reasoning: str | None = None
    context: str | None = None
    """A passage that the question is about, beside the usual columns of context."""
    answers_call: bool = False
    is_tree: bool = False
    """Whether `messages` is a first message with ranked `replies`."""


def usual_pair(names: Sequence[str]) -> tuple[str, str] | None:
    """Return the columns of prompt and answer, if they have usual names."""
    found = {key_of(name): name for name in reversed(names)}
    prompt, answer = first_of(found, messages.PROMPT_NAMES), first_of(found, messages.ANSWER_NAMES)
    if prompt is not None and answer is not None:
        return prompt, answer
    pairs = (pair for pair in _WEAK_PAIRS if "text" not in found or "text" in pair)
    return next(((found[first], found[second]) for first, second in pairs if {first, second} <= found.keys()), None)


def find_all_columns(spec: DataSpec, rows: Sequence[Any]) -> Columns | None:
    """Like `find_columns`, but also read trees, the options of a question and a column of reasoning."""
    tables = [row for row in rows if isinstance(row, dict)]
    names = _names_in(tables)
    is_named = bool(spec.messages_field or spec.prompt_field or spec.answer_field)
    trees = [name for name in names if any(messages.is_tree(row.get(name)) for row in tables)]
    if trees and (not is_named or spec.messages_field == trees[0]):
        return Columns(messages=trees[0], is_tree=True)
    found = None if spec.messages_field else _choice_columns(spec, names, tables)
    found = found or find_columns(spec, rows, refuses_labels=False)
    if found is None:
        _refuse_single_messages(names, tables)
        return None
    if found.answer and any(messages.is_tool_calls(lookup(row, found.answer)) for row in tables):
        found = replace(found, answers_call=True)
    used = (found.messages, found.prompt, found.answer)
    passages = [name for name in names if name not in used and key_of(name) in _PASSAGE_NAMES]
    if passages and key_of(found.prompt or "") == "question":
        found = replace(found, context=passages[0])
    reasoning = [name for name in names if name not in used and _is_reasoning(name, tables)]
    return replace(found, reasoning=reasoning[0]) if len(reasoning) == 1 else found


def _names_in(rows: Sequence[dict[str, Any]]) -> list[str]:
    return list({name: None for row in rows for name, value in row.items() if not is_blank(value)})


def _is_reasoning(name: str, rows: Sequence[dict[str, Any]]) -> bool:
    has_sentences = any(isinstance(row.get(name), str) and " " in row[name].strip() for row in rows)
    return has_sentences and bool(REASONING_NAME.fullmatch(key_of(name)))


def _choice_columns(spec: DataSpec, names: list[str], rows: list[dict[str, Any]]) -> Columns | None:
    others = [name for name in names if name not in (spec.prompt_field, spec.answer_field)]
    options = choices.option_columns(others, rows)
    usual = {key_of(name): name for name in names}
    prompt = spec.prompt_field or first_of(usual, (*messages.PROMPT_NAMES, *choices.PROMPT_NAMES))
    answer = spec.answer_field or first_of(usual, (*messages.ANSWER_NAMES, *choices.ANSWER_NAMES))
    if options is None or prompt is None or answer is None:
        return None
    found = Columns(
        prompt=_named("prompt_field", prompt, rows), answer=_named("answer_field", answer, rows), options=options[:64]
    )
    return replace(found, first_option=choices.first_number(found.options, found.answer or "", rows))


def _refuse_single_messages(names: list[str], rows: list[dict[str, Any]]) -> None:
    roles = {str(messages.by_key(row).get("role")) for row in rows}
    if "assistant" in roles and "text" in map(key_of, names):
        raise FormatError(_SINGLE_MESSAGE)


def find_columns(spec: DataSpec, rows: Sequence[Any], *, refuses_labels: bool = True) -> Columns | None:
    """Return the columns of instruction data, or None for other data. Raises FormatError if it can't be trained on."""
    if any(map(messages.is_conversation, rows)):
        return Columns(messages="")
    rows = [row for row in rows if isinstance(row, dict)]
    names = _names_in(rows)
    if spec.messages_field:
        return Columns(messages=_named("messages_field", spec.messages_field, rows))
    if spec.prompt_field or spec.answer_field:
        usual = {key_of(name): name for name in names}
        prompt = spec.prompt_field or first_of(usual, messages.PROMPT_NAMES)
        answer = spec.answer_field or first_of(usual, messages.ANSWER_NAMES)
        return Columns(prompt=_named("prompt_field", prompt, rows), answer=_named("answer_field", answer, rows))
    _refuse_preferences(names, rows)
    if refuses_labels:
        _refuse_bad_labels(rows)
    lists = [path for path, values in leaves(rows).items() if _holds_messages(path, values)]
    usual_lists = [path for path in lists if key_of(path) in MESSAGES_NAMES]
    if len(usual_lists) != 1 and (pair := usual_pair(names)):
        return Columns(prompt=pair[0], answer=pair[1])
    if len(found := usual_lists or lists) > 1:
        raise FormatError(f"{', '.join(map(repr, found[:10]))} all hold messages; set data.messages_field to one")
    if not found and fields.is_message(map(key_of, names)):
        raise FormatError(_SINGLE_MESSAGE)
    return Columns(messages=found[0]) if found else None


def _holds_messages(path: str, values: list[Any]) -> bool:
    parsed = [messages.parse_nested(value) for value in values[:5]]
    if key_of(path) in MESSAGES_NAMES and key_of(path) != "contents" and isinstance(parsed[0], list):
        return all(isinstance(each, str | list) for each in parsed[0]) or messages.is_conversation(parsed[0])
    return all(messages.is_conversation(each, turns=False) for each in parsed)


def _named(key: str, path: str | None, rows: list[dict[str, Any]]) -> str:
    if path is None or all(is_blank(lookup(row, path)) for row in rows):
        found = ", ".join(repr(name[:40]) for name in list(leaves(rows))[:20])
        problem = f"no column {path!r}" if path else f"no column has a usual name for the {key.partition('_')[0]}"
        raise fields.NoTextError(f"{problem} (found: {found}); set data.{key} to one of them")
    return path


def _refuse_preferences(names: list[str], rows: list[dict[str, Any]]) -> None:
    chosen = next((name for name in names if _PREFERRED.fullmatch(key_of(name))), None)
    if chosen is not None and any(_REJECTED.fullmatch(key_of(name)) for name in names):
        value = next(row[chosen] for row in rows if not is_blank(row.get(chosen)))
        has_prompt = any(key_of(name) in (*messages.PROMPT_NAMES, *MESSAGES_NAMES) for name in names)
        remedy = f"data.answer_field = {chosen!r}"
        if messages.is_transcript(value) or (messages.is_conversation(value, turns=False) and len(value) > 1):
            remedy = f"data.messages_field = {chosen!r}"
        elif not has_prompt:
            remedy = f"data.text_field = {chosen!r}"
        elif not any(key_of(name) in messages.PROMPT_NAMES for name in names):
            remedy += f" and data.prompt_field = {next(name for name in names if key_of(name) in MESSAGES_NAMES)!r}"
        raise FormatError(
            "holds preference pairs, which need `init --script` (see docs/guides/post-training.md); "
            f"to train on the preferred answers alone, set {remedy}"
        )


def _refuse_bad_labels(rows: list[dict[str, Any]]) -> None:
    keyed = [messages.by_key(row) for row in rows]
    if any("completion" in row and str(row.get("label")).casefold() == "false" for row in keyed):
        raise FormatError(
            "holds answers that are labelled as bad, which need `init --script` (see docs/guides/post-training.md); "
            "to train on the good answers alone, remove the rows whose label is false"
        )


def lists_alternatives(column: str) -> bool:
    """Return whether the name of a column says that it has several answers, of which the first is used."""
    return key_of(column).partition(".")[0] in messages.PLURAL_ANSWER_NAMES
