"""The layout that assigns a model's tensors to fragments, and the flat vectors that hold a fragment.

Tensors are packed into P fragments by greedy LPT: the largest goes first, into the smallest fragment. The largest
fragment is then at most 4/3 - 1/(3P) times the optimum. Peers with different layouts would silently merge unrelated
numbers, so the layout's digest is part of the run, and a mismatch is refused with the name of the first tensor that
differs. A fragment is serialised and hashed as little-endian float32.

A run may split very large tensors into ranges of rows, which are packed and merged like tensors of their own.
Synchronised buffers follow the parameters of their fragment.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from torch import Tensor, nn

from geo_diloco.errors import BlobError, LayoutError, ModelError
from geo_diloco.manifest import Digest, RunManifest
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.parallel import num_batches, reserve_threads
from geo_diloco.numerics.parameters import (
    COMPILED,
    distinct_trainable,
    embedding_keys,
    matching_buffers,
    plain_name,
    tie_key,
)
from geo_diloco.numerics.parameters import named_trainable as named_trainable
from geo_diloco.numerics.parameters import plain_buffers as plain_buffers
from geo_diloco.numerics.parameters import plain_modules as plain_modules
from geo_diloco.numerics.parameters import plain_parameters as plain_parameters
from geo_diloco.numerics.parameters import unwrap as unwrap

BYTES_PER_ELEMENT = 4
"""Fragments are float32, whatever the model's own dtype."""

LARGE_TENSOR = 1 << 20
"""By default, tensors are split into ranges of rows only if the model's largest has more elements than this."""


@dataclass(frozen=True)
class TensorSpec:
    """Where a parameter or buffer, or a range of its rows, is stored: its fragment and its offset there."""

    name: str
    shape: tuple[int, ...]
    """The shape of the whole parameter, even if this spec covers only some rows."""
    dtype: str
    """`float32`, whatever dtype a learner trains in, or `int64` for an integer or boolean buffer."""
    fragment: int
    offset: int
    """Elements from the start of the fragment."""
    num_elements: int
    embedding: bool
    """Whether this is an input or output embedding, which has its own merge rule."""
    rows: tuple[int, int] | None = None
    """Start and stop along dimension 0, or None for the whole parameter. `num_elements` counts these rows only."""
    is_buffer: bool = False

    @property
    def part_shape(self) -> tuple[int, ...]:
        return self.shape if self.rows is None else (self.rows[1] - self.rows[0], *self.shape[1:])

    def select(self, tensor: Tensor) -> Tensor:
        """Return a view of the rows that this spec covers, given the whole tensor."""
        return tensor if self.rows is None else tensor[self.rows[0] : self.rows[1]]

    def view(self, vector: Tensor) -> Tensor:
        """Return a view of the elements that this spec covers, given its fragment's flat vector."""
        return vector[self.offset : self.offset + self.num_elements].view(self.part_shape)


@dataclass(frozen=True)
class Layout:
    """All trainable tensors and synchronised buffers, sorted by (fragment, offset). Raises LayoutError if invalid."""

    tensors: tuple[TensorSpec, ...]

    def __post_init__(self) -> None:
        _validate(self.tensors)
        _validate_coverage(self.tensors)

    @cached_property
    def num_fragments(self) -> int:
        return self.tensors[-1].fragment + 1

    @cached_property
    def num_elements(self) -> tuple[int, ...]:
        """Elements per fragment."""
        return tuple(sum(spec.num_elements for spec in part) for part in self._parts)

    @cached_property
    def num_buffer_elements(self) -> tuple[int, ...]:
        """For each fragment, the number of elements that belong to buffers. They follow the parameters."""
        return tuple(sum(spec.num_elements for spec in part if spec.is_buffer) for part in self._parts)

    @cached_property
    def digest(self) -> Digest:
        """BLAKE3 of the canonical JSON."""
        return Digest(blake3(self.to_json().encode()).hexdigest())

    @cached_property
    def parameters(self) -> dict[str, TensorSpec]:
        """One spec for each parameter, by name.

        A parameter that is split by rows has several specs, of which this holds one. `tensors` lists them all.
        """
        return {spec.name: spec for spec in self.tensors if not spec.is_buffer}

    @cached_property
    def buffers(self) -> dict[str, TensorSpec]:
        """Like `parameters`, for the synchronised buffers."""
        return {spec.name: spec for spec in self.tensors if spec.is_buffer}

    def without_buffers(self) -> Layout:
        """Return this layout without its buffers. Each parameter keeps its fragment and offset."""
        return Layout(tuple(spec for spec in self.tensors if not spec.is_buffer)) if self.buffers else self

    def split(self, fragment: int, vector: Tensor) -> tuple[Tensor, Tensor]:
        """Return views of the parameters and of the buffers in a fragment's vector."""
        edge = len(vector) - self.num_buffer_elements[fragment]
        return vector[:edge], vector[edge:]

    def buffer_slices(self, fragment: int) -> list[tuple[TensorSpec, slice]]:
        """Return each buffer of a fragment with its slice, counted from the fragment's first buffer element."""
        edge = self.num_elements[fragment] - self.num_buffer_elements[fragment]
        specs = (spec for spec in self.of(fragment) if spec.is_buffer)
        return [(spec, slice(spec.offset - edge, spec.offset - edge + spec.num_elements)) for spec in specs]

    def tensors_of(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the model's trainable parameters and synchronised buffers, for `gather` and `scatter_`."""
        return named_trainable(model) | _named_buffers(model, list(self.buffers))

    def bind(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the model's parameters under this layout's names, sorted. Raises LayoutError if they do not fit."""
        tensors = named_trainable(model)
        shapes = {plain_name(name): spec.shape for name, spec in self.parameters.items()}
        for name in sorted(tensors.keys() | shapes.keys()):
            if name not in shapes:
                difference = "is here but not there (the run lacks, ties or freezes it)"
            elif name not in tensors:
                difference = _why_absent(plain_parameters(model).get(name))
            elif tuple(tensors[name].shape) != shapes[name]:
                difference = f"has shape {tuple(tensors[name].shape)} here and {shapes[name]} there"
            elif not tensors[name].is_floating_point():
                difference = f"has dtype {tensors[name].dtype} here: only floating point can be merged"
            else:
                continue
            raise LayoutError(
                f"this model is not the run's (here: this model; there: the run): tensor {name!r} {difference}"
            )
        for name, buffer in _named_buffers(model, list(self.buffers)).items():
            if buffer.shape != self.buffers[name].shape:
                shapes_text = f"{tuple(buffer.shape)} here and {self.buffers[name].shape} in the run"
                raise LayoutError(f"this model is not the run's: buffer {name!r} has shape {shapes_text}")
        return {name: tensors[plain_name(name)] for name in sorted(self.parameters)}

    def of(self, fragment: int) -> tuple[TensorSpec, ...]:
        """Return the fragment's tensors in the order of their offsets."""
        if not 0 <= fragment < self.num_fragments:
            raise LayoutError(f"fragment {fragment} does not exist: this layout has 0 to {self.num_fragments - 1}")
        return self._parts[fragment]

    def to_json(self) -> str:
        """Return the canonical JSON that the digest covers: ASCII with sorted keys and no spaces."""
        rows = [
            {
                "name": spec.name,
                "shape": list(spec.shape),
                "dtype": spec.dtype,
                "fragment": spec.fragment,
                "offset": spec.offset,
                "embedding": spec.embedding,
            }
            | ({} if spec.rows is None else {"rows": list(spec.rows)})
            | ({"buffer": True} if spec.is_buffer else {})
            for spec in self.tensors
        ]
        return json.dumps({"tensors": rows}, sort_keys=True, separators=(",", ":"), ensure_ascii=True)

    @classmethod
    def from_json(cls, text: str) -> Layout:
        """Parse the result of `to_json`. Raises LayoutError. The caller must limit the length of `text`."""
        try:
            document = json.loads(text)
        except (ValueError, RecursionError) as exc:
            raise LayoutError(f"the layout is not JSON: {exc}") from exc
        if not isinstance(document, dict) or set(document) != {"tensors"} or not isinstance(document["tensors"], list):
            raise LayoutError("a layout must be an object with one key, `tensors`, that holds a list")
        return cls(tuple(_spec_from_row(row) for row in document["tensors"]))

    def first_difference(self, other: Layout) -> str | None:
        """Describe the first difference between `self` ("here") and `other` ("there"), or return None."""
        if self.tensors == other.tensors:
            return None
        here, there = self.parameters | self.buffers, other.parameters | other.buffers
        for name in sorted(here.keys() | there.keys()):
            if name not in there:
                return f"tensor {name!r} is here but not there"
            if name not in here:
                return f"tensor {name!r} is there but not here"
        for field in ("shape", "dtype", "embedding", "is_buffer"):
            for name in sorted(here):
                mine, theirs = getattr(here[name], field), getattr(there[name], field)
                if mine != theirs:
                    return f"tensor {name!r} has {field} {mine} here and {theirs} there"
        if self.num_fragments != other.num_fragments:
            return f"{self.num_fragments} fragments here and {other.num_fragments} there"
        for name in sorted(here):
            mine, theirs = (here[name].fragment, here[name].offset), (there[name].fragment, there[name].offset)
            if mine != theirs:
                return f"tensor {name!r} lies at (fragment, offset) {mine} here and {theirs} there"
        name = min(spec.name for spec in set(self.tensors) ^ set(other.tensors))
        return f"tensor {name!r} is split differently here and there"

    @cached_property
    def _parts(self) -> tuple[tuple[TensorSpec, ...], ...]:
        parts: list[list[TensorSpec]] = [[] for _ in range(self.num_fragments)]
        for spec in self.tensors:
            parts[spec.fragment].append(spec)
        return tuple(tuple(part) for part in parts)


def layout_from_module(
    module: nn.Module, *, num_fragments: int, split_above: int = 0, buffers: Sequence[str] = ()
) -> Layout:
    """Build a layout that packs a module's trainable tensors and the given `buffers` into fragments.

    The result does not depend on wrappers such as DDP, or on sharding, dtype or device. Tensors with more than
    `split_above` elements are split by rows; 0 keeps all whole. Raises ModelError if there is nothing to train, a
    trainable tensor is not floating point, or there are more fragments than tensors.
    """
    embeddings = embedding_keys(unwrap(module), plain_modules(module))
    return _build(named_trainable(module), _named_buffers(module, buffers), embeddings, num_fragments, split_above)


def layout_for_run(model: nn.Module, manifest: RunManifest) -> Layout:
    """Return the run's layout, given the model as the manifest builds it."""
    num_fragments, split_above = manifest.sync.num_fragments, split_threshold(model, manifest) or 0
    names = matching_buffers(model, manifest.sync.buffers or ())
    if manifest.model.factory is None:
        return layout_from_module(model, num_fragments=num_fragments, split_above=split_above, buffers=names)
    # Checkpoint wrappers that the factory itself applies are part of the names, which stored digests cover.
    model = unwrap(model)
    named = model.named_parameters(remove_duplicate=False)
    tensors = distinct_trainable((name.replace(f"{COMPILED}.", ""), tensor) for name, tensor in named)
    embeddings = embedding_keys(model, model.named_modules())
    return _build(tensors, _named_buffers(model, names), embeddings, num_fragments, split_above)


def split_threshold(model: nn.Module, manifest: RunManifest) -> int | None:
    """Return the number of elements above which a tensor is split by rows, or None if tensors stay whole.

    This is the manifest's `sync.split_above`. If that is unset and the run is not yet founded, it is computed from the
    model's tensor sizes. A run from scratch splits small tensors too, because a larger fragment's merges come later.
    """
    if manifest.founder or manifest.sync.split_above is not None:
        return manifest.sync.split_above
    sizes = [tensor.numel() for tensor in named_trainable(model).values()]
    mean = sum(sizes) // manifest.sync.num_fragments
    whole_max = mean if manifest.rules().plans_for_usual_fleet else max(mean, LARGE_TENSOR)
    return mean // 2 if max(sizes, default=0) > whole_max else None


def _named_buffers(model: nn.Module, names: Sequence[str]) -> dict[str, Tensor]:
    buffers = plain_buffers(model) if names else {}
    for name in names:
        if name not in buffers:
            raise LayoutError(f"this model is not the run's: it lacks the buffer {name!r}, which the run synchronises")
    return {name: buffers[name] for name in sorted(names)}


def _build(
    tensors: Mapping[str, Tensor],
    buffers: Mapping[str, Tensor],
    embeddings: set[tuple[Any, ...]],
    num_fragments: int,
    split_above: int,
) -> Layout:
    if not tensors:
        raise ModelError("the model has no trainable parameters: at least one must have requires_grad=True")
    for name, tensor in tensors.items():
        if not tensor.is_floating_point():
            raise ModelError(
                f"trainable parameter {name!r} has dtype {tensor.dtype}: only floating point can be merged"
            )
    if split_above and num_fragments > 0:  # bounds the number of parts, whatever a manifest asks for
        split_above = max(split_above, sum(tensor.numel() for tensor in tensors.values()) // (8 * num_fragments))
    parts = []
    for name, tensor in tensors.items():  # sorted by name, hence so is every fragment
        whole = TensorSpec(name, tuple(tensor.shape), "float32", 0, 0, tensor.numel(), tie_key(tensor) in embeddings)
        parts += _split(whole, split_above)
    if not 1 <= num_fragments <= len(parts):
        packed = "whole" if len(parts) == len(tensors) else f"in {len(parts)} parts"
        raise ModelError(
            f"num_fragments is {num_fragments}: this model has {len(tensors)} trainable tensors, which are packed "
            f"{packed}, so 1 to {len(parts)} are possible"
        )
    buffer_parts = []
    for name, tensor in buffers.items():
        dtype = "float32" if tensor.is_floating_point() else "int64"
        whole = TensorSpec(name, tuple(tensor.shape), dtype, 0, 0, tensor.numel(), False, is_buffer=True)
        buffer_parts += _split(whole, split_above)
    offsets = [0] * num_fragments
    specs = []
    for group in (parts, buffer_parts):
        for part, fragment in zip(group, _pack([part.num_elements for part in group], offsets), strict=True):
            specs.append(replace(part, fragment=fragment, offset=offsets[fragment]))
            offsets[fragment] += part.num_elements
    return Layout(tuple(sorted(specs, key=lambda spec: (spec.fragment, spec.offset))))


def gather(tensors: Mapping[str, Tensor], layout: Layout, fragment: int, *, out: Tensor | None = None) -> Tensor:
    """Copy a fragment's tensors into one float32 CPU vector.

    The result is written to `out` if that is given.
    """
    size = layout.num_elements[fragment] if 0 <= fragment < layout.num_fragments else 0
    specs = layout.of(fragment)
    if out is None:
        out = zero_vector(size)
    _check_vector(out, size)
    with torch.no_grad():
        for spec in specs:
            spec.view(out).copy_(_lookup(tensors, spec))
    return out


def scatter_(vector: Tensor, tensors: Mapping[str, Tensor], layout: Layout, fragment: int) -> None:
    """Copy a fragment's vector into the tensors. They keep their dtypes and devices."""
    specs = layout.of(fragment)
    _check_vector(vector, layout.num_elements[fragment])
    targets = [(spec, _lookup(tensors, spec)) for spec in specs]  # check every tensor before writing any
    with torch.no_grad():
        for spec, target in targets:
            target.copy_(spec.view(vector))


def fragment_digest(vector: Tensor) -> Digest:
    """Return the BLAKE3 of the vector's little-endian float32 bytes, as commits record it."""
    with reserve_threads(num_batches(len(vector))) as threads:
        digest = FragmentDigest(threads)
        digest.add(vector)
    return digest.result()


class FragmentDigest:
    """Computes `fragment_digest` incrementally."""

    def __init__(self, threads: int = 1) -> None:
        self._hasher = blake3(max_threads=threads)

    def add(self, part: Tensor) -> None:
        self._hasher.update(_little_endian(part).view(np.uint8).data)

    def result(self) -> Digest:
        return Digest(self._hasher.hexdigest())


def bytes_from_vector(vector: Tensor) -> bytes:
    """Return the vector as little-endian float32 bytes, the format of a snapshot blob."""
    return _little_endian(vector).tobytes()


def vector_from_bytes(data: bytes | memoryview, *, num_elements: int) -> Tensor:
    """Invert `bytes_from_vector` into a writable copy. Raises BlobError if the length is wrong."""
    size = data.nbytes if isinstance(data, memoryview) else len(data)
    if size != num_elements * BYTES_PER_ELEMENT:
        raise BlobError(
            f"a fragment of {num_elements} elements takes {num_elements * BYTES_PER_ELEMENT} bytes, not {size}"
        )
    vector = zero_vector(num_elements)
    np.copyto(vector.numpy(), np.frombuffer(data, dtype="<f4"))
    return vector


def _split(whole: TensorSpec, limit: int) -> list[TensorSpec]:
    """Cut a tensor into nearly equal ranges of at most `limit` elements, but at least one row."""
    if not 0 < limit < whole.num_elements or whole.shape[0] == 1:
        return [whole]
    num_rows, row_size = whole.shape[0], math.prod(whole.shape[1:])
    count = -(-num_rows // max(1, limit // row_size))
    edges = [num_rows * index // count for index in range(count + 1)]
    return [replace(whole, rows=(a, b), num_elements=(b - a) * row_size) for a, b in pairwise(edges)]


def _pack(sizes: list[int], filled: list[int]) -> list[int]:
    """Assign items to fragments, and return each item's fragment.

    The largest remaining item goes into the smallest fragment. Ties go to the first item and the lowest fragment.
    """
    loads, placed = list(filled), [0] * len(sizes)
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        placed[index] = min(range(len(loads)), key=loads.__getitem__)
        loads[placed[index]] += sizes[index]
    return placed


def _why_absent(parameter: Tensor | None) -> str:
    if parameter is None or parameter.numel() == 0:
        return "is there but not here"
    if parameter.requires_grad:
        return "is tied to another tensor here but not there"
    # Its zero deltas would shrink everyone's updates and distort the screening of contributions.
    return (
        "is frozen here but trained there; to unfreeze it later, set requires_grad=True now and keep its learning rate "
        "at 0 until then; to keep it frozen, found a run that lists its module in model.frozen"
    )


def _lookup(tensors: Mapping[str, Tensor], spec: TensorSpec) -> Tensor:
    try:
        tensor = tensors[spec.name if spec.name in tensors else plain_name(spec.name)]
    except KeyError:
        raise LayoutError(f"tensor {spec.name!r} of the layout is not among the model's") from None
    if tuple(tensor.shape) != spec.shape:
        raise LayoutError(f"tensor {spec.name!r} has shape {tuple(tensor.shape)}, but the layout has {spec.shape}")
    return spec.select(tensor.detach())


def _check_vector(vector: Tensor, size: int) -> None:
    if vector.dtype != torch.float32 or vector.device.type != "cpu" or tuple(vector.shape) != (size,):
        raise LayoutError(
            f"expected a torch.float32 vector of shape ({size},) on cpu for this fragment, found {vector.dtype} of "
            f"shape {tuple(vector.shape)} on {vector.device}"
        )


def _little_endian(vector: Tensor) -> np.ndarray[Any, np.dtype[np.float32]]:
    if vector.dtype != torch.float32 or vector.dim() != 1:
        raise LayoutError(f"expected a flat torch.float32 vector, found {vector.dtype} of shape {tuple(vector.shape)}")
    return np.ascontiguousarray(vector.detach().cpu().numpy(), dtype="<f4")


_ROW_KEYS = {"name", "shape", "dtype", "fragment", "offset", "embedding"}


def _spec_from_row(row: object) -> TensorSpec:
    if not isinstance(row, dict) or set(row) - {"rows", "buffer"} != _ROW_KEYS:
        raise LayoutError(f"each tensor of a layout must be an object with the keys {sorted(_ROW_KEYS)}")
    shape = row["shape"]
    if not isinstance(shape, list) or not all(type(side) is int and side > 0 for side in shape):
        raise LayoutError(f"tensor {row['name']!r} has shape {shape!r}; expected a list of positive integers")
    if sum(side.bit_length() - 1 for side in shape) > 63:  # multiplying millions of sides would take hours
        raise LayoutError(f"tensor {row['name']!r} has more elements than PyTorch allows")
    rows = row.get("rows")
    if "rows" in row and not (isinstance(rows, list) and [type(edge) for edge in rows] == [int, int]):
        raise LayoutError(f"tensor {row['name']!r}: rows must be two integers")
    return TensorSpec(
        name=row["name"],
        shape=tuple(shape),
        dtype=row["dtype"],
        fragment=row["fragment"],
        offset=row["offset"],
        num_elements=math.prod(shape) if rows is None else (rows[1] - rows[0]) * math.prod(shape[1:]),
        embedding=row["embedding"],
        rows=None if rows is None else (rows[0], rows[1]),
        is_buffer=row.get("buffer") is True,
    )


def _validate(tensors: tuple[TensorSpec, ...]) -> None:
    """Check that fragments are numbered from 0, and that each is filled without gaps or overlaps."""
    if not tensors:
        raise LayoutError("the layout has no tensors")
    fragment, offset, follows_buffer = 0, 0, False
    for spec in tensors:
        if type(spec.name) is not str or type(spec.dtype) is not str or type(spec.embedding) is not bool:
            raise LayoutError(
                f"tensor {spec.name!r}: name and dtype must be strings, and embedding must be true or false"
            )
        if type(spec.fragment) is not int or type(spec.offset) is not int:
            raise LayoutError(f"tensor {spec.name!r}: fragment and offset must be integers")
        if spec.num_elements != math.prod(spec.part_shape) or spec.num_elements < 1:
            raise LayoutError(f"tensor {spec.name!r}: {spec.num_elements} elements do not fit shape {spec.shape}")
        if offset and spec.fragment == fragment + 1:
            fragment, offset = spec.fragment, 0
        if (spec.fragment, spec.offset) != (fragment, offset):
            raise LayoutError(
                f"tensor {spec.name!r} lies at (fragment, offset) {(spec.fragment, spec.offset)}, but "
                f"{(fragment, offset)} was expected"
            )
        if (spec.is_buffer and not offset) or (follows_buffer and offset and not spec.is_buffer):
            raise LayoutError(f"tensor {spec.name!r}: a fragment's buffers must follow its parameters")
        offset, follows_buffer = offset + spec.num_elements, spec.is_buffer


def _validate_coverage(tensors: tuple[TensorSpec, ...]) -> None:
    """Check that every row of every parameter occurs exactly once."""
    by_name: dict[str, list[TensorSpec]] = {}
    for spec in tensors:
        by_name.setdefault(spec.name, []).append(spec)
    for name, parts in by_name.items():
        ranges = sorted(part.rows for part in parts if part.rows is not None)
        kinds = {(part.shape, part.dtype, part.embedding, part.is_buffer) for part in parts}
        if len(parts) > 1 and (len(ranges) < len(parts) or len(kinds) > 1):
            raise LayoutError(f"tensor {name!r} is listed twice")
        if ranges and [0, *(stop for _, stop in ranges)] != [*(start for start, _ in ranges), *parts[0].shape[:1]]:
            raise LayoutError(f"the parts of tensor {name!r} do not cover each of its rows once")
