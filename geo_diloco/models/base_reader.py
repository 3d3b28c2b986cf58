"""Find a model's tensors in its published files, and read them one at a time.

A family's files may name its tensors differently, hold each expert apart, or pack experts in MXFP4. transformers knows
those rules, but applies them only while it loads a whole model.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor

from geo_diloco.models.completeness import check_base, outside_towers
from geo_diloco.models.tensor_files import FileTensor
from geo_diloco.models.vocabulary import padded

MXFP4: Final = "mxfp4"
_MXFP4_PER_BYTE = 2


class Part(NamedTuple):
    """A stored tensor that is, value for value, a part of one of the model's."""

    key: str
    expert: int | None = None
    """The index on the first dimension, if the model stacks matrices that are stored apart."""
    first_row: int = 0


@dataclass(frozen=True)
class BaseTensor:
    """One of a model's tensors, as its files give it."""

    like: Tensor
    """A meta tensor of its shape and type."""
    read: Callable[[], Tensor]
    """The result may be a read-only view of a file."""
    parts: tuple[Part, ...] = ()
    """Empty if the stored tensors are converted in another way than by stacking them."""
    is_mapped: bool = False
    """Whether reading it takes no memory and no work."""


@dataclass
class _Conversion:
    """The stored tensors from which a converter of transformers makes one or several of the model's."""

    name: str
    converter: Any
    sources: list[tuple[str, str, FileTensor]] = field(default_factory=list)
    """The converter's pattern that matched, the key, and the tensor."""

    def run(self, skeleton: Any, read: Callable[[FileTensor], Tensor]) -> dict[str, Tensor]:
        converter = copy.deepcopy(self.converter)
        for pattern, key, tensor in self.sources:
            converter.add_tensor(self.name, key, pattern, partial(read, tensor))
        results = converter.convert(self.name, model=skeleton, config=skeleton.config)
        return {name: each[0] if isinstance(each, list) else each for name, each in results.items()}

    def read(self, skeleton: Any, name: str) -> Tensor:
        return self.run(skeleton, lambda each: each.map().clone())[name]  # each mapping keeps a file open

    def parts(self) -> tuple[Part, ...]:
        """Place the sources if the converter stacks experts, and then at most joins the stacks along their rows."""
        steps = [(type(each).__name__, getattr(each, "dim", None)) for each in self.converter.operations]
        if steps not in ([("MergeModulelist", 0)], [("MergeModulelist", 0), ("Concatenate", 1)]):
            return ()
        parts: list[Part] = []
        first_row = 0
        for wanted in self.converter.source_patterns:
            experts = [(key, tensor) for pattern, key, tensor in self.sources if pattern == wanted]
            parts += [Part(key, index, first_row) for index, (key, _) in enumerate(experts)]
            first_row += experts[0][1].shape[0] if experts else 0
        return tuple(parts)


def find_tensors(
    skeleton: Any, stored: Mapping[str, FileTensor], stored_vocab_size: int | None = None
) -> dict[str, BaseTensor]:
    """Return the stored tensors under each of their names in `skeleton`, a model without adapters.

    Those that the files lack, or hold in another shape, are left out. Embeddings with `stored_vocab_size` rows get zero
    rows for the tokens that were added.
    """
    state = skeleton.state_dict(keep_vars=True)
    size = getattr(skeleton.config.get_text_config(), "vocab_size", 0)
    pad = partial(padded, stored_size=stored_vocab_size, size=size)
    own = {name: _padded(each, pad) for name, each in _by_model_name(skeleton, state, stored).items() if name in state}
    own = {name: each for name, each in own.items() if each.like.shape == state[name].shape}
    tied = {id(state[name]): each for name, each in own.items()}  # a tied weight may be stored under one name only
    return {name: own.get(name) or tied[id(tensor)] for name, tensor in state.items() if id(tensor) in tied}


def check_stored(skeleton: Any, stored: Mapping[str, FileTensor], source: str, found: Container[str]) -> None:
    """Raise ModelError unless the files load whole, where `find_tensors` has `found` these names. Reads no tensor."""
    state = skeleton.state_dict(keep_vars=True)
    missing = _unexcused(skeleton, "missing", [name for name in state if name not in found])
    unused = _unexcused(skeleton, "unexpected", _by_model_name(skeleton, state, stored).keys() - state.keys())
    check_base(skeleton, source, outside_towers(skeleton, missing), unused)


def _unexcused(skeleton: Any, kind: str, names: Iterable[str]) -> list[str]:
    """Leave out the names that the family's class tells transformers not to report."""
    patterns = getattr(skeleton, f"_keys_to_ignore_on_load_{kind}", None) or ()
    return [name for name in names if not any(re.search(pattern, name) for pattern in patterns)]


def _by_model_name(skeleton: Any, state: dict[str, Tensor], stored: Mapping[str, FileTensor]) -> dict[str, BaseTensor]:
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, dot_natural_key, rename_source_key

    rules = get_model_conversion_mapping(skeleton)
    converters = [each for each in rules if isinstance(each, WeightConverter)]
    renamings = [each for each in rules if not isinstance(each, WeightConverter)]
    converter_of = {pattern: each for each in converters for pattern in each.source_patterns}
    found = {}
    conversions: dict[str, _Conversion] = {}
    for key in sorted(stored, key=dot_natural_key):
        tensor = stored[key]
        name, pattern = rename_source_key(key, renamings, converters, skeleton.base_model_prefix, state)
        if key in state and name not in state:
            name = key
            pattern = None
        if pattern is not None and name in state:
            conversion = conversions.setdefault(name, _Conversion(name, converter_of[pattern]))
            conversion.sources.append((pattern, key, tensor))
        elif scales := _scales_of(key, stored):
            found[name.removesuffix("_blocks")] = _from_mxfp4(tensor, scales)
        else:
            found[name] = BaseTensor(tensor.on_meta(), tensor.map, (Part(key),), is_mapped=True)
    for conversion in conversions.values():
        for name, like in conversion.run(skeleton, FileTensor.on_meta).items():
            found[name] = BaseTensor(like, partial(conversion.read, skeleton, name), conversion.parts())
    # A script run's new weights are stored under the model's own names, and override the published ones.
    for name in state.keys() & stored.keys():
        if name in found and found[name].like.shape != state[name].shape:
            found[name] = BaseTensor(stored[name].on_meta(), stored[name].map, (Part(name),), is_mapped=True)
    return found


def _padded(tensor: BaseTensor, pad: Callable[[Tensor], Tensor]) -> BaseTensor:
    like = pad(tensor.like)
    return (
        tensor if like is tensor.like else replace(tensor, like=like, read=lambda: pad(tensor.read()), is_mapped=False)
    )


def has_mxfp4(stored: Mapping[str, FileTensor]) -> bool:
    return any(_scales_of(key, stored) for key in stored)


def _scales_of(key: str, stored: Mapping[str, FileTensor]) -> FileTensor | None:
    return stored.get(key.removesuffix("blocks") + "scales") if key.endswith("_blocks") else None


def _from_mxfp4(blocks: FileTensor, scales: FileTensor) -> BaseTensor:
    experts, outputs, groups, group_bytes = blocks.shape
    like = torch.empty(experts, groups * group_bytes * _MXFP4_PER_BYTE, outputs, dtype=torch.bfloat16, device="meta")

    def read() -> Tensor:
        from transformers.integrations.mxfp4 import convert_moe_packed_tensors

        result = torch.empty_like(like, device="cpu")
        for target, codes, exponents in zip(result, blocks.map(), scales.map(), strict=True):
            target.copy_(convert_moe_packed_tensors(codes[None], exponents[None])[0])
        return result

    return BaseTensor(like, read)
