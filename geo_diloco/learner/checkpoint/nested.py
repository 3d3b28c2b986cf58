"""Store nested state, such as a `state_dict`, as JSON plus named tensors, without pickle."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "Size": torch.Size}
_MAPPINGS: dict[str, Any] = {"dict": dict, "OrderedDict": OrderedDict, "Counter": Counter}
_DEFAULTS: dict[str, Any] = {"int": int, "float": float} | _SEQUENCES | _MAPPINGS

StoreTensor = Callable[[Tensor], str]
"""Keeps a tensor and returns its name."""
LoadTensor = Callable[[str, str, Any], Tensor]
"""Takes a tensor's name, the device type that it had, and the value at the same place in the template."""


def flatten(value: Any, store: StoreTensor) -> Any:
    """Return `value` as JSON data. Raises TypeError for an unsupported type."""
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, Tensor) and value.layout == torch.strided:
        return {"type": "Tensor", "name": store(value), "device": value.device.type}
    data: dict[str, Any] = {"type": type(value).__name__}
    if type(value) is bytes:
        return data | {"name": store(_octets(value))}
    if type(value) is np.ndarray and value.dtype.kind in "biufc":
        return data | {"name": store(_octets(value.tobytes())), "dtype": value.dtype.str, "shape": list(value.shape)}
    if type(value) is deque:
        data["maxlen"] = value.maxlen
    elif type(value) is defaultdict and value.default_factory in _DEFAULTS.values():
        data["default"] = getattr(value.default_factory, "__name__", None)
    elif type(value) not in (*_SEQUENCES.values(), *_MAPPINGS.values()):
        raise TypeError(f"a value of type {data['type']} cannot be stored")
    return data | {"items": [flatten(item, store) for item in (value.items() if isinstance(value, dict) else value)]}


def unflatten(data: Any, load: LoadTensor, template: Any = None) -> Any:
    """Invert `flatten`. `template` is a value of similar structure that shows `load` where tensors belong."""
    if not isinstance(data, dict):
        return data
    kind = data["type"]
    if kind == "Tensor":
        return load(data["name"], data["device"], template)
    if kind in ("bytes", "ndarray"):
        octets = load(data["name"], "", None).numpy()
        return octets.tobytes() if kind == "bytes" else octets.view(data["dtype"]).reshape(data["shape"])
    if kind in _MAPPINGS or kind == "defaultdict":
        mapping = defaultdict(_DEFAULTS[data["default"]]) if kind == "defaultdict" else _MAPPINGS[kind]()
        for pair in data["items"]:
            key = unflatten(pair["items"][0], load)
            mapping[key] = unflatten(pair["items"][1], load, template.get(key) if isinstance(template, dict) else None)
        return mapping
    templates = iter(template if isinstance(template, list | tuple | deque) else ())
    items = [unflatten(item, load, next(templates, None)) for item in data["items"]]
    return deque(items, data["maxlen"]) if kind == "deque" else _SEQUENCES[kind](items)


def stored_names(items: Iterable[Any]) -> Iterator[str]:
    """Yield the names of the tensors that results of `flatten` refer to."""
    for data in items:
        if isinstance(data, dict):
            yield from [data["name"]] if "name" in data else stored_names(data["items"])


def _octets(data: bytes) -> Tensor:
    return torch.from_numpy(np.frombuffer(data, np.uint8).copy())
