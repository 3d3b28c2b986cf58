"""Encode a fragment as a zstd-compressed frame, and decode untrusted frames.

Every size that a frame declares is checked against the layout before memory is allocated for it. One peer encodes a
frame, lossily, and all peers must decode it to identical bits. Decoding is one multiplication, `q * scale`,
which the encoder keeps exact: scales have 8 significant bits (float32 whose low half is zero, rounded *up* from
absmax / qmax), q has at most 7, so the product needs no rounding, fused or not, on any device.

Frame, little-endian: header (`_HEADER`), one uint32 length per part, the parts. The fragment is cut into chunks of
262,144 elements; each chunk has the parts

    none        raw float32
    bf16        high bytes | low bytes                       (rounded to nearest even)
    int8        scales (high bytes then low bytes) | high halves of q | low halves of q
    int4        scales (high bytes then low bytes) | q       (two to a byte, first in the low half, stored + 8)
    sparse      magnitudes | gaps | codes                    (see `sparse`)

The low halves of int8 codes are noise, so they skip zstd's entropy coding, which would double the decoding time.
Halves are packed two to a byte, so either plane is half a chunk. A block's scale is shared by `block`
consecutive elements; the last block of a fragment may be short. Chunks are independent, so the threads of `parallel`
share them, each with scratch buffers of its own.
"""

from __future__ import annotations

import struct
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from typing import Any, Final, get_args

import numpy as np
import torch
import zstandard
from numpy.typing import NDArray
from torch import Tensor

from geo_diloco.errors import (
    FrameError,
    FrameLayoutError,
    FrameLengthError,
    ManifestError,
    OversizedFrame,
    TruncatedFrame,
)
from geo_diloco.manifest import CodecSpec, Digest
from geo_diloco.manifest.codecs import CODECS, DENSITY_MAX, DENSITY_MIN, SPARSE_BLOCK, CodecName, kept_per_block
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.codecs import quantize, sparse
from geo_diloco.numerics.codecs.quantize import (
    BLOCK_SIZES,
    CHUNK_ELEMENTS,
    Codes,
    Floats,
    Octets,
    num_blocks,
    num_halves,
)
from geo_diloco.numerics.codecs.sparse import SparseVector
from geo_diloco.numerics.parallel import spread

Bytes = bytes | bytearray | memoryview
Int4Chunk = tuple[Octets, Floats, int]
"""A chunk's packed codes, the scale of each block, and the block size."""
SparseParts = tuple[Floats, Octets, Octets, int, int]
"""A chunk's magnitudes, gaps, codes and number of elements, and the most values in a block."""
_Plane = tuple[NDArray[Any], zstandard.ZstdCompressor]

_MAGIC: Final = b"GDF1"
_HEADER: Final = struct.Struct("<4sBxHIQI32s")
"""Magic, codec, padding, block, fragment, num_elements, num_parts, layout digest."""
_CODEC_NAMES: Final[dict[int, CodecName]] = {CODECS[name].frame_id: name for name in get_args(CodecName)}
_NUM_ELEMENTS_MAX: Final = 1 << 40
_KEPT: Final = range(kept_per_block(DENSITY_MIN), kept_per_block(DENSITY_MAX) + 1)
_EMPTY_PART: Final = bytes.fromhex("28b52ffd2000010000")
"""The zstd encoding of zero bytes.

An empty part must equal these bytes, because `zstandard` does not validate data whose declared length is 0.
"""
_WINDOW_BYTES_MIN: Final = 1024
"""zstd's own smallest window."""


@dataclass(frozen=True)
class FrameHeader:
    """A frame's declared format and sizes. They are untrusted until they are compared with the layout."""

    codec: CodecName
    block: int
    """Elements per quantisation block, or 0 for `none` and `bf16`. For `sparse`, the values kept of every 4,096."""
    fragment: int
    num_elements: int
    layout_digest: Digest
    part_bytes: tuple[int, ...]
    """Compressed length of every part."""


@dataclass(frozen=True, slots=True)
class _Section:
    data: memoryview
    expected_bytes: int
    """Decompressed length."""


def encode(vector: Tensor, spec: CodecSpec, *, layout_digest: Digest, fragment: int) -> bytes:
    """Encode a flat float32 CPU vector as a frame. Raises NonFiniteFrame if a value is NaN or infinite.

    The largest error is 0 for `none`, 2^-8 of the value for `bf16`, and half a scale for `int8` and `int4`, where a
    block's scale is at most (1 + 2^-7) * absmax / qmax. Blocks whose scale would be subnormal become 0. For `sparse`,
    the error's norm is at most the vector's.
    """
    _check_spec(spec)
    if vector.dtype != torch.float32 or vector.device.type != "cpu" or vector.dim() != 1 or not len(vector):
        raise FrameLayoutError(
            f"expected a flat, non-empty torch.float32 vector on cpu to encode, found {vector.dtype} of shape "
            f"{tuple(vector.shape)} on {vector.device}"
        )
    values: Floats = np.ascontiguousarray(vector.detach().numpy())
    return _write(lambda span: _planes(values[span], spec), spec, len(values), layout_digest, fragment)


def chunk_spans(num_elements: int) -> list[slice]:
    """Return the elements of each chunk."""
    return [slice(start, min(num_elements, start + CHUNK_ELEMENTS)) for start in range(0, num_elements, CHUNK_ELEMENTS)]


def map_chunks[R](function: Callable[[slice], R], num_elements: int) -> list[R]:
    """Return the function's result for the elements of each chunk. The calls may run on several threads."""
    return spread(function, chunk_spans(num_elements), num_elements)


def int4_frame(
    quantise: Callable[[slice], Int4Chunk], block: int, num_elements: int, layout_digest: Digest, fragment: int
) -> bytes:
    """Return the frame of the chunks that `quantise` returns. The block size is checked before it is called."""
    spec = CodecSpec(name="int4", block=block)
    _check_spec(spec)

    def planes(span: slice) -> list[_Plane]:
        packed, scales, _ = quantise(span)
        return [(quantize.planes_from_scales(scales), _zstd.compressor), (packed, _zstd.compressor)]

    return _write(planes, spec, num_elements, layout_digest, fragment)


def sparse_frame(
    split: Callable[[slice], Iterable[Octets]], spec: CodecSpec, num_elements: int, layout_digest: Digest, fragment: int
) -> bytes:
    """Return the frame of the chunks whose parts `split` returns. The density is checked before it is called."""
    _check_spec(spec)

    def planes(span: slice) -> list[_Plane]:
        return [(part, _zstd.few_repeats) for part in split(span)]

    return _write(planes, spec, num_elements, layout_digest, fragment)


def _write(
    planes: Callable[[slice], Iterable[_Plane]],
    spec: CodecSpec,
    num_elements: int,
    layout_digest: Digest,
    fragment: int,
) -> bytes:
    def compress(span: slice) -> list[bytes]:
        return [zstd.compress(plane.data) if len(plane) else _EMPTY_PART for plane, zstd in planes(span)]

    parts = [part for chunk in map_chunks(compress, num_elements) for part in chunk]
    digest = bytes.fromhex(layout_digest)
    header = _HEADER.pack(
        _MAGIC, CODECS[spec.name].frame_id, _header_block(spec), fragment, num_elements, len(parts), digest
    )
    return b"".join([header, struct.pack(f"<{len(parts)}I", *map(len, parts)), *parts])


def decode(
    frame: Bytes,
    *,
    num_elements: int,
    layout_digest: Digest,
    fragment: int,
    spec: CodecSpec | None = None,
    out: Tensor | None = None,
) -> Tensor:
    """Decode a frame to a float32 vector, with identical bits on every machine.

    Raises a subclass of FrameError unless the frame matches `num_elements`, `layout_digest`, `fragment` and, if given,
    `spec`. Allocations are bounded by the expected size, and the vector is allocated last. The result is written to
    `out` if given; after an error its contents are undefined.
    """
    opened = _open(frame, num_elements, layout_digest, fragment, spec)
    out = zero_vector(num_elements) if out is None else out
    values = writable(out, num_elements)
    map_chunks(lambda span: _decode_chunk(opened, span, values[span]), num_elements)
    return out


def decoded_chunks(frame: Bytes, *, num_elements: int, layout_digest: Digest, fragment: int) -> Iterator[Tensor]:
    """Like `decode`, but yield the vector in chunks. Each chunk is overwritten by the next."""
    opened = _open(frame, num_elements, layout_digest, fragment, None)
    scratch: Floats = np.empty(min(CHUNK_ELEMENTS, num_elements), dtype=np.float32)
    for span in chunk_spans(num_elements):
        chunk = scratch[: span.stop - span.start]
        _decode_chunk(opened, span, chunk)
        yield torch.from_numpy(chunk)


def sparse_chunks(frame: Bytes, *, num_elements: int, layout_digest: Digest, fragment: int) -> Iterator[SparseVector]:
    """Yield each chunk of a `sparse` frame as its nonzero values and their indices. Raises the errors of `decode`."""
    read = open_sparse(frame, num_elements, layout_digest, fragment)
    for span in chunk_spans(num_elements):
        yield sparse.decode_chunk(*read(span))


def open_sparse(
    frame: Bytes, num_elements: int, layout_digest: Digest, fragment: int
) -> Callable[[slice], SparseParts]:
    """Return a function that decompresses a chunk of a `sparse` frame, without the checks of `sparse.decode_chunk`."""
    opened = _open(frame, num_elements, layout_digest, fragment, None)
    if opened.header.codec != "sparse":
        raise FrameLayoutError(f"the frame uses the {opened.header.codec} codec, but sparse was expected")
    return partial(_sparse_parts, opened)


def open_int4(frame: Bytes, num_elements: int, layout_digest: Digest, fragment: int) -> Callable[[slice], Int4Chunk]:
    """Return a function that decompresses a chunk of an `int4` frame. The caller must validate the codes."""
    opened = _open(frame, num_elements, layout_digest, fragment, None)
    if opened.header.codec != "int4":
        raise FrameLayoutError(f"the frame uses the {opened.header.codec} codec, but int4 was expected")
    block = opened.header.block
    return lambda span: (_decompress(opened.parts_of(span)[1]), opened.scales_of(span, block), block)


def check_agreed(header: FrameHeader, specs: Sequence[CodecSpec]) -> None:
    """Raise FrameLayoutError unless the frame was made with one of these codecs."""
    if not any((header.codec, header.block) == (spec.name, _header_block(spec)) for spec in specs):
        agreed = " or ".join(_codec_text(spec.name, _header_block(spec)) for spec in specs)
        raise FrameLayoutError(
            f"the frame uses the codec {_codec_text(header.codec, header.block)}, but this run expects {agreed}"
        )


@lru_cache(maxsize=64)
def frame_bytes_max(num_elements: int, spec: CodecSpec) -> int:
    """Return the length of the longest frame of this codec that `decode` accepts."""
    header = FrameHeader(spec.name, _header_block(spec), 0, num_elements, Digest(""), ())
    return _HEADER.size + sum(4 + _compressed_max(largest) for _, largest in _size_limits(header))


def inspect(frame: Bytes) -> FrameHeader:
    """Read the header and the table of parts, and check that the parts fill the frame exactly."""
    view = memoryview(frame).cast("B")
    return _with_table(view, _read_header(view))


# ---- chunks ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Opened:
    """A frame that has passed all checks that are possible before its chunks are decoded."""

    header: FrameHeader
    parts: list[_Section]
    scales: Floats | None
    """The quantisation scales of all chunks.

    They are decoded before the values, because they are small and most invalid frames have an invalid scale.
    """

    def parts_of(self, span: slice) -> list[_Section]:
        per_chunk = CODECS[self.header.codec].parts
        first = span.start // CHUNK_ELEMENTS * per_chunk
        return self.parts[first : first + per_chunk]

    def scales_of(self, span: slice, elements_per_scale: int) -> Floats:
        assert self.scales is not None
        return self.scales[span.start // elements_per_scale : (span.start + CHUNK_ELEMENTS) // elements_per_scale]


def _open(frame: Bytes, num_elements: int, layout_digest: Digest, fragment: int, spec: CodecSpec | None) -> _Opened:
    view = memoryview(frame).cast("B")
    header = _read_header(view)
    _check_expected(header, num_elements, layout_digest, fragment, spec)
    parts = _checked_parts(view, _with_table(view, header))
    if header.codec == "sparse":
        return _Opened(header, parts, _scales(parts[:: CODECS["sparse"].parts], 1))
    if not CODECS[header.codec].qmax:
        return _Opened(header, parts, None)
    return _Opened(header, parts, _scales(parts[:: CODECS[header.codec].parts], CODECS[header.codec].qmax))


def _decode_chunk(opened: _Opened, span: slice, out: Floats) -> None:
    header = opened.header
    planes = opened.parts_of(span)
    if header.codec == "none":
        np.copyto(out.view(np.uint8), _decompress(planes[0]))
        quantize.check_finite(out, _scratch)
    elif header.codec == "bf16":
        high, low = map(_decompress, planes)
        quantize.values_from_planes(high, low, out, _scratch)
    elif header.codec == "sparse":
        sparse.decode_chunk(*_sparse_parts(opened, span)).expand(out)
    else:
        scales = opened.scales_of(span, header.block)
        quantize.values_from_codes(_codes(planes[1:], len(out)), scales, header.block, out)


def _sparse_parts(opened: _Opened, span: slice) -> SparseParts:
    _, gaps, codes = opened.parts_of(span)
    magnitudes = opened.scales_of(span, SPARSE_BLOCK // 2)
    return magnitudes, _decompress(gaps), _decompress(codes), span.stop - span.start, opened.header.block


def _planes(values: Floats, spec: CodecSpec) -> Iterator[_Plane]:
    """Yield each uncompressed part of a chunk with its compressor. A part is valid only until the next is requested."""
    compressor = _zstd.compressor
    if spec.name == "none":
        quantize.check_finite(values, _scratch)
        yield values, compressor
    elif spec.name == "bf16":
        for plane in quantize.planes_from_values(values, _scratch):
            yield plane, compressor
    elif spec.name == "sparse":
        for plane in sparse.encode_chunk(values, kept_per_block(spec.density), _scratch):
            yield plane, _zstd.few_repeats
    else:
        scales, codes = quantize.codes_from_values(values, CODECS[spec.name].qmax, spec.block, _scratch)
        yield scales, compressor
        if spec.name == "int4":
            yield quantize.pack_nibbles(codes, _scratch), compressor
        else:
            high, low = quantize.halves_from_codes(codes, _scratch)
            yield high, compressor
            yield low, _zstd.repeats_only


def _scales(parts: Sequence[_Section], qmax: int) -> Floats:
    """Decompress and concatenate the scales of all chunks."""
    halves = [_decompress(part).reshape(2, -1) for part in parts]
    high, low = (np.concatenate([each[half] for each in halves]) for half in (0, 1))
    return quantize.scales_from_planes(high, low, qmax)


def _codes(planes: Sequence[_Section], size: int) -> Codes:
    """Decompress a chunk's quantised integers, which are stored in one part for int4 and in two for int8."""
    first, *rest = map(_decompress, planes)
    if rest:
        return quantize.codes_from_halves(first, rest[0], size, _scratch)
    return quantize.unpack_nibbles(first, size, _scratch)


# ---- checks ------------------------------------------------------------------------------------------------------


def _read_header(view: memoryview) -> FrameHeader:
    """Parse the fixed-size header, leaving `part_bytes` empty."""
    if len(view) < _HEADER.size:
        raise TruncatedFrame(f"the frame has {len(view)} bytes, but its header alone takes {_HEADER.size}")
    magic, number, block, fragment, num_elements, num_parts, digest = _HEADER.unpack_from(view)
    if magic != _MAGIC:
        raise FrameError(f"not a codec frame: it begins with {magic!r}, not {_MAGIC!r}")
    if number not in _CODEC_NAMES:
        raise FrameLayoutError(f"the frame's codec number {number} is unknown; the known codecs are {_CODEC_NAMES}")
    codec = _CODEC_NAMES[number]
    if block not in (_KEPT if codec == "sparse" else BLOCK_SIZES if CODECS[codec].qmax else (0,)):
        raise FrameLayoutError(f"the frame's block {block} is invalid for the {codec} codec: {_blocks_allowed(codec)}")
    if not 1 <= num_elements <= _NUM_ELEMENTS_MAX:
        raise FrameLengthError(f"the frame declares {num_elements} elements, but 1 to {_NUM_ELEMENTS_MAX} are possible")
    if num_parts != _num_parts(codec, num_elements):
        raise FrameLengthError(
            f"the frame declares {num_parts} parts, but {num_elements} elements need {_num_parts(codec, num_elements)} "
            f"with the {codec} codec"
        )
    return FrameHeader(codec, block, fragment, num_elements, Digest(digest.hex()), ())


def _with_table(view: memoryview, header: FrameHeader) -> FrameHeader:
    num_parts = _num_parts(header.codec, header.num_elements)
    body = _HEADER.size + 4 * num_parts
    if len(view) < body:
        raise TruncatedFrame(f"the frame has {len(view)} bytes, but its header and part lengths alone take {body}")
    part_bytes = struct.unpack_from(f"<{num_parts}I", view, _HEADER.size)
    total = body + sum(part_bytes)
    if len(view) < total:
        raise TruncatedFrame(f"the frame has {len(view)} bytes, but it declares {total}")
    if len(view) > total:
        raise FrameLengthError(f"the frame has {len(view)} bytes, but it declares {total}")
    return replace(header, part_bytes=part_bytes)


def writable(out: Tensor, num_elements: int) -> Floats:
    if out.dtype != torch.float32 or tuple(out.shape) != (num_elements,) or not out.is_contiguous():
        raise FrameLayoutError(
            f"expected `out` to be torch.float32 of shape ({num_elements},), found {out.dtype} of shape "
            f"{tuple(out.shape)}"
        )
    values: Floats = out.detach().numpy()
    return values


def _num_parts(codec: CodecName, num_elements: int) -> int:
    return _num_chunks(num_elements) * CODECS[codec].parts


def _check_spec(spec: CodecSpec) -> None:
    if spec.name not in CODECS:
        raise ManifestError(f"codec name = {spec.name!r}: one of {', '.join(CODECS)} is allowed")
    if CODECS[spec.name].qmax and spec.block not in BLOCK_SIZES:
        raise ManifestError(f"codec block = {spec.block!r}: {_blocks_allowed(spec.name)}")
    if spec.name == "sparse" and not DENSITY_MIN <= spec.density <= DENSITY_MAX:
        raise ManifestError(f"codec density = {spec.density!r}: {DENSITY_MIN} to {DENSITY_MAX} is allowed")


def _blocks_allowed(codec: CodecName) -> str:
    if codec == "sparse":
        return f"it keeps {_KEPT[0]} to {_KEPT[-1]} of {SPARSE_BLOCK} values"
    return f"one of {', '.join(map(str, BLOCK_SIZES))} is allowed" if CODECS[codec].qmax else "it has no blocks"


def _check_expected(
    header: FrameHeader, num_elements: int, layout_digest: Digest, fragment: int, spec: CodecSpec | None
) -> None:
    if header.layout_digest != layout_digest:
        raise FrameLayoutError(
            f"the frame was made for layout {header.layout_digest[:12]}, but this run has {layout_digest[:12]}"
        )
    if header.fragment != fragment:
        raise FrameLayoutError(
            f"the frame was made for fragment {header.fragment}, but fragment {fragment} was expected"
        )
    if header.num_elements != num_elements:
        raise FrameLengthError(
            f"the frame has {header.num_elements} elements, but fragment {fragment} has {num_elements}"
        )
    if spec is not None:
        check_agreed(header, [spec])


def _header_block(spec: CodecSpec) -> int:
    if spec.name == "sparse":
        return kept_per_block(spec.density)
    return spec.block if CODECS[spec.name].qmax else 0


def _codec_text(codec: CodecName, block: int) -> str:
    return f"sparse with density {block / SPARSE_BLOCK:g}" if codec == "sparse" else f"{codec} with block {block}"


def _checked_parts(view: memoryview, header: FrameHeader) -> list[_Section]:
    """Split a frame into parts, and check each part's zstd header against the sizes that the layout allows."""
    parts: list[_Section] = []
    offset = _HEADER.size + 4 * len(header.part_bytes)
    for size, (least, expected_bytes) in zip(header.part_bytes, _size_limits(header), strict=True):
        part = view[offset : offset + size]
        offset += size
        if size > _compressed_max(expected_bytes):
            raise FrameLengthError(
                f"a compressed part of the frame has {size} bytes, which is too long for {expected_bytes} bytes of data"
            )
        try:
            parameters = zstandard.get_frame_parameters(part)
        except zstandard.ZstdError as exc:
            raise FrameError(f"a part of the frame is not zstd data: {exc}") from exc
        declared = parameters.content_size
        if declared == zstandard.CONTENTSIZE_UNKNOWN:
            raise FrameLengthError("a part of the frame does not declare its decompressed size")
        if declared > expected_bytes:
            raise OversizedFrame(
                f"a part of the frame would decompress to {declared} bytes, but {expected_bytes} were expected"
            )
        if declared < least:
            raise FrameLengthError(
                f"a part of the frame would decompress to {declared} bytes, but {expected_bytes} were expected"
            )
        if parameters.window_size > max(expected_bytes, _WINDOW_BYTES_MIN) or parameters.dict_id:
            raise OversizedFrame(
                f"a part of the frame needs a zstd dictionary, or its window of {parameters.window_size} bytes is too "
                "large"
            )
        if not declared and part != _EMPTY_PART:
            raise FrameError("a part of the frame declares no data but is not an empty zstd frame")
        parts.append(_Section(part, declared))
    return parts


def _size_limits(header: FrameHeader) -> Iterator[tuple[int, int]]:
    """The smallest and largest decompressed length of every part."""
    if header.codec == "sparse":
        for start in range(0, header.num_elements, CHUNK_ELEMENTS):
            yield from sparse.part_sizes(min(CHUNK_ELEMENTS, header.num_elements - start), header.block)
    else:
        yield from ((size, size) for size in _raw_sizes(header))


def _raw_sizes(header: FrameHeader) -> Iterator[int]:
    """Return the decompressed length of each part of a frame whose codec is not `sparse`."""
    for start in range(0, header.num_elements, CHUNK_ELEMENTS):
        size = min(CHUNK_ELEMENTS, header.num_elements - start)
        if header.codec == "none":
            yield 4 * size
        elif header.codec == "bf16":
            yield size
            yield size
        else:
            yield 2 * num_blocks(size, header.block)
            if header.codec == "int4":
                yield (size + 1) // 2
            else:
                yield num_halves(size)
                yield num_halves(size)


def _num_chunks(num_elements: int) -> int:
    return (num_elements + CHUNK_ELEMENTS - 1) // CHUNK_ELEMENTS


def _compressed_max(size: int) -> int:
    """Return an upper bound on the compressed length of `size` bytes, based on zstd's `ZSTD_compressBound`."""
    return size + size // 128 + 64


# ---- zstd --------------------------------------------------------------------------------------------------------


class _Zstd(threading.local):
    """The zstd compressors and decompressor of one thread."""

    def __init__(self) -> None:
        self.compressor = zstandard.ZstdCompressor(level=1, write_checksum=False, write_content_size=True)
        self.repeats_only = zstandard.ZstdCompressor(level=-1, write_checksum=False, write_content_size=True)
        """A compressor for noisy data. It skips entropy coding and shrinks only repetitions, such as runs of zeros."""
        self.few_repeats = zstandard.ZstdCompressor(
            compression_params=zstandard.ZstdCompressionParameters.from_level(1, min_match=7, hash_log=6)
        )
        """A compressor for data with few distinct byte values.

        Such data has short repetitions by chance, which take more space as back-references than as Huffman codes.
        """
        self.decompressor = zstandard.ZstdDecompressor()


_zstd: Final = _Zstd()
_scratch: Final = quantize.Scratch()


def _decompress(part: _Section) -> Octets:
    """Decompress a part. Its declared size has been checked, so this allocates at most one chunk."""
    try:
        data = _zstd.decompressor.decompress(part.data, max_output_size=part.expected_bytes, allow_extra_data=False)
    except zstandard.ZstdError as exc:
        raise FrameError(f"a part of the frame is not valid zstd data: {exc}") from exc
    if len(data) != part.expected_bytes:
        raise FrameLengthError(
            f"a part of the frame decompressed to {len(data)} bytes, but it declared {part.expected_bytes}"
        )
    return np.frombuffer(data, dtype=np.uint8)
