"""The memory of tensors: read it, recognise failures to allocate it, and move it off an accelerator and back."""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterable, Iterator, Mapping

import torch
from torch import Tensor, nn

from geo_diloco.devices.accelerators import device_module
from geo_diloco.devices.heap import release_free_memory

_CHUNK_BYTES = 16 << 20
_ALLOCATION_FAILURES = ("out of memory", "DefaultCPUAllocator", "bad_alloc", "_ALLOC_FAILED", "Invalid buffer size")
"""Outside CUDA's caching allocator, PyTorch raises a plain RuntimeError with one of these in its text."""


def is_out_of_memory(error: BaseException) -> bool:
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and any(text in str(error) for text in _ALLOCATION_FAILURES)


def empty_caches(devices: Iterable[torch.device]) -> None:
    """Free unreachable tensors and return cached memory to the system and the accelerator's driver."""
    gc.collect()
    release_free_memory()
    for kind in {device.type for device in devices} - {"cpu", "meta"}:
        device_module(kind).empty_cache()


def is_dtensor(value: object) -> bool:
    """Test for a DTensor without the slow import."""
    return isinstance(value, Tensor) and hasattr(value, "device_mesh")


def tensors_in(value: object) -> Iterator[Tensor]:
    """Yield the tensors in nested containers, leaving out dictionary keys."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, Mapping | list | tuple | set | deque):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(item)


def tensor_bytes(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the contents of a tensor on any device, in chunks of bounded size."""
    tensor = tensor.detach().contiguous()
    # A tensor of one element counts as contiguous with any stride.
    octets = tensor.as_strided((tensor.numel(),), (1,)).view(torch.uint8)
    for chunk in torch.split(octets, _CHUNK_BYTES):
        yield chunk.cpu().numpy().data


def local_part(tensor: Tensor) -> Tensor:
    """Return a detached view of the tensor, or of this rank's shard of a DTensor."""
    if hasattr(tensor, "to_local"):
        with torch.no_grad():  # much cheaper than detaching the DTensor
            tensor = tensor.to_local()
    return tensor.detach()


def placeholder(like: Tensor, value: float = 0, device: torch.device | str = "cpu") -> Tensor:
    """Return a tensor of this shape and type that takes the memory of one value."""
    return torch.full((), value, dtype=like.dtype, device=device).expand(like.shape)


def is_placeholder(tensor: Tensor) -> bool:
    return tensor.numel() > 1 and not any(tensor.stride())


def training_tensors(
    model: nn.Module, *optimizers: torch.optim.Optimizer, masters: Mapping[str, Tensor] | None = None
) -> list[list[Tensor]]:
    """Return parameters, gradients, buffers and optimizer state, with tied tensors grouped together."""
    parameters = list(model.parameters())
    if torch.distributed.is_available() and torch.distributed.is_initialized():
        # Moving a parameter replaces the autograd node that holds DDP's hook, and trainers hide their DDP wrapper.
        parameters = [parameter for parameter in parameters if not parameter.requires_grad]
        masters = {name: tensor for name, tensor in (masters or {}).items() if not isinstance(tensor, nn.Parameter)}
    states = [optimizer.state for optimizer in optimizers]
    groups: dict[object, list[Tensor]] = {}
    for tensor in tensors_in([parameters, [p.grad for p in parameters], list(model.buffers()), states, masters]):
        if type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_meta:
            key = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
            groups.setdefault(key, []).append(tensor)
    return list(groups.values())


class Offload:
    """Moves tensors by assigning `.data`, as `Module.to` does, so all references to them stay valid."""

    def __init__(self, model: nn.Module, *optimizers: torch.optim.Optimizer, masters: Mapping[str, Tensor]) -> None:
        groups = training_tensors(model, *optimizers, masters=masters)
        self._groups = [(tied[0].device, tied) for tied in groups if not (tied[0].is_cpu or is_placeholder(tied[0]))]
        self.num_bytes = sum(tied[0].nbytes for _, tied in self._groups)

    def to_host(self) -> bool:
        """Move everything to the CPU. Returns False if some of it did not fit."""
        fits = all(_move(tied, torch.device("cpu")) for _, tied in self._groups)
        empty_caches(device for device, _ in self._groups)
        return fits

    def restore(self) -> bool:
        """Move everything back. If it does not fit, free the accelerator again and return False."""
        fits = all(_move(tied, device) for device, tied in self._groups)
        if not fits:
            self.to_host()
        return fits


def _move(tied: list[Tensor], device: torch.device) -> bool:
    try:
        moved = tied[0].detach().to(device)
    except (RuntimeError, MemoryError) as error:
        if not is_out_of_memory(error):
            raise
        return False
    for tensor in tied:
        tensor.data = moved
    return True
