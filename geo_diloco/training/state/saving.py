"""Capture and restore the part of a checkpoint that belongs to the model, the optimizers and the script."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any, Protocol

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geo_diloco.training.checkpoint import LearnerCheckpoint, capture_state, restore_state, saved_schedulers
from geo_diloco.training.nested import flatten, unflatten
from geo_diloco.training.state.masters import MasterWeights


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class SavedState:
    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], masters: MasterWeights) -> None:
        self._model, self._optimizer, self._masters = model, optimizers[0], masters
        self._schedulers: list[LRScheduler] = []
        self._saved_schedulers: list[dict[str, Any]] = []
        self._registered: dict[str, Stateful] = {}
        self._saved: dict[str, Any] = {}

    def capture(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        rates = [group.get("lr") for group in self._optimizer.param_groups]
        states = [{"class": type(s).__name__, "state": s.state_dict(), "rates": rates} for s in self._schedulers]
        states += self._saved_schedulers  # loaded, but not registered again yet
        tensors, extra = capture_state(self._model, self._optimizer, self._replica(), warm_from=None, schedulers=states)
        registered = self._saved | {name: value.state_dict() for name, value in self._registered.items()}
        extra["registered"] = {name: flatten(state, tensors) for name, state in registered.items()}
        return tensors, extra

    def restore(self, checkpoint: LearnerCheckpoint) -> None:
        restore_state(checkpoint, self._model, self._optimizer, self._replica(checkpoint.extra["layout"]))
        self._saved_schedulers = saved_schedulers(checkpoint)
        for name, state in checkpoint.extra.get("registered", {}).items():
            self._saved[name] = unflatten(state, checkpoint.tensors, {})

    def register_state(self, name: str, value: Stateful) -> None:
        if name in self._saved:
            value.load_state_dict(self._saved.pop(name))
        self._registered[name] = value

    def register_scheduler(self, scheduler: LRScheduler) -> str | None:
        self._schedulers.append(scheduler)
        if self._saved_schedulers:
            saved, groups = self._saved_schedulers.pop(0), self._optimizer.param_groups
            if saved["class"] != type(scheduler).__name__ or len(saved["rates"]) != len(groups):
                return f"this scheduler differs from the saved {saved['class']} and starts anew"
            scheduler.load_state_dict(saved["state"])
            for group, rate in zip(groups, saved["rates"], strict=True):
                group["lr"] = rate
        return None

    def _replica(self, digest: str = "") -> Any:
        """A replica without anchors: the learner saves those."""
        layout = SimpleNamespace(digest=digest, num_fragments=0)
        return SimpleNamespace(tensors=self._masters.tensors, layout=layout, undecided_scale=[], restore=lambda *_: 0)
