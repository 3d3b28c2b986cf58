"""The format of torchft's quantization on GPUs: each row is a float32 scale and one byte for each element."""

from __future__ import annotations

import math

import torch
from torch import Tensor, nn

SCALE_BYTES = 4


def as_rows(vector: Tensor, width: int, multiple: int = 1) -> Tensor:
    """Pad a vector with zeros until its number of rows is divisible by `multiple`."""
    size = math.ceil(len(vector) / (width * multiple)) * width * multiple
    return nn.functional.pad(vector, (0, size - len(vector))).view(-1, width)


def pack(rows: Tensor) -> Tensor:
    scales = (127 / rows.abs().amax(dim=1, keepdim=True)).nan_to_num(posinf=1.0)
    return torch.cat([scales.view(torch.int8), (rows * scales).round().to(torch.int8)], dim=1)


def unpack(packed: Tensor) -> Tensor:
    scales = packed[:, :SCALE_BYTES].contiguous().view(torch.float32)
    return packed[:, SCALE_BYTES:] / scales
