"""Wrap hivemind's codecs for comparison in `benchmarks.parts codec`.

They are called as its averager calls them: from a tensor to a protobuf message to bytes, and back. Its 8-bit codecs
fail to decode with numpy 2.4 and newer, which no longer converts a one-element array to a scalar. `_extract` does the
same steps without that conversion.
"""

from __future__ import annotations

import warnings
from typing import Any

import torch
from torch import Tensor

from geo_diloco.runtime.discovery.dht import import_package_lazily

FLOAT16 = "FLOAT16"
UNIFORM_8BIT = "UNIFORM_8BIT"
QUANTILE_8BIT = "QUANTILE_8BIT"
_SIZE_BYTES = 8


class HivemindCodec:
    """Encode and decode with the hivemind codec of the given name."""

    def __init__(self, name: str) -> None:
        import_package_lazily("hivemind")  # its `__init__` needs `torch.jit.script`, which torch no longer has
        from hivemind.compression import CompressionInfo
        from hivemind.proto import runtime_pb2

        self._codec = averager_codec(name)
        self._info: Any = CompressionInfo
        self._message: Any = runtime_pb2.Tensor

    def encode(self, vector_N: Tensor) -> bytes:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # hivemind uses a deprecated torch API
            message = self._codec.compress(vector_N, self._info.from_tensor(vector_N))
        data: bytes = message.SerializeToString()
        return data

    def decode(self, data: bytes) -> Tensor:
        message = self._message()
        message.ParseFromString(data)
        decoded: Tensor = self._codec.extract(message)
        return decoded


def averager_codec(name: str) -> Any:
    """Return a codec for `DecentralizedAverager(compression=...)`.

    This also registers the patched decoder with hivemind, so call it before the averager starts.
    """
    from hivemind.compression import (
        Float16Compression,
        Quantile8BitQuantization,
        Uniform8BitQuantization,
        serialization,
    )

    if name == FLOAT16:
        return Float16Compression()
    kind = {UNIFORM_8BIT: Uniform8BitQuantization, QUANTILE_8BIT: Quantile8BitQuantization}[name]
    patched = type(kind.__name__, (kind,), {"extract": lambda self, message: _extract(message)})()
    serialization._BASE_COMPRESSION_TYPES[name] = patched
    return patched


def _extract(message: Any) -> Tensor:
    """Decode as hivemind's `Quantization.extract` does, in a way that works with numpy 2.4."""
    begin = _SIZE_BYTES + 4 * int.from_bytes(message.buffer[:_SIZE_BYTES], "little")
    data = memoryview(bytearray(message.buffer))
    codebook = torch.frombuffer(data[_SIZE_BYTES:begin], dtype=torch.float32)
    indices = torch.frombuffer(data[begin:], dtype=torch.uint8).to(torch.int64).reshape(tuple(message.size))
    return codebook.to(getattr(torch, message.dtype))[indices].requires_grad_(message.requires_grad)
