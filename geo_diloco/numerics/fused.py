"""Encode, check, merge and apply large int4 and sparse frames with the compiled loops of `kernels.py`.

Each function makes one pass over memory where the NumPy code makes several. That code stays the reference: it handles
small fragments and the other codecs, and tests compare with it. Frames, Theta and the momentum have the same bits in
both. Norms, cosines and the merged gradient may differ in rounding, and only the syncer computes those.

The threads of `parallel` share the chunks. Sums over chunks are taken afterwards, in order.

`kernels` is imported inside the functions, so that a run with small fragments never loads the compiler.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
import torch
from torch import Tensor

from geo_diloco.errors import FrameError, NonFiniteFrame
from geo_diloco.manifest import CodecSpec, Digest
from geo_diloco.manifest.codecs import SPARSE_BLOCK, kept_per_block
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.codecs import sparse
from geo_diloco.numerics.codecs.frame import Int4Chunk, chunk_spans, map_chunks
from geo_diloco.numerics.codecs.quantize import CHUNK_ELEMENTS, Floats, Octets, num_blocks
from geo_diloco.numerics.fragments import FragmentDigest
from geo_diloco.numerics.outer import check_step
from geo_diloco.numerics.parallel import spread
from geo_diloco.numerics.sketch import Sketch

if TYPE_CHECKING:
    from geo_diloco.numerics.kernels import Chunk

ReadChunk = Callable[[slice], "Chunk"]
"""Returns the validated chunk that holds these elements of an encoded vector. Thread-safe. Raises FrameError."""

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

    def open(self, frame: codec.Bytes) -> ReadChunk:
        """Check a frame's header and scales. Its chunks are decompressed whenever they are read. Raises FrameError."""
        expected = self.num_elements, self.layout_digest, self.fragment
        if codec.inspect(frame).codec == "sparse":
            read_sparse = codec.open_sparse(frame, *expected)
            return lambda span: _validated_sparse(read_sparse(span))
        read_int4 = codec.open_int4(frame, *expected)
        return lambda span: _validated_int4(read_int4(span), span.stop - span.start)

    def write(self, quantise: Callable[[slice], Int4Chunk], block: int) -> bytes:
        return codec.int4_frame(quantise, block, self.num_elements, self.layout_digest, self.fragment)

    def array(self, vector: Tensor) -> Floats:
        """Return a vector's memory, after the checks that make it safe to pass to a kernel."""
        return codec.writable(vector, self.num_elements)


def _validated_int4(chunk: Int4Chunk, size: int) -> Chunk:
    from geo_diloco.numerics import kernels

    if not kernels.has_valid_codes(chunk[0], size):
        raise FrameError("an int4 code is outside [-7, 7]")
    return *chunk, _NO_GAPS, _NO_STARTS


def _validated_sparse(parts: codec.SparseParts) -> Chunk:
    from geo_diloco.numerics import kernels

    magnitudes, gaps, packed, size, kept = parts
    starts = np.empty((num_blocks(size, SPARSE_BLOCK) + 1, 3), dtype=np.int32)
    chunk = packed, magnitudes, SPARSE_BLOCK // 2, gaps, starts
    if not kernels.index_sparse(chunk, size, kept):
        sparse.decode_chunk(*parts)  # raises an error that names the fault
        raise AssertionError("the kernel refused a valid sparse chunk")
    return chunk


def encode(vector: Tensor, block: int, shape: FrameShape) -> bytes:
    """Return the int4 frame of a vector. Raises NonFiniteFrame."""
    from geo_diloco.numerics import kernels

    values = shape.array(vector.contiguous())

    def quantise(span: slice) -> Int4Chunk:
        packed, scales, _ = chunk = _empty_chunk(span, block)
        if not kernels.encode(values[span], block, packed, scales):
            raise NonFiniteFrame("a value is NaN or infinite")
        return chunk

    return shape.write(quantise, block)


def encode_sparse(vector: Tensor, spec: CodecSpec, shape: FrameShape) -> bytes:
    """Return the sparse frame of a vector. Raises NonFiniteFrame."""
    values = shape.array(vector.contiguous())

    def split(span: slice) -> tuple[Octets, Octets, Octets]:
        return _sparse_parts(values[span], kept_per_block(spec.density))

    return codec.sparse_frame(split, spec, shape.num_elements, shape.layout_digest, shape.fragment)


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
    read = shape.open(frame)
    map_chunks(lambda span: kernels.decode(read(span), values[span]), shape.num_elements)


def measure(frame: codec.Bytes, shape: FrameShape, sketch: Sketch) -> float:
    """Validate a frame, add it to the sketch, and return its sum of squares. Raises FrameError.

    This takes one thread, because the sketch's sums have an order. A syncer checks several frames at once instead.
    """
    from geo_diloco.numerics import kernels

    read = shape.open(frame)
    squares = 0.0
    for span in chunk_spans(shape.num_elements):
        size = span.stop - span.start
        squares += kernels.measure(read(span), size, sketch.signs, sketch.next_offsets(size), sketch.sums)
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
        self._chunks = map_chunks(shape.open(frame), shape.num_elements)
        self._is_sparse = codec.inspect(frame).codec == "sparse"

    def norms(self, tensors: Sequence[slice]) -> list[float]:
        """Return the norm of each range of elements."""
        from geo_diloco.numerics import kernels

        kernel = kernels.sparse_squares if self._is_sparse else kernels.int4_squares

        def measure(overlap: _Overlap) -> float:
            return kernel(self._chunks[overlap.chunk], overlap.first, overlap.stop)

        overlaps = _overlaps(tensors)
        squares = [0.0] * len(tensors)
        for overlap, result in zip(overlaps, spread(measure, overlaps, self._shape.num_elements), strict=True):
            squares[overlap.tensor] += result
        return list(map(math.sqrt, squares))

    def add_to(self, sums: Tensor, tensors: Sequence[slice], factors: Sequence[float]) -> None:
        """Add each range of elements, times its factor, to `sums`. The ranges must be disjoint."""
        from geo_diloco.numerics import kernels

        values = self._shape.array(sums)

        def add(overlap: _Overlap) -> None:
            target = values[overlap.chunk * CHUNK_ELEMENTS :]
            kernels.add(self._chunks[overlap.chunk], overlap.first, overlap.stop, factors[overlap.tensor], target)

        spread(add, _overlaps(tensors), len(values))


class _Overlap(NamedTuple):
    """The elements that a tensor has in a chunk, counted from the chunk's start."""

    tensor: int
    chunk: int
    first: int
    stop: int


def _overlaps(tensors: Sequence[slice]) -> list[_Overlap]:
    overlaps = []
    for tensor, where in enumerate(tensors):
        for chunk in range(where.start // CHUNK_ELEMENTS, num_blocks(where.stop, CHUNK_ELEMENTS)):
            start = chunk * CHUNK_ELEMENTS
            overlaps.append(
                _Overlap(tensor, chunk, max(0, where.start - start), min(CHUNK_ELEMENTS, where.stop - start))
            )
    return overlaps


@dataclass(frozen=True, slots=True)
class Int4Step:
    """An encoded outer step, and the digests, still open for buffers, of the Theta and momentum that it leads to."""

    frame: bytes
    read: ReadChunk
    """Returns the contents of the frame, without decompressing it."""
    theta_digest: FragmentDigest
    momentum_digest: FragmentDigest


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
    constants = _constants(eta, mu)
    chunks: dict[int, Chunk] = {}

    def quantise(span: slice) -> Int4Chunk:
        packed, scales, _ = _empty_chunk(span, block)
        chunk = chunks[span.start] = packed.view(), scales, block, _NO_GAPS, _NO_STARTS
        chunk[0].setflags(write=False)  # like decompressed codes, so that no kernel is compiled twice
        if not kernels.outer_step(gradients[span], residuals[span], momentum[span], chunk, packed, constants):
            raise NonFiniteFrame("a value is NaN or infinite")
        return packed, scales, block

    def digest_after(old: tuple[Floats, Floats]) -> FragmentDigest:
        """Hash the next Theta or the next momentum, whichever is not empty, without holding all of it."""
        digest = FragmentDigest()
        scratch = np.empty(CHUNK_ELEMENTS, dtype=np.float32)
        for span in chunk_spans(shape.num_elements):
            theta, momentum = old[0][span], old[1][span]
            new = scratch[: len(theta)], scratch[: len(momentum)]
            kernels.apply(chunks[span.start], (theta, momentum), new, constants)
            values = scratch[: span.stop - span.start]
            if not kernels.is_finite(values):
                raise NonFiniteFrame("a value is NaN or infinite")
            digest.add(torch.from_numpy(values))
        return digest

    frame = shape.write(quantise, block)
    digests = spread(digest_after, [(theta, _EMPTY), (_EMPTY, momentum)], 2 * shape.num_elements)
    return Int4Step(frame, lambda span: chunks[span.start], *digests)


def apply(
    update: ReadChunk,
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
    constants = _constants(eta, mu)

    def advance(span: slice) -> None:
        kernels.apply(update(span), (theta[span], momentum[span]), (theta_next[span], momentum_next[span]), constants)

    map_chunks(advance, shape.num_elements)


def products(first: ReadChunk, second: ReadChunk, num_elements: int) -> tuple[float, float, float]:
    """Return a . b, a . a and b . b of two encoded vectors."""
    from geo_diloco.numerics import kernels

    rows = map_chunks(lambda span: kernels.products(first(span), second(span), span.stop - span.start), num_elements)
    dot, first_squares, second_squares = (float(sum(column)) for column in zip(*rows, strict=True))
    return dot, first_squares, second_squares


def subtract(first: Tensor, second: Tensor, out: Tensor, factors: tuple[float, float] = (1.0, 1.0)) -> float:
    """Write the difference of two vectors, each times its factor, to `out`, which may be `first`. Return its norm."""
    from geo_diloco.numerics import kernels

    a, b, target = (codec.writable(each, len(out)) for each in (first.contiguous(), second.contiguous(), out))
    a_factor, b_factor = map(np.float32, factors)
    squares = map_chunks(lambda span: kernels.subtract(a[span], b[span], a_factor, b_factor, target[span]), len(out))
    return math.sqrt(sum(squares))


def correct_(weights: Tensor, carry: Tensor, factor: float, theta: Tensor) -> None:
    """Replace the weights by `factor * carry + theta - weights`."""
    from geo_diloco.numerics import kernels

    target, a, b = (codec.writable(each, len(weights)) for each in (weights, carry, theta.contiguous()))
    map_chunks(lambda span: kernels.correct(target[span], a[span], np.float32(factor), b[span]), len(target))


def _empty_chunk(span: slice, block: int) -> Int4Chunk:
    size = span.stop - span.start
    return np.empty(num_blocks(size, 2), dtype=np.uint8), np.empty(num_blocks(size, block), dtype=np.float32), block


def _constants(eta: float, mu: float) -> tuple[np.float32, np.float32, np.float32, np.float32]:
    return np.float32(eta), np.float32(mu), np.float32(1.0 / eta), np.float32(1.0 / (1.0 + mu))
