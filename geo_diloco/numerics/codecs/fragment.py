"""Encode a fragment of a layout: a frame of its parameters, then its buffers as little-endian float32.

Buffers are never quantized or sparsified, which would leave a variance negative or out of date. Without buffers, the
result is the frame alone.
"""

from __future__ import annotations

from torch import Tensor

from geo_diloco.errors import NonFiniteFrame, TruncatedFrame
from geo_diloco.manifest import CodecSpec
from geo_diloco.numerics import fused
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.fragments import BYTES_PER_ELEMENT, Layout, bytes_from_vector, vector_from_bytes


def encode_fragment(vector: Tensor, spec: CodecSpec, layout: Layout, fragment: int) -> bytes:
    """Encode a fragment's parameters and buffers. Raises NonFiniteFrame if a value is NaN or infinite."""
    parameters, buffers = layout.split(fragment, vector)
    is_large = len(parameters) >= fused.ELEMENTS_MIN
    if spec.name == "int4" and is_large:
        frame = fused.encode(parameters, spec.block, frame_shape(layout, fragment))
    elif spec.name == "sparse" and is_large:
        frame = fused.encode_sparse(parameters, spec, frame_shape(layout, fragment))
    else:
        frame = codec.encode(parameters, spec, layout_digest=layout.digest, fragment=fragment)
    return join_encoded(frame, buffers)


def frame_shape(layout: Layout, fragment: int) -> fused.FrameShape:
    num_parameters = layout.num_elements[fragment] - layout.num_buffer_elements[fragment]
    return fused.FrameShape(num_parameters, layout.digest, fragment)


def join_encoded(frame: bytes, buffers: Tensor) -> bytes:
    """Append the buffers' values to the parameters' frame. Raises NonFiniteFrame."""
    return frame + bytes_from_vector(_finite(buffers)) if len(buffers) else frame


def decode_fragment(data: codec.Bytes, layout: Layout, fragment: int, *, out: Tensor | None = None) -> Tensor:
    """Return the fragment's vector, in `out` if given. Raises FrameError."""
    frame, values = split_encoded(data, layout, fragment)
    out = zero_vector(layout.num_elements[fragment]) if out is None else out
    parameters, buffers = layout.split(fragment, out)
    size = len(parameters)
    if fused.handles(frame, size):
        fused.decode(frame, frame_shape(layout, fragment), parameters)
    else:
        codec.decode(frame, num_elements=size, layout_digest=layout.digest, fragment=fragment, out=parameters)
    buffers.copy_(values)
    return out


def split_encoded(data: codec.Bytes, layout: Layout, fragment: int) -> tuple[codec.Bytes, Tensor]:
    """Return the parameters' frame, unchecked, and the buffers' values. Raises FrameError."""
    count = layout.num_buffer_elements[fragment]
    if not count:
        return data, zero_vector(0)
    view, size = memoryview(data).cast("B"), BYTES_PER_ELEMENT * count
    if len(view) < size:
        raise TruncatedFrame(f"the frame has {len(view)} bytes, but the model's buffers alone take {size}")
    return view[:-size], _finite(vector_from_bytes(view[-size:], num_elements=count))


def _finite(values: Tensor) -> Tensor:
    if not bool(values.isfinite().all()):
        raise NonFiniteFrame("a buffer holds NaN or infinity")
    return values
