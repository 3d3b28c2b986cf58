"""Find the fields of a file's rows that do not reach its records, and tell what kind each one is.

A field is read if changing its value changes the record. That holds for any form of row, so no list of forms is needed.
"""

from __future__ import annotations

import re
import statistics
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from geo_diloco.data.sources import fields
from geo_diloco.data.sources.rows import filters, messages
from geo_diloco.data.sources.rows.messages import is_blank, key_of
from geo_diloco.data.sources.streams import FormatError

DEPTH_MAX = 6
FIELDS_MAX = 200
TRIED_ROWS = 4
"""How many rows with a field must be indifferent to its value before it counts as unread."""
HARMLESS_WORDS_MAX = 8

_GOOD = (
    "label|good|correct|correctness|accepted|approved|valid|verified|passed|success|helpful|helpfulness|useful|safe"
    "|liked|thumbs_up|desirable|train|loss|kto_tag"
)
_BAD = "bad|wrong|incorrect|toxic|toxicity|unsafe|harmful|flagged|spam|deleted|mask|hallucinated|hallucination"
_GRADE = "score|rating|reward|quality|rank|grade|stars|votes?|upvotes|feedback|verdict|winner|preference|judge?ment"
_QUALITY_NAME = re.compile(rf"(.*_)?({_GOOD}|{_BAD}|{_GRADE})s?|(correctness|quality|reward|rating|score)_.*")
_GOOD_NAME = re.compile(rf"(.*_)?({_GOOD}|reward)s?")
_BAD_NAME = re.compile(rf"(.*_)?({_BAD})")
_GOOD_WORDS = ("good", "correct", "yes", "positive", "pass", "safe", "high", "excellent", "up", "accepted", "chosen")
_BAD_WORDS = ("bad", "incorrect", "wrong", "no", "negative", "fail", "unsafe", "low", "poor", "down", "rejected")
_OPTIONS_NAME = re.compile(r"(.*_)?(choices|options|candidates|endings|distractors?_?\d*|incorrect_answers?_?\d*)")
REASONING_NAME = re.compile(
    r"(.*_)?(reasoning|rationale|thinking|thoughts?|cot|explanation)(_(content|trace|trajectory|process|steps))?"
    r"|analysis|think"
)
PROMPT_NAME = re.compile(r"(.*_)?(question|prompt|instruction|query|problem)s?(_?[a-z0-9])?")
_ANSWER_NAME = re.compile(r"(.*_)?(answer|response|completion|solution)s?(_?[a-z0-9])?")
_MEANINGFUL_NAMES = ("category", "type", "title")
_HARMLESS_NAMES = ("role", "from", "model", "model_name", "dataset", "seed", "created", "tokens", "type")


@dataclass(frozen=True, kw_only=True)
class Unread:
    """A field that changes no record."""

    path: str
    values: list[Any]
    share: float
    """Its part of the rows' text."""

    @property
    def _names(self) -> list[str]:
        return [re.sub(r"(?<=[a-z])(?=[A-Z])", "_", each).lower() for each in self.path.replace(" ", "_").split(".")]

    def _is_named(self, pattern: re.Pattern[str]) -> bool:
        return any(map(pattern.fullmatch, self._names))

    @property
    def _grades(self) -> list[float | str]:
        return [filters.comparable(each) for each in self.values]

    @property
    def marks_quality(self) -> bool:
        is_of_a_pair = re.search("chosen|rejected", key_of(self.path))  # the user has chosen one of the two answers
        if is_of_a_pair or not self._is_named(_QUALITY_NAME):
            return False
        if self._names[-1] in ("label", "labels"):  # other labels are topics
            return set(self._grades) <= {-1.0, 0.0, 1.0, *_GOOD_WORDS, *_BAD_WORDS}
        return all(isinstance(each, float) or len(each.split()) <= 2 for each in self._grades)

    @property
    def is_undecided(self) -> bool:
        """Whether a mark of quality differs among the rows, or calls them all bad."""
        grades = set(self._grades)
        if self._is_named(_BAD_NAME):
            return len(grades) > 1 or grades <= {1.0, "yes", "high"}
        is_denied = self._is_named(_GOOD_NAME) and grades <= {0.0, -1.0}
        return len(grades) > 1 or is_denied or grades <= set(_BAD_WORDS)

    @property
    def condition(self) -> str:
        """A condition for `data.keep_rows` that keeps the better rows."""
        grades = self._grades
        is_bad = self._is_named(_BAD_NAME)
        numbers = [each for each in grades if isinstance(each, float)]
        if len(numbers) < len(grades):
            words = [each for each in ("no",) * is_bad + _GOOD_WORDS if each in grades]
            return f"{self.path}={words[0] if words else Counter(grades).most_common(1)[0][0]}"
        is_low_better = is_bad or self._names[-1] == "rank"
        if set(numbers) <= {0.0, 1.0} and self._names[-1] != "rank":
            return f"{self.path}={'false' if is_low_better else 'true'}"
        if is_low_better:
            return f"{self.path}<={statistics.median_low(set(numbers))!r}".removesuffix(".0")
        return f"{self.path}>={statistics.median_high(set(numbers))!r}".removesuffix(".0")

    @property
    def offers_options(self) -> bool:
        return self._is_named(_OPTIONS_NAME)

    @property
    def holds_reasoning(self) -> bool:
        return self._is_named(REASONING_NAME) and any(isinstance(each, str) and " " in each for each in self._grades)

    @property
    def holds_answers(self) -> bool:
        return self._is_named(_ANSWER_NAME) and any(isinstance(each, str) for each in self.values)

    @property
    def holds_instructions(self) -> bool:
        is_prompt = self._is_named(PROMPT_NAME) and any(isinstance(each, str) for each in self.values)
        return is_prompt or self.holds_answers

    @property
    def is_harmless(self) -> bool:
        is_short = all(len(str(each).split()) <= HARMLESS_WORDS_MAX for each in self.values)
        return is_short and is_harmless_name(self.path)


def is_harmless_name(path: str) -> bool:
    """Return whether a field's name says that it only identifies a row, or a part of a message."""
    name = key_of(path.rpartition(".")[2])
    if name == "label" or (name in _MEANINGFUL_NAMES and "." not in path):
        return False
    return name in _HARMLESS_NAMES or fields.is_metadata_name(name)


def unread_fields(rows: Sequence[Any], convert: Callable[[Any], object]) -> list[Unread]:
    """Return the fields whose values do not matter to `convert`, which turns a row into its record."""
    values: dict[str, list[Any]] = {}
    holders: dict[str, list[Any]] = {}
    for row in rows:
        found = list(_leaves(filters.with_nested_parsed(row), "", DEPTH_MAX))
        for path, value in found:
            if path in values or len(values) < FIELDS_MAX:
                values.setdefault(path, []).append(value)
        if _outcome(convert, row):
            for path in dict(found):
                holders.setdefault(path, []).append(row)
    sizes = {path: sum(len(str(each)) for each in found) for path, found in values.items()}
    return [
        Unread(path=path, values=values[path], share=sizes[path] / sum(sizes.values()))
        for path in values
        if path in holders and not any(_matters(path, row, convert) for row in holders[path][:TRIED_ROWS])
    ]


def _leaves(value: Any, path: str, depth: int) -> Iterator[tuple[str, Any]]:
    if isinstance(value, list):
        for each in value if depth else ():
            yield from _leaves(each, path, depth - isinstance(each, list))
    elif isinstance(value, dict):
        for key, each in value.items() if depth else ():
            yield from _leaves(each, f"{path}.{key}" if path else str(key), depth - 1)
    elif not is_blank(value):
        yield path, value


def _matters(path: str, row: Any, convert: Callable[[Any], object]) -> bool:
    if isinstance(row, dict):
        holders = (key for key in row if f"{path}.".startswith(f"{key}.") or not key)
        parsed = {key: messages.parse_nested(row[key]) for key in holders}
        return _outcome(convert, row | _changed(parsed, "", path)) != _outcome(convert, row)
    return _outcome(convert, _changed(row, "", path)) != _outcome(convert, row)


def _changed(value: Any, path: str, wanted: str) -> Any:
    if not f"{wanted}.".startswith(f"{path}.") and path:
        return value
    if isinstance(value, list):
        return [_changed(each, path, wanted) for each in value]
    if isinstance(value, dict):
        return {key: _changed(each, f"{path}.{key}" if path else str(key), wanted) for key, each in value.items()}
    if path != wanted or is_blank(value):
        return value
    return type(value)(not value) if isinstance(value, int | float) else f"other {value} text"


def _outcome(convert: Callable[[Any], object], row: Any) -> object:
    """Return the record in a form that can be compared, or None for a bad row, which is reported when it is read."""
    try:
        record = convert(row)
    except (FormatError, RecursionError):
        return None
    return record if isinstance(record, str | bytes) else repr(record)
