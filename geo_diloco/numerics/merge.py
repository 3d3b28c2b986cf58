"""Merge the outer gradients of several learners into one, in memory that does not grow with their number.

Each contribution is added to a running sum in one pass. There are two rules for outer gradients g with token weights w
(arXiv 2604.21428):

    mean   sum(w g) / sum(w)
    rda    R * phi(U),  R = sum(w |g|) / sum(w),  U = sum(w phi(g)) / sum(w),  phi(x) = x / |x|, phi(0) = 0

`rda` applies to each tensor separately, so that one large gradient does not dominate the direction of the others.
`rda-fragment` treats the fragment as one vector. Embeddings, whose rows few tokens touch, use `mean` by default.

Norms accumulate in float64 over rows of 2,048 elements. The caller adds contributions in order of peer id, so the same
inputs give the same bits on the same machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

import numpy as np
import torch
from torch import Tensor

from geo_diloco.errors import LayoutError, LocalProtocolError, NonFiniteFrame
from geo_diloco.manifest import EmbeddingRule, LateForm, MergeRule
from geo_diloco.numerics import fused
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs.quantize import CHUNK_ELEMENTS, Floats, num_blocks
from geo_diloco.numerics.codecs.sparse import Indices, SparseVector
from geo_diloco.numerics.fragments import Layout
from geo_diloco.numerics.parallel import spread

_DIRECTION_MIN: Final = 1e-12
"""If the mean of the unit directions is shorter than this, the contributions have cancelled out."""
_FACTOR_MAX: Final = 1e30
"""The largest factor by which a tensor is scaled in float32. Larger ones use float64 to avoid overflow."""
_NORM_ELEMENTS: Final = 8192
"""Elements per float64 dot product. This many fit in the CPU cache, and BLAS uses no extra threads for them."""
_ROW_ELEMENTS: Final = 2048
"""Elements per float32 dot product, chosen like `_NORM_ELEMENTS`."""
_SQUARES_SAFE: Final = (1e-20, 1e30)
"""The range in which a float32 sum of squares has neither underflowed nor overflowed."""


@dataclass(frozen=True)
class MergeResult:
    """The merged outer gradient, and the number of tensors (or groups of them) whose contributions cancelled out."""

    gradient: Tensor
    num_degenerate: int


def outer_gradient(delta: Tensor, *, form: LateForm, drift: Tensor | None) -> Tensor:
    """Return the outer gradient for a learner's decoded delta d.

    `drift` is Theta_now - Theta_base, or None if the contribution is fresh. The form `base-relative` gives -d. The form
    `paper` gives Theta_now - (Theta_base + d), so a late contribution pulls Theta back towards its base.
    """
    if form == "paper" and drift is not None:
        return torch.sub(drift, delta)
    return torch.neg(delta)


def l2_norm(vector: Tensor) -> float:
    """Return the L2 norm, accumulated in float64. NaN and infinity propagate."""
    total = 0.0
    values = vector.detach().numpy()
    work = np.empty(min(_NORM_ELEMENTS, len(values)))
    for start in range(0, len(values), _NORM_ELEMENTS):
        part = values[start : start + _NORM_ELEMENTS]
        wide = work[: len(part)]
        np.copyto(wide, part)
        total += float(np.dot(wide, wide))
    return math.sqrt(total)


def quick_norm(vector: Tensor) -> float:
    """Return the L2 norm with a relative error of about 1e-7, in half the time of `l2_norm`.

    It sums short pieces of the vector in float32 and adds those sums in float64. It falls back to `l2_norm` if float32
    may have underflowed or overflowed.
    """
    values = vector.detach().numpy()
    squares = _row_dot(values, values)
    low, high = _SQUARES_SAFE
    return math.sqrt(squares) if low < squares < high else l2_norm(vector)


def quick_dot(first: Floats, second: Floats) -> float:
    """Inner product with the precision of `quick_norm`."""
    low, high = _SQUARES_SAFE
    dot = _row_dot(first, second)
    return dot if low < abs(dot) < high else float(np.einsum("i,i", first, second, dtype=np.float64))


def _row_dot(first: Floats, second: Floats) -> float:
    whole = len(first) - len(first) % _ROW_ELEMENTS
    with np.errstate(over="ignore", invalid="ignore"):
        rows = np.vecdot(first[:whole].reshape(-1, _ROW_ELEMENTS), second[:whole].reshape(-1, _ROW_ELEMENTS))
        return float(rows.sum(dtype=np.float64)) + float(np.dot(first[whole:], second[whole:]))


class StreamingMerge:
    """Merges one fragment. Add the contributions in order of peer id, then call `result` once."""

    def __init__(
        self,
        layout: Layout,
        fragment: int,
        rule: MergeRule,
        *,
        embeddings: EmbeddingRule = "mean",
        out: Tensor | None = None,
    ) -> None:
        """Start an empty merge. The vectors that it takes and returns hold the fragment's parameters, not its buffers.

        `out`, if given, holds the running sum and must be filled with zeros.
        """
        self._digest, self._fragment = layout.digest, fragment
        self._parts = _parts(layout, fragment, rule, embeddings)
        size = layout.num_elements[fragment] - layout.num_buffer_elements[fragment]
        self._sums = zero_vector(size) if out is None else out
        self._norms = [0.0] * len(self._parts)
        self._weights = 0.0
        self._unit: float | None = None
        self._num_added = 0

    def add(self, gradient: Tensor, weight: float) -> float:
        """Add an outer gradient with its unnormalised, non-negative weight, and return its L2 norm.

        Raises NonFiniteFrame, and adds nothing, if the gradient holds NaN or infinity.
        """
        return self._add(gradient, weight, sign=1.0)

    def add_delta(self, delta: Tensor, weight: float) -> float:
        """Like `add(-delta, weight)`, without the pass that negates the delta."""
        return self._add(delta, weight, sign=-1.0)

    def add_frame(self, frame: codec.Bytes, weight: float, *, scale: float = 1.0, room: Tensor | None = None) -> float:
        """Decode a frame, multiply it by `scale` and add it like `add_delta`. On FrameError, nothing is added.

        Sparse frames and large int4 frames are never expanded. Others are decoded into `room`, if given.
        """
        size, digest, fragment = len(self._sums), self._digest, self._fragment
        if fused.handles(frame, size):
            return self._add_packed(fused.PackedDelta(frame, fused.FrameShape(size, digest, fragment)), weight, scale)
        if codec.inspect(frame).codec == "sparse":
            chunks = list(codec.sparse_chunks(frame, num_elements=size, layout_digest=digest, fragment=fragment))
            return self._add_sparse(chunks, weight, scale)
        delta = codec.decode(frame, num_elements=size, layout_digest=digest, fragment=fragment, out=room)
        return self.add_delta(delta if scale == 1.0 else delta.mul_(scale), weight)

    def _add_packed(self, delta: fused.PackedDelta, weight: float, scale: float) -> float:
        tensor_norms = iter(delta.norms([where for part in self._parts for where in part.slices]))
        norms = [abs(scale) * math.hypot(*islice(tensor_norms, len(part.slices))) for part in self._parts]
        tensors, factors = list[slice](), list[float]()
        for index, factor in self._weigh(norms, weight):
            for where in self._parts[index].slices:
                tensors.append(where)
                factors.append(-factor * scale)
        delta.add_to(self._sums, tensors, factors)
        return math.hypot(*norms)

    def _add_sparse(self, chunks: Sequence[SparseVector], weight: float, scale: float) -> float:
        pieces = [list(part.sparse_pieces(chunks)) for part in self._parts]
        norms = [abs(scale) * math.hypot(*[l2_norm(torch.from_numpy(v)) for _, _, v in each]) for each in pieces]
        sums = self._sums.numpy()
        with np.errstate(over="ignore", invalid="ignore"):  # the outer step refuses a sum that is not finite
            for index, factor in self._weigh(norms, weight):
                for start, indices, values in pieces[index]:
                    scaled = (values * np.float64(-factor * scale)).astype(np.float32)
                    np.add.at(sums[start:], indices, scaled)
        return math.hypot(*norms)

    def _add(self, vector: Tensor, weight: float, *, sign: float) -> float:
        if vector.shape != self._sums.shape or vector.dtype != torch.float32:
            raise LayoutError(
                f"expected a torch.float32 outer gradient of shape {tuple(self._sums.shape)} for this fragment, found "
                f"{vector.dtype} of shape {tuple(vector.shape)}"
            )
        norms = [part.norm(vector) for part in self._parts]
        for index, factor in self._weigh(norms, weight):
            for where in self._parts[index].slices:
                _add_scaled(self._sums[where], vector[where], sign * factor)
        return math.hypot(*norms)

    def _weigh(self, norms: Sequence[float], weight: float) -> list[tuple[int, float]]:
        """Add a contribution's weight and per-part norms to the running totals.

        Return the index of each part to add to the sum, with the factor by which to multiply it.
        """
        if not (math.isfinite(weight) and weight >= 0.0):
            raise LocalProtocolError(f"a merge weight must be finite and not negative, found {weight}")
        if not all(map(math.isfinite, norms)):
            raise NonFiniteFrame("an outer gradient has a value that is NaN or infinite")
        self._num_added += 1
        if weight == 0.0:
            return []
        if self._unit is None:
            self._unit = weight  # sums are kept in units of the first weight: near 1, whatever tokens^2 / steps is
        share = weight / self._unit
        self._weights += share
        factors = []
        for index, (part, norm) in enumerate(zip(self._parts, norms, strict=True)):
            self._norms[index] += share * norm
            if part.by_mean or norm > 0.0:
                factors.append((index, share if part.by_mean else share / norm))
        return factors

    def result(self, *, portion: float = 1.0) -> MergeResult:
        """Return the merged gradient times `portion`, or zeros if all weights were zero. Call it only once.

        `portion` is the participants' fraction of the weight of all learners.
        """
        if not 0.0 < portion <= 1.0:
            raise LocalProtocolError(
                f"the participants' portion of the total weight must be above 0 and at most 1, found {portion}"
            )
        if not self._num_added:
            raise LocalProtocolError("the merge is empty: add at least one outer gradient")
        if self._weights == 0.0:
            return MergeResult(self._sums, len(self._parts))
        factors = spread(self._final_factor, range(len(self._parts)), len(self._sums))
        sums = self._sums.numpy()

        def scale(index: int) -> None:
            factor = factors[index]
            for where in self._parts[index].slices:
                if factor is None:
                    sums[where] = 0
                else:  # not with torch, which would start a team of threads for each merging thread
                    sums[where] *= np.float32(factor * portion)

        spread(scale, range(len(self._parts)), len(sums))
        return MergeResult(self._sums, factors.count(None))

    def _final_factor(self, index: int) -> float | None:
        """Return the factor that turns a part's sum into its result, or None if its directions cancelled out."""
        part = self._parts[index]
        if part.by_mean:
            return 1.0 / self._weights
        length = part.norm(self._sums)
        return None if length / self._weights < _DIRECTION_MIN else self._norms[index] / self._weights / length


@dataclass(frozen=True)
class _Part:
    """One or more tensors that are merged as a single vector."""

    slices: tuple[slice, ...]
    by_mean: bool

    def norm(self, vector: Tensor) -> float:
        return math.hypot(*[quick_norm(vector[where]) for where in self.slices])

    def sparse_pieces(self, chunks: Sequence[SparseVector]) -> Iterator[tuple[int, Indices, Floats]]:
        """For each sparse chunk that overlaps this part, yield its offset and its indices and values in the part."""
        for where in self.slices:
            for number in range(where.start // CHUNK_ELEMENTS, num_blocks(where.stop, CHUNK_ELEMENTS)):
                chunk, start = chunks[number], number * CHUNK_ELEMENTS
                first, last = chunk.indices.searchsorted([where.start - start, where.stop - start])
                yield start, chunk.indices[first:last], chunk.values[first:last]


def _parts(layout: Layout, fragment: int, rule: MergeRule, embeddings: EmbeddingRule) -> list[_Part]:
    """Divide a fragment into the groups of tensors that are each merged as one vector.

    With `rda-fragment`, all tensors that do not use the `mean` rule form one group, which comes last.
    """
    parts, together = [], []
    for spec in (each for each in layout.of(fragment) if not each.is_buffer):
        where = slice(spec.offset, spec.offset + spec.num_elements)
        by_mean = rule == "mean" or (spec.embedding and embeddings == "mean")
        if rule == "rda-fragment" and not by_mean:
            together.append(where)
        else:
            parts.append(_Part((where,), by_mean))
    return [*parts, _Part(tuple(together), by_mean=False)] if together else parts


def _add_scaled(sums: Tensor, gradient: Tensor, factor: float) -> None:
    if abs(factor) > _FACTOR_MAX:
        sums.add_(gradient.double().mul_(factor).float())
    else:
        sums.add_(gradient, alpha=factor)
