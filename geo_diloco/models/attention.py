"""Attention that takes a fused kernel and, in packed rows, skips the pairs of tokens from different examples.

transformers gives packed rows a dense mask, with which a kernel computes the whole square. The examples are read back
from that mask once per pass, so a mask of any other form, such as that of a short sliding window, is used as it is.

    mask    1 . . . .
            1 1 . . .       lengths  2 3
            . . 1 . .       offsets  0 2 5
            . . 1 1 .
            . . 1 1 1

Reading a mask waits for the device, which neither a compiled layer nor a CUDA graph may do. Within `known_examples`,
transformers therefore builds no mask, and passes a `StandInMask` to the layers instead.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.common.observability import one_line
from geo_diloco.devices.accelerators import compute_dtype, has_flash_attention, has_fused_attention
from geo_diloco.devices.graphs import is_recording
from geo_diloco.devices.memory import is_out_of_memory

_ENABLED = "geo_diloco_attention"
_EXAMPLES = "geo_diloco_examples"
_SCORE_OPTIONS = ("dropout", "position_bias", "s_aux", "softcap")
"""The arguments of transformers' attention that the kernels for packed rows do not implement."""
TOLERANCE = 0.05
"""The largest relative error of a kernel's results on the probe."""


@dataclass(frozen=True)
class ExampleBounds:
    """The examples of a batch whose rows are laid end to end."""

    offsets: Tensor
    longest: int
    lengths: list[int] | None = None
    """None if only the device knows them."""

    @classmethod
    def of(cls, lengths: list[int], device: torch.device) -> ExampleBounds:
        return cls(torch.tensor([0, *accumulate(lengths)], dtype=torch.int32, device=device), max(lengths), lengths)


class StandInMask:
    """A causal mask within examples. It is no tensor, so a model that computes with its mask fails visibly."""

    def __init__(self, offsets: Tensor | None, window: int | None = None) -> None:
        """Without `offsets`, each row is one example. `window` is how many tokens each one sees, with itself."""
        self.offsets = offsets
        self.window = window

    def dense(self, rows: int, length: int) -> Tensor | None:
        """Return the mask that transformers would build."""
        if self.offsets is None:
            return None
        places = torch.arange(rows * length, device=self.offsets.device, dtype=torch.int32).view(rows, 1, length, 1)
        numbers = (places >= self.offsets).sum(dim=3, keepdim=True)
        distances = places - places.mT
        return (numbers == numbers.mT) & (distances >= 0) & (distances < (self.window or length))


_known: ContextVar[StandInMask | None] = ContextVar("known_examples", default=None)


@dataclass
class _UngroupedLayer:
    """Stands for a layer whose keys and values are repeated already."""

    is_causal: bool


PackedKernel = Callable[[Tensor, Tensor, Tensor, ExampleBounds, float | None], Tensor]
"""Takes queries, keys and values as [tokens, heads, width], their examples, and the scale of the scores."""


def use_fast_attention(model: nn.Module) -> None:
    """Route a transformers model's attention through this module. Other models in the process keep their own."""
    layers = [each for each in model.modules() if hasattr(each, "is_causal") and hasattr(each, "config")]
    if layers:
        _register()
    for layer in layers:
        setattr(layer, _ENABLED, True)


def takes_stand_in_masks(model: nn.Module) -> bool:
    """Whether a model leaves its masks to our attention. One that supports FlashAttention must work without them."""
    decoder = getattr(model, "get_decoder", lambda: model)()  # without a vision tower, which text does not reach
    layers = [each for each in decoder.modules() if hasattr(each, "is_causal")]
    is_ours = all(each.is_causal is True and hasattr(each, _ENABLED) for each in layers)
    return bool(layers) and is_ours and bool(getattr(decoder, "_supports_flash_attn", False))


@contextmanager
def known_examples(offsets: Tensor | None) -> Iterator[None]:
    """Declare the examples of the forward passes in this block. Any padding must be at the end of its row."""
    token = _known.set(StandInMask(offsets))
    try:
        yield
    finally:
        _known.reset(token)


def _make_mask(standard: Callable[..., Any], **options: Any) -> Any:
    known = _known.get()
    if known is None or options.get("use_vmap"):  # the model has added a rule of its own
        return standard(**options)
    length, window = options["q_length"], options.get("local_size")
    if window is None or window >= length:
        return known
    if window != getattr(options["config"], "sliding_window", None):  # attention in chunks
        return standard(**options)
    if known.offsets is not None:
        return StandInMask(known.offsets, window)
    ends = torch.arange(options["batch_size"] + 1, dtype=torch.int32, device=options["device"])
    return StandInMask(length * ends, window)


@cache
def _register() -> None:
    from transformers import AttentionInterface, AttentionMaskInterface

    standard = AttentionInterface()["sdpa"]
    fast = partial(_attend, standard)

    def choose(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        attend = fast if getattr(layer, _ENABLED, False) else standard
        return attend(layer, *args, **kwargs)

    AttentionInterface.register("sdpa", choose)
    AttentionMaskInterface.register("sdpa", partial(_make_mask, AttentionMaskInterface()["sdpa"]))


def _attend(
    standard: Callable[..., Any],
    layer: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | StandInMask | None,
    *args: Any,
    **options: Any,
) -> Any:
    """Compute what `standard` does, from tensors of shape [rows, heads, length, width]."""
    dtype = compute_dtype(query)
    changes_scores = bool(args) or any(_is_set(options.get(name)) for name in _SCORE_OPTIONS)
    rows, _, length, _ = query.shape
    examples = None if changes_scores else _examples_of(attention_mask, rows, length)
    if examples is not None and examples.lengths is not None and len(examples.lengths) == rows:
        attention_mask = None
        options["is_causal"] = True
    elif examples is not None and (kernel := _kernel_for(examples, dtype, query, key, value)) is not None:
        queries, keys, values = (each.transpose(1, 2).flatten(0, 1).to(dtype) for each in (query, key, value))
        output = kernel(queries, keys, values, examples, options.get("scaling"))
        return torch.unflatten(output, 0, (rows, -1)), None
    if isinstance(attention_mask, StandInMask):
        attention_mask = attention_mask.dense(rows, length)
    if attention_mask is None and not _takes_grouped_heads(query.device, dtype):
        key = _with_heads_of(query, key)
        value = _with_heads_of(query, value)
        layer = _UngroupedLayer(layer.is_causal)
    return standard(layer, query, key, value, attention_mask, *args, **options)


def _is_set(option: object) -> bool:
    return isinstance(option, Tensor) or bool(option)


_has_flash = lru_cache(maxsize=16)(has_flash_attention)


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _takes_grouped_heads(device: torch.device, dtype: torch.dtype) -> bool:
    """Among CUDA's fused kernels only FlashAttention does. Without it, grouped heads get the quadratic kernel."""
    return device.type != "cuda" or _has_flash(device, dtype)


def _with_heads_of(query: Tensor, grouped: Tensor) -> Tensor:
    repeats = query.shape[1] // grouped.shape[1]
    return grouped if repeats == 1 else grouped.repeat_interleave(repeats, dim=1)


def _examples_of(mask: Tensor | StandInMask | None, rows: int, length: int) -> ExampleBounds | None:
    """Return the examples that a mask separates. All layers get the same mask, which keeps the answer."""
    if isinstance(mask, StandInMask):
        # A window keeps the dense mask. The first batch, which checks the kernels, may be too short to reach it.
        return None if mask.offsets is None or mask.window is not None else ExampleBounds(mask.offsets, length)
    if mask is None or torch.compiler.is_compiling():
        return None
    if mask.dtype != torch.bool or mask.shape != (rows, 1, length, length) or is_recording():
        return None
    if not hasattr(mask, _EXAMPLES):
        setattr(mask, _EXAMPLES, _read_examples(mask[:, 0]))
    examples: ExampleBounds | None = getattr(mask, _EXAMPLES)
    return examples


def _read_examples(mask: Tensor) -> ExampleBounds | None:
    """Return None unless each token sees exactly itself and the earlier tokens of its example."""
    is_token = mask.diagonal(0, 1, 2)  # no token sees masked padding, so the padding's own result does not matter
    is_start = torch.ones_like(is_token)
    is_start[:, 1:] = is_token[:, 1:] & ~mask.diagonal(-1, 1, 2)
    numbers = is_start.cumsum(1)
    expected = (numbers[:, :, None] == numbers[:, None, :]).tril_()
    if (expected.ne_(mask).any(2) & is_token).any():
        return None
    starts = is_start.cpu().flatten().nonzero().flatten()
    lengths = starts.diff(append=torch.tensor([is_start.numel()]))
    return ExampleBounds.of(lengths.tolist(), mask.device)


def _kernel_for(examples: ExampleBounds, dtype: torch.dtype, *inputs: Tensor) -> PackedKernel | None:
    device = inputs[0].device
    shapes = tuple((int(each.shape[1]), int(each.shape[3])) for each in inputs)
    if examples.lengths is not None:
        return packed_kernel(device, dtype, shapes)
    is_flash, is_memory_efficient = _fused_choice(device, dtype, shapes)
    return _flash if is_flash else _memory_efficient if is_memory_efficient else None


@torch.compiler.assume_constant_result  # type: ignore[untyped-decorator]
def _fused_choice(device: torch.device, dtype: torch.dtype, shapes: tuple[tuple[int, int], ...]) -> tuple[bool, bool]:
    """Give the result of `packed_kernel` as constants, so that a compiled graph does not hold its probe."""
    kernel = packed_kernel(device, dtype, shapes)
    return kernel is _flash, kernel is _memory_efficient


@lru_cache(maxsize=16)
def packed_kernel(device: torch.device, dtype: torch.dtype, shapes: tuple[tuple[int, int], ...]) -> PackedKernel | None:
    """Return the best kernel that is right on this device, or None, with a warning, if the dense mask must be used.

    `shapes` gives the number and the width of the heads of queries, keys and values.
    """
    if device.type == "cpu" or not has_fused_attention(device, dtype):
        return _each_example
    problem = ""
    for kernel in (_flash, _memory_efficient) if has_flash_attention(device, dtype) else (_memory_efficient,):
        try:
            _check_kernel(kernel, device, dtype, shapes)
        except Exception as error:  # the type depends on the device and on the version of torch
            if is_out_of_memory(error):
                raise
            problem = one_line(error)
        else:
            return kernel
    warnings.warn(f"packed rows use a dense attention mask on {device}, which is slower: {problem}", stacklevel=1)
    return None


def _check_kernel(
    kernel: PackedKernel, device: torch.device, dtype: torch.dtype, shapes: tuple[tuple[int, int], ...]
) -> None:
    """Raise an exception unless the kernel's output and gradients match those in float32 on the CPU."""
    lengths = [5, 1, 70, 20]

    def results(attend: PackedKernel, device: torch.device, dtype: torch.dtype) -> list[Tensor]:
        generator = torch.Generator().manual_seed(0)
        inputs = [torch.randn(sum(lengths), *shape, generator=generator).requires_grad_() for shape in shapes]
        query, key, value = (each.to(device, dtype) for each in inputs)
        padded = ExampleBounds.of([*lengths, 0, 0], device)  # as in a staged batch
        output = attend(query, key, value, ExampleBounds(padded.offsets, 256, lengths), 0.07).float().cpu()
        return [output.detach(), *torch.autograd.grad(output.square().sum(), inputs)]

    # The probe runs inside a layer, and activation checkpointing must not record what it saves.
    own_hooks = torch.autograd.graph.saved_tensors_hooks(Tensor.detach, lambda tensor: tensor)
    with own_hooks, torch.inference_mode(False), torch.enable_grad():
        found = results(kernel, device, dtype)
        expected = results(_each_example, torch.device("cpu"), torch.float32)
    if not all((one - other).norm() <= TOLERANCE * other.norm() for one, other in zip(found, expected, strict=True)):
        raise ArithmeticError("the fused kernel gave a wrong result")


def _each_example(query: Tensor, key: Tensor, value: Tensor, examples: ExampleBounds, scale: float | None) -> Tensor:
    """Make one call per example. On a GPU with fused kernels, so many launches would cost more than they save."""
    assert examples.lengths is not None
    attend = partial(nn.functional.scaled_dot_product_attention, is_causal=True, scale=scale, enable_gqa=True)
    parts = [each[None].transpose(1, 2).split(examples.lengths, dim=2) for each in (query, key, value)]  # type: ignore[no-untyped-call]
    return torch.cat([attend(*each).squeeze(0).transpose(0, 1) for each in zip(*parts, strict=True)])


def _flash(query: Tensor, key: Tensor, value: Tensor, examples: ExampleBounds, scale: float | None) -> Tensor:
    """Its operator is private, and `_check_kernel` guards it. `varlen_attn` takes no grouped heads in torch 2.11."""
    bounds = (examples.offsets, examples.offsets, examples.longest, examples.longest)
    output: Tensor = torch.ops.aten._flash_attention_forward(
        query, key, value, *bounds, dropout_p=0.0, is_causal=True, return_debug_mask=False, scale=scale
    )[0]
    return output


def _memory_efficient(
    query: Tensor, key: Tensor, value: Tensor, examples: ExampleBounds, scale: float | None
) -> Tensor:
    """The kernel of cards without FlashAttention. Its operator is private, and `_check_kernel` guards it."""
    output: Tensor = torch.ops.aten._efficient_attention_forward(
        query[None],
        _with_heads_of(query, key)[None],
        _with_heads_of(query, value)[None],
        bias=None,
        cu_seqlens_q=examples.offsets,
        cu_seqlens_k=examples.offsets,
        max_seqlen_q=examples.longest,
        max_seqlen_k=examples.longest,
        dropout_p=0.0,
        custom_mask_type=1,  # causal
        compute_log_sumexp=torch.is_grad_enabled(),
        scale=scale,
    )[0]
    return output.squeeze(0)
