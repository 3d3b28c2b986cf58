"""Merge a LoRA adapter into the stored files of its base, one tensor at a time, and write the result in shards."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor

from geo_diloco.manifest import RunManifest
from geo_diloco.numerics.parameters import plain_buffers
from geo_diloco.training.models.base_weights import NEW_WEIGHTS, stored_tensors
from geo_diloco.training.models.builder import FIXED_TENSORS, build_skeleton, vocabulary_of
from geo_diloco.training.models.lora import base_name

SHARD_BYTES = 2 << 30
"""A shard is larger only if it holds one tensor."""
_SLICE_ELEMENTS = 1 << 24

Change = Callable[[Tensor, int], None]
"""Changes a slice of a tensor's rows in place. The second argument is the number of the first row."""


def plan_merge(model: Any, manifest: RunManifest, assets: Path) -> dict[str, Change] | None:
    """Return the change to each stored tensor that training affects, by its name in the files.

    Return None if the files do not hold those tensors one for one, as when transformers fuses experts while it loads.
    """
    from peft.tuners.lora import Linear, LoraLayer
    from peft.tuners.trainable_tokens import TrainableTokensLayer

    if model.active_peft_config.modules_to_save or (assets / NEW_WEIGHTS).exists():
        return None
    base: Any = build_skeleton(replace(manifest.model, lora=None))
    state = base.state_dict(keep_vars=True)
    changes: dict[int, Change] = {}
    for name, layer in model.named_modules():
        if isinstance(layer, Linear):
            changes[id(state[f"{base_name(name)}.weight"])] = partial(_add_product, layer)
        elif isinstance(layer, TrainableTokensLayer):
            changes[id(state[f"{base_name(name)}.weight"])] = partial(_set_token_rows, layer)
        elif isinstance(layer, LoraLayer):
            return None
    buffers = plain_buffers(model)
    for name in manifest.sync.buffers or ():
        if base_name(name) in state:
            changes[id(state[base_name(name)])] = partial(_set_all, buffers[name])
    if (assets / FIXED_TENSORS).exists():
        with safe_open(assets / FIXED_TENSORS, "pt") as file:
            if any(base_name(name) in state for name in file.offset_keys()):
                return None
    shapes = {key: _grown(shape, manifest) for key, (_, shape) in stored_tensors(assets).items()}
    plan, found = {}, set()
    for name, tensor in state.items():  # a tied weight has several names, and any of them may be stored
        for key in _stored_names(base, name, tensor) if id(tensor) in changes else ():
            if shapes.get(key) == tensor.shape:
                plan[key] = changes[id(tensor)]
                found.add(id(tensor))
    return plan if found == changes.keys() else None


def _stored_names(base: Any, name: str, tensor: Tensor) -> set[str]:
    """Return the names under which a checkpoint may hold a tensor unchanged."""
    from transformers.core_model_loading import revert_weight_conversion

    names = {name, name.removeprefix(f"{base.base_model_prefix}.")}
    marker = torch.empty(tensor.shape, device="meta")
    try:
        reverted = revert_weight_conversion(base, {name: marker})
    except Exception:  # a conversion that needs several tensors
        return set()
    if len(reverted) != 1 or next(iter(reverted.values())) is not marker:
        return set()
    return names | set(reverted)


def _grown(shape: tuple[int, ...], manifest: RunManifest) -> tuple[int, ...]:
    is_resized = shape[:1] == (manifest.model.stored_vocab_size,)
    return (vocabulary_of(manifest.model) or 0, *shape[1:]) if is_resized else shape


def _add_product(layer: Any, rows: Tensor, first: int) -> None:
    left, right = layer.lora_B["default"].weight.detach(), layer.lora_A["default"].weight.detach()
    if layer.fan_in_fan_out:
        left, right = right.T, left.T
    rows.addmm_(left[first : first + len(rows)], right, alpha=layer.scaling["default"])


def _set_token_rows(layer: Any, rows: Tensor, first: int) -> None:
    for token, row in zip(
        layer.token_indices["default"], layer.trainable_tokens_delta["default"].detach(), strict=True
    ):
        if first <= token < first + len(rows):
            rows[token - first] = row


def _set_all(values: Tensor, rows: Tensor, first: int) -> None:
    rows.copy_(values.reshape(values.shape or (1,))[first : first + len(rows)])


def write_merged(
    model: Any, manifest: RunManifest, assets: Path, folder: Path, cast: Callable[[str, Tensor], Tensor]
) -> None:
    """Write the weights of a model for which `plan_merge` has a plan. `cast` gives a named tensor its output type."""
    plan = plan_merge(model, manifest, assets)
    assert plan is not None
    stored = stored_tensors(assets)
    shapes = {key: _grown(shape, manifest) for key, (_, shape) in stored.items()}
    sizes = {key: math.prod(shape) * cast(key, torch.zeros(())).element_size() for key, shape in shapes.items()}
    shards = list(_shards(sizes))
    names = [f"model-{number:05}-of-{len(shards):05}.safetensors" for number in range(1, len(shards) + 1)]
    for name, keys in zip(names if len(shards) > 1 else ["model.safetensors"], shards, strict=True):
        tensors = {key: _merged(key, stored[key][0], shapes[key], plan.get(key), cast) for key in keys}
        save_file(tensors, folder / name, metadata={"format": "pt"})
        del tensors
    if len(shards) > 1:
        weight_map = {key: name for name, keys in zip(names, shards, strict=True) for key in keys}
        index = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": weight_map}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2) + "\n", "utf-8")


def _shards(sizes: dict[str, int]) -> Iterator[list[str]]:
    keys: list[str] = []
    total = 0
    for key, size in sizes.items():
        if keys and total + size > SHARD_BYTES:
            yield keys
            keys = []
            total = 0
        keys.append(key)
        total += size
    yield keys


def _merged(
    key: str,
    path: Path,
    shape: tuple[int, ...],
    change: Change | None,
    cast: Callable[[str, Tensor], Tensor],
) -> Tensor:
    """Return one tensor of the output. It is computed in slices, so that no float32 copy of it exists."""
    with safe_open(path, "pt") as file:
        stored: Tensor = file.get_tensor(key)
        stored = stored.reshape(stored.shape or (1,))
        if not stored.is_floating_point() and change is None:
            return stored.reshape(shape).clone()
        work_dtype = torch.float32 if stored.is_floating_point() else stored.dtype
        result = torch.empty(shape or (1,), dtype=cast(key, torch.zeros((), dtype=work_dtype)).dtype)
        step = max(1, _SLICE_ELEMENTS // max(1, math.prod(shape[1:])))
        for first in range(0, len(result), step):
            rows = torch.zeros(result[first : first + step].shape, dtype=work_dtype)
            rows[: max(0, len(stored) - first)] = stored[first : first + step]
            if change is not None:
                change(rows, first)
            result[first : first + step] = cast(key, rows)
    return result.reshape(shape)
