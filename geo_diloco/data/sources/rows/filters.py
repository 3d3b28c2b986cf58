"""Select rows by `data.keep_rows`, and remove the fields in `data.ignored_fields`."""

from __future__ import annotations

import operator
import re
from collections.abc import Callable, Iterable
from typing import Any

from geo_diloco.data.sources.rows.messages import is_blank, key_of, parse_nested
from geo_diloco.data.sources.rows.paths import lookup
from geo_diloco.manifest import ROW_CONDITION

_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_TRUTHS = {"true": 1.0, "false": 0.0}


def comparable(value: Any) -> float | str:
    """Return a value as a number if it is one, so that `true`, `"True"` and `1` are equal in every file format."""
    text = str(value).strip().casefold()
    try:
        return _TRUTHS[text] if text in _TRUTHS else float(text)
    except ValueError:
        return text


def values_at(row: Any, path: str) -> list[Any]:
    """Return the values at a path that are not blank. A path through a list has several."""
    found = lookup(with_nested_parsed(row) if "." in path else row, path)
    return [each for each in (found if isinstance(found, list) else [found]) if not is_blank(each)]


def with_nested_parsed(row: Any) -> Any:
    return {key: parse_nested(value) for key, value in row.items()} if isinstance(row, dict) else row


def _parts(condition: str) -> tuple[str, str, str]:
    match = re.fullmatch(ROW_CONDITION, condition)
    if match is None:  # a manifest's conditions are validated, and a file list repeats them
        return condition, "=", ""
    return match[1].strip(), match[2], match[3]


def path_of(condition: str) -> str:
    return _parts(condition)[0]


def is_kept(row: Any, conditions: Iterable[str], find: Callable[[Any, str], list[Any]] = values_at) -> bool:
    """Return whether a row meets all conditions. A row without the field meets only one with `!=`."""
    for path, sign, text in map(_parts, conditions):
        wanted = comparable(text)
        values = [comparable(each) for each in find(row, path)] or [""]
        for value in values:
            is_met = _COMPARISONS[sign](value, wanted) if type(value) is type(wanted) else sign == "!="
            if not is_met:
                return False
    return True


def without_paths(row: Any, paths: Iterable[str]) -> Any:
    """Return a row without the fields at these paths, which begin at its top. Text is never changed."""
    for path in paths:
        row = _without_path(row, key_of(path))
    return row


def _without_path(value: Any, path: str) -> Any:
    first, _, rest = path.partition(".")
    if isinstance(value, list) and first.isdecimal() and rest:
        return [_without_path(each, rest) if place == int(first) else each for place, each in enumerate(value)]
    if isinstance(value, list):
        return [_without_path(each, path) for each in value]
    if not isinstance(value, dict):
        return value
    kept = {key: each for key, each in value.items() if key_of(str(key)) != path}
    return {
        key: _without_path(each, rest) if rest and key_of(str(key)) == first else each for key, each in kept.items()
    }


def without_nulls(value: Any) -> Any:
    """Drop null fields: a table gives each row the fields of all other rows."""
    if isinstance(value, dict):
        return {key: without_nulls(each) for key, each in value.items() if each is not None}
    return [without_nulls(each) for each in value] if isinstance(value, list) else value
