"""Read and write a model's fragments as flat float32 vectors in host memory."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from geo_diloco.devices.memory import local_part
from geo_diloco.devices.streams import Wait, add_from_host, copy_to_host
from geo_diloco.errors import LayoutError
from geo_diloco.learner.state.fsdp import fsdp_modules
from geo_diloco.learner.state.masters import MasterWeights, refresh_master_
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import Layout

Views = Callable[[Mapping[str, Tensor], int], Sequence[Tensor]]
"""Given tensors by name and a fragment, returns the detached views whose concatenation is the fragment's vector."""


class Weights(Protocol):
    """Access to fragments, for the training thread between two steps."""

    @property
    def device(self) -> torch.device:
        """Where the model trains."""

    def read(self, fragment: int, *, minus: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        """Return the fragment, less `minus` if given."""

    def start_read(self, fragment: int, out: Tensor) -> Wait:
        """Start copying the fragment's current values into `out`."""

    def write(self, fragment: int, vector: Tensor, *, plus: Tensor | None = None) -> None:
        """Set the fragment to `vector`, or to its sum with `plus`."""

    def prepare_add(self, fragment: int, vector: Tensor, computed: Future[Any]) -> Future[Any]:
        """Announce a vector that is still being `computed`. Once the result is done, `add` needs no network."""

    def add(self, fragment: int, vector: Tensor) -> Wait:
        """Add `vector` to the fragment. Wait before changing `vector`."""


class LocalWeights:
    """`Weights` for the tensors or shards of this process."""

    def __init__(self, masters: MasterWeights, views: Views, model: nn.Module | None = None) -> None:
        """Given the `model`, every write first frees FSDP's gathered parameters, which would hide the new values."""
        self._masters, self._views = masters, views
        self._sharded = [] if model is None else fsdp_modules(model)
        self.device = next(iter(masters.parameters.values())).device
        self._has_masters = any(masters.tensors[name] is not each for name, each in masters.parameters.items())

    def read(self, fragment: int, *, minus: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        views = self._refreshed(fragment)
        if out is None:
            out = zero_vector(sum(view.numel() for view in views))
        if minus is None:
            for view, part in zip(views, _split(out, views), strict=True):
                part.copy_(view)
            return out
        for view, part, other in zip(views, _split(out, views), _split(minus, views), strict=True):
            torch.sub(view if _is_host_float32(view) else part.copy_(view), other, out=part)
        return out

    def start_read(self, fragment: int, out: Tensor) -> Wait:
        views = self._refreshed(fragment)
        return copy_to_host(zip(views, _split(out, views), strict=True))

    def write(self, fragment: int, vector: Tensor, *, plus: Tensor | None = None) -> None:
        self._reshard()
        views = self._views(self._masters.tensors, fragment)
        others = [None] * len(views) if plus is None else _split(plus, views)
        for view, part, other in zip(views, _split(vector, views), others, strict=True):
            if other is None:
                view.copy_(part)
            elif _is_host_float32(view):
                torch.add(part, other, out=view)
            else:
                view.copy_(part + other)
        self._publish(fragment, views)

    def write_parts(self, fragment: int, parts: Sequence[Tensor]) -> None:
        """Like `write`, with a tensor for each view."""
        self._reshard()
        views = self._views(self._masters.tensors, fragment)
        for view, part in zip(views, parts, strict=True):
            view.copy_(part)
        self._publish(fragment, views)

    def prepare_add(self, fragment: int, vector: Tensor, computed: Future[Any]) -> Future[Any]:
        return computed

    def add(self, fragment: int, vector: Tensor) -> Wait:
        self._reshard()
        views = self._refreshed(fragment)
        wait = add_from_host(zip(views, _split(vector, views), strict=True))
        self._publish(fragment, views)
        return wait

    def _reshard(self) -> None:
        for module in self._sharded:
            module.reshard()

    def _refreshed(self, fragment: int) -> Sequence[Tensor]:
        views = self._views(self._masters.tensors, fragment)
        if not self._masters.are_on_host:
            for master, parameter in self._rounded(fragment, views):
                refresh_master_(master, parameter)
        return views

    def _publish(self, fragment: int, views: Sequence[Tensor]) -> None:
        for master, parameter in self._rounded(fragment, views):
            parameter.copy_(master)

    def _rounded(self, fragment: int, views: Sequence[Tensor]) -> list[tuple[Tensor, Tensor]]:
        """Pair each view of a fragment's float32 master weights with the matching view of its parameter."""
        if not self._has_masters:
            return []
        pairs = zip(views, self._views(self._masters.parameters, fragment), strict=True)
        if self._masters.are_on_host:
            return list(pairs)
        return [(master, parameter) for master, parameter in pairs if master.dtype != parameter.dtype]


def local_weights(masters: MasterWeights, layout: Layout, model: nn.Module | None = None) -> Weights:
    """Return the weights of a model that is whole in this process, which includes FSDP2 on one rank."""

    def views(tensors: Mapping[str, Tensor], fragment: int) -> list[Tensor]:
        return [spec.select(local_part(tensors[spec.name])) for spec in layout.of(fragment)]

    return LocalWeights(masters, views, model)


def _split(vector: Tensor, views: Sequence[Tensor]) -> list[Tensor]:
    sizes = [view.numel() for view in views]
    if not _is_host_float32(vector) or vector.shape != (sum(sizes),):
        found = f"{vector.dtype} of shape {tuple(vector.shape)} on {vector.device}"
        raise LayoutError(
            f"expected a torch.float32 vector of shape ({sum(sizes)},) on cpu for this fragment, found {found}"
        )
    return [part.view(view.shape) for part, view in zip(vector.split_with_sizes(sizes), views, strict=True)]


def _is_host_float32(tensor: Tensor) -> bool:
    return tensor.dtype == torch.float32 and tensor.is_cpu
