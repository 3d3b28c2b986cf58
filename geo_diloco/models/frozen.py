"""Keep a LoRA run's frozen base in 16 or 4 bits, whatever the precision of the computation.

A compact matrix is expanded for each use, in both passes, so no expanded copy outlives its layer.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.common.observability import one_line
from geo_diloco.devices.accelerators import compute_dtype
from geo_diloco.devices.memory import is_out_of_memory, is_placeholder, placeholder
from geo_diloco.errors import ConfigError
from geo_diloco.models.tensor_files import release_pages

HALF = (torch.bfloat16, torch.float16)
BLOCK_SIZE = 64
QUANTIZED_BYTES = 0.5 + 4 / BLOCK_SIZE
"""Bytes per 4-bit weight: an NF4 code, and its share of the block's float32 scale."""
EXPANDED_MAX = 1 << 22
"""A 16-bit matrix is expanded in slices of at most this many weights."""
_READ_DIRECTLY = frozenset({"out_proj", "dt_proj", "gate", "router"})
"""The names of layers whose weight some models use directly, without calling the layer."""


@dataclass(frozen=True)
class Streaming:
    """How a base's layers are fetched from files."""

    folder: Path | None = None
    """Where weights that need a conversion are kept after it. Without a folder, every fetch converts them."""
    prefetches: bool = True


@dataclass(frozen=True)
class Placement:
    """Where a model is loaded, and how its frozen base is used."""

    device: torch.device = torch.device("cpu")  # noqa: RUF009 - immutable
    dtype: torch.dtype = torch.float32
    """The dtype of the computation. With float32, matrices keep the precision in which they were stored."""
    quantize: bool = False
    streaming: Streaming | None = None
    replicas: int = 1
    """With FSDP, how many groups of ranks each shard a whole copy."""
    host_masters: bool = False
    """Whether the master weights and the optimizer's state stay in main memory."""


class FrozenLinear(nn.Linear):
    """A linear layer whose weight is in half precision or, if it has `scales`, in 4 bits."""

    def forward(self, input: Tensor) -> Tensor:
        dtype, shape = compute_dtype(input), (self.out_features, self.in_features)
        output: Tensor = _Product.apply(input.to(dtype), self.weight, getattr(self, "scales", None), shape)
        return output if self.bias is None else output + self.bias.to(dtype)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, input: Tensor, weight: Tensor, scales: Tensor | None, shape: tuple[int, int]) -> Tensor:
        ctx.save_for_backward(weight, scales)
        ctx.shape = shape
        return project(input, weight if scales is None else _dequantized(weight, scales, shape, input.dtype))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        weight, scales = ctx.saved_tensors
        if scales is not None:
            weight = _dequantized(weight, scales, ctx.shape, gradient.dtype)
        return project_back(gradient, weight), None, None, None


def project(input: Tensor, weight: Tensor) -> Tensor:
    """Return `input @ weight.T` in the input's type, without a converted copy of a large weight."""
    if not _is_sliced(weight, input.dtype):
        return nn.functional.linear(input, weight.to(input.dtype))
    output = input.new_empty((*input.shape[:-1], len(weight)))
    for rows, matrix in _slices(weight, input.dtype):
        output[..., rows] = nn.functional.linear(input, matrix)
    return output


def project_back(gradient: Tensor, weight: Tensor) -> Tensor:
    """Return `gradient @ weight` in the same way."""
    if not _is_sliced(weight, gradient.dtype):
        return gradient @ weight.to(gradient.dtype)
    flat = gradient.reshape(-1, len(weight))
    total = flat.new_zeros((len(flat), weight.shape[1]))
    for rows, matrix in _slices(weight, gradient.dtype):
        total.addmm_(flat[:, rows], matrix)
    return total.view(*gradient.shape[:-1], -1)


def _is_sliced(weight: Tensor, dtype: torch.dtype) -> bool:
    return weight.dtype in HALF and dtype == torch.float32 and weight.numel() > EXPANDED_MAX


def _slices(weight: Tensor, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
    """Yield the rows of each slice and their converted values, which the next slice overwrites."""
    count = max(1, EXPANDED_MAX // weight.shape[1])
    buffer = weight.new_empty((count, weight.shape[1]), dtype=dtype)
    for start in range(0, len(weight), count):
        stored = weight[start : start + count]
        converted = buffer[: len(stored)].copy_(stored)
        release_pages(stored)
        yield slice(start, start + count), converted


def has_quantizer() -> bool:
    """Return whether the library for 4-bit weights is installed, without importing it."""
    return find_spec("bitsandbytes") is not None


def is_quantizable(name: str, shape: Sequence[int]) -> bool:
    """Whether the weight of a linear layer other than the output layer may be kept in 4 bits."""
    return len(shape) == 2 and math.prod(shape) % BLOCK_SIZE == 0 and not _is_read_directly(name)


def place_(owner: nn.Module, name: str, parameter: Tensor, value: Tensor, placement: Placement) -> None:
    """Set a frozen parameter of `owner` to a copy of `value` on the placement's device.

    Raises ConfigError if the device or bitsandbytes fails for another reason than a lack of memory.
    """
    try:
        _place(owner, name, parameter, value, placement)
    except (RuntimeError, OSError, AttributeError) as error:  # the last two come from loading a native library
        if is_out_of_memory(error):
            raise
        remedy = "check the device with `geo-diloco bench device`, or pass another --device"
        if placement.quantize:
            remedy = "check bitsandbytes with `python -m bitsandbytes`, or pass --no-quantize-base"
        raise ConfigError(
            f"the base model can't be put on {placement.device} ({one_line(error)})", remedy=remedy
        ) from error


def _place(owner: nn.Module, name: str, parameter: Tensor, value: Tensor, placement: Placement) -> None:
    if quantizes(owner, name, value, placement):
        parameter.data, state = _bitsandbytes().quantize_4bit(
            value.to(placement.device), blocksize=BLOCK_SIZE, quant_type="nf4"
        )
        owner.scales = nn.Parameter(state.absmax, requires_grad=False)
    else:
        parameter.data = value.to(placement.device, placed_dtype(owner, name, value, placement), copy=True)


def quantizes(owner: nn.Module, name: str, value: Tensor, placement: Placement) -> bool:
    return placement.quantize and type(owner) is nn.Linear and is_quantizable(name, value.shape)


def placed_dtype(owner: nn.Module, name: str, value: Tensor, placement: Placement) -> torch.dtype:
    """Return the type in which a stored tensor is kept, unless it is quantized."""
    if placement.dtype in HALF:  # a vector stored in float32 may need that precision
        is_half = value.dim() > 1 or value.dtype in HALF
        return placement.dtype if is_half else torch.float32
    return value.dtype if _stays_half(owner, name, value) else torch.float32


def expand_on_use(model: nn.Module, dtype: torch.dtype) -> None:
    """Make a model convert its 16-bit or 4-bit frozen matrices to `dtype` each time it uses them."""
    for prefix, module in model.named_modules():
        own = dict(module.named_parameters(recurse=False))
        half = [name for name, each in own.items() if each.dtype in HALF and dtype == torch.float32]
        kept = [name for name in half if _stays_half(module, f"{prefix}.{name}", own[name])]
        for name in set(half) - set(kept):
            own[name].data = _as_float32(own[name].data)
        if type(module) is nn.Linear and (kept or own["weight"].dtype == torch.uint8):
            module.__class__ = FrozenLinear
        elif isinstance(module, nn.Embedding) and kept:
            module.register_forward_hook(lambda _, __, output: output.float())
        elif kept:
            # peft's wrappers add an adapter to stacked weights in their dtype, so these must be expanded before that.
            outermost = model.get_submodule(re.sub(r"(\.base_layer)+$", "", prefix))
            _expand_while_called(outermost, module, kept)


def _as_float32(tensor: Tensor) -> Tensor:
    if is_placeholder(tensor):  # a streamed weight is converted when it is fetched
        return placeholder(torch.empty(tensor.shape, device="meta"), torch.nan, tensor.device)
    return tensor.float()


def _is_read_directly(name: str) -> bool:
    return name.replace(".base_layer", "").removesuffix(".weight").rpartition(".")[2] in _READ_DIRECTLY


def _stays_half(owner: nn.Module, name: str, value: Tensor) -> bool:
    """Whether float32 computation can use this tensor as it is stored: a matrix, or a stack of experts' matrices."""
    if value.dtype not in HALF:
        return False
    if value.dim() == 3:
        return ".experts." in name
    return (
        value.dim() == 2
        and (type(owner) is nn.Linear or isinstance(owner, nn.Embedding))
        and not _is_read_directly(name)
    )


def _expand_while_called(called: nn.Module, owner: nn.Module, names: Sequence[str]) -> None:
    compact: dict[str, nn.Parameter] = {}

    def expand(*_: object) -> None:
        compact.update({name: owner.get_parameter(name) for name in names})
        for name, weight in compact.items():
            owner.register_parameter(name, nn.Parameter(weight.float(), False))

    def restore(*_: object) -> None:
        while compact:
            owner.register_parameter(*compact.popitem())

    called.register_forward_pre_hook(expand)
    called.register_forward_hook(restore, always_call=True)


def _dequantized(weight: Tensor, scales: Tensor, shape: tuple[int, int], dtype: torch.dtype) -> Tensor:
    library = _bitsandbytes()
    state = library.QuantState(scales, torch.Size(shape), blocksize=BLOCK_SIZE, quant_type="nf4", dtype=dtype)
    expanded: Tensor = library.dequantize_4bit(weight, state)
    return expanded


def _bitsandbytes() -> Any:
    try:
        from bitsandbytes import functional
    except ImportError as error:
        raise ConfigError(
            f"a 4-bit base needs bitsandbytes ({error}); run `pip install bitsandbytes`, or pass --no-quantize-base"
        ) from error
    return functional
