"""Steer transformers away from kernels that fail, or that are slow, on the device in use."""

from __future__ import annotations

import importlib.util
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from types import MethodType
from typing import Any

from torch import nn

from geo_diloco.devices.accelerators import compute_dtype
from geo_diloco.models.attention import use_fast_attention
from geo_diloco.models.experts import count_choices
from geo_diloco.models.loss import replaced_forward

_GPU_ONLY_PACKAGES = ("causal_conv1d", "fla", "mamba_ssm")
_CASTS_INPUT = "cast_input_dtype_enabled"
_current_layer = threading.local()


@contextmanager
def fast_kernels(model: nn.Module) -> Iterator[None]:
    """Spare a model needless work in attention, adapters and experts. One with 16-bit weights then needs autocast."""
    use_fast_attention(model)
    with ExitStack() as stack:
        for name, module in model.named_modules():
            # peft would cast each adapter's input to float32, and autocast would cast it back and save that copy.
            # Its own `disable_input_dtype_casting` fails on the kinds of layers that lack this switch.
            if vars(module).get(_CASTS_INPUT):
                setattr(module, _CASTS_INPUT, False)
                stack.callback(setattr, module, _CASTS_INPUT, True)
            if name.endswith("experts") and "forward" not in vars(module):
                # With a hook or a partial instead of a method, each compiled layer would need a graph of its own.
                stack.enter_context(replaced_forward(module, MethodType(_call_experts, module)))
        yield


def _call_experts(experts: nn.Module, *args: Any, **kwargs: Any) -> Any:
    """Shadow stacked weights with 16-bit copies for one call, because autocast has no rule for grouped products."""
    count_choices(experts, args, kwargs)
    copies = {}
    for name, weight in experts.named_parameters(recurse=False):
        is_aligned = all(size % 8 == 0 for size in weight.shape[1:])  # the kernel needs strides of 16 bytes
        if weight.dim() == 3 and is_aligned and compute_dtype(weight) != weight.dtype:
            copies[name] = weight.to(compute_dtype(weight))
    vars(experts).update(copies)
    try:
        return type(experts).forward(experts, *args, **kwargs)
    finally:
        for name in copies:
            vars(experts).pop(name)


def use_reference_kernels_on_cpu(model: nn.Module) -> None:
    """Let a hybrid model run on the CPU. If its GPU kernels are installed, transformers calls them on any device."""
    mixers = [each for each in model.modules() if any(isinstance(child, nn.Conv1d) for child in each.children())]
    if mixers and any(map(importlib.util.find_spec, _GPU_ONLY_PACKAGES)):
        _extend_kernel_choice()
        for mixer in mixers:
            mixer.register_forward_pre_hook(_enter_layer)
            mixer.register_forward_hook(_leave_layer, always_call=True)


def _enter_layer(layer: nn.Module, _: object) -> None:
    _current_layer.on_cpu = next(layer.parameters()).is_cpu


def _leave_layer(*_: object) -> None:
    _current_layer.on_cpu = False


@cache
def _extend_kernel_choice() -> None:
    """Make transformers' `is_torchdynamo_exporting` return True while a layer runs on the CPU.

    That check is the only way to make transformers select its reference kernels.
    """
    try:
        from transformers.integrations import hub_kernels

        is_exporting = vars(hub_kernels)["is_torchdynamo_exporting"]
    except (ImportError, KeyError):
        warnings.warn(
            "this version of transformers may call GPU kernels on the CPU; if the model fails, install the version in "
            "constraints.txt",
            stacklevel=1,
        )
        return
    vars(hub_kernels)["is_torchdynamo_exporting"] = lambda: getattr(_current_layer, "on_cpu", False) or is_exporting()
