"""What a syncer looks at before it merges a stranger's delta, and how alike two updates are.

Apart from the codec because the codec raises and this decides: a bad contribution is an ordinary event of a run, to be
refused by name and not to stop anything. Only the frame's own faults are caught; any other exception is our bug.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from geo_diloco.errors import FrameError
from geo_diloco.manifest import CodecSpec, Digest
from geo_diloco.numerics.codecs.frame import Bytes, check_agreed, decoded_chunks, inspect, sparse_chunks
from geo_diloco.numerics.codecs.sparse import SparseVector
from geo_diloco.numerics.merge import l2_norm, quick_norm, sum_of_squares
from geo_diloco.numerics.sketch import Sketch

_DOT_ELEMENTS = 8192
LENGTH_FACTOR = 10.0
RMS_USUAL = 0.1
"""Root mean square of a fragment's weights, for one that begins at or near zero."""


@dataclass(frozen=True)
class GateResult:
    """`reason`: "ok", or the error's code and what was wrong. `norm`: L2 of the whole decoded delta, 0 if not ok."""

    ok: bool
    reason: str
    norm: float


def check_contribution(
    frame: Bytes,
    *,
    num_elements: int,
    layout_digest: Digest,
    fragment: int,
    specs: Sequence[CodecSpec] = (),
    length_max: float = math.inf,
    sketch: Sketch | None = None,
) -> GateResult:
    """Can this frame be merged as that fragment, was it made with an agreed codec (if `specs` are given), and is its
    delta no longer than `length_max`? All of it is decoded, and never more than a chunk of it is there."""
    try:
        header = inspect(frame)
        if specs:
            check_agreed(header, specs)
        squares = 0.0
        if header.codec == "sparse":
            for kept in sparse_chunks(frame, num_elements=num_elements, layout_digest=layout_digest, fragment=fragment):
                squares = sum_of_squares(torch.from_numpy(kept.values), squares)
                if sketch is not None:
                    sketch.add_sparse(kept)
        else:
            for chunk in decoded_chunks(
                frame, num_elements=num_elements, layout_digest=layout_digest, fragment=fragment
            ):
                squares = sum_of_squares(chunk, squares)
                if sketch is not None:
                    sketch.add(chunk)
    except FrameError as exc:
        return GateResult(False, f"{exc.code} {exc}", 0.0)
    length = math.sqrt(squares)
    if length > length_max:
        return GateResult(False, f"implausible: a delta of length {length:.3g}, at most {length_max:.3g} is taken", 0.0)
    return GateResult(True, "ok", length)


def length_max(theta: Tensor) -> float:
    """No honest delta of a fragment is longer than this beside Theta: LENGTH_FACTOR times its length, or what that
    would be for usual weights. Keeps out what is absurd; finer limits need the company of others (`protocol`)."""
    return LENGTH_FACTOR * max(l2_norm(theta), RMS_USUAL * math.sqrt(len(theta)))


def cosine(first: Tensor, second: Tensor) -> float | None:
    """Cosine of the angle between two vectors, in [-1, 1]; None if one is zero or not finite."""
    return _cosine(first, [second])


def cosine_with_frame(vector: Tensor, frame: Bytes, *, layout_digest: Digest, fragment: int) -> float | None:
    """`cosine` with the vector that a frame encodes, decoding one chunk at a time."""
    if inspect(frame).codec == "sparse":
        kept = sparse_chunks(frame, num_elements=len(vector), layout_digest=layout_digest, fragment=fragment)
        return _sparse_cosine(vector, kept)
    chunks = decoded_chunks(frame, num_elements=len(vector), layout_digest=layout_digest, fragment=fragment)
    return _cosine(vector, chunks)


def _sparse_cosine(first: Tensor, chunks: Iterable[SparseVector]) -> float | None:
    length, rest = quick_norm(first), first.detach().numpy()
    if not math.isfinite(length):
        return None
    dot = squares = 0.0
    for chunk in chunks:
        squares = sum_of_squares(torch.from_numpy(chunk.values), squares)
        dot += float(np.multiply(rest.take(chunk.indices), chunk.values, dtype=np.float64).sum())
        rest = rest[chunk.size :]
    return _ratio(dot, length * math.sqrt(squares))


def _cosine(first: Tensor, chunks: Iterable[Tensor]) -> float | None:
    length, rest = l2_norm(first), first.detach().numpy()
    dot = squares = 0.0
    for chunk in chunks:
        squares = sum_of_squares(chunk, squares)
        if not math.isfinite(length + squares):
            return None
        a, b, rest = rest[: len(chunk)], chunk.detach().numpy(), rest[len(chunk) :]
        for start in range(0, len(a), _DOT_ELEMENTS):
            end = start + _DOT_ELEMENTS
            dot += float(np.dot(a[start:end].astype(np.float64), b[start:end].astype(np.float64)))
    return _ratio(dot, length * math.sqrt(squares))


def _ratio(dot: float, lengths: float) -> float | None:
    return None if lengths == 0.0 else max(-1.0, min(1.0, dot / lengths))
