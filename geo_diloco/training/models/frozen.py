"""Keep a LoRA run's frozen base in 16 or 4 bits, whatever the precision of the computation.

A compact matrix is expanded for each use, in both passes, so no expanded copy outlives its layer.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.errors import ConfigError
from geo_diloco.training.devices import compute_dtype
from geo_diloco.training.lifecycle.memory import is_out_of_memory
from geo_diloco.training.models.hub import one_line

HALF = (torch.bfloat16, torch.float16)
BLOCK_SIZE = 64
QUANTIZED_BYTES = 0.5 + 4 / BLOCK_SIZE
"""Bytes per 4-bit weight: an NF4 code, and its share of the block's float32 scale."""
_READ_DIRECTLY = frozenset({"out_proj", "dt_proj", "gate", "router"})
"""The names of layers whose weight some models use directly, without calling the layer."""


@dataclass(frozen=True)
class Placement:
    """Where a frozen base is loaded, and how it is used."""

    device: torch.device = torch.device("cpu")  # noqa: RUF009 - immutable
    dtype: torch.dtype = torch.float32
    """The dtype of the computation. With float32, matrices keep the precision in which they were stored."""
    quantize: bool = False


class FrozenLinear(nn.Linear):
    """A linear layer whose weight is in half precision or, if it has `scales`, in 4 bits."""

    def forward(self, input: Tensor) -> Tensor:
        dtype, shape = compute_dtype(input), (self.out_features, self.in_features)
        output: Tensor = _Product.apply(input.to(dtype), self.weight, getattr(self, "scales", None), shape)  # type: ignore[no-untyped-call]
        return output if self.bias is None else output + self.bias.to(dtype)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, input: Tensor, weight: Tensor, scales: Tensor | None, shape: tuple[int, int]) -> Tensor:
        ctx.save_for_backward(weight, scales)
        ctx.shape = shape
        return nn.functional.linear(input, _expanded(weight, scales, shape, input.dtype))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        weight, scales = ctx.saved_tensors
        return gradient @ _expanded(weight, scales, ctx.shape, gradient.dtype), None, None, None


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
    if placement.quantize and type(owner) is nn.Linear and is_quantizable(name, value.shape):
        parameter.data, state = _bitsandbytes().quantize_4bit(
            value.to(placement.device), blocksize=BLOCK_SIZE, quant_type="nf4"
        )
        owner.scales = nn.Parameter(state.absmax, requires_grad=False)
    elif placement.dtype in HALF:  # a vector stored in float32 may need that precision
        is_half = value.dim() > 1 or value.dtype in HALF
        parameter.data = value.to(placement.device, placement.dtype if is_half else torch.float32, copy=True)
    else:
        dtype = value.dtype if _stays_half(owner, name, value) else torch.float32
        parameter.data = value.to(placement.device, dtype, copy=True)


def expand_on_use(model: nn.Module, dtype: torch.dtype) -> None:
    """Make a model convert its 16-bit or 4-bit frozen matrices to `dtype` each time it uses them."""
    for prefix, module in model.named_modules():
        own = dict(module.named_parameters(recurse=False))
        half = [name for name, each in own.items() if each.dtype in HALF and dtype == torch.float32]
        kept = [name for name in half if _stays_half(module, f"{prefix}.{name}", own[name])]
        for name in set(half) - set(kept):
            own[name].data = own[name].data.float()
        if type(module) is nn.Linear and (kept or own["weight"].dtype == torch.uint8):
            module.__class__ = FrozenLinear
        elif isinstance(module, nn.Embedding) and kept:
            module.register_forward_hook(lambda _, __, output: output.float())
        elif kept:
            # peft's wrappers add an adapter to stacked weights in their dtype, so these must be expanded before that.
            outermost = model.get_submodule(re.sub(r"(\.base_layer)+$", "", prefix))
            _expand_while_called(outermost, module, {name: own[name] for name in kept})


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


def _expand_while_called(called: nn.Module, owner: nn.Module, compact: dict[str, nn.Parameter]) -> None:
    def expand(*_: object) -> None:
        for name, weight in compact.items():
            owner.register_parameter(name, nn.Parameter(weight.float(), False))

    def restore(*_: object) -> None:
        for name, weight in compact.items():
            owner.register_parameter(name, weight)

    called.register_forward_pre_hook(expand)
    called.register_forward_hook(restore, always_call=True)


def _expanded(weight: Tensor, scales: Tensor | None, shape: tuple[int, int], dtype: torch.dtype) -> Tensor:
    if scales is None:
        return weight.to(dtype)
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
