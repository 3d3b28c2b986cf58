"""Merge a LoRA adapter into the stored files of its base, one slice of a tensor at a time."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geo_diloco.manifest import RunManifest
from geo_diloco.models.base_reader import Part, find_tensors
from geo_diloco.models.base_weights import NEW_WEIGHTS, stored_tensors
from geo_diloco.models.builder import FIXED_TENSORS, shared_skeleton, vocabulary_of
from geo_diloco.models.lora import base_name
from geo_diloco.models.tensor_files import FileTensor, release_pages, tensors_in_files, write_in_slices
from geo_diloco.numerics.parameters import plain_buffers

SHARD_BYTES = 2 << 30
"""A shard is larger only if it holds one tensor."""
_SLICE_ELEMENTS = 1 << 22

Change = Callable[[Tensor, int], None]
"""Changes a slice of a tensor's rows in place. The second argument is the number of the first row."""


def plan_merge(model: Any, manifest: RunManifest, assets: Path) -> dict[str, Change] | None:
    """Return the change to each stored tensor that training affects, by its name in the files.

    Return None if transformers converts one of those tensors while it loads, other than by stacking experts.
    """
    from peft.tuners.lora import Linear, LoraLayer, ParamWrapper
    from peft.tuners.trainable_tokens import TrainableTokensLayer

    if model.active_peft_config.modules_to_save or (assets / NEW_WEIGHTS).exists():
        return None
    base: Any = shared_skeleton(replace(manifest.model, lora=None))
    state = base.state_dict(keep_vars=True)
    changes: dict[int, Callable[[Part, Tensor, int], None]] = {}
    for name, layer in model.named_modules():
        if isinstance(layer, ParamWrapper):
            add = _add_product if layer.num_experts == 1 else _add_to_experts
            changes[id(state[f"{base_name(name)}.{layer.parameter_name}"])] = partial(add, layer)
        elif isinstance(layer, Linear):
            changes[id(state[f"{base_name(name)}.weight"])] = partial(_add_product, layer)
        elif isinstance(layer, TrainableTokensLayer):
            changes[id(state[f"{base_name(name)}.weight"])] = partial(_set_token_rows, layer)
        elif isinstance(layer, LoraLayer):
            return None
    buffers = plain_buffers(model)
    for name in manifest.sync.buffers or ():
        if base_name(name) in state:
            changes[id(state[base_name(name)])] = partial(_set_all, buffers[name])
    has_fixed = (assets / FIXED_TENSORS).exists()
    if has_fixed and any(base_name(name) in state for name in tensors_in_files([assets / FIXED_TENSORS])):
        return None
    sources = find_tensors(base, stored_tensors(assets), manifest.model.stored_vocab_size)
    plan: dict[str, Change] = {}
    for name, tensor in state.items():  # a tied weight has several names, and any of them may be stored
        if id(tensor) not in changes:
            continue
        if name not in sources or not sources[name].parts:
            return None
        plan |= {part.key: partial(changes[id(tensor)], part) for part in sources[name].parts}
    return plan


def _grown(shape: tuple[int, ...], manifest: RunManifest) -> tuple[int, ...]:
    is_resized = shape[:1] == (manifest.model.stored_vocab_size,)
    return (vocabulary_of(manifest.model) or 0, *shape[1:]) if is_resized else shape


def _add_product(layer: Any, part: Part, rows: Tensor, first: int) -> None:
    left, right = layer.lora_B["default"].weight.detach(), layer.lora_A["default"].weight.detach()
    if layer.fan_in_fan_out:
        left, right = right.T, left.T
    rows.addmm_(left[first : first + len(rows)], right, alpha=layer.scaling["default"])


@torch.no_grad()
def _add_to_experts(layer: Any, part: Part, rows: Tensor, first: int) -> None:
    left, right, scale = layer.get_delta_factors("default")
    if part.expert is None:  # the file has them stacked, so each row is an expert
        experts = slice(first, first + len(rows))
        rows.baddbmm_(left[experts], right[experts], alpha=scale)
    else:
        start = part.first_row + first
        rows.addmm_(left[part.expert, start : start + len(rows)], right[part.expert], alpha=scale)


def _set_token_rows(layer: Any, part: Part, rows: Tensor, first: int) -> None:
    for token, row in zip(
        layer.token_indices["default"], layer.trainable_tokens_delta["default"].detach(), strict=True
    ):
        if first <= token < first + len(rows):
            rows[token - first] = row


def _set_all(values: Tensor, part: Part, rows: Tensor, first: int) -> None:
    rows.copy_(values.reshape(values.shape or (1,))[first : first + len(rows)])


def write_merged(
    model: Any, manifest: RunManifest, assets: Path, folder: Path, cast: Callable[[str, Tensor], Tensor]
) -> None:
    """Write the weights of a model for which `plan_merge` has a plan. `cast` gives a named tensor its output type."""
    plan = plan_merge(model, manifest, assets)
    assert plan is not None
    stored = stored_tensors(assets)
    results = {key: _result_of(key, each, manifest, cast) for key, each in stored.items()}
    sizes = {key: each.nbytes for key, each in results.items()}
    shards = list(_shards(sizes))
    names = [f"model-{number:05}-of-{len(shards):05}.safetensors" for number in range(1, len(shards) + 1)]
    for name, keys in zip(names if len(shards) > 1 else ["model.safetensors"], shards, strict=True):
        slices = {key: _merged(stored[key], results[key], plan.get(key), partial(cast, key)) for key in keys}
        write_in_slices(folder / name, {key: (results[key], slices[key]) for key in keys})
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


def _work_dtype(stored: FileTensor) -> torch.dtype:
    return torch.float32 if stored.dtype.is_floating_point else stored.dtype


def _result_of(key: str, stored: FileTensor, manifest: RunManifest, cast: Callable[[str, Tensor], Tensor]) -> Tensor:
    """Return a meta tensor with the shape and type of one tensor of the output."""
    dtype = cast(key, torch.zeros((), dtype=_work_dtype(stored))).dtype
    return torch.empty(_grown(stored.shape, manifest), dtype=dtype, device="meta")


def _merged(
    stored: FileTensor, result: Tensor, change: Change | None, cast: Callable[[Tensor], Tensor]
) -> Iterator[Tensor]:
    """Yield one tensor of the output in slices of its rows."""
    values = torch.atleast_1d(stored.map())  # type: ignore[no-untyped-call]
    num_rows, *row_shape = result.shape or (1,)
    step = max(1, _SLICE_ELEMENTS // max(1, math.prod(row_shape)))
    for first in range(0, num_rows, step):
        rows = torch.zeros((min(step, num_rows - first), *row_shape), dtype=_work_dtype(stored))
        if len(given := values[first : first + step]):  # the rows of added tokens are not stored
            rows[: len(given)] = given
            release_pages(given)
        if change is not None:
            change(rows, first)
        yield cast(rows)
