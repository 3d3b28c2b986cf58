"""Select, encode and decode the largest values of one chunk.

Each block of 4,096 elements keeps its largest values, each as a sign and one of the block's two magnitudes. Decoding
only copies magnitudes and sets sign bits, so it is exact on every machine. A chunk has three parts:

    magnitudes  bfloat16, the smaller and the larger of each block (high bytes, then low bytes)
    gaps        one byte per value: its distance from the previous one, starting at -1; a 0 adds 255 to the next gap
    codes       two bits per value, first in the lowest bits: 1 for the larger magnitude, plus 2 if negative

Gaps are nearly geometric, so zstd's Huffman stage codes them close to their entropy.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
from numpy.typing import NDArray

from geo_diloco.errors import FrameError, FrameLengthError, NonFiniteFrame
from geo_diloco.manifest.codecs import SPARSE_BLOCK
from geo_diloco.numerics.codecs.quantize import Floats, Octets, Scratch, num_blocks

Indices = NDArray[np.intp]
Mask = NDArray[np.bool_]

GAP_MAX: Final = 255
_INDEX_MASK: Final = SPARSE_BLOCK - 1
TIE_STRIDE: Final = 2531
"""The multiplier that turns a position in a block into a rank, which breaks ties between equal magnitudes.

It is odd, so ranks are unique, and near 4,096 divided by the golden ratio, so the winners are spread evenly.
"""
_TIE_INVERSE: Final = pow(TIE_STRIDE, -1, SPARSE_BLOCK)
_TIE_RANKS: Final = (np.arange(SPARSE_BLOCK, dtype=np.uint32) * TIE_STRIDE) & _INDEX_MASK
_NORMAL_MIN: Final = np.finfo(np.float32).smallest_normal
_BF16_BITS_MAX: Final = 0x7F7F
_HIGH_OUTLIER: Final = 2.0
_LOW_OUTLIER: Final = 0.25
"""The thresholds for outliers, as multiples of the mean magnitude of a block's sent values."""
_UNPACKED: Final = ((np.arange(256)[:, None] >> np.arange(0, 8, 2)) & 3).astype(np.uint8).view(np.uint32).ravel()
"""A lookup table that expands a byte of four 2-bit codes into a 32-bit word with one code per byte."""


@dataclass(frozen=True, slots=True)
class SparseVector:
    """A vector of `size` elements that is zero except at `indices`, which strictly increase."""

    size: int
    indices: Indices
    values: Floats

    def expand(self, out: Floats) -> None:
        """Overwrite `out` with the dense vector."""
        out.view(np.uint8).fill(0)
        out[self.indices] = self.values


def values_max(size: int, kept: int) -> int:
    """Return the maximum number of values sent for `size` elements, if each full block keeps `kept` values.

    A short last block keeps proportionally fewer, rounded up.
    """
    return num_blocks(size * kept, SPARSE_BLOCK)


def part_sizes(size: int, kept: int) -> list[tuple[int, int]]:
    """The smallest and largest uncompressed length of each part of a chunk."""
    magnitudes, count = 4 * num_blocks(size, SPARSE_BLOCK), values_max(size, kept)
    return [(magnitudes, magnitudes), (0, count + size // GAP_MAX), (0, num_blocks(count, 4))]


def split_outliers(sizes: Floats, sent: Mask, count: Floats) -> Mask:
    """Return a mask of the values to encode with the larger of their block's two magnitudes.

    Each block is divided into its high outliers and the rest or, if it has only low outliers, into those and the rest.
    Outliers are rare, so a value's 2-bit code compresses to little more than its sign bit.
    """
    return outliers(sizes, np.where(sent, sizes, 1).min(axis=1), count)


def outliers(sizes: Floats, lowest: Floats, count: Floats) -> Mask:
    """Do the work of `split_outliers`, given the smallest size to send of each block."""
    mean = sizes.sum(axis=1) / np.maximum(count, 1)
    has_high = _HIGH_OUTLIER * mean < 1
    has_low = lowest < _LOW_OUTLIER * mean
    larger: Mask = sizes > (np.where(has_low & ~has_high, _LOW_OUTLIER, _HIGH_OUTLIER) * mean)[:, None]
    return larger


def encode_chunk(values: Floats, kept: int, scratch: Scratch) -> tuple[Octets, Octets, Octets]:
    """Encode a chunk as its three uncompressed parts: magnitudes, gaps and codes.

    Zeros and subnormal values are never sent. Raises NonFiniteFrame if a value is NaN or infinite.
    """
    whole = len(values) - len(values) % SPARSE_BLOCK
    pieces = []
    for start, rows in ((0, values[:whole].reshape(-1, SPARSE_BLOCK)), (whole, values[None, whole:])):
        if rows.size:
            selected = _select(rows, values_max(rows.shape[1], kept), start, scratch)
            pieces.append(_quantize(selected, values.take(selected)))
    magnitudes, indices, codes = (np.concatenate(each) for each in zip(*pieces, strict=True))
    return pack_magnitudes(magnitudes), _pack_gaps(indices), pack_codes(codes)


def decode_chunk(magnitudes: Floats, gaps: Octets, packed: Octets, size: int, kept: int) -> SparseVector:
    """Decode a chunk whose magnitudes are known to be finite and not negative. Raises FrameError."""
    indices = _unpack_gaps(gaps, size)
    ends = np.searchsorted(indices, np.arange(0, size + SPARSE_BLOCK, SPARSE_BLOCK))
    counts = ends[1:] - ends[:-1]
    if counts.max() > kept or counts[-1] > values_max((size - 1) % SPARSE_BLOCK + 1, kept):
        raise FrameLengthError(
            f"a block of the sparse frame has more values than its density of {kept} in {SPARSE_BLOCK} allows"
        )
    pairs = magnitudes.reshape(-1, 2)
    if (pairs[:, 0] > pairs[:, 1]).any() or ((pairs > 0) != (counts > 0)[:, None]).any():
        raise FrameError("a block's magnitudes must be positive and in order, or zero if it has no values")
    slots = np.repeat(np.arange(0, 4 * len(pairs), 4), counts)
    slots += _unpack_codes(packed, len(indices))
    return SparseVector(size, indices, np.concatenate((pairs, -pairs), axis=1).take(slots))


def _select(rows: Floats, count: int, start: int, scratch: Scratch) -> Indices:
    """Return the sorted indices in the chunk of each row's `count` largest magnitudes. Row 0 begins at index `start`.

    Values are compared by a key that holds the top 20 bits of the magnitude and a rank that identifies the column. Keys
    are unique, so the result does not depend on numpy's algorithm, and partitioning them in place is faster than
    `argpartition`. NaN and infinity sort last, so they are always selected.
    """
    width = rows.shape[1]
    keys = np.left_shift(rows.view(np.uint32), 1, out=scratch.words[: rows.size].reshape(rows.shape))
    keys &= 0xFFFFFFFF ^ _INDEX_MASK
    keys |= _TIE_RANKS[:width]
    keys.partition(width - count, axis=1)
    columns = keys[:, width - count :] * np.uint32(_TIE_INVERSE)
    columns &= _INDEX_MASK
    columns.sort(axis=1)
    return columns + np.arange(start, start + rows.size, width)[:, None]


def _quantize(indices: Indices, values: Floats) -> tuple[Floats, Indices, Octets]:
    """Return two magnitudes per row, and the flat indices and codes of the values to send.

    Each row is divided into two groups, and a group's magnitude is the mean of its absolute values. The encoding
    error therefore has a smaller norm than the input, which keeps the accumulated error bounded.
    """
    sizes = np.abs(values)
    peaks = sizes.max(axis=1, keepdims=True)
    if not np.isfinite(peaks).all():
        raise NonFiniteFrame("a value is NaN or infinite")
    sent = sizes >= _NORMAL_MIN
    sizes *= sent
    sizes /= np.maximum(peaks, _NORMAL_MIN)  # sums cannot overflow
    count = sent.sum(axis=1, dtype=np.float32)
    larger = split_outliers(sizes, sent, count)
    codes = (values < 0).view(np.uint8) * np.uint8(2) + larger
    if not sent.all():
        indices, codes = indices[sent], codes[sent]
    return group_magnitudes(sizes, larger, count, peaks), indices.ravel(), codes.ravel()


def group_magnitudes(sizes: Floats, larger: Mask, count: Floats, peaks: Floats) -> Floats:
    """Return the smaller and the larger magnitude of each row in turn. `peaks` is a column."""
    means = np.stack(_group_means(sizes, larger, count), axis=1)
    magnitudes: Floats = np.maximum(means * peaks, _NORMAL_MIN) * (count > 0)[:, None]
    return magnitudes.ravel()


def _group_means(sizes: Floats, larger: Mask, count: Floats) -> tuple[Floats, Floats]:
    mask = larger.astype(np.float32)
    num_larger = np.einsum("ij->i", mask)
    high = np.einsum("ij,ij->i", sizes, mask) / np.maximum(num_larger, 1)
    low = np.einsum("ij,ij->i", sizes, 1 - mask) / np.maximum(count - num_larger, 1)
    return low, np.maximum(low, high)


def pack_magnitudes(magnitudes: Floats) -> Octets:
    rounded = np.minimum((magnitudes.view(np.uint32) + 0x8000) >> 16, _BF16_BITS_MAX)
    return np.concatenate((rounded >> 8, rounded & 0xFF)).astype(np.uint8)


def _pack_gaps(indices: Indices) -> Octets:
    gaps = np.diff(indices, prepend=-1)
    long = np.flatnonzero(gaps > GAP_MAX)
    if not len(long):
        return gaps.astype(np.uint8)
    skips = (gaps[long] - 1) // GAP_MAX
    gaps[long] -= skips * GAP_MAX
    return np.insert(gaps.astype(np.uint8), np.repeat(long, skips), 0)


def _unpack_gaps(gaps: Octets, size: int) -> Indices:
    indices = gaps.astype(np.intp)
    if not len(gaps):
        return indices
    skips = gaps == 0
    indices[skips] = GAP_MAX
    indices[0] -= 1
    np.cumsum(indices, out=indices)
    if skips[-1] or indices[-1] >= size:
        raise FrameError(f"the sparse frame's index gaps do not end at a value within the chunk's {size} elements")
    return indices[~skips] if skips.any() else indices


def pack_codes(codes: Octets) -> Octets:
    words = np.concatenate((codes, np.zeros(-len(codes) % 4, dtype=np.uint8))).view(np.uint32)
    words |= words >> 6
    words |= words >> 12
    return words.astype(np.uint8)


def _unpack_codes(packed: Octets, count: int) -> Octets:
    if len(packed) != num_blocks(count, 4):
        raise FrameLengthError(
            f"the frame has {len(packed)} bytes of sparse codes, but {count} values take {num_blocks(count, 4)}"
        )
    codes: Octets = _UNPACKED.take(packed).view(np.uint8)
    if codes[count:].any():
        raise FrameError("the frame has a sparse code after the last value, where zero padding was expected")
    return codes[:count]
