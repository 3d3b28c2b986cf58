"""Read multiple-choice rows: the options follow the question, and the answer is the chosen option."""

from __future__ import annotations

import re
import string
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from geo_diloco.data.sources.rows.messages import (
    by_key,
    first_of,
    is_blank,
    key_of,
    parse_nested,
    to_text,
)
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.data.sources.streams import FormatError

PROMPT_NAMES = ("question_stem", "ctx", "goal", "sentence")
ANSWER_NAMES = (
    *("answerkey", "answer_key", "answer_idx", "answer_index", "correct_answer", "correct_option", "correct"),
    *("cop", "gold", "label"),
)
"""Names that mean a prompt or an answer only beside options."""
_LIST_NAMES = ("choices", "options", "endings", "answer_choices", "answer_options")
_SINGLE_NAME = re.compile(r"[a-j]|op[a-j]|(option|choice|ending|sol|answer)_?([a-j]|\d)")
_INLINE_LABEL = re.compile(r"(?:^|[,;\n] ?)\(?([A-Za-z]) ?\) ?")
_OWN_LABEL = re.compile(r"\(?([A-Za-z])\s?[).:]\s*(.+)", re.DOTALL)


class Option(NamedTuple):
    label: str
    text: str

    def __str__(self) -> str:
        return f"{self.label}. {self.text}"


def option_columns(names: Sequence[str], rows: Sequence[Any]) -> tuple[str, ...] | None:
    """Return the column that lists the options, or the columns that hold one each."""
    for name in names:
        if key_of(name) in _LIST_NAMES and any(_listed(row.get(name)) for row in rows):
            return (name,)
    singles = sorted((name for name in names if _SINGLE_NAME.fullmatch(key_of(name))), key=key_of)
    return tuple(singles) if len(singles) > 1 else None


def _listed(value: Any) -> list[Option]:
    """Read a list of texts or of labelled texts, a table of labels and texts, a mapping, or one text."""
    value = parse_nested(value)
    if isinstance(value, str):  # such as "a ) nail , b ) pear"
        pieces = _INLINE_LABEL.split(value.strip())
        labels = pieces[1::2]
        is_lettered = len(labels) > 1 and "".join(labels).upper() == string.ascii_uppercase[: len(labels)]
        return _labelled(pieces[2::2], labels) if is_lettered and not pieces[0] else []
    if isinstance(value, dict):
        table = by_key(value)
        if isinstance(table.get("text"), list):
            return _labelled(table["text"], table.get("label"))
        is_mapping = all(len(str(key)) == 1 for key in value)
        return _labelled(list(value.values()), list(value)) if is_mapping else []
    if not isinstance(value, list) or not value:
        return []
    if all(isinstance(each, dict) for each in value):
        items = [by_key(each) for each in value]
        texts = [first_of(each, ("text", "value")) for each in items]
        return [] if None in texts else _labelled(texts, [first_of(each, ("label", "key")) for each in items])
    own = [match for each in value if (match := _OWN_LABEL.fullmatch(to_text(each)))]
    if "".join(match[1] for match in own).upper() == string.ascii_uppercase[: len(value)]:
        return _labelled([match[2] for match in own], [match[1] for match in own])
    return _labelled(value, None)


def _labelled(texts: Sequence[Any], labels: Any) -> list[Option]:
    if not isinstance(labels, list) or len(labels) != len(texts) or None in labels:
        has_letters = len(texts) <= len(string.ascii_uppercase)
        labels = list(string.ascii_uppercase if has_letters else range(1, len(texts) + 1))
    return [Option(str(label), to_text(text).strip()) for label, text in zip(labels, texts, strict=False)]


def options_of(row: Any, columns: Sequence[str]) -> list[Option]:
    """Return a row's options. Empty ones are included, so that the others keep their positions."""
    values = [lookup(row, name) for name in columns]
    options = _listed(values[0]) if len(values) == 1 else _labelled(values, None)
    return options if any(each.text for each in options) else []


def _number(answer: Any) -> int | None:
    text = str(answer).strip().removesuffix(".0")
    return int(text) if re.fullmatch(r"-?[0-9]{1,4}", text) else None


def first_number(columns: Sequence[str], answer_path: str, rows: Sequence[Any]) -> Literal[0, 1] | None:
    """Return the number of the first option if the answers are positions, or None if they are labels or texts."""
    answered = [(options_of(row, columns), lookup(row, answer_path)) for row in rows]
    given = [(options, answer) for options, answer in answered if options and not is_blank(answer)]
    answered = [(options, answer) for options, answer in given if _number(answer) is not None]
    if len(answered) <= 0.8 * len(given):  # a few other values are reported when their rows are read
        return None
    numbers = [_number(answer) for _, answer in answered]
    is_named = [_named(options, answer) is not None for options, answer in answered]
    if len(answered) < len(given) and all(is_named):
        return None
    is_position = [0 <= (number or 0) <= len(options) for number, (options, _) in zip(numbers, answered, strict=True)]
    has_integers = all(isinstance(answer, int) for _, answer in answered)
    if all(is_named) and not (has_integers and all(is_position)):
        return None
    reaches_length = any(number == len(options) for number, (options, _) in zip(numbers, answered, strict=True))
    has_numbered_columns = columns[0].endswith("1") and len(columns) > 1
    return 1 if 0 not in numbers and (reaches_length or has_numbered_columns) else 0


def _named(options: Sequence[Option], answer: Any) -> Option | None:
    """Return the option that an answer names by its text or its label. A capital letter is a label first."""
    text = to_text(answer).strip()
    by_text = [each for each in options if each.text == text]
    by_label = [each for each in options if each.label.casefold() == text.strip("().").casefold()]
    return next(iter(by_label + by_text if text.isupper() else by_text + by_label), None)


def answer_text(options: Sequence[Option], answer: Any, first: int | None) -> str:
    """Return the chosen option. An answer in its own words is returned as it is. Raises FormatError."""
    if is_blank(answer):
        return ""
    if isinstance(answer, list):
        return "\n".join(answer_text(options, each, first) for each in answer)
    number = _number(answer)
    if first is not None and number is not None:
        if number == -1:  # published test splits hide their answers like this
            return ""
        chosen = options[number - first] if 0 <= number - first < len(options) else None
    else:
        chosen = _named(options, answer)
    is_reference = first is not None or number is not None or len(to_text(answer).strip()) == 1
    if is_reference and (chosen is None or not chosen.text):
        counted = "" if first is None else f", counted from {first}"
        raise FormatError(
            f"has the answer {answer!r}, which is none of its {len(options)} options{counted}; write the answer as the "
            "option's letter or text"
        )
    return to_text(answer) if chosen is None else str(chosen)
