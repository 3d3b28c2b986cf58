"""Seeded mutations. Most changed bytes only break JSON's syntax, so its values are also mutated as a tree."""

from __future__ import annotations

import json
from collections.abc import Iterator
from random import Random
from typing import Any

NUMBERS = (-1, 0, 1, 255, 2**31, 2**50, 2**53 - 1, 2**60, 2**64, 10**400, 0.5, 1e308, float("inf"), float("nan"))
TEXTS = ("", "\0", "\ud800", "\x1b[2J", "²", "a.b", "_a.b", "../a", "a" * 300, "f" * 64, "[::1]:1", "https://[:::]")
VALUES = (*NUMBERS, *TEXTS, None, True, [], {}, [[]], [None], {"_": 0})


def mutate_bytes(data: bytes, random: Random) -> bytes:
    at, size = random.randrange(len(data) + 1), random.choice((1, 1, 2, 4, 8))
    new = random.choice((random.randbytes(size), b"\xff" * size, bytes(size), b"9" * size, b""))
    return data[:at] if random.random() < 0.1 else data[:at] + new + data[at + size :]


def mutate_json(data: bytes, random: Random) -> bytes | None:
    """Replace, delete or add one value. Return None if the data is not JSON."""
    try:
        root = [json.loads(data)]
        slots = list(_slots(root))
    except (ValueError, RecursionError):
        return None
    (parent, key), (other, name), action = random.choice(slots), random.choice(slots), random.random()
    similar = {int: NUMBERS, float: NUMBERS, str: TEXTS}.get(type(parent[key]), VALUES)
    value = json.loads(json.dumps(random.choice(random.choice((similar, similar, VALUES, [other[name]])))))
    if action < 0.7 or parent is root:
        parent[key] = value
    elif action < 0.8:
        del parent[key]
    elif isinstance(parent, list):
        parent.append(parent[key])
    else:
        parent[random.choice(TEXTS)] = value
    return json.dumps(root[0], sort_keys=True, separators=(",", ":")).encode()


def _slots(node: Any) -> Iterator[tuple[Any, Any]]:
    for key in node if isinstance(node, dict) else range(len(node)) if isinstance(node, list) else ():
        yield node, key
        yield from _slots(node[key])
