"""Compiled loops over one int4 or sparse chunk. They use vector instructions and release the interpreter lock.

numba compiles them on first use and caches the machine code. Only `fused.py` imports this module, and only for large
fragments, because loading the compiler takes a second and over 100 MB.

Each loop decodes a tile that fits into the first-level cache, and then does all its work on that tile. Every operation
that peers must agree on is rounded once, in the order of the NumPy code, so the bits are the same. Only sums of
squares and inner products may be reordered. The callers check all lengths: the loops check no bounds. An index is cast
to an unsigned type where the test for a negative one would slow a loop down.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

import numba
import numpy as np
from numpy.typing import NDArray

from geo_diloco.numerics.codecs.quantize import Floats, Octets
from geo_diloco.numerics.codecs.sparse import GAP_MAX, TIE_STRIDE

Constants = tuple[np.float32, np.float32, np.float32, np.float32]
"""eta, mu, 1 / eta and 1 / (1 + mu)."""
Integers = NDArray[np.int32]
Chunk = tuple[Octets, Floats, int, Octets, Integers]
"""A chunk's codes, scales, elements per scale, gaps and starts. Only a sparse chunk has the last two.

Its scales are the two magnitudes of each tile. Row t of its starts holds the numbers of gaps and of values before tile
t, and the position that those gaps lead to.
"""

TILE = 4096
"""Elements per tile, and per sparse block. Every int4 block size divides it, and it divides a sketch's width."""
DEFAULT_BLOCK = 64
_MAGNITUDE = 0x7FFFFFFF
_INFINITY = 0x7F800000
_NORMAL_MIN = 0x00800000
_FACTOR_MAX = 1e37
"""Keeps a weighted scale finite, so that a zero code in a block that a larger tensor shares still adds zero."""
_SCALE_MAX = int(np.float32(np.finfo(np.float32).max / np.float32(7)).view(np.uint32)) & 0xFFFF0000


def _compiled[F: Callable[..., Any]](function: F, **options: Any) -> F:
    try:
        return cast(F, numba.njit(function, nogil=True, error_model="numpy", cache=True, **options))
    except RuntimeError:  # no folder is writable, so each process compiles
        return cast(F, numba.njit(function, nogil=True, error_model="numpy", **options))


def _inlined[F: Callable[..., Any]](function: F) -> F:
    return _compiled(function, inline="always")


def _reordered[F: Callable[..., Any]](function: F) -> F:
    return _compiled(function, fastmath={"reassoc", "contract"})


@_reordered
def _dot(first: Floats, second: Floats) -> float:
    """Return the inner product of two tiles: in float32 if its range allows, and otherwise in float64."""
    narrow = np.float32(0)
    for i in range(len(first)):
        narrow += first[i] * second[i]
    if 1e-20 < abs(narrow) < 1e30:
        return float(narrow)
    wide = 0.0
    for i in range(len(first)):
        wide += np.float64(first[i]) * np.float64(second[i])
    return wide


@_compiled
def is_finite(values: Floats) -> bool:
    bits, peak = values.view(np.int32), np.int32(0)
    for i in range(len(bits)):
        peak = max(peak, np.int32(bits[i] & _MAGNITUDE))
    return bool(peak < _INFINITY)


@_inlined
def _decode_pair(octets: Octets, i: int, scale: np.float32, out: Floats) -> None:
    octet = np.int32(octets[i])
    out[2 * i] = np.float32(np.int32((octet & 15) - 8)) * scale
    out[2 * i + 1] = np.float32(np.int32((octet >> 4) - 8)) * scale


@_compiled
def _decode_sparse_tile(packed: Octets, scales: Floats, gaps: Octets, starts: Integers, row: int, tile: Floats) -> None:
    for i in range(TILE):
        tile[i] = 0
    levels = np.empty(4, np.float32)
    for code in range(2):
        levels[code], levels[code + 2] = scales[2 * row + code], -scales[2 * row + code]
    value, position = np.int64(starts[row, 1]), starts[row, 2] - row * TILE
    for i in range(starts[row, 0], starts[row + 1, 0]):
        gap = gaps[np.uint64(i)]
        if gap:
            position += gap
            tile[np.uint64(position)] = levels[packed[np.uint64(value >> 2)] >> 2 * (value & 3) & 3]
            value += 1
        else:
            position += GAP_MAX


@_compiled
def _decode_tile(chunk: Chunk, start: int, tile: Floats) -> None:
    """Decode the tile that begins at element `start` of the chunk. The rest of a short tile is undefined."""
    packed, scales, block, gaps, starts = chunk
    if len(starts):
        _decode_sparse_tile(packed, scales, gaps, starts, start // TILE, tile)
        return
    octets = packed[start // 2 : (start + TILE) // 2]
    scales = scales[start // block :]
    if block == DEFAULT_BLOCK and len(octets) == TILE // 2:  # with constant lengths, the inner loop is unrolled
        for index in range(TILE // DEFAULT_BLOCK):
            scale = scales[index]
            for i in range(DEFAULT_BLOCK // 2):
                _decode_pair(octets, index * (DEFAULT_BLOCK // 2) + i, scale, tile)
        return
    for index in range((2 * len(octets) + block - 1) // block):
        source, target, scale = (
            octets[index * block // 2 : (index + 1) * block // 2],
            tile[index * block :],
            scales[index],
        )
        for i in range(len(source)):
            _decode_pair(source, i, scale, target)


@_compiled
def _encode_tile(values: Floats, block: int, packed: Octets, scales: Floats, codes: Floats) -> bool:
    """Quantise a tile into the start of `packed` and `scales`. Return False if a value is not finite."""
    bits, scale_bits, count = values.view(np.int32), scales.view(np.uint32), (len(values) + block - 1) // block
    for index in range(count):
        first, peak = index * block, np.int32(0)
        for i in range(np.uint64(first), np.uint64(min(first + block, len(values)))):
            peak = max(peak, np.int32(bits[i] & _MAGNITUDE))
        if peak >= _INFINITY:
            return False
        scale_bits[index] = peak
    for index in range(count):
        rounded = (int(np.float32(scales[index] / np.float32(7)).view(np.int32)) + 0xFFFF) & 0xFFFF0000
        scale_bits[index] = min(rounded, _SCALE_MAX) if rounded >= _NORMAL_MIN else 0
    for index in range(count):
        first, inverse = index * block, np.float32(1) / scales[index] if scale_bits[index] else np.float32(0)
        for i in range(np.uint64(first), np.uint64(min(first + block, len(values)))):
            codes[i] = np.rint(values[i] * inverse)
    codes[len(values)] = 0
    for i in range((len(values) + 1) // 2):
        packed[i] = np.int32(codes[2 * i] + codes[2 * i + 1] * np.float32(16) + np.float32(0x88))
    return True


@_compiled
def has_valid_codes(packed: Octets, size: int) -> bool:
    """Return whether no half of a byte is 0, and the padding of an odd chunk is a zero code."""
    lowest = np.uint8(255)
    for i in range(len(packed)):
        lowest = min(lowest, np.uint8(packed[i] & 15), np.uint8(packed[i] & 240))
    return bool(lowest > 0 and (size % 2 == 0 or packed[-1] >> 4 == 8))


@_compiled
def _skip_gaps(gaps: Octets, first: int, count: int) -> tuple[int, int]:
    """Return the distance that `count` gaps cover, and the number of values among them."""
    distance, skips = np.int32(0), np.int32(0)
    for i in range(first, first + count):
        distance = np.int32(distance + gaps[np.uint64(i)])
        skips = np.int32(skips + (gaps[np.uint64(i)] == 0))
    return int(distance + GAP_MAX * skips), int(count - skips)


@_compiled
def index_sparse(chunk: Chunk, size: int, kept: int) -> bool:
    """Fill in a sparse chunk's starts. Return whether it passes the checks of `sparse.decode_chunk`."""
    packed, scales, _, gaps, starts = chunk
    gap, value, position = 0, 0, -1
    starts[0, 0], starts[0, 1], starts[0, 2] = gap, value, position
    for row in range(len(starts) - 1):
        end = min(size, (row + 1) * TILE)
        for count in (128, 16, 1):
            while gap + count <= len(gaps):
                distance, values = _skip_gaps(gaps, gap, count)
                if position + distance >= end:
                    break
                gap, value, position = gap + count, value + values, position + distance
        starts[row + 1, 0], starts[row + 1, 1], starts[row + 1, 2] = gap, value, position
        sent, low, high = value - starts[row, 1], scales[2 * row], scales[2 * row + 1]
        if sent > ((end - row * TILE) * kept + TILE - 1) // TILE or low > high or (low == 0 if sent else high > 0):
            return False
    if gap < len(gaps) or (gap and gaps[-1] == 0) or len(packed) != (value + 3) // 4:
        return False
    return bool(value % 4 == 0 or packed[-1] >> 2 * (value % 4) == 0)


@_compiled
def _threshold(keys: Integers, count: int) -> int:
    """Return a number that exactly `count` of the unique keys reach, by bisection."""
    low, high = -(1 << 31), 1 << 31
    while True:
        middle, reached = np.int32((low + high) >> 1), np.int32(0)
        for i in range(len(keys)):
            reached = np.int32(reached + (keys[i] >= middle))
        if reached == count or high - low == 1:  # the second only if another thread is changing the values
            return int(middle)
        low, high = (int(middle), high) if reached > count else (low, int(middle))


@_compiled
def select(values: Floats, width: int, columns: NDArray[np.uint16], sizes: Floats, rows: Floats) -> bool:
    """Choose the largest values of each row of `width` elements, like `sparse._select`. Return False if not finite.

    `sizes` gets their magnitudes over the row's peak, or zero for those that are not sent. `rows` gets each row's peak,
    number of values to send, and smallest size among those.
    """
    keys, found, count = np.empty(width, np.int32), np.empty(width + 1, np.uint16), columns.shape[1]
    for row in range(len(columns)):
        source, target = values[row * width : (row + 1) * width], sizes[row]
        bits, target_bits = source.view(np.int32), target.view(np.int32)
        for i in range(width):
            keys[i] = (bits[i] << 1 & -TILE | i * TIE_STRIDE & TILE - 1) ^ 1 << 31
        threshold, number = np.int32(_threshold(keys, count)), 0
        for i in range(width):
            found[np.uint64(number)] = i
            number += keys[i] >= threshold
        for i in range(count):
            columns[row, i], target_bits[i] = found[i], bits[found[i]] & _MAGNITUDE
        peak, lowest, sent = np.int32(_NORMAL_MIN), np.int32(_INFINITY), np.int32(0)
        for i in range(count):
            size = target_bits[i]
            is_sent = size >= _NORMAL_MIN
            peak, lowest = max(peak, size), min(lowest, size if is_sent else np.int32(_INFINITY))
            target_bits[i], sent = size if is_sent else np.int32(0), np.int32(sent + is_sent)
        if peak >= _INFINITY:
            return False
        divisor = np.int32(peak).view(np.float32)
        for i in range(count):
            target[i] /= divisor
        rows[0, row], rows[1, row] = divisor, sent
        rows[2, row] = min(np.float32(1), np.int32(lowest).view(np.float32) / divisor)
    return True


@_compiled
def pack_sparse(
    values: Floats, width: int, columns: NDArray[np.uint16], larger: NDArray[np.bool_], out: Octets, ends: Integers
) -> None:
    """Append the selected values' gaps and unpacked codes to the two rows of `out`.

    `ends` holds the lengths of both, and the position of the last value relative to the start of `values`.
    """
    bits, gaps, codes = values.view(np.uint32), out[0], out[1]
    gap, value, last = np.int64(ends[0]), np.int64(ends[1]), np.int64(ends[2])
    for row in range(len(columns)):
        for i in range(columns.shape[1]):
            position = row * width + columns[row, i]
            word = bits[np.uint64(position)]
            if word & _INFINITY:
                while position - last > GAP_MAX:
                    gaps[gap], gap, last = 0, gap + 1, last + GAP_MAX
                gaps[np.uint64(gap)], codes[np.uint64(value)] = position - last, 2 * (word >> 31) + larger[row, i]
                gap, value, last = gap + 1, value + 1, position
    ends[0], ends[1], ends[2] = gap, value, last - len(values)


@_compiled
def encode(values: Floats, block: int, packed: Octets, scales: Floats) -> bool:
    """Quantise a chunk. Return False if a value is not finite."""
    codes = np.empty(TILE + 1, np.float32)
    for start in range(0, len(values), TILE):
        if not _encode_tile(values[start : start + TILE], block, packed[start // 2 :], scales[start // block :], codes):
            return False
    return True


@_compiled
def decode(chunk: Chunk, out: Floats) -> None:
    tile = np.empty(TILE, np.float32)
    for start in range(0, len(out), TILE):
        _decode_tile(chunk, start, tile)
        target = out[start : start + TILE]
        for i in range(len(target)):
            target[i] = tile[i]


@_compiled
def measure(chunk: Chunk, size: int, signs: Floats, offsets: NDArray[np.intp], sketch: Floats) -> float:
    """Add a chunk to a sketch, whose row r takes its signs from `offsets[r]` on. Return the sum of squares."""
    tile, squares = np.empty(TILE, np.float32), 0.0
    for start in range(0, size, TILE):
        _decode_tile(chunk, start, tile)
        values, column = tile[: size - start], start % len(sketch)
        squares += _dot(values, values)
        target, row_signs = sketch[column:], signs[offsets[start // len(sketch)] + column :]
        for i in range(len(values)):
            target[i] += values[i] * row_signs[i]
    return squares


@_compiled
def sketch_values(values: Floats, signs: Floats, offsets: NDArray[np.intp], sketch: Floats) -> None:
    """Like `measure`, for values that are not encoded."""
    for row in range(len(offsets)):
        source, row_signs = values[row * len(sketch) : (row + 1) * len(sketch)], signs[offsets[row] :]
        for i in range(len(source)):
            sketch[i] += source[i] * row_signs[i]


@_inlined
def _count_larger(octet: int) -> np.int32:
    return np.int32((octet & 1) + (octet >> 2 & 1) + (octet >> 4 & 1) + (octet >> 6 & 1))


@_compiled
def sparse_squares(chunk: Chunk, first: int, stop: int) -> float:
    """Return the sum of squares of a sparse chunk's elements from `first` up to `stop`."""
    packed, scales, _, gaps, starts = chunk
    tile, total = np.empty(TILE, np.float32), 0.0
    for row in range(first // TILE, (stop + TILE - 1) // TILE):
        begin, end, larger = starts[row, 1], starts[row + 1, 1], np.int32(0)
        if first > row * TILE or stop < (row + 1) * TILE:
            _decode_sparse_tile(packed, scales, gaps, starts, row, tile)
            for i in range(max(0, first - row * TILE), min(TILE, stop - row * TILE)):
                total += np.float64(tile[i]) ** 2
        elif begin < end:  # a whole tile needs only the number of values with each magnitude
            octets = packed[begin // 4 : (end + 3) // 4]
            for i in range(len(octets)):
                larger = np.int32(larger + _count_larger(octets[i]))
            larger -= _count_larger(octets[0] & (1 << 2 * (begin % 4)) - 1)
            larger -= _count_larger(octets[-1] >> 2 * ((end - 1) % 4 + 1))
            total += (end - begin - larger) * np.float64(scales[2 * row]) ** 2
            total += larger * np.float64(scales[2 * row + 1]) ** 2
    return total


@_inlined
def _sum_of_bytes(word: np.uint64) -> np.uint64:
    """Return the sum of a word's eight bytes, each of which is below 128."""
    pairs = (word + (word >> np.uint64(8))) & np.uint64(0x00FF00FF00FF00FF)
    return pairs * np.uint64(0x0001000100010001) >> np.uint64(48)


@_compiled
def int4_squares(chunk: Chunk, first: int, stop: int) -> float:
    """Return the sum of squares of an int4 chunk's elements from `first` up to `stop`."""
    (packed, scales, block, _, _), total = chunk, 0.0
    whole_first = min(stop, (first + block - 1) // block * block)
    whole_stop = max(whole_first, stop // block * block)
    for begin, end in ((first, whole_first), (whole_stop, stop)):
        for i in range(begin, end):
            total += (((packed[i // 2] >> (4 * (i % 2)) & 15) - 8.0) * scales[i // block]) ** 2
    squares = np.empty(TILE // 2, np.uint8)
    words, per_block = squares.view(np.uint64), block // 16
    for start in range(whole_first, whole_stop, TILE):
        octets, tile_scales = packed[start // 2 : min(whole_stop, start + TILE) // 2], scales[start // block :]
        for i in range(len(octets)):
            low, high = (octets[i] & 15) - 8, (octets[i] >> 4) - 8
            squares[i] = low * low + high * high
        for index in range(2 * len(octets) // block):
            codes = np.uint64(0)
            for i in range(np.uint64(index * per_block), np.uint64((index + 1) * per_block)):
                codes += _sum_of_bytes(words[i])
            total += float(np.int64(codes)) * np.float64(tile_scales[index]) ** 2
    return total


@_compiled
def add(chunk: Chunk, first: int, stop: int, factor: float, sums: Floats) -> None:
    """Add `factor` times a chunk's elements from `first` up to `stop` to the same elements of `sums`."""
    packed, scales, block, gaps, starts = chunk
    tile, scaled = np.empty(TILE, np.float32), np.empty(len(scales), np.float32)
    for index in range(first // TILE * TILE // block, min(len(scales), (stop + TILE) // block)):
        scaled[index] = max(-_FACTOR_MAX, min(_FACTOR_MAX, np.float64(scales[index]) * factor))
    for start in range(first // TILE * TILE, stop, TILE):
        _decode_tile((packed, scaled, block, gaps, starts), start, tile)
        begin = max(first, start)
        target, values = sums[begin : min(stop, start + TILE)], tile[begin - start :]
        for i in range(len(target)):
            target[i] += values[i]


@_compiled
def products(first: Chunk, second: Chunk, size: int) -> NDArray[np.float64]:
    """Return a . b, a . a and b . b of two chunks."""
    a, b, totals = np.empty(TILE, np.float32), np.empty(TILE, np.float32), np.zeros(3)
    for start in range(0, size, TILE):
        _decode_tile(first, start, a)
        _decode_tile(second, start, b)
        x, y = a[: size - start], b[: size - start]
        totals[0] += _dot(x, y)
        totals[1] += _dot(x, x)
        totals[2] += _dot(y, y)
    return totals


@_compiled
def _advance_momentum(momentum: Floats, update: Floats, constants: Constants, out: Floats) -> None:
    """Write the next momentum to `out`, which may be `momentum`.

    The result passes through `update`, because the compiler does not vectorise a loop between overlapping arrays.
    """
    _, mu, per_eta, damping = constants
    for i in range(len(out)):
        update[i] = (momentum[i] * mu + update[i] * per_eta) * damping
    for i in range(len(out)):
        out[i] = update[i]


@_compiled
def apply(chunk: Chunk, old: tuple[Floats, Floats], new: tuple[Floats, Floats], constants: Constants) -> None:
    """Compute the `new` Theta and momentum from the `old` ones and an update. Either may be empty, and stays so."""
    tile = np.empty(TILE, np.float32)
    for start in range(0, max(len(old[0]), len(old[1])), TILE):
        _decode_tile(chunk, start, tile)
        theta, theta_next = old[0][start : start + TILE], new[0][start : start + TILE]
        for i in range(len(theta)):
            theta_next[i] = theta[i] - tile[i]
        _advance_momentum(old[1][start : start + TILE], tile, constants, new[1][start : start + TILE])


@_compiled
def outer_step(
    gradient: Floats, residual: Floats, momentum: Floats, chunk: Chunk, packed: Octets, constants: Constants
) -> bool:
    """Encode a chunk's update into the int4 `chunk`. Return False if it is not finite.

    `packed` is a writable view of the chunk's codes. The new residual replaces `gradient`. An empty `residual` counts
    as zero.
    """
    (_, scales, block, _, _), (eta, mu, _, _) = chunk, constants
    update, tile = np.empty(TILE, np.float32), np.empty(TILE + 1, np.float32)
    for start in range(0, len(gradient), TILE):
        stop = start + TILE
        g, r, b = gradient[start:stop], residual[start:stop], momentum[start:stop]
        for i in range(len(g)):
            update[i] = ((b[i] * mu + g[i]) * mu + g[i]) * eta
        for i in range(len(r)):
            update[i] += r[i]
        if not _encode_tile(update[: len(g)], block, packed[start // 2 :], scales[start // block :], tile):
            return False
        _decode_tile(chunk, start, tile)
        for i in range(len(g)):
            g[i] = update[i] - tile[i]
    return True


@_compiled
def subtract(first: Floats, second: Floats, first_factor: np.float32, second_factor: np.float32, out: Floats) -> float:
    """Write the difference of two scaled vectors to `out`, which may be `first`, and return its sum of squares."""
    tile, squares = np.empty(TILE, np.float32), 0.0
    for start in range(0, len(out), TILE):
        a, b, target = first[start : start + TILE], second[start : start + TILE], out[start : start + TILE]
        for i in range(len(a)):
            tile[i] = a[i] * first_factor - b[i] * second_factor
        for i in range(len(a)):
            target[i] = tile[i]
        squares += _dot(target, target)
    return squares


@_compiled
def correct(weights: Floats, carry: Floats, factor: np.float32, theta: Floats) -> None:
    """Replace the weights by their distance to `factor * carry + theta`."""
    for i in range(len(weights)):
        weights[i] = carry[i] * factor + theta[i] - weights[i]
