"""What an accelerator offers. Calls go through its torch module, so CUDA, ROCm, XPU and MPS take the same path."""

from __future__ import annotations

from typing import Any

import torch


def accelerator_type() -> str | None:
    """Return the device type of this machine's accelerator, such as "cuda", if torch can use one."""
    device = torch.accelerator.current_accelerator(check_available=True)
    return None if device is None else device.type


def device_module(device: torch.device | str) -> Any:
    """Return `torch.cuda`, `torch.xpu` or their like."""
    return getattr(torch, device if isinstance(device, str) else device.type)


def has_streams(device: torch.device) -> bool:
    """Whether copies can run beside computation."""
    return device.type not in ("cpu", "meta") and hasattr(device_module(device), "Stream")


def has_native_bfloat16(device: torch.device) -> bool:
    """Whether an accelerator multiplies bfloat16 matrices without emulation."""
    if device.type == "mps":
        return bool(torch.backends.mps.is_macos_or_newer(14, 0))
    if device.type == "cpu" or not hasattr(module := device_module(device), "is_bf16_supported"):
        return False
    with module.device(device):
        return bool(module.is_bf16_supported(including_emulation=False))


def uses_main_memory(device: torch.device) -> bool:
    """Return whether tensors on the device take main memory, as with the unified memory of Apple silicon."""
    return device.type in ("cpu", "mps")


def free_memory(device: torch.device) -> int:
    """Return the bytes that this process can still allocate on an accelerator, including those in its own cache.

    For MPS this is only Metal's limit for one process, and less main memory may be free.
    """
    module = device_module(device)
    if device.type == "mps":
        return int(module.recommended_max_memory() - module.current_allocated_memory())
    return int(module.mem_get_info(device)[0] + module.memory_reserved(device) - module.memory_allocated(device))


def compute_dtype(tensor: torch.Tensor) -> torch.dtype:
    """Return the dtype in which a matrix product with `tensor` runs here, given autocast."""
    kind = tensor.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else tensor.dtype
