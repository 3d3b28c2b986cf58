"""Guess the description of a table from its first rows."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.context import Context
from geo_diloco.data.sources.conventions import checks, columns, instructions
from geo_diloco.data.sources.conventions.instructions import Columns
from geo_diloco.data.sources.files import DataFile
from geo_diloco.data.sources.rows import choices, forms, messages
from geo_diloco.data.sources.rows.columns import CONTEXT_NAMES, SYSTEM_NAMES, TOOLS_NAMES
from geo_diloco.data.sources.rows.messages import is_blank, key_of
from geo_diloco.data.sources.rows.paths import first_key, lookup
from geo_diloco.manifest import DataSpec, MessagesForm, RowSpec

UNTRAINED_IF = ("weight=0", "loss_weight=0", "loss_mask=0", "train=false", "trainable=false", "masked=true")
"""The usual marks of a turn that is not to be trained on. They are stated even if the first rows have none."""
_TRAINING_MARK = re.compile(r"((is|should|do|compute)_)?(train(able|ed|ing)?|loss|learn|weight)(_(on|weight|scale))?")
_SKIPPING_MARK = re.compile(r"(is_)?(mask(ed)?|skip(ped)?|ignored?|exclude|no_loss)")
_END_TOKEN = re.compile(r"(<\|\w*(?:end|eo[stm]|return)\w*\|>|<\uff5cend\S{1,20}\uff5c>|<end_of_turn>|<eos>|</s>)\Z")


def guess(
    context: Context, file: DataFile, kinds: Mapping[str, fields.Kind], sample: Callable[[], list[Any]]
) -> RowSpec:
    """Raises FormatError if the rows have no clear meaning."""
    spec = context.spec
    is_named = bool(spec.prompt_field or spec.answer_field) or spec.text_field != DataSpec.text_field
    may_be_chat = spec.chat is not None or first_key(kinds, DataSpec.text_field) is None
    if may_be_chat and not is_named and (special := _special_form(spec, sample())) is not None:
        return with_chat_defaults(special, sample())
    hidden = _false_options(spec, sample()) if may_be_chat or spec.prompt_field else set()

    def rows() -> list[Any]:
        return [{key: row[key] for key in row if key not in hidden} for row in sample()] if hidden else sample()

    found = columns.choose_columns(context, file, kinds, rows, instructions.find_all_columns)
    if isinstance(found, str) or found.text is not None:
        return RowSpec(text_field=found if isinstance(found, str) else found.text, guessed=True)
    checks.check_listed_answers(found, sample())
    return with_chat_defaults(_translated(found, sample()), sample())


def _special_form(spec: DataSpec, rows: list[Any]) -> RowSpec | None:
    """Recognise trees at the top of a row, formatted chats, and a question that holds its options."""
    tables = [row for row in rows if isinstance(row, dict) and row]
    if not tables:
        return None
    names = [spec.messages_field] if spec.messages_field else _names(tables)
    if not spec.messages_field and any(map(forms.is_chatgpt, tables)):
        return RowSpec(messages_field="", messages_form="chatgpt", guessed=True)
    if not spec.messages_field and any(map(messages.is_tree, tables)):
        return RowSpec(messages_field="", messages_form="replies", guessed=True)
    if spec.messages_field or (spec.chat is not None and not columns.names_instructions(spec, names)):
        marked = {name: form for name in names if (form := _markup(tables, name, ends_with="assistant"))}
        if len(marked) == 1:
            name, form = marked.popitem()
            return RowSpec(messages_field=name, messages_form=form, guessed=True)
    return None if spec.messages_field else _nested_choices(tables)


def _markup(rows: list[Any], path: str, *, ends_with: str | None = None) -> MessagesForm | None:
    """Return the chat markup that all values of a column have."""
    texts = [value for row in rows if not is_blank(value := lookup(row, path))]
    if not texts or not all(isinstance(each, str) for each in texts):
        return None
    for form in forms.MARKUPS:
        if not all(forms.marked_up_messages(each, form) for each in texts):
            continue
        roles = {turn["role"] for turn in forms.marked_up_messages(texts[0], form) or ()}
        if "user" in roles and (ends_with is None or ends_with in roles):
            return form
    return None


def _nested_choices(rows: list[dict[str, Any]]) -> RowSpec | None:
    usual = {key_of(name): name for name in _names(rows)}
    question = messages.first_of(usual, messages.PROMPT_NAMES)
    answer = messages.first_of(usual, (*messages.ANSWER_NAMES, *choices.ANSWER_NAMES))
    inner = [row[question] for row in rows if isinstance(row.get(question), dict)]
    options = choices.option_columns(_names(inner), inner)
    texts = [name for name in _names(inner) if name not in (options or ()) and isinstance(inner[0].get(name), str)]
    if answer is None or options is None or len(texts) != 1:
        return None
    found = Columns(prompt=f"{question}.{texts[0]}", answer=answer, options=tuple(f"{question}.{n}" for n in options))
    return _translated(replace(found, first_option=choices.first_number(found.options, answer, rows)), rows)


def _false_options(spec: DataSpec, rows: list[Any]) -> set[str]:
    """Return the columns that are named like options, such as `a` and `b`, unless the answers point to them."""
    if not all(isinstance(row, dict) for row in rows):
        return set()
    usual = {key_of(name): name for name in _names(rows)}
    answer = spec.answer_field or messages.first_of(usual, (*messages.ANSWER_NAMES, *choices.ANSWER_NAMES))
    letters = {name for name in usual.values() if len(name) == 1 and name not in (spec.prompt_field, answer)}
    if answer is None or len(letters) < 2:
        return set()
    answers = [str(value).strip("() .") for row in rows if not is_blank(value := lookup(row, answer))]
    are_letters = 2 * sum(each.casefold() in map(str.casefold, letters) for each in answers) > len(answers)
    has_words = any(re.search(r"[^\W\d]", str(row.get(name) or "")) for row in rows for name in letters)
    is_named = spec.prompt_field and spec.answer_field
    return set() if are_letters or (len(letters) > 2 and has_words and not is_named) else letters


def _translated(found: Columns, rows: list[Any]) -> RowSpec:
    if found.messages is not None:
        form: MessagesForm | None = "replies" if found.is_tree else None
        return RowSpec(messages_field=found.messages, messages_form=form, reasoning_field=found.reasoning, guessed=True)
    used = {key_of(path or "").partition(".")[0] for path in (found.prompt, found.answer)}
    spelled = {key_of(name): name for name in _names(rows)}
    context = [spelled.get(name, name) for name in CONTEXT_NAMES if name not in used]
    return RowSpec(
        prompt_field=found.prompt,
        answer_field=found.answer,
        messages_form=_markup(rows, found.prompt or ""),
        context_fields=(*context, *filter(None, [found.context])),
        history_field=spelled.get("history", "history"),
        option_fields=found.options,
        first_option=found.first_option,
        first_answer=not found.options and instructions.lists_alternatives(found.answer or ""),
        answer_calls=found.answers_call,
        reasoning_field=found.reasoning,
        guessed=True,
    )


def with_chat_defaults(described: RowSpec, rows: list[Any]) -> RowSpec:
    """Add the columns and marks that conversations may have besides their turns."""
    if described.messages_form == "chatgpt":
        return described
    used = (described.messages_field, described.prompt_field, described.answer_field)
    spelled = {key_of(name): name for name in _names(rows) if name not in used}
    turns = list(_turns(rows))
    return replace(
        described,
        system_field=messages.first_of(spelled, SYSTEM_NAMES) or (None if "system" in used else "system"),
        tools_field=messages.first_of(spelled, TOOLS_NAMES) or (None if "tools" in used else "tools"),
        untrained_if=_untrained_if(turns) if turns else UNTRAINED_IF * (described.messages_field is not None),
        drop_nulls=_is_padded(turns),
    )


def _turns(rows: list[Any]) -> Iterator[dict[str, Any]]:
    for row in rows:
        for value in map(messages.parse_nested, row.values() if isinstance(row, dict) else [row]):
            if messages.is_conversation(value):
                yield from (each for each in value if isinstance(each, dict))


def _untrained_if(turns: list[dict[str, Any]]) -> tuple[str, ...]:
    usual = [each.partition("=")[0] for each in UNTRAINED_IF]
    others = [name for name in _names(turns) if name not in usual]
    marks = [f"{name}=false" for name in others if _TRAINING_MARK.fullmatch(key_of(name))]
    marks += [f"{name}=true" for name in others if _SKIPPING_MARK.fullmatch(key_of(name))]
    return (*UNTRAINED_IF, *marks)


def _is_padded(turns: list[dict[str, Any]]) -> bool:
    """Return whether the rows come from a table, which gives every object the keys of all others."""
    return any(None in each.values() for each in turns) and all(each.keys() == turns[0].keys() for each in turns)


def end_tokens(texts: list[str]) -> tuple[str, ...]:
    """Return the tokens with which these answers or documents are already ended."""
    found = set()
    for text in map(str.rstrip, texts):
        while end := _END_TOKEN.search(text, max(0, len(text) - 40)):
            if end[1] == "</s>" and "<s>" in text[1:]:  # HTML
                break
            found.add(end[1])
            text = text[: end.start()].rstrip()
    return tuple(sorted(found))


def _names(rows: list[Any]) -> list[str]:
    tables = (row for row in rows if isinstance(row, dict))
    return list({str(name): None for row in tables for name, value in row.items() if not is_blank(value)})
