"""Stop the construction of an untrusted model before it exhausts memory.

The meta device is not enough: config and model classes also build Python lists and modules from the config's numbers.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

import psutil
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from geo_diloco.common.imports import lasting_imports
from geo_diloco.common.observability import compared_sizes
from geo_diloco.errors import ResourceError
from geo_diloco.manifest import ModelSpec
from geo_diloco.models.builder import LARGE_TENSOR, build_skeleton
from geo_diloco.models.config_limits import oversized_values
from geo_diloco.models.heads import model_class
from geo_diloco.models.lora import import_libraries

TENSORS_MAX = 1 << 16
LINES_MAX = 10_000_000
SKELETON_BYTES_MAX = 1 << 30
_LINES_PER_CHECK = 1024
_SHAPED = frozenset({torch.empty, torch.zeros, torch.ones, torch.rand, torch.randn})
_OTHER_CONSTRUCTORS = frozenset({torch.full, torch.arange, torch.eye, torch.linspace, torch.randint, torch.randperm})


class MemoryShortageError(ResourceError):
    """Too little memory on this machine, as opposed to a fixed limit that applies on every machine."""


class _TooLarge(BaseException):
    """Aborts the construction. It is not an Exception, which the interrupted code might catch."""

    error_type = ResourceError


class _ExceedsMemory(_TooLarge):
    error_type = MemoryShortageError


def bounded_skeleton(spec: ModelSpec, memory_bytes: int, *, compact: bool = False) -> nn.Module:
    """Like `build_skeleton`, but raise ResourceError if the full model would exceed `memory_bytes` or a fixed limit.

    With `compact`, the large matrices of a LoRA base do not count, because they can stay in their files.
    """
    try:
        if spec.config is None:
            with _TensorBudget(memory_bytes):
                return build_skeleton(spec)
        for problem in oversized_values(spec.config, "model.config"):
            raise _TooLarge(problem)
        with lasting_imports():
            _import_classes(spec.config)
            if spec.architecture is not None:
                model_class(spec.config["model_type"], spec.architecture)
            if spec.lora is not None:
                import_libraries()
        in_files = compact and spec.lora is not None
        with _TensorBudget(memory_bytes, counts_meta=not in_files) as budget:
            model = build_skeleton(spec, guard=_python_budget)
        base = [each for each in model.parameters() if in_files and not each.requires_grad]
        saving = sum(_size(each) for each in base if each.numel() >= LARGE_TENSOR)
        budget.require(sum(_size(tensor) for tensor in (*model.parameters(), *model.buffers())) - saving)
    except _TooLarge as error:
        raise error.error_type(f"the run's model is too large: {error}") from None
    return model


def _import_classes(config: Mapping[str, Any]) -> None:
    """Import the architecture first, so that its imports are neither traced nor counted."""
    from transformers import CONFIG_MAPPING, MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING

    for classes in (MODEL_FOR_CAUSAL_LM_MAPPING, MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING):
        with suppress(Exception):  # the builder reports it
            classes[CONFIG_MAPPING[config["model_type"]]]


@contextmanager
def _python_budget() -> Iterator[None]:
    """Limit the lines that config and model classes run on this thread, and the memory gained meanwhile."""
    process, lines = psutil.Process(), 0
    ceiling = process.memory_info().rss + SKELETON_BYTES_MAX

    def on_line(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal lines
        lines += 1
        if lines % _LINES_PER_CHECK == 0 and (lines > LINES_MAX or process.memory_info().rss > ceiling):
            raise _TooLarge(
                f"building its structure alone takes over {SKELETON_BYTES_MAX >> 20} MiB or {LINES_MAX:,} executed "
                "lines of Python"
            )
        return on_line

    def on_call(frame: FrameType, event: str, argument: object) -> Any:
        module = str(frame.f_globals.get("__name__"))
        return on_line if module.startswith(("transformers.models.", "transformers.configuration_")) else None

    previous = sys.gettrace()
    sys.settrace(on_call)
    try:
        yield
    finally:
        sys.settrace(previous)


class _TensorBudget(TorchFunctionMode):
    """Checks the size of each tensor that this thread creates, before it is allocated."""

    def __init__(self, memory_bytes: int, *, counts_meta: bool = True) -> None:
        self._memory_bytes = memory_bytes
        self._counts_meta = counts_meta
        self._allocated = self._count = 0

    def require(self, size: int) -> None:
        if size > self._memory_bytes:
            need, available = compared_sizes(size, self._memory_bytes)
            raise _ExceedsMemory(f"it needs at least {need} of memory, and {available} are available")

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self._count += func is torch.empty  # how layers create their parameters
        if self._count > TENSORS_MAX:
            raise _TooLarge(f"it has over {TENSORS_MAX:,} tensors")
        if (func in _SHAPED or func in _OTHER_CONSTRUCTORS) and str(kwargs.get("device")) != "meta":
            options = {key: value for key, value in kwargs.items() if key not in ("generator", "out", "pin_memory")}
            options["device"] = "meta"
            self._allocated += _size((torch.empty if func in _SHAPED else func)(*args, **options))
            self.require(self._allocated)
        result = func(*args, **kwargs)
        if (
            self._counts_meta and isinstance(result, Tensor) and result.is_meta
        ):  # the real build allocates temporaries too
            self.require(_size(result))
        return result


def _size(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()
