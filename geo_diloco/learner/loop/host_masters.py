"""Train a model whose state does not fit its accelerator, with the same arithmetic as if it did.

Main memory holds the float32 master weights, the sum of the gradients and the optimizer's state. The device holds a
copy of the weights, with the hidden matrices in the 16 bits to which autocast would round them anyway. Each gradient
leaves the device as soon as it exists. The optimizer's step takes one tensor at a time there and back, because a CPU
would need minutes for Muon.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geo_diloco.devices.streams import BufferPool, Wait, copy_to_host
from geo_diloco.learner.state.masters import MasterWeights
from geo_diloco.learner.state.muon import MuonWithAdamW, hidden_matrices
from geo_diloco.learner.training_state import LoadFragment, TrainingState
from geo_diloco.numerics.fragments import Layout

NORM_ELEMENTS = 1 << 17
CHUNK_ELEMENTS = 1 << 23
CHUNKS_MAX = 8
"""How many parts of gradients may be on their way to main memory. Then the backward pass waits."""
TRANSIT_BYTES_MAX = 4 * CHUNK_ELEMENTS * CHUNKS_MAX


def leave_masters_on_host(model: nn.Module, device: torch.device, dtype: torch.dtype) -> dict[Tensor, nn.Parameter]:
    """Move a float32 model from the CPU to the device, and return each trained parameter's master.

    The trained parameters have no values until the masters are published.
    """
    rounded = set(hidden_matrices(model))
    masters: dict[Tensor, nn.Parameter] = {}
    for parameter in model.parameters():
        if parameter.requires_grad:
            masters[parameter] = nn.Parameter(parameter.data)
            own_dtype = dtype if parameter in rounded else parameter.dtype
            parameter.data = torch.empty(parameter.shape, dtype=own_dtype, device=device)
    model.to(device)
    return masters


class _GradientSums:
    """Adds each parameter's gradient to its master's, on a thread, while the backward pass goes on."""

    def __init__(self, masters: dict[Tensor, nn.Parameter], device: torch.device) -> None:
        self._masters = masters
        self._sums: dict[Tensor, Tensor] = {}
        """Kept between steps, because the system takes seconds to provide so much new memory."""
        largest = max(each.numel() for each in masters)
        self._buffers = BufferPool(min(largest, CHUNK_ELEMENTS), CHUNKS_MAX, device, rotates=True)
        self._worker = ThreadPoolExecutor(1, thread_name_prefix="geo-diloco-gradients")
        self._pending: deque[Future[None]] = deque(maxlen=CHUNKS_MAX)
        """The pool has waited for all earlier ones."""
        for parameter in masters:
            parameter.register_post_accumulate_grad_hook(self._take)  # type: ignore[no-untyped-call]

    def _take(self, parameter: Tensor) -> None:
        gradient = parameter.grad
        if gradient is None:
            return
        parameter.grad = None
        master = self._masters[parameter]
        is_first = master.grad is None
        if master not in self._sums:
            self._sums[master] = torch.empty_like(master)
        master.grad = self._sums[master]
        totals = master.grad.view(-1).split(CHUNK_ELEMENTS)  # type: ignore[no-untyped-call]
        for total, part in zip(totals, gradient.reshape(-1).split(CHUNK_ELEMENTS), strict=True):  # type: ignore[no-untyped-call]
            buffer = self._buffers.take(len(part))
            added = self._worker.submit(_add, total, buffer, copy_to_host([(part, buffer)]), is_first)
            self._buffers.give_back(buffer, added.result)
            self._pending.append(added)

    def wait(self) -> None:
        while self._pending:
            self._pending.popleft().result()

    def release(self) -> None:
        self._sums.clear()


def _add(total: Tensor, buffer: Tensor, copied: Wait, is_first: bool) -> None:
    copied()
    if is_first:
        total.copy_(buffer)
    else:
        total.add_(buffer)


class HostOptimizer(Optimizer):
    """Holds the masters and the state of an optimizer that was built for the model on the device.

    Its state has the usual keys, so checkpoints move between the two.
    """

    def __init__(self, usual: Optimizer, masters: dict[Tensor, nn.Parameter]) -> None:
        parts = usual.parts if isinstance(usual, MuonWithAdamW) else (usual,)
        self._owners = tuple(part for part in parts for _ in part.param_groups)
        """The optimizer that computes the step of each group."""
        groups = [group for part in parts for group in part.param_groups]
        super().__init__([group | {"params": [masters[each] for each in group["params"]]} for group in groups], {})
        self.masters = masters
        self._parameters: dict[Tensor, Tensor] = {master: parameter for parameter, master in masters.items()}
        self.gradients = _GradientSums(masters, next(iter(masters)).device)

    def gradient_norm(self) -> Tensor:
        """Sum in parts, because a CPU's norm of a whole embedding is too small by over half a percent."""
        gradients = [each.grad.view(-1) for each in trained_parameters(self) if each.grad is not None]
        parts = [part for each in gradients for part in torch.split(each, NORM_ELEMENTS)]
        return torch.nn.utils.get_total_norm(parts)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.gradients.wait()
        super().zero_grad(set_to_none)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        self.gradients.wait()
        for owner, group in zip(self._owners, self.param_groups, strict=True):
            for master in group["params"]:
                self._step_on_device(owner, group, master)

    def _step_on_device(self, owner: Optimizer, group: dict[str, Any], master: Tensor) -> None:
        if master.grad is None:
            return
        parameter = self._parameters[master]
        upload = partial(Tensor.to, device=parameter.device, copy=True)
        weight = upload(master)
        weight.grad = upload(master.grad)
        kept = self.state[master]
        owner.param_groups = [group | {"params": [weight]}]
        owner.state = defaultdict(dict, {weight: {key: upload(each) for key, each in kept.items()}})
        owner.step()
        owner.param_groups = []
        for key, value in owner.state.pop(weight).items():
            kept[key] = kept[key].copy_(value) if key in kept else value.cpu()
        master.copy_(weight)
        parameter.copy_(weight)


def trained_parameters(optimizer: Optimizer) -> list[Tensor]:
    """Return the tensors that hold the step's gradients, once those have arrived."""
    if isinstance(optimizer, HostOptimizer):
        optimizer.gradients.wait()
    return [each for group in optimizer.param_groups for each in group["params"]]


class HostTrainingState(TrainingState):
    """The state of a model with a `HostOptimizer`."""

    def __init__(self, model: nn.Module, optimizer: HostOptimizer, layout: Layout) -> None:
        masters = MasterWeights(layout.bind(model), on_host=optimizer.masters)
        super().__init__(model, optimizer, layout, masters=masters)
        self._gradients = optimizer.gradients
        self._is_measuring = False

    @contextmanager
    def measuring(self, anchors: Sequence[Tensor]) -> Iterator[LoadFragment]:
        """Change only the device's copy, so that nothing but the buffers must be put aside."""
        self._aside = [(each, each.clone()) for each in self._synchronised.views()]
        self._is_measuring = True
        try:
            for fragment, anchor in enumerate(anchors):
                self._load_copy(fragment, anchor)
            yield self._load_copy
        finally:
            self._is_measuring = False
            self._put_back()
            self.masters.publish()

    def _load_copy(self, fragment: int, vector: Tensor) -> None:
        self._load_buffers(fragment, vector)
        for spec in self.layout.of(fragment):
            if not spec.is_buffer:
                spec.select(self.masters.parameters[spec.name].detach()).copy_(spec.view(vector))

    def use_float32(self) -> None:
        """Widen the device's copy. A measurement under way goes on with the rounded values."""
        for parameter in self.masters.parameters.values():
            parameter.data = parameter.data.float()
        if not self._is_measuring:
            self.masters.publish()

    def offload_bytes(self) -> int:
        """Free the gradients' memory first, which has room for the device's copy."""
        self._gradients.release()
        return super().offload_bytes()
