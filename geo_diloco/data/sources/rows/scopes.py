"""Find the examples in a nested row, and the fields that each of them sees."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from geo_diloco.data.sources.rows.filters import comparable
from geo_diloco.data.sources.rows.messages import is_blank, parse_nested
from geo_diloco.data.sources.rows.paths import first_key
from geo_diloco.data.sources.streams import FormatError

Keys = tuple[str, ...]
LOWEST = "min:"
"""Before a rating's path, this makes the lowest rating the best."""
ALL_VALUES = "*"
_INDEX = re.compile(r"-?[0-9]{1,9}")
_BEFORE_KEY = re.compile(r"\.(?!-?[0-9]+(?:\.|$))")


class WrittenNumber(float):
    """A decimal number of a JSON file that remembers its spelling, so that 2.50 stays 2.50."""

    def __init__(self, text: str) -> None:
        self.text = text


class Scope(NamedTuple):
    """A row, and the items of its lists that belong to one example."""

    levels: tuple[Any, ...]
    """The row, and then the current item of each list on the path of `each`."""
    steps: Keys = ()
    """The key that leads from each level to the next."""
    chosen: tuple[tuple[Keys, Any], ...] = ()
    """The paths of other lists, each with the item that stands for it."""
    best: Any = None
    """The best-rated item, whose fields are seen where no level has them."""

    def find(self, keys: Keys) -> Any:
        """Return the value at a path, which begins at the innermost level that has its first key."""
        if self.chosen:
            inner = self._without_steps(keys)
            for path, item in self.chosen:
                if inner[: len(path)] == path:
                    return walk(item, inner[len(path) :])
        if not keys[0]:
            return self._descend(0, keys[1:])
        for depth in range(len(self.steps), -1, -1):
            level = self.levels[depth]
            if isinstance(level, dict) and keys[0] in level:
                return self._descend(depth, keys)
        if isinstance(self.best, dict) and keys[0] in self.best:
            return walk(self.best, keys)
        found = (self._descend(depth, keys) for depth in range(len(self.steps), -1, -1))
        return next((each for each in found if each is not None and each != []), None)

    def _descend(self, depth: int, keys: Keys) -> Any:
        """Follow a path. Where it names a list of `each` without a position, it means the current item."""
        while keys and depth < len(self.steps) and keys[0] == self.steps[depth]:
            has_position = len(keys) > 1 and _INDEX.fullmatch(keys[1])
            if has_position and not isinstance(self.levels[depth + 1], list):
                break
            depth += 1
            keys = keys[1:]
        return walk(self.levels[depth], keys)

    def _without_steps(self, keys: Keys) -> Keys:
        while len(keys) > 1 and keys[0] in self.steps[:-1]:
            keys = keys[1:]
        return keys[1:] if len(keys) > 1 and keys[:1] == self.steps[-1:] else keys

    def choosing(self, chosen: dict[Keys, Any], best: Any = None) -> Scope:
        added = tuple((self._without_steps(path), item) for path, item in chosen.items())
        return Scope(self.levels, self.steps, added + self.chosen, best)


def keys_of(path: str) -> Keys:
    return tuple(path.split("."))


def walk(value: Any, keys: Keys) -> Any:
    """Return the value at a path, or None. Text is read as JSON only where the path leads into it."""
    for place, key in enumerate(keys):
        if isinstance(value, str):
            value = parse_nested(value)
        if isinstance(value, dict):
            if key not in value:
                similar = first_key(filter(lambda each: isinstance(each, str), value), ".".join(keys[place:]))
                return None if similar is None else walk(value[similar], keys[place + similar.count(".") + 1 :])
            value = value[key]
        elif not isinstance(value, list):
            return None
        elif not _INDEX.fullmatch(key):
            return [found for item in value if (found := walk(item, keys[place:])) is not None]
        else:
            value = value[int(key)] if -len(value) <= int(key) < len(value) else None
    return value


def text_of(value: Any) -> str:
    """Return a string unchanged, plain values as lines, typed parts as one text, and anything else as JSON."""
    if isinstance(value, str):
        return value
    if isinstance(value, WrittenNumber):
        return value.text
    if is_blank(value):
        return ""
    if isinstance(value, bytes):
        return value.decode("utf-8", "replace")
    if isinstance(value, list) and not any(isinstance(each, dict) for each in value):
        return "\n".join(filter(None, map(text_of, value)))
    if isinstance(value, list) and all(isinstance(each, str) or _is_text_part(each) for each in value):
        return "".join(each if isinstance(each, str) else each["text"] for each in value)
    if isinstance(value, list | dict | bool):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def _is_text_part(value: Any) -> bool:
    return isinstance(value, dict) and "type" in value and isinstance(value.get("text"), str)


def items_of(value: Any) -> list[Any]:
    """Return the items of a list or of an object with numbered keys. Any other value is its only item."""
    value = parse_nested(value)
    if isinstance(value, list):
        return value
    if isinstance(value, dict) and all(str(key).isdecimal() for key in value):
        return list(value.values())
    return [] if is_blank(value) else [value]


class Each:
    """The path of `RowSpec.each`, and after commas those of lists that run parallel to it."""

    def __init__(self, text: str) -> None:
        main, *parallel = (each.strip() for each in text.split(","))
        self._paths = [keys_of(each) for each in _BEFORE_KEY.split(main)]
        self._steps = tuple(each[0] for each in self._paths)
        self._parallel = [keys_of(each) for each in parallel]

    def groups(self, levels: tuple[Any, ...]) -> Iterator[list[Scope]]:
        """Yield the scopes of each innermost list. `levels` begins with the row. Raises FormatError."""
        items = self._items(levels[-1], self._paths[len(levels) - 1])
        if len(levels) < len(self._paths):
            for item in items:
                yield from self.groups((*levels, item))
            return
        scopes = [Scope((*levels, item), self._steps) for item in items]
        for path in self._parallel:
            others = items_of(Scope(levels, self._steps[:-1]).find(path))
            if len(others) != len(items):
                raise FormatError(
                    f"has {len(items)} item(s) in {self._steps[-1]!r} and {len(others)} in {'.'.join(path)!r}; give "
                    "parallel lists the same length"
                )
            scopes = [scope.choosing({path: item}) for scope, item in zip(scopes, others, strict=True)]
        yield scopes

    @staticmethod
    def _items(parent: Any, keys: Keys) -> list[Any]:
        if keys == (ALL_VALUES,):
            return list(parent.values()) if isinstance(parent, dict) else items_of(parent)
        return items_of(walk(parent, keys))


def with_best(scope: Scope, rating: str) -> Scope | None:
    """Let the best-rated item stand for the list that `rating` leads through. Return None if no item is rated."""
    keys = keys_of(rating.removeprefix(LOWEST))
    for split in range(1, len(keys) + 1):
        if isinstance(items := parse_nested(scope.find(keys[:split])), list):
            break
    else:
        return None
    grades = (comparable(walk(item, keys[split:])) for item in items)
    rated = {place: each for place, each in enumerate(grades) if isinstance(each, float) and each == each}
    if not rated:
        return None
    winner = (min if rating.startswith(LOWEST) else max)(rated, key=rated.__getitem__)
    if split < len(keys):
        return scope.choosing({keys[:split]: items[winner]}, items[winner])
    table = parse_nested(scope.find(keys[:-1]) if len(keys) > 1 else scope.levels[-1])
    columns = {name: parse_nested(each) for name, each in table.items()} if isinstance(table, dict) else {}
    parallel = {name: each for name, each in columns.items() if isinstance(each, list) and len(each) == len(items)}
    return scope.choosing({(*keys[:-1], name): each[winner] for name, each in parallel.items()})
