"""Recognise instruction data by its columns, and convert its rows to conversations."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from geo_diloco.manifest import DataSpec
from geo_diloco.training.data.sources.files import Columns, Conversation
from geo_diloco.training.data.sources.formats import fields
from geo_diloco.training.data.sources.released.unread import REASONING_NAME
from geo_diloco.training.data.sources.rows import choices, filters, messages
from geo_diloco.training.data.sources.rows.messages import Message, first_of, is_blank, key_of
from geo_diloco.training.data.sources.rows.paths import leaves, lookup
from geo_diloco.training.data.sources.streams import FormatError

MESSAGES_NAMES = ("messages", "conversations", "conversation", "contents", "dialogue", "dialog", "chat", "turns")
SYSTEM_NAMES = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
CONTEXT_NAMES = ("context", "passage", "input", "question")
"""Context columns, which are appended to the prompt in this order."""
_PASSAGE_NAMES = ("article", "story", "paragraph")
TOOLS_NAMES = ("tools", "functions")
_MEDIA_NAMES = ("image", "images", "image_url", "image_path", "audio", "audios", "video", "videos")
OPTIONAL_NAMES = frozenset({*SYSTEM_NAMES, *CONTEXT_NAMES, *TOOLS_NAMES, *_MEDIA_NAMES, "history"})
"""Columns that are read wherever a row has them."""
_WEAK_PAIRS = (
    *(("source", "target"), ("src", "tgt"), ("context", "response"), ("q", "a")),
    *(("text", answer) for answer in ("response", "answer", "completion", "output", "reply")),
    *(("input_text", answer) for answer in ("output_text", "target_text")),
)
"""Names that mean a prompt and its answer only in these combinations."""
_SINGLE_MESSAGE = "each row is a single message; write one row per conversation, with a list under 'messages'"
_PREFERRED = re.compile(r"(.*_)?chosen(_(response|answer|text|output))?|preferred_output")
_REJECTED = re.compile(r"(.*_)?rejected(_(response|answer|text|output))?|non_preferred_output")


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
        found = found.model_copy(update={"answers_call": True})
    used = (found.messages, found.prompt, found.answer)
    passages = [name for name in names if name not in used and key_of(name) in _PASSAGE_NAMES]
    if passages and key_of(found.prompt or "") == "question":
        found = found.model_copy(update={"context": passages[0]})
    reasoning = [name for name in names if name not in used and _is_reasoning(name, tables)]
    return found.model_copy(update={"reasoning": reasoning[0]}) if len(reasoning) == 1 else found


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
    return found.model_copy(update={"first_option": choices.first_number(found, rows)})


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
    if any(not is_blank(messages.parse_nested(extras.get(name))) for name in _MEDIA_NAMES):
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


def lists_alternatives(column: str) -> bool:
    """Return whether the name of a column says that it has several answers, of which the first is used."""
    return key_of(column).partition(".")[0] in messages.PLURAL_ANSWER_NAMES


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
