"""Store nested optimizer and scheduler state as JSON plus named tensors, without pickle."""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "Size": torch.Size}
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}


def flatten(value: Any, tensors: dict[str, Tensor]) -> Any:
    """Return `value` as JSON data and add its tensors to `tensors`. Raises TypeError for an unsupported type."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Tensor) and value.layout == torch.strided:
        name = f"nested.{len(tensors)}"
        tensors[name] = value
        return {"type": "Tensor", "name": name, "device": value.device.type}
    kind = type(value).__name__
    if type(value) is deque:
        return {"type": kind, "items": [flatten(item, tensors) for item in value], "maxlen": value.maxlen}
    if type(value) in _SEQUENCES.values():
        return {"type": kind, "items": [flatten(item, tensors) for item in value]}
    if type(value) in _MAPPINGS.values():
        return {"type": kind, "items": [flatten(item, tensors) for item in value.items()]}
    raise TypeError(f"a value of type {kind} cannot be stored")


def unflatten(data: Any, tensors: Mapping[str, Tensor], devices: Mapping[str, torch.device]) -> Any:
    """Invert `flatten`. `devices` maps the device type that a tensor had to its new device; the default is the CPU."""
    if not isinstance(data, dict):
        return data
    kind = data["type"]
    if kind == "Tensor":
        return tensors[data["name"]].to(devices.get(data["device"], "cpu"))
    items = [unflatten(item, tensors, devices) for item in data["items"]]
    if kind == "deque":
        return deque(items, data["maxlen"])
    return _MAPPINGS[kind](dict(items)) if kind in _MAPPINGS else _SEQUENCES[kind](items)


def tensors_in(value: object) -> Iterator[Tensor]:
    """Yield the tensors in nested containers, leaving out dictionary keys."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple | set | deque):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(item)
