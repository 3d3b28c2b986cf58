"""Select nested values of a row by dotted path."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from geo_diloco.data.sources.rows.messages import is_blank, is_conversation, key_of

DEPTH_MAX = 4
LEAVES_MAX = 1000


def lookup(value: Any, path: str) -> Any:
    """Return the value at `path`, or None. Letter case is ignored, and a path through a list applies to each item."""
    if not path:
        return value
    if isinstance(value, list):
        index, _, rest = path.partition(".")
        if index.isdecimal():
            return lookup(value[int(index)], rest) if int(index) < len(value) else None
        found = [lookup(item, path) for item in value]
        return [each for item in found for each in (item if isinstance(item, list) else [item]) if each is not None]
    if not isinstance(value, dict):
        return None
    if path in value:
        return value[path]
    key = first_key(value, path)
    return None if key is None else lookup(value[key], ".".join(path.split(".")[key.count(".") + 1 :]))


def first_key(keys: Iterable[str], path: str) -> str | None:
    """Return the key that a path begins with. A key may itself contain dots."""
    matches = [key for key in keys if f"{key_of(path)}.".startswith(f"{key_of(key)}.")]
    return max(matches, key=lambda key: (key == path, len(key)), default=None)


def leaves(rows: Iterable[Any]) -> dict[str, list[Any]]:
    """Collect the values of the rows by path. A conversation or a list of plain values counts as one value."""
    found: dict[str, list[Any]] = {}
    for row in rows:
        for path in dict.fromkeys(_paths(row, "", DEPTH_MAX) if isinstance(row, dict) else ()):
            if (path in found or len(found) < LEAVES_MAX) and not is_blank(value := lookup(row, path)):
                found.setdefault(path, []).append(value)
    return found


def _paths(value: Any, path: str, depth: int) -> Iterator[str]:
    if isinstance(value, list) and value and isinstance(value[0], dict) and not is_conversation(value):
        value = value[0]
    if not isinstance(value, dict):
        yield path
    elif depth:
        for key in list(value)[:LEAVES_MAX]:
            yield from _paths(value[key], f"{path}.{key}" if path else key, depth - 1) if key else ()
