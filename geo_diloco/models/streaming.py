"""Stream a frozen base: keep its layers in files, and give the device one at a time while the next is fetched.

    file, or the system's cache of it  ->  mapping  ->  pinned buffer  ->  device
                                           (a CPU computes on this)

A fetched layer gets tensors of its own, which are never refilled. Whatever still refers to one, such as autograd or a
kernel's context, keeps the right values. Activation checkpointing drops those references, and fetches each layer again
in the backward pass. docs/design/architecture.md compares this with the offloading of accelerate and torch.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from geo_diloco.devices.accelerators import has_streams
from geo_diloco.devices.heap import release_free_memory
from geo_diloco.devices.memory import is_placeholder, placeholder
from geo_diloco.devices.streams import Uploader
from geo_diloco.errors import DiskShortageError, ModelError, ResourceError
from geo_diloco.models.base_reader import BaseTensor
from geo_diloco.models.frozen import Placement, place_, placed_dtype, quantizes
from geo_diloco.models.tensor_files import SpillFile, is_mapped, read_ahead

_STREAM = "_geo_diloco_stream"
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class _Slot:
    """A streamed parameter."""

    owner: nn.Module
    name: str
    absent: nn.Parameter
    """Stands in for it between its uses, with its device, shape and type."""
    read: Callable[[], Tensor]

    def on_host(self) -> Tensor:
        return self.read().to(self.absent.dtype)


@dataclass(frozen=True)
class _Fetch:
    """A layer on its way to the device."""

    index: int
    work: Future[Any]
    targets: list[Tensor]
    """The tensors that an upload fills. Without streams, `work` gives host tensors instead."""


class _LayerStream:
    """Gives each item of a module list its weights when it is called."""

    def __init__(self, layers: nn.ModuleList, device: torch.device, *, prefetches: bool) -> None:
        self.slots: list[list[_Slot]] = [[] for _ in layers]
        self._device = device
        self._prefetches = prefetches
        self._uploader = Uploader(device) if has_streams(device) else None
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="base stream")
        self._current: int | None = None
        self._next: _Fetch | None = None
        for index, layer in enumerate(layers):
            for module in (layer, *layer.children()):  # a recomputation skips the hooks of the layer itself
                module.register_forward_pre_hook(partial(self._enter, index), prepend=True)

    def release(self) -> None:
        self._unbind()
        self._take_next(None)

    def _enter(self, index: int, *_: object) -> None:
        if index == self._current:
            return
        following = self._following(index)
        self._unbind()
        if self._device == _CPU:
            release_free_memory()  # the heap would otherwise grow with each layer
        with torch.inference_mode(False):  # training may use a layer that an evaluation has fetched
            tensors = self._take_next(index) or self._finish(self._begin(index))
            for slot, tensor in zip(self.slots[index], tensors, strict=True):
                slot.owner.register_parameter(slot.name, nn.Parameter(tensor, requires_grad=False))
            self._current = index
            if self._prefetches and following != index:
                self._next = self._begin(following)

    def _following(self, index: int) -> int:
        """Predict the layer after this one. Training turns round at both ends, and inference begins again."""
        last = len(self.slots) - 1
        is_backward = self._current == index + 1 or (index == last and torch.is_grad_enabled())
        return index - 1 if is_backward and index > 0 else (index + 1) % len(self.slots)

    def _unbind(self) -> None:
        for slot in self.slots[self._current] if self._current is not None else ():
            slot.owner.register_parameter(slot.name, slot.absent)
        self._current = None

    def _take_next(self, index: int | None) -> list[Tensor] | None:
        """Return the prefetched tensors if they are this layer's. Either way, their copies are waited for."""
        fetch = self._next
        self._next = None
        if fetch is None:
            return None
        tensors = self._finish(fetch)
        return tensors if fetch.index == index else None

    def _begin(self, index: int) -> _Fetch:
        slots = self.slots[index]
        if self._uploader is None:
            return _Fetch(index, self._worker.submit(self._read, slots), [])
        targets = [torch.empty(each.absent.shape, dtype=each.absent.dtype, device=self._device) for each in slots]
        pairs = ((target, slot.on_host()) for target, slot in zip(targets, slots, strict=True))
        return _Fetch(index, self._worker.submit(self._uploader.upload, pairs, self._uploader.mark()), targets)

    def _read(self, slots: list[_Slot]) -> list[Tensor]:
        tensors = [slot.on_host() for slot in slots]
        for tensor in tensors if self._prefetches else ():
            read_ahead(tensor)
        return tensors

    def _finish(self, fetch: _Fetch) -> list[Tensor]:
        try:
            result = fetch.work.result()
        except OSError as error:
            problem = f"the base model's files can't be read ({error})"
            raise ResourceError(problem, remedy="check their disk, and repeat the command") from error
        if self._uploader is None:
            return [each.to(self._device) for each in result]
        self._uploader.wait_for(result)
        return fetch.targets


class BaseStreamer:
    """Loads a model's frozen parameters so that its layers are streamed. `placement` must have `streaming`."""

    def __init__(self, model: Any, placement: Placement) -> None:
        assert placement.streaming is not None
        self._placement = placement
        self._streaming = placement.streaming
        self._spill: SpillFile | None = None
        self._slots_of: dict[nn.Module, list[_Slot]] = {}
        for layers in _layer_lists(model):
            stream = _LayerStream(layers, placement.device, prefetches=self._streaming.prefetches)
            vars(layers)[_STREAM] = stream
            for layer, slots in zip(layers, stream.slots, strict=True):
                self._slots_of |= {module: slots for child in layer.children() for module in child.modules()}
        self._tables = _token_tables(model) if self._streaming.folder and placement.device != _CPU else set()
        if hasattr(model, "merge_and_unload"):
            vars(model).update(merge_and_unload=_refuse_merge, merge_adapter=_refuse_merge)

    def place_(self, owner: nn.Module, name: str, parameter: Tensor, source: BaseTensor, placement: Placement) -> None:
        """Like `frozen.place_`, but leave a matrix in its file if it can be used from there."""
        dtype = placed_dtype(owner, name, source.like, placement)
        is_quantized = quantizes(owner, name, source.like, placement)
        is_as_stored = source.is_mapped and dtype == source.like.dtype and not is_quantized
        is_matrix = source.like.dim() > 1
        attribute = name.rpartition(".")[2]
        if is_matrix and (owner in self._slots_of or owner in self._tables):
            if is_as_stored or self._streaming.folder is None:
                self._stream(owner, attribute, source.like.to(dtype), source.read)
            else:
                place_(
                    owner,
                    name,
                    parameter,
                    source.read(),
                    placement if is_quantized else replace(placement, device=_CPU),
                )
                self._evict(owner, attribute)
        elif is_matrix and is_as_stored and placement.device == _CPU:
            parameter.data = source.read()
        else:
            place_(owner, name, parameter, source.read(), placement)

    def evict_all(self) -> None:
        """Move the matrices of a base that is already loaded to the scratch file."""
        for owner in (*self._slots_of, *self._tables):
            for attribute, parameter in list(owner.named_parameters(recurse=False)):
                if parameter.dim() > 1 and not parameter.requires_grad and not is_placeholder(parameter):
                    self._evict(owner, attribute)

    def _evict(self, owner: nn.Module, attribute: str) -> None:
        folder = self._streaming.folder
        assert folder is not None
        is_quantized = getattr(owner, attribute).dtype == torch.uint8
        for name in (attribute, "scales") if is_quantized else (attribute,):
            try:
                self._spill = self._spill or SpillFile(folder)
                stored = self._spill.add(getattr(owner, name))
            except OSError as error:
                problem = f"the streamed base can't be written to {folder} ({error.strerror or error})"
                remedy = "free some disk space, or use another disk with XDG_STATE_HOME or `join --run-dir`"
                raise DiskShortageError(problem, remedy=remedy) from error
            self._stream(owner, name, stored.on_meta(), stored.map)

    def _stream(self, owner: nn.Module, name: str, like: Tensor, read: Callable[[], Tensor]) -> None:
        absent = getattr(owner, name)
        # A model that reads a streamed weight outside its layer gets NaN, and not plausible values.
        absent.data = placeholder(like, torch.nan if like.is_floating_point() else 0, self._placement.device)
        slot = _Slot(owner, name, absent, read)
        if owner in self._tables:
            _look_up_on_host(slot)
        else:
            self._slots_of[owner].append(slot)


def is_held(parameter: Tensor) -> bool:
    """Return whether a parameter takes memory of its own."""
    return not (is_placeholder(parameter) or is_mapped(parameter))


def is_streamed(model: nn.Module) -> bool:
    return any(_STREAM in vars(each) for each in model.modules())


def release_layers(model: nn.Module) -> None:
    """Free the layers that a streamed base has on the device. Does nothing with another model."""
    for module in model.modules():
        if _STREAM in vars(module):
            vars(module)[_STREAM].release()


def _layer_lists(module: nn.Module) -> list[nn.ModuleList]:
    if isinstance(module, nn.ModuleList):
        return [module]
    return [each for child in module.children() for each in _layer_lists(child)]


def _token_tables(model: Any) -> set[nn.Module]:
    """Return the frozen embeddings that are indexed by tokens, and are not also the output layer."""
    size = model.config.get_text_config().vocab_size
    matrices = {id(each.weight) for each in model.modules() if isinstance(each, nn.Linear)}
    tables = (each for each in model.modules() if isinstance(each, nn.Embedding) and each.num_embeddings == size)
    return {each for each in tables if id(each.weight) not in matrices and not each.weight.requires_grad}


def _look_up_on_host(slot: _Slot) -> None:
    """Give an embedding only the rows that a call needs, and the call their places."""

    def bind(table: nn.Module, arguments: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        ids, places = arguments[0].cpu().unique(return_inverse=True)  # type: ignore[no-untyped-call]
        rows = slot.read()[ids].to(slot.absent.device, slot.absent.dtype)
        table.register_parameter(slot.name, nn.Parameter(rows, requires_grad=False))
        return places.to(slot.absent.device), *arguments[1:]

    vars(slot.owner)["padding_idx"] = None  # it would exceed the rows, and matters only for gradients
    slot.owner.register_forward_pre_hook(bind)
    slot.owner.register_forward_hook(
        lambda table, *_: table.register_parameter(slot.name, slot.absent), always_call=True
    )


def _refuse_merge(*_: object, **__: object) -> NoReturn:
    raise ModelError("this model's base is streamed, and so is read-only", remedy="use `geo-diloco export --merge`")
