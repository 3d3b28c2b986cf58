"""Attention that takes a fused kernel and, in packed rows, skips the pairs of tokens from different examples.

transformers gives packed rows a dense mask, with which a kernel computes the whole square. The examples are read back
from that mask once per pass, so a mask of any other form, such as that of a short sliding window, is used as it is.

    mask    1 . . . .
            1 1 . . .       lengths  2 3
            . . 1 . .       offsets  0 2 5
            . . 1 1 .
            . . 1 1 1
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, lru_cache, partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn

from geo_diloco.common.observability import one_line
from geo_diloco.devices.accelerators import compute_dtype, has_flash_attention, has_fused_attention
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

    lengths: list[int]
    offsets: Tensor

    @classmethod
    def of(cls, lengths: list[int], device: torch.device) -> ExampleBounds:
        return cls(lengths, torch.tensor([0, *accumulate(lengths)], dtype=torch.int32, device=device))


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


@cache
def _register() -> None:
    from transformers import AttentionInterface

    standard = AttentionInterface()["sdpa"]
    fast = partial(_attend, standard)

    def choose(layer: nn.Module, *args: Any, **kwargs: Any) -> Any:
        attend = fast if getattr(layer, _ENABLED, False) else standard
        return attend(layer, *args, **kwargs)

    AttentionInterface.register("sdpa", choose)


def _attend(
    standard: Callable[..., Any],
    layer: Any,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    *args: Any,
    **options: Any,
) -> Any:
    """Compute what `standard` does, from tensors of shape [rows, heads, length, width]."""
    dtype = compute_dtype(query)
    changes_scores = bool(args) or any(_is_set(options.get(name)) for name in _SCORE_OPTIONS)
    is_compiled = torch.compiler.is_compiling()  # a graph cannot depend on the examples, so it keeps the dense mask
    examples = None if changes_scores or is_compiled else _examples_of(attention_mask, query)
    if examples is not None and len(examples.lengths) == len(query):
        attention_mask = None
        options["is_causal"] = True
    elif examples is not None:
        shapes = tuple((each.shape[1], each.shape[3]) for each in (query, key, value))
        kernel = packed_kernel(query.device, dtype, shapes)
        if kernel is not None:
            queries, keys, values = (each.transpose(1, 2).flatten(0, 1).to(dtype) for each in (query, key, value))
            output = kernel(queries, keys, values, examples, options.get("scaling"))
            return torch.unflatten(output, 0, (len(query), -1)), None
    if attention_mask is None and not _takes_grouped_heads(query.device, dtype):
        key = _with_heads_of(query, key)
        value = _with_heads_of(query, value)
        layer = _UngroupedLayer(layer.is_causal)
    return standard(layer, query, key, value, attention_mask, *args, **options)


def _is_set(option: object) -> bool:
    return isinstance(option, Tensor) or bool(option)


_has_flash = lru_cache(maxsize=16)(has_flash_attention)


def _takes_grouped_heads(device: torch.device, dtype: torch.dtype) -> bool:
    """Among CUDA's fused kernels only FlashAttention does. Without it, grouped heads get the quadratic kernel."""
    if device.type != "cuda":
        return True
    return not torch.compiler.is_compiling() and _has_flash(device, dtype)  # a graph must not hold the probe


def _with_heads_of(query: Tensor, grouped: Tensor) -> Tensor:
    repeats = query.shape[1] // grouped.shape[1]
    return grouped if repeats == 1 else grouped.repeat_interleave(repeats, dim=1)


def _examples_of(mask: Tensor | None, query: Tensor) -> ExampleBounds | None:
    """Return the examples that a mask separates. All layers get the same mask, which keeps the answer."""
    rows, _, length, _ = query.shape
    if mask is None or mask.dtype != torch.bool or mask.shape != (rows, 1, length, length):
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
        output = attend(query, key, value, ExampleBounds.of(lengths, device), 0.07).float().cpu()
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
    attend = partial(nn.functional.scaled_dot_product_attention, is_causal=True, scale=scale, enable_gqa=True)
    parts = [each[None].transpose(1, 2).split(examples.lengths, dim=2) for each in (query, key, value)]  # type: ignore[no-untyped-call]
    return torch.cat([output.squeeze(0).transpose(0, 1) for output in map(attend, *parts, strict=True)])


def _flash(query: Tensor, key: Tensor, value: Tensor, examples: ExampleBounds, scale: float | None) -> Tensor:
    from torch.nn.attention.varlen import varlen_attn  # older versions of torch lack it

    longest = max(examples.lengths)
    bounds = (examples.offsets, examples.offsets, longest, longest)
    output = varlen_attn(query, key, value, *bounds, scale=scale, window_size=(-1, 0), enable_gqa=True)
    assert isinstance(output, Tensor)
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
        max_seqlen_q=max(examples.lengths),
        max_seqlen_k=max(examples.lengths),
        dropout_p=0.0,
        custom_mask_type=1,  # causal
        compute_log_sumexp=torch.is_grad_enabled(),
        scale=scale,
    )[0]
    return output.squeeze(0)
