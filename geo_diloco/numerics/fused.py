"""Encode, check, merge and apply large int4 and sparse frames with the compiled loops of `kernels.py`.

Each function makes one pass over memory where the NumPy code makes several. That code stays the reference: it handles
small fragments and the other codecs, and tests compare with it. Frames, Theta and the momentum have the same bits in
both. Norms, cosines and the merged gradient may differ in rounding, and only the syncer computes those.

`kernels` is imported inside the functions, so that a run with small fragments never loads the compiler.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np
import torch
from torch import Tensor

from geo_diloco.errors import FrameError, NonFiniteFrame
from geo_diloco.manifest import CodecSpec, Digest
from geo_diloco.manifest.arithmetic import sum_in_order
from geo_diloco.manifest.codecs import SPARSE_BLOCK, kept_per_block
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs import sparse
from geo_diloco.numerics.codecs.frame import Int4Chunk
from geo_diloco.numerics.codecs.quantize import CHUNK_ELEMENTS, Floats, Octets, num_blocks
from geo_diloco.numerics.fragments import FragmentDigest
from geo_diloco.numerics.outer import check_step, with_subnormals
from geo_diloco.numerics.sketch import Sketch

if TYPE_CHECKING:
    from geo_diloco.numerics.kernels import Chunk

Piece = tuple[slice, "Chunk"]
"""A validated chunk, and the elements of the fragment that it holds."""

ELEMENTS_MIN = 1 << 20
"""The smallest fragment for which the kernels are used. NumPy merges a smaller one within tens of milliseconds."""
CODEC_NAMES: Final = ("int4", "sparse")
_EMPTY: Final[Floats] = np.empty(0, dtype=np.float32)
_NO_GAPS: Final = np.frombuffer(b"", dtype=np.uint8)
_NO_STARTS: Final = np.empty((0, 3), dtype=np.int32)


def handles(frame: codec.Bytes, num_elements: int) -> bool:
    """Return whether the kernels decode this frame. Raises FrameError if the header of a large frame is invalid."""
    return num_elements >= ELEMENTS_MIN and codec.inspect(frame).codec in CODEC_NAMES


def disable() -> None:
    """Make this process use the NumPy code for fragments of every size."""
    global ELEMENTS_MIN
    ELEMENTS_MIN = sys.maxsize


@dataclass(frozen=True, slots=True)
class FrameShape:
    """The size, layout and fragment that a frame must have."""

    num_elements: int
    layout_digest: Digest
    fragment: int

    def spans(self) -> Iterator[slice]:
        """Yield the elements of each chunk."""
        for start in range(0, self.num_elements, CHUNK_ELEMENTS):
            yield slice(start, min(self.num_elements, start + CHUNK_ELEMENTS))

    def read(self, frame: codec.Bytes) -> Iterator[Piece]:
        """Decompress and validate a frame, one chunk at a time. Raises FrameError."""
        read = self._read_sparse if codec.inspect(frame).codec == "sparse" else self._read_int4
        return zip(self.spans(), read(frame), strict=True)

    def _read_int4(self, frame: codec.Bytes) -> Iterator[Chunk]:
        from geo_diloco.numerics import kernels

        chunks = codec.int4_chunks(frame, self.num_elements, self.layout_digest, self.fragment)
        for span, chunk in zip(self.spans(), chunks, strict=True):
            if not kernels.has_valid_codes(chunk[0], span.stop - span.start):
                raise FrameError("an int4 code is outside [-7, 7]")
            yield *chunk, _NO_GAPS, _NO_STARTS

    def _read_sparse(self, frame: codec.Bytes) -> Iterator[Chunk]:
        from geo_diloco.numerics import kernels

        for parts in codec.sparse_parts(frame, self.num_elements, self.layout_digest, self.fragment):
            magnitudes, gaps, packed, size, kept = parts
            starts = np.empty((num_blocks(size, SPARSE_BLOCK) + 1, 3), dtype=np.int32)
            chunk = packed, magnitudes, SPARSE_BLOCK // 2, gaps, starts
            if not kernels.index_sparse(chunk, size, kept):
                sparse.decode_chunk(*parts)  # raises an error that names the fault
                raise AssertionError("the kernel refused a valid sparse chunk")
            yield chunk

    def write(self, chunks: Iterator[Int4Chunk], block: int) -> bytes:
        return codec.int4_frame(chunks, block, self.num_elements, self.layout_digest, self.fragment)

    def array(self, vector: Tensor) -> Floats:
        """Return a vector's memory, after the checks that make it safe to pass to a kernel."""
        return codec.writable(vector, self.num_elements)


def encode(vector: Tensor, block: int, shape: FrameShape) -> bytes:
    """Return the int4 frame of a vector. Raises NonFiniteFrame."""
    from geo_diloco.numerics import kernels

    values = shape.array(vector.contiguous())

    def chunks() -> Iterator[Int4Chunk]:
        for span in shape.spans():
            packed, scales, _ = chunk = _empty_chunk(span, block)
            if not kernels.encode(values[span], block, packed, scales):
                raise NonFiniteFrame("a value is NaN or infinite")
            yield chunk

    return shape.write(chunks(), block)


def encode_sparse(vector: Tensor, spec: CodecSpec, shape: FrameShape) -> bytes:
    """Return the sparse frame of a vector. Raises NonFiniteFrame."""
    values = shape.array(vector.contiguous())
    chunks = (_sparse_parts(values[span], kept_per_block(spec.density)) for span in shape.spans())
    return codec.sparse_frame(chunks, spec, shape.num_elements, shape.layout_digest, shape.fragment)


def _sparse_parts(values: Floats, kept: int) -> tuple[Octets, Octets, Octets]:
    """Do the work of `sparse.encode_chunk`. NumPy still takes the sums, because their order decides the bits."""
    from geo_diloco.numerics import kernels

    whole, magnitudes = len(values) - len(values) % SPARSE_BLOCK, []
    out = np.empty((2, sparse.part_sizes(len(values), kept)[1][1]), dtype=np.uint8)
    ends = np.array([0, 0, -1], dtype=np.int32)
    for part in filter(len, (values[:whole], values[whole:])):
        width = min(SPARSE_BLOCK, len(part))
        columns = np.empty((len(part) // width, sparse.values_max(width, kept)), dtype=np.uint16)
        sizes, rows = np.empty(columns.shape, dtype=np.float32), np.empty((3, len(columns)), dtype=np.float32)
        if not kernels.select(part, width, columns, sizes, rows):
            raise NonFiniteFrame("a value is NaN or infinite")
        peaks, count, lowest = rows
        larger = sparse.outliers(sizes, lowest, count)
        magnitudes.append(sparse.group_magnitudes(sizes, larger, count, peaks[:, None]))
        kernels.pack_sparse(part, width, columns, larger, out, ends)
    return sparse.pack_magnitudes(np.concatenate(magnitudes)), out[0, : ends[0]], sparse.pack_codes(out[1, : ends[1]])


def decode(frame: codec.Bytes, shape: FrameShape, out: Tensor) -> None:
    from geo_diloco.numerics import kernels

    values = shape.array(out)
    for span, chunk in shape.read(frame):
        kernels.decode(chunk, values[span])


def measure(frame: codec.Bytes, shape: FrameShape, sketch: Sketch) -> float:
    """Validate a frame, add it to the sketch, and return its sum of squares. Raises FrameError."""
    from geo_diloco.numerics import kernels

    squares = 0.0
    for span, chunk in shape.read(frame):
        size = span.stop - span.start
        squares += kernels.measure(chunk, size, sketch.signs, sketch.next_offsets(size), sketch.sums)
    return squares


def add_to_sketch(vector: Tensor, sketch: Sketch) -> None:
    """Do the work of `Sketch.add`, with a kernel if the vector is large."""
    if len(vector) < ELEMENTS_MIN:
        return sketch.add(vector)
    from geo_diloco.numerics import kernels

    kernels.sketch_values(
        codec.writable(vector, len(vector)), sketch.signs, sketch.next_offsets(len(vector)), sketch.sums
    )


class PackedDelta:
    """A validated frame, decompressed but not expanded, that a merge measures and adds tensor by tensor."""

    def __init__(self, frame: codec.Bytes, shape: FrameShape) -> None:
        self._shape = shape
        self._chunks = list(shape.read(frame))
        self._is_sparse = codec.inspect(frame).codec == "sparse"

    def norm(self, where: slice) -> float:
        from geo_diloco.numerics import kernels

        squares = kernels.sparse_squares if self._is_sparse else kernels.int4_squares
        return math.sqrt(sum_in_order(squares(chunk, *part) for _, chunk, part in self._overlaps(where)))

    def add_to(self, sums: Tensor, where: slice, factor: float) -> None:
        from geo_diloco.numerics import kernels

        values = self._shape.array(sums)
        for span, chunk, part in self._overlaps(where):
            kernels.add(chunk, *part, factor, values[span])

    def _overlaps(self, where: slice) -> Iterator[tuple[slice, Chunk, tuple[int, int]]]:
        """Yield each chunk that overlaps these elements, with the overlap's bounds inside the chunk."""
        for span, chunk in self._chunks[where.start // CHUNK_ELEMENTS : num_blocks(where.stop, CHUNK_ELEMENTS)]:
            yield span, chunk, (max(where.start, span.start) - span.start, min(where.stop, span.stop) - span.start)


@dataclass(frozen=True, slots=True)
class Int4Step:
    """An encoded outer step, and the digests, still open for buffers, of the Theta and momentum that it leads to."""

    frame: bytes
    pieces: list[Piece]
    """The contents of the frame, which spare its decompression."""
    theta_digest: FragmentDigest
    momentum_digest: FragmentDigest


@with_subnormals()
def outer_step(
    gradient: Tensor,
    residual: Tensor | None,
    state: tuple[Tensor, Tensor],
    shape: FrameShape,
    *,
    block: int,
    eta: float,
    mu: float,
) -> Int4Step:
    """Do the work of `outer_update`, `encode`, `preview_update` and `residual_after`, given Theta and the momentum.

    The new residual replaces `gradient`. Raises NonFiniteFrame if the update or the new state is not finite.
    """
    from geo_diloco.numerics import kernels

    check_step(eta, mu, gradient, residual, *state)
    gradients, theta, momentum = map(shape.array, (gradient, *state))
    residuals = _EMPTY if residual is None else shape.array(residual)
    digests, pieces = (FragmentDigest(), FragmentDigest()), list[Piece]()
    scratch = np.empty((2, CHUNK_ELEMENTS), dtype=np.float32)

    def chunks() -> Iterator[Int4Chunk]:
        for span in shape.spans():
            (packed, scales, _), size = _empty_chunk(span, block), span.stop - span.start
            chunk = packed.view(), scales, block, _NO_GAPS, _NO_STARTS
            chunk[0].setflags(write=False)  # like decompressed codes, so that no kernel is compiled twice
            old, new = (theta[span], momentum[span]), (scratch[0, :size], scratch[1, :size])
            if not kernels.outer_step(gradients[span], residuals[span], old, new, chunk, packed, _constants(eta, mu)):
                raise NonFiniteFrame("a value is NaN or infinite")
            for digest, values in zip(digests, new, strict=True):
                digest.add(torch.from_numpy(values))
            pieces.append((span, chunk))
            yield packed, scales, block

    return Int4Step(shape.write(chunks(), block), pieces, *digests)


@with_subnormals()
def apply(
    update: Iterable[Piece],
    old: tuple[Tensor, Tensor | None],
    new: tuple[Tensor, Tensor | None],
    shape: FrameShape,
    *,
    eta: float,
    mu: float,
) -> None:
    """Do the work of `decode` and `apply_update`, from the `old` Theta and momentum to the `new` ones."""
    from geo_diloco.numerics import kernels

    check_step(eta, mu, *old, *new)
    assert (old[1] is None) == (new[1] is None)
    theta, momentum, theta_next, momentum_next = (
        _EMPTY if each is None else shape.array(each) for each in (*old, *new)
    )
    for span, chunk in update:
        kernels.apply(
            chunk, (theta[span], momentum[span]), (theta_next[span], momentum_next[span]), _constants(eta, mu)
        )


def products(first: Iterable[Piece], second: Iterable[Piece]) -> tuple[float, float, float]:
    """Return a . b, a . a and b . b of two encoded vectors."""
    from geo_diloco.numerics import kernels

    totals = np.zeros(3)
    for (span, a), (_, b) in zip(first, second, strict=True):
        totals += kernels.products(a, b, span.stop - span.start)
    return float(totals[0]), float(totals[1]), float(totals[2])


def subtract(first: Tensor, second: Tensor, out: Tensor, factors: tuple[float, float] = (1.0, 1.0)) -> float:
    """Write the difference of two vectors, each times its factor, to `out`, which may be `first`. Return its norm."""
    from geo_diloco.numerics import kernels

    a, b, target = (codec.writable(each, len(out)) for each in (first.contiguous(), second.contiguous(), out))
    return math.sqrt(kernels.subtract(a, b, np.float32(factors[0]), np.float32(factors[1]), target))


def correct_(weights: Tensor, carry: Tensor, factor: float, theta: Tensor) -> None:
    """Replace the weights by `factor * carry + theta - weights`."""
    from geo_diloco.numerics import kernels

    target, a, b = (codec.writable(each, len(weights)) for each in (weights, carry, theta.contiguous()))
    kernels.correct(target, a, np.float32(factor), b)


def _empty_chunk(span: slice, block: int) -> Int4Chunk:
    size = span.stop - span.start
    return np.empty(num_blocks(size, 2), dtype=np.uint8), np.empty(num_blocks(size, block), dtype=np.float32), block


def _constants(eta: float, mu: float) -> tuple[np.float32, np.float32, np.float32, np.float32]:
    return np.float32(eta), np.float32(mu), np.float32(1.0 / eta), np.float32(1.0 / (1.0 + mu))
