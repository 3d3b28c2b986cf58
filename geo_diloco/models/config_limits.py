"""Limit the numbers in a model's config, from which transformers' classes build lists and modules."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from geo_diloco.errors import ModelError

LAYERS_MAX = 4096
LIST_ITEMS_MAX = 8192
INTEGER_MAX = 1 << 26
_LAYER_COUNT = re.compile(r"(layers|n_layer|num_blocks|num_labels)$")
_NOT_A_COUNT = re.compile(r"theta|base$|seed|_len|position|window|token|vocab")


def check_limits(config: Mapping[str, Any], label: str) -> None:
    """Raise ModelError for a config that joining peers would refuse, before any class reads it."""
    for problem in oversized_values(config, "config"):
        raise ModelError(f"{label}: the model is too large, because {problem}", remedy="correct that value")


def oversized_values(value: object, key: str) -> Iterator[str]:
    """Name each value with which a single expression such as `[kind] * count` could allocate too much."""
    if isinstance(value, Mapping):
        for name, item in value.items():
            yield from oversized_values(item, f"{key}.{name}")
    elif isinstance(value, list):
        if len(value) > LIST_ITEMS_MAX:
            yield f"{key[:120]!r} has {len(value):,} items, and the limit is {LIST_ITEMS_MAX:,}"
        for item in value:
            yield from oversized_values(item, key)
    elif isinstance(value, int):
        name = key.rpartition(".")[2]
        limit = LAYERS_MAX if _LAYER_COUNT.search(name) else None if _NOT_A_COUNT.search(name) else INTEGER_MAX
        if limit is not None and abs(value) > limit:
            yield f"{key[:120]!r} exceeds {limit:,}"
