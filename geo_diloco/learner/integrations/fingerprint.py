"""Digest a few rows of a script's data set, so that learners can notice that theirs differ."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor

from geo_diloco.common.description import Description

ROWS_SAMPLED = 16


def describe_data(dataset: object, indices: Sequence[int], samples: int) -> Description:
    """`samples` is the script's own length, or 0 if that is unknown."""
    facts = {"rows": len(indices), "samples": samples, "digest": _rows_digest(dataset, indices)}
    return {"data": {name: value for name, value in facts.items() if value}}


def _rows_digest(dataset: Any, indices: Sequence[int]) -> str | None:
    """Return a digest of evenly spaced rows, or None if they can't be read or differ between two readings."""
    try:
        places = [int(indices[place * len(indices) // ROWS_SAMPLED]) for place in range(ROWS_SAMPLED)]
        if hasattr(dataset, "with_format"):  # without the transforms of a `datasets.Dataset`
            dataset = dataset.with_format(None)
        first, second = (blake3(repr([_content(dataset[place]) for place in places]).encode()) for _ in range(2))
    except Exception:  # the script's own loader reports what is wrong with its rows
        return None
    return first.hexdigest()[:16] if first.digest() == second.digest() else None


def _content(value: object) -> object:
    """Reduce a row to what is the same on every machine. Of floats, that is only their shape."""
    if isinstance(value, Mapping):
        return sorted((str(key), _content(item)) for key, item in value.items() if key != "path")
    if isinstance(value, list | tuple):
        return [_content(item) for item in value]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        value = torch.tensor(np.asarray(value, np.float32 if value.dtype.kind == "f" else np.int64))
    if isinstance(value, Tensor):
        return tuple(value.shape) if value.is_floating_point() else value.flatten()[:4096].tolist()
    return value if isinstance(value, str | int) else None
