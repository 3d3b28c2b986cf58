"""Store optimizer state by parameter name, so that it does not depend on wrappers or sharding."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from geo_diloco.devices.memory import is_dtensor
from geo_diloco.learner.checkpoint.contents import StateCollector, StateReader
from geo_diloco.learner.checkpoint.nested import unflatten


def state_holders(optimizer: Optimizer, prefix: str) -> Iterator[tuple[str, Optimizer]]:
    """Yield an optimizer and those inside it that have state of their own, each with its name in a checkpoint."""
    values = [item for value in vars(optimizer).values() for item in (value if isinstance(value, list) else [value])]
    inside = [value for value in values if isinstance(value, Optimizer) and value is not optimizer]
    if type(optimizer).__name__ == "ZeroRedundancyOptimizer" and inside:
        yield prefix, inside[0]  # holds the state of this rank's parameters
        return
    yield prefix, optimizer
    for index, inner in enumerate(inside):
        for name, holder in state_holders(inner, f"{prefix}_{index}"):
            if holder.state is not optimizer.state:
                yield name, holder


class OptimizerState:
    """Captures and restores one optimizer. It keeps the hyperparameters that it was built with."""

    def __init__(
        self, optimizer: Optimizer, prefix: str, parameters: Mapping[str, Tensor], weights: Mapping[str, Tensor]
    ) -> None:
        """`weights` are the tensors that the optimizer updates: the parameters, or their float32 masters."""
        self._optimizer, self._prefix = optimizer, prefix
        self._weights = weights
        names = {id(tensor): name for name, tensor in (*parameters.items(), *weights.items())}
        optimized = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        self._parameters = [(names.get(id(each), f"#{number}"), each) for number, each in enumerate(optimized)]

    def capture(self, collector: StateCollector) -> dict[str, Any]:
        numbers: dict[str, dict[str, float | int | bool]] = {}
        nested: dict[str, list[Any]] = {}  # (key, value) pairs by parameter name; "" for state of no parameter

        def store(name: str, key: object, value: object) -> None:
            label = ".".join(filter(None, (self._prefix, name, str(key))))
            if (pair := collector.nested(label, (key, value))) is not None:
                nested.setdefault(name, []).append(pair)

        for name, parameter in self._parameters:
            for key, value in self._optimizer.state.get(parameter, {}).items():
                is_name = isinstance(key, str) and "." not in key
                if is_name and _follows_weight(key, value, self._weights.get(name, parameter)):
                    collector.tensors[f"{self._prefix}.{name}.{key}"] = value
                elif is_name and isinstance(value, bool | int | float):
                    numbers.setdefault(name, {})[key] = value
                else:
                    store(name, key, value)
        whole_state: Mapping[Any, Any] = self._optimizer.state
        for key, value in whole_state.items():
            if not isinstance(key, Tensor):
                store("", key, value)
        return {self._prefix: numbers, f"{self._prefix}_nested": nested}

    def restore(self, reader: StateReader) -> str | None:
        """Return a warning if the optimizer has to start without state."""
        optimizer, prefix = self._optimizer, self._prefix
        if prefix not in reader.own:
            return f"the checkpoint has fewer optimizers, so {type(optimizer).__name__} starts without state"
        if reader.is_resized and _differs_by_rank(reader, f"{prefix}_nested"):
            return f"the state of {type(optimizer).__name__} fits only {len(reader.ranks)} ranks, so it starts anew"
        state = self._read_flat(reader)
        if state:
            cast = {number: _cast_like(self._parameters[number][1], values) for number, values in state.items()}
            optimizer.load_state_dict({"state": cast, "param_groups": optimizer.state_dict()["param_groups"]})
        # Set the rest directly: load_state_dict casts tensors to the parameter's dtype and mangles strings.
        for number, values in state.items():
            name, parameter = self._parameters[number]
            if self._weights.get(name, parameter).dtype != parameter.dtype:
                optimizer.state[parameter].update({key: value for key, value in values.items() if key != "step"})
        nested = _merged(reader, f"{prefix}_nested")
        for number, (name, parameter) in enumerate(self._parameters):
            if name in nested:
                optimizer.state[parameter].update(_read_pairs(reader, nested[name], name, parameter))
            if number == 0:
                optimizer.state.update(_read_pairs(reader, nested.get("", []), name, parameter))
        return None

    def _read_flat(self, reader: StateReader) -> dict[int, dict[str, Any]]:
        keys: dict[str, list[str]] = {}
        for stored in reader.names:
            owner, _, key = stored.rpartition(".")
            keys.setdefault(owner, []).append(key)
        numbers = _merged(reader, self._prefix)
        state = {}
        for number, (name, parameter) in enumerate(self._parameters):
            values = dict(numbers.get(name, {}))
            for key in keys.get(f"{self._prefix}.{name}", []):
                values[key] = reader.read(f"{self._prefix}.{name}.{key}", None if key == "step" else parameter)
            if values:
                state[number] = values
        return state


def _cast_like(parameter: Tensor, values: dict[str, Any]) -> dict[str, Any]:
    """Cast a parameter's state as `load_state_dict` would. From torch 2.16 on, it warns if it has to."""
    tensors = {key: value for key, value in values.items() if isinstance(value, Tensor) and key != "step"}
    return values | {key: value.to(parameter.dtype) for key, value in tensors.items()}


def _follows_weight(key: str, value: object, weight: Tensor) -> bool:
    """Return whether this is a tensor with the weight's dtype and the same value on all ranks."""
    if not isinstance(value, Tensor) or value.layout != torch.strided:
        return False
    is_rank_local = is_dtensor(weight) and not is_dtensor(value) and value.ndim > 0
    return key == "step" or (value.dtype == weight.dtype and not is_rank_local)


def _merged(reader: StateReader, section: str) -> dict[str, Any]:
    """Combine the entries of all ranks, because a parameter's state may live on just one. This rank's entry wins."""
    return {name: entry for rank in (*reader.ranks, reader.own) for name, entry in rank.get(section, {}).items()}


def _differs_by_rank(reader: StateReader, section: str) -> bool:
    merged = _merged(reader, section)
    return any(entry != merged[name] for rank in reader.ranks for name, entry in rank.get(section, {}).items())


def _read_pairs(reader: StateReader, pairs: list[Any], name: str, parameter: Tensor) -> list[Any]:
    def load(stored: str, device: str, template: object) -> Tensor:
        if device != reader.own["device"]:
            return reader.read(stored)
        if reader.was_dtensor(f"model.{name}") and not reader.was_dtensor(stored):
            return reader.read(stored).to(parameter.device)
        return reader.read(stored, parameter)

    return [unflatten(pair, load) for pair in pairs]
