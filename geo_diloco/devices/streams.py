"""Copies between host memory and a device. On a GPU they use a side stream and do not block the host."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Any

import torch
from torch import Tensor

from geo_diloco.devices.accelerators import device_module, has_streams, select_device
from geo_diloco.devices.memory import is_out_of_memory
from geo_diloco.numerics.buffers import zero_vector

Wait = Callable[[], object]
"""Blocks until a transfer is done with its host memory. May be called from any thread."""
UPLOAD_BUFFER_BYTES = 32 << 20


class BufferPool:
    """Reuses up to `count` transfer buffers of `size` elements. A larger request gets an unpinned temporary."""

    def __init__(self, size: int, count: int, device: torch.device, *, rotates: bool = False) -> None:
        """`rotates` says that buffers come back while they are in use, even without a GPU."""
        self._size, self._count, self._device = size, count, device
        self._rotates = rotates or has_streams(device)
        self._free: deque[tuple[Tensor, Wait | None]] = deque()
        self._taken: dict[int, Tensor] = {}

    def take(self, num_elements: int) -> Tensor:
        if num_elements > self._size:
            return zero_vector(num_elements)
        # On a GPU the buffer that was just returned may still be uploading, so rotate through all of them.
        grows = self._rotates and len(self._free) + len(self._taken) < self._count
        buffer, wait = (
            (host_buffer(self._size, self._device), None) if grows or not self._free else self._free.popleft()
        )
        if wait is not None:
            wait()
        self._taken[buffer.data_ptr()] = buffer
        return buffer[:num_elements]

    def give_back(self, vector: Tensor, wait: Wait | None = None) -> None:
        """Return a vector from `take`, with the transfer that still reads it."""
        if (buffer := self._taken.pop(vector.data_ptr(), None)) is not None:
            self._free.append((buffer, wait))
        elif wait is not None:
            wait()

    def clear(self) -> None:
        while self._free:
            self.give_back(*self._free.pop())


class Uploader:
    """Copies pageable host tensors to a device with streams, through two pinned buffers and beside its computation.

    The targets are allocated on the computing stream, so the allocator reuses their memory in that stream's order.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = device_module(device)
        self._stream = self._module.Stream(device)
        self._buffers = BufferPool(UPLOAD_BUFFER_BYTES // 4, 2, device)

    def mark(self) -> Any:
        """Return an event for the computation so far, which may still use the memory of newly allocated targets."""
        return _record(self._module.current_stream(self._device), self._device)

    def upload(self, pairs: Iterable[tuple[Tensor, Tensor]], after: Any) -> Any:
        """Queue a copy for each (target, host) pair, and return the event of their end. Runs on a worker thread."""
        select_device(self._device)
        self._stream.wait_event(after)
        with self._module.stream(self._stream):
            for target, host in pairs:
                self._upload_in_parts(target.view(-1), host.reshape(-1))
        return _record(self._stream, self._device)

    def _upload_in_parts(self, target: Tensor, host: Tensor) -> None:
        count = UPLOAD_BUFFER_BYTES // host.element_size()
        for start in range(0, len(host), count):
            values = host[start : start + count]
            buffer = self._buffers.take(UPLOAD_BUFFER_BYTES // 4)
            staged = buffer.view(host.dtype)[: len(values)].copy_(values)
            target[start : start + count].copy_(staged, non_blocking=True)
            self._buffers.give_back(buffer, _record(self._stream, self._device).synchronize)

    def wait_for(self, event: Any) -> None:
        """Order the later computation after an upload."""
        self._module.current_stream(self._device).wait_event(event)


def host_buffer(num_elements: int, device: torch.device) -> Tensor:
    """Allocate a float32 vector for transfers with `device`, pinned if possible."""
    if has_streams(device):
        with suppress(RuntimeError), device_module(device).device(device):
            return torch.empty(num_elements, dtype=torch.float32, device="cpu", pin_memory=True)
    return zero_vector(num_elements)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a small host tensor to the device. On CUDA, an ordinary copy would wait for all the work before it."""
    if device.type == "cuda" and tensor.is_cpu:
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def constant_on(device: torch.device, values: Sequence[int]) -> Tensor:
    """Return a tensor that must not be changed. On CUDA it is made once, since a graph can't copy it from the host."""
    return _kept_constant(device, tuple(values)) if device.type == "cuda" else torch.tensor(values, device=device)


@lru_cache(maxsize=16)
def _kept_constant(device: torch.device, values: tuple[int, ...]) -> Tensor:
    with torch.inference_mode(False):
        return torch.tensor(values, device=device)


def queued_work(device: torch.device) -> Wait:
    """Return a function that waits for the computation that has been queued so far."""
    if not has_streams(device):
        return lambda: None
    return partial(_wait, {device: _record(device_module(device).current_stream(device), device)})


def copy_to_host(pairs: Iterable[tuple[Tensor, Tensor]]) -> Wait:
    """Start copying each (tensor, host) pair. Later writes to the tensors do not affect the result."""
    events = {}
    deferred: list[tuple[Tensor, Tensor, Any]] = []
    for tensor, host in pairs:
        if (snapshot := _snapshot(tensor)) is None:
            host.copy_(tensor)
            continue
        taken = _record(device_module(tensor.device).current_stream(tensor.device), tensor.device)
        if (
            tensor.is_cuda and not host.is_pinned()
        ):  # such a copy blocks its thread, so it is left to the one that waits
            deferred.append((snapshot, host, taken))
        else:
            events[tensor.device] = _download(snapshot, host, taken, side_stream(tensor.device, "transfers"))

    def wait() -> None:
        while deferred:
            device = deferred[-1][0].device
            select_device(device)
            _wait({device: _download(*deferred.pop(), side_stream(device, "slow transfers"))})
        _wait(events)

    return wait


def add_from_host(pairs: Iterable[tuple[Tensor, Tensor]]) -> Wait:
    """Add the host values to the tensor of each (tensor, host) pair, before any later work on the current stream."""
    events = {}
    for tensor, host in pairs:
        try:
            if has_streams(tensor.device):
                events[tensor.device] = _upload_and_add(tensor, host)
            else:
                tensor.add_(host.to(tensor.device))
        except RuntimeError as error:
            if not _is_refused_allocation(error, tensor.device):
                raise
            tensor.copy_(tensor.cpu().add_(host))
    return partial(_wait, events)


def _is_refused_allocation(error: RuntimeError, device: torch.device) -> bool:
    """Return whether the addition failed for lack of memory before it changed the tensor.

    MPS raises a plain RuntimeError for that. With streams, such an error may come after the addition was queued.
    """
    return isinstance(error, torch.OutOfMemoryError) if has_streams(device) else is_out_of_memory(error)


def _snapshot(tensor: Tensor) -> Tensor | None:
    """Return a copy on the same device, or None if that has no streams or no room."""
    if has_streams(tensor.device):
        with suppress(torch.OutOfMemoryError):
            return tensor.to(torch.float32, copy=True, memory_format=torch.contiguous_format)
    return None


def _download(snapshot: Tensor, host: Tensor, taken: Any, stream: Any) -> Any:
    stream.wait_event(taken)
    with device_module(snapshot.device).stream(stream):
        host.copy_(snapshot, non_blocking=True)
    snapshot.record_stream(stream)  # keeps the allocator from reusing it during the copy
    return _record(stream, snapshot.device)


def _upload_and_add(tensor: Tensor, host: Tensor) -> Any:
    module = device_module(tensor.device)
    side, current = side_stream(tensor.device, "transfers"), module.current_stream(tensor.device)
    with module.stream(side):
        values = host.to(tensor.device, non_blocking=True)
    current.wait_stream(side)
    values.record_stream(current)
    tensor.add_(values)
    return _record(side, tensor.device)


@cache
def side_stream(device: torch.device, purpose: str) -> Any:
    """Return the one stream for this purpose. torch has only 32, and hands them out in turn."""
    return device_module(device).Stream(device)


def _record(stream: Any, device: torch.device) -> Any:
    options = {"blocking": True} if device.type == "cuda" else {}  # a waiting thread sleeps instead of spinning
    event = device_module(device).Event(**options)
    event.record(stream)
    return event


def _wait(events: dict[torch.device, Any]) -> None:
    for device, event in events.items():
        with device_module(device).device(device):  # the caller's thread may be on another card
            event.synchronize()
