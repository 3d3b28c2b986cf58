"""What an accelerator offers. Calls go through its torch module, so CUDA, ROCm, XPU and MPS take the same path."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch.backends import cuda

_AMD_WITHOUT_BFLOAT16 = ("gfx8", "gfx900", "gfx902", "gfx906", "gfx909", "gfx90c", "gfx10")
"""Polaris, Vega, and RDNA 1 and 2. torch claims bfloat16 for every AMD card."""
_PROBE_SHAPE = (1, 2, 128, 64)
_DRIVER_BYTES = 250_000_000
"""What a capped allocator leaves for the kernels that the driver loads later."""
_capped: set[torch.device] = set()


def accelerator_type() -> str | None:
    """Return the device type of this machine's accelerator, such as "cuda", if torch can use one."""
    device = torch.accelerator.current_accelerator(check_available=True)
    return None if device is None else device.type


def device_module(device: torch.device | str) -> Any:
    """Return `torch.cuda`, `torch.xpu` or their like."""
    return getattr(torch, device if isinstance(device, str) else device.type)


def select_device(device: torch.device) -> None:
    """Make a GPU this thread's current one. Each thread begins on card 0, and torch would take memory there."""
    if has_streams(device) and device.index is not None:
        device_module(device).set_device(device.index)


def has_streams(device: torch.device) -> bool:
    """Whether copies can run beside computation."""
    return device.type not in ("cpu", "meta") and hasattr(device_module(device), "Stream")


def has_native_bfloat16(device: torch.device) -> bool:
    """Whether an accelerator multiplies bfloat16 matrices without emulation."""
    if device.type == "mps":
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    if device.type == "cpu" or not hasattr(module := device_module(device), "is_bf16_supported"):
        return False
    if amd_architecture(device).startswith(_AMD_WITHOUT_BFLOAT16):
        return False
    with module.device(device):
        return bool(module.is_bf16_supported(including_emulation=False))


def amd_architecture(device: torch.device) -> str:
    """Return a name such as "gfx1100", or an empty string if the device is not an AMD GPU."""
    if device.type != "cuda" or torch.version.hip is None:
        return ""
    return str(torch.cuda.get_device_properties(device.index).gcnArchName).partition(":")[0]


def has_fused_attention(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether training gets an attention kernel whose memory is linear in the length.

    A kind of GPU that this machine lacks is assumed to have one.
    """
    if device.type == "mps" or device.type != accelerator_type():
        return device.type != "mps"
    if device.type != "cuda":
        return not _saves_scores(device, dtype)
    return cuda.can_use_efficient_attention(_attention_call(device, dtype)) or has_flash_attention(device, dtype)


def has_flash_attention(device: torch.device, dtype: torch.dtype) -> bool:
    """Whether training gets the FlashAttention kernel of CUDA or ROCm."""
    return device.type == accelerator_type() == "cuda" and cuda.can_use_flash_attention(_attention_call(device, dtype))


@contextmanager
def attention_for_any_length() -> Iterator[None]:
    """Leave out cuDNN's attention, which builds and keeps a plan for each length. Generation has many."""
    was_enabled = cuda.cudnn_sdp_enabled()  # type: ignore[no-untyped-call]
    cuda.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        cuda.enable_cudnn_sdp(was_enabled)


def _attention_call(device: torch.device, dtype: torch.dtype) -> Any:
    """Describe a causal call without a mask, dropout or grouped heads."""
    states = torch.empty(_PROBE_SHAPE, device=device, dtype=dtype, requires_grad=True)
    return cuda.SDPAParams(states, states, states, None, 0.0, True, False)


def _saves_scores(device: torch.device, dtype: torch.dtype) -> bool:
    """Run attention once, and return whether it keeps the square of scores for the backward pass."""
    shapes: list[tuple[int, ...]] = []
    hooks = torch.autograd.graph.saved_tensors_hooks(lambda each: shapes.append(each.shape[-2:]), lambda each: each)
    with hooks, torch.inference_mode(False), torch.enable_grad():
        states = torch.zeros(_PROBE_SHAPE, device=device, dtype=dtype, requires_grad=True)
        torch.nn.functional.scaled_dot_product_attention(states, states, states, is_causal=True)
    return (states.shape[2], states.shape[2]) in shapes


def is_integrated(device: torch.device) -> bool:
    """Whether a CUDA, ROCm or Intel GPU is part of the processor."""
    name = {"cuda": "is_integrated", "xpu": "is_integrated_gpu"}.get(device.type)
    if name is None or device.type != accelerator_type():
        return False
    return bool(getattr(device_module(device).get_device_properties(device.index), name, False))


def uses_main_memory(device: torch.device) -> bool:
    """Return whether tensors on the device take main memory, as on Apple silicon, DGX Spark and Intel's laptops.

    AMD's integrated GPUs can have memory set aside for them, so their driver's figure counts.
    """
    return device.type in ("cpu", "mps") or (is_integrated(device) and torch.version.hip is None)


def free_memory(device: torch.device) -> int:
    """Return the bytes that this process can still allocate on an accelerator, including those in its own cache.

    If the device uses main memory, this is only its limit for one process, and less main memory may be free.
    """
    module = device_module(device)
    if device.type == "mps":
        return int(module.recommended_max_memory() - module.current_allocated_memory())
    free, total = driver_memory(device)
    if uses_main_memory(device):  # the driver's free memory leaves out the page cache
        return int(total - module.memory_allocated(device))
    return int(free + module.memory_reserved(device) - module.memory_allocated(device))


def driver_memory(device: torch.device) -> tuple[int, int]:
    """Return the free and the total bytes of a GPU. Where the driver can't say, only this process's use counts."""
    module = device_module(device)
    try:
        free, total = module.mem_get_info(device)
    except RuntimeError:
        if device.type != "xpu":  # several of Intel's integrated GPUs lack the query
            raise
        total = module.get_device_properties(device.index).total_memory
        free = total - module.memory_reserved(device)
    return int(free), int(total)


def cap_allocator(device: torch.device) -> None:
    """Make a full card raise an error under Windows and WSL, whose driver would spill into main memory and crawl."""
    can_spill = platform.system() == "Windows" or "microsoft" in platform.release().lower()
    if can_spill and device.type == "cuda" and not is_integrated(device):
        free, total = driver_memory(device)
        room = free + torch.cuda.memory_reserved(device) - _DRIVER_BYTES
        torch.cuda.set_per_process_memory_fraction(min(1.0, max(0.0, room / total)), device.index)
        _capped.add(device)


def renew_allocator_caps() -> None:
    """Follow what other programs have taken or freed since `cap_allocator`."""
    for device in tuple(_capped):
        cap_allocator(device)


def compute_dtype(tensor: torch.Tensor) -> torch.dtype:
    """Return the dtype in which a matrix product with `tensor` runs here, given autocast."""
    kind = tensor.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else tensor.dtype
