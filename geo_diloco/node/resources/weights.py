"""Models whose weights live in temporary files instead of memory."""

from __future__ import annotations

import inspect
import math
import mmap
import os
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode

from geo_diloco.devices.heap import release_free_memory
from geo_diloco.errors import ModelError
from geo_diloco.models.builder import LARGE_TENSOR
from geo_diloco.numerics.fragments import Layout, plain_buffers
from geo_diloco.runtime.storage.scratch import ScratchFile
from geo_diloco.system import raise_file_limit

_OPEN_FILES = 8192
_SERIAL_LOADING = "HF_DEACTIVATE_ASYNC_LOAD"
"""Without this variable, transformers reads all weights of a pretrained model ahead, on other threads."""
_SET_DATA = inspect.getattr_static(Tensor, "data").__set__


class MappedWeights:
    """Replaces a CPU model's trainable parameters with views of a memory-mapped file.

    Views of Theta itself would keep a whole old version alive while merging goes on. Here only the weights used since
    the last `release` are resident; the rest is page cache, which the system can reclaim.
    """

    def __init__(self, model: nn.Module, layout: Layout, folder: Path) -> None:
        self._model, self._layout, tensors = model, layout, layout.bind(model)
        # The file is ordered by parameter, so that one that spans fragments is still a single view.
        *starts, total = accumulate((tensor.numel() for tensor in tensors.values()), initial=0)
        self._starts = dict(zip(tensors, starts, strict=True))
        self._file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115
        self._file.truncate(4 * total)
        self._pages = mmap.mmap(self._file.fileno(), 0)
        flat = torch.frombuffer(self._pages, dtype=torch.float32)
        places = {(tensor.data_ptr(), tensor.shape): self._starts[name] for name, tensor in tensors.items()}
        for parameter in model.parameters():  # by address: distinct parameters may be tied
            if (start := places.get((parameter.data_ptr(), parameter.shape))) is not None:
                parameter.data = flat[start : start + parameter.numel()].view(parameter.shape)

    def load(self, fragment: int, theta: Tensor) -> None:
        """Set one fragment. Raises OSError on a full disk, where writing to the mapping would kill the process."""
        buffers = plain_buffers(self._model) if self._layout.buffers else {}
        for spec in self._layout.of(fragment):
            if spec.is_buffer:
                spec.select(buffers[spec.name].detach()).copy_(spec.view(theta))
                continue
            skipped = spec.rows[0] * math.prod(spec.shape[1:]) if spec.rows else 0
            self._file.seek(4 * (self._starts[spec.name] + skipped))
            data = spec.view(theta).view(-1).numpy().data.cast("B")
            while data:
                data = data[self._file.write(data) :]

    def release(self) -> None:
        """Drop the resident pages. They are read back on the next use."""
        if sys.platform != "win32":
            self._pages.madvise(mmap.MADV_DONTNEED)

    def close(self) -> None:
        self._file.close()


@contextmanager
def parameters_in_files(folder: Path) -> Iterator[None]:
    """Give each large CPU parameter that this thread creates or replaces a scratch file instead of memory.

    A model can then be initialized, loaded or cast although it does not fit in memory, with the same result. Raises
    OSError on a full disk.
    """
    raise_file_limit(_OPEN_FILES)  # each mapping keeps its file open
    mover, previous = _ParameterMover(folder), os.environ.get(_SERIAL_LOADING)
    os.environ[_SERIAL_LOADING] = "1"
    try:
        with register_module_parameter_registration_hook(mover.on_register), mover:
            yield
    except ModelError:
        if mover.failure is None:
            raise
        raise mover.failure from None  # the builder blames the model for every exception
    finally:
        del os.environ[_SERIAL_LOADING]
        if previous is not None:
            os.environ[_SERIAL_LOADING] = previous


class _ParameterMover(TorchFunctionMode):
    """Moves a parameter to a file when a module registers it, and when its `data` is assigned."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._thread = folder, threading.get_ident()
        self._mappings: WeakValueDictionary[int, mmap.mmap] = WeakValueDictionary()
        self.failure: OSError | None = None

    def on_register(self, module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        if threading.get_ident() == self._thread and parameter.is_cpu:
            parameter.data = self._moved(parameter.data)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func == _SET_DATA and isinstance(args[0], nn.Parameter):
            args = args[0], self._moved(args[1])
        return func(*args, **(kwargs or {}))

    def _moved(self, tensor: Tensor) -> Tensor:
        if not (tensor.is_cpu and tensor.numel() >= LARGE_TENSOR and tensor.is_contiguous()):
            return tensor
        if tensor.untyped_storage().data_ptr() in self._mappings:
            return tensor
        release_free_memory()  # of the tensors that were moved before
        data = tensor.detach().view(-1).view(torch.uint8).numpy()
        try:
            file = ScratchFile(self._folder, data.nbytes)
            if data.max():  # most new parameters are untouched memory, which reads as zeros
                file.write(data.data)
            pages = file.map()
        except OSError as exc:
            self.failure = exc
            raise
        moved = torch.frombuffer(pages, dtype=tensor.dtype).view(tensor.shape)
        self._mappings[moved.data_ptr()] = pages
        return moved
