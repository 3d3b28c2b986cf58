"""Dictionaries that keep only their newest entries."""

from __future__ import annotations


def put_newest[K, V](table: dict[K, V], key: K, value: V, size_max: int) -> None:
    """Store the value as the newest entry, and drop the oldest ones beyond `size_max`."""
    table.pop(key, None)
    table[key] = value
    while len(table) > size_max:
        del table[next(iter(table))]
