"""Read and write the buffers that a run synchronises, and notice changes to the others."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import torch
from blake3 import blake3
from torch import Tensor, nn

from geo_diloco.devices.memory import local_part, tensor_bytes
from geo_diloco.devices.streams import Wait
from geo_diloco.errors import ModelError
from geo_diloco.learner.state.weights import Weights
from geo_diloco.numerics.buffers import zero_vector
from geo_diloco.numerics.fragments import Layout, TensorSpec
from geo_diloco.numerics.model_buffers import adopt_buffers
from geo_diloco.numerics.parameters import persistent_buffers, plain_buffers, plain_modules


class ModelBuffers:
    """The synchronised buffers of one process. They are looked up at each use, because a model may reassign them."""

    def __init__(self, model: nn.Module, layout: Layout) -> None:
        self._layout = layout
        self._modules = dict(plain_modules(model))

    def read(self, fragment: int) -> Tensor:
        """Return the values as float32 in host memory, with a single transfer from the device."""
        views = [self._view(spec) for spec, _ in self._layout.buffer_slices(fragment)]
        return torch.cat([view.flatten().to(views[0].device, torch.float32) for view in views]).cpu()

    def write(self, fragment: int, values: Tensor) -> None:
        for spec, where in self._layout.buffer_slices(fragment):
            view = self._view(spec)
            values = values.to(view.device)
            new = values[where].view(view.shape)
            view.copy_(torch.where(view.float() == new, view, new.to(view.dtype)))  # keeps what float32 cannot hold

    def views(self) -> list[Tensor]:
        fragments = range(self._layout.num_fragments)
        return [self._view(spec) for fragment in fragments for spec, _ in self._layout.buffer_slices(fragment)]

    def _view(self, spec: TensorSpec) -> Tensor:
        owner, _, name = spec.name.rpartition(".")
        buffer = getattr(self._modules[owner], name)
        if not isinstance(buffer, Tensor) or local_part(buffer).shape != spec.shape:
            raise ModelError(
                f"buffer {spec.name!r} no longer has the shape {spec.shape} that the run synchronises; do not shard or "
                "resize it, or found a run whose sync.buffers leaves it out"
            )
        return spec.select(local_part(buffer).detach())


class WeightsWithBuffers:
    """`Weights` for whole fragments, given those for the parameters.

    A vector holds the buffers' values, so `minus` and `plus` do not apply to them, and `add` moves them to the given
    values. `write_buffers` replaces `buffers.write` where it must reach other ranks too.
    """

    def __init__(
        self,
        parameters: Weights,
        buffers: ModelBuffers,
        layout: Layout,
        write_buffers: Callable[[int, Tensor], None] | None = None,
    ) -> None:
        self._parameters, self._buffers, self._layout = parameters, buffers, layout
        self._write_buffers = write_buffers or buffers.write
        self._last_read: dict[int, Tensor] = {}
        self.device = parameters.device

    def read(self, fragment: int, *, minus: Tensor | None = None, out: Tensor | None = None) -> Tensor:
        out = zero_vector(self._layout.num_elements[fragment]) if out is None else out
        self._parameters.read(fragment, minus=self._head(fragment, minus), out=self._read_buffers(fragment, out))
        return out

    def start_read(self, fragment: int, out: Tensor) -> Wait:
        return self._parameters.start_read(fragment, self._read_buffers(fragment, out))

    def write(self, fragment: int, vector: Tensor, *, plus: Tensor | None = None) -> None:
        parameters, values = self._layout.split(fragment, vector)
        self._parameters.write(fragment, parameters, plus=self._head(fragment, plus))
        if len(values):
            self._write_buffers(fragment, values)

    def prepare_add(self, fragment: int, vector: Tensor, computed: Future[Any]) -> Future[Any]:
        return self._parameters.prepare_add(fragment, self._layout.split(fragment, vector)[0], computed)

    def add(self, fragment: int, vector: Tensor) -> Wait:
        parameters, values = self._layout.split(fragment, vector)
        if len(values):  # training went on since the read that `values` were computed from
            now = self._buffers.read(fragment)
            self._write_buffers(fragment, adopt_buffers(now, self._last_read[fragment], values))
        return self._parameters.add(fragment, parameters)

    def _read_buffers(self, fragment: int, out: Tensor) -> Tensor:
        """Fill in the buffers, and return the part of `out` for the parameters."""
        parameters, values = self._layout.split(fragment, out)
        if len(values):
            self._last_read[fragment] = self._buffers.read(fragment)
            values.copy_(self._last_read[fragment])
        return parameters

    def _head(self, fragment: int, vector: Tensor | None) -> Tensor | None:
        return None if vector is None else self._layout.split(fragment, vector)[0]


class FixedBufferWatch:
    """Finds buffers of the state dict that have changed although the run does not synchronise them."""

    def __init__(self, model: nn.Module, layout: Layout) -> None:
        self._model = model
        # Only here, because `state_dict()` makes FSDP free its gathered parameters. If rank 0 alone did so between two
        # steps, the ranks' next passes would run different collectives.
        self._names = persistent_buffers(model).keys() - set(layout.buffers)
        self._digests = self._current()

    def newly_changed(self) -> list[str]:
        """Return the changed buffers the first time that there are any, and nothing afterwards."""
        if not self._digests:
            return []
        changed = [name for name, digest in self._current().items() if self._digests.get(name) != digest]
        if changed:
            self._digests = {}
        return changed

    def _current(self) -> dict[str, bytes]:
        buffers = plain_buffers(self._model).items()
        return {name: _digest(each) for name, each in buffers if name in self._names and each.layout == torch.strided}


def _digest(buffer: Tensor) -> bytes:
    hasher = blake3()
    for chunk in tensor_bytes(local_part(buffer)):
        hasher.update(chunk)
    return hasher.digest()
