"""Schedulers and other objects that a script adds to its checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from geo_diloco.errors import ModelError
from geo_diloco.learner.checkpoint.contents import StateCollector, StateReader
from geo_diloco.learner.checkpoint.nested import stored_names, unflatten


class Stateful(Protocol):
    def state_dict(self) -> Any: ...

    def load_state_dict(self, state: Any, /) -> object: ...


class StateRegistry:
    """One rank's registered objects. Restored state stays in later checkpoints until its object is registered."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._objects: dict[str, Stateful] = {}
        self._schedulers: list[Stateful] = []
        self._reader: StateReader | None = None
        self._waiting: dict[str, Any] = {}
        self._waiting_schedulers: list[Any] = []

    def capture(self, collector: StateCollector) -> dict[str, Any]:
        states = {name: self._describe(value) for name, value in self._objects.items()}
        schedulers = [self._describe(each, is_scheduler=True) for each in self._schedulers]
        if self._reader is not None:
            self._reader.keep_only(stored_names([*self._waiting.values(), *self._waiting_schedulers]))
            states |= {name: self._read(data) for name, data in self._waiting.items()}
            schedulers += [self._read(data) for data in self._waiting_schedulers]
        stored = {name: collector.nested(f"registered.{name}", state) for name, state in states.items()}
        return {
            "registered": {name: data for name, data in stored.items() if data is not None},
            "schedulers": [state and collector.nested(state["class"], state) for state in schedulers],
        }

    def restore(self, reader: StateReader) -> None:
        self._reader = reader
        self._waiting = dict(reader.own.get("registered", {}))
        self._waiting_schedulers = list(reader.own.get("schedulers", []))
        self._release_reader()

    def register(self, name: str, value: Stateful) -> str | None:
        """Load any saved state into `value`. Returns a warning if that state belongs to another number of ranks."""
        warning = self._load(name, value) if name in self._waiting else None
        self._objects[name] = value
        self._waiting.pop(name, None)
        self._release_reader()
        return warning

    def register_scheduler(self, scheduler: Stateful) -> str | None:
        self._schedulers.append(scheduler)
        saved = self._read(self._waiting_schedulers.pop(0)) if self._waiting_schedulers else None
        self._release_reader()
        if saved is None:
            return None
        groups = self._groups(scheduler, is_scheduler=True)
        if saved["class"] != type(scheduler).__name__ or len(saved["rates"]) != len(groups):
            return f"this scheduler differs from the saved {saved['class']} and starts anew"
        _apply(saved, scheduler, groups)
        return None

    def _load(self, name: str, value: Stateful) -> str | None:
        reader, data = self._reader, self._waiting[name]
        assert reader is not None
        differs = reader.is_resized and any(each["registered"].get(name, data) != data for each in reader.ranks)
        # Only tensors need a template, and state_dict() makes some loaders start their workers.
        template = {"state": value.state_dict()} if any(stored_names([data])) else None
        try:
            _apply(self._read(data, template), value, self._groups(value))
        except Exception as error:  # the script's own code
            problem = f"the saved state of {name!r} does not fit this {type(value).__name__} ({error!r:.200})"
            if reader.is_resized:
                return f"{problem}; it was saved by {len(reader.ranks)} rank(s) and is dropped"
            raise ModelError(f"{problem}; register it under another name to start it anew") from error
        if differs:
            count = len(reader.ranks)
            return f"{name!r} differed among the {count} ranks that saved it; rank r resumes from rank r % {count}"
        return None

    def _describe(self, value: Stateful, *, is_scheduler: bool = False) -> dict[str, Any]:
        rates = [group.get("lr") for group in self._groups(value, is_scheduler=is_scheduler)]
        return {"class": type(value).__name__, "state": value.state_dict(), "rates": rates}

    def _groups(self, value: object, *, is_scheduler: bool = False) -> list[dict[str, Any]]:
        """Return the groups whose rates a scheduler sets. Its load_state_dict does not restore them."""
        if not (is_scheduler or hasattr(value, "get_last_lr")):
            return []
        own = getattr(value, "optimizer", None)
        optimizers = [own] if isinstance(own, Optimizer) else self._optimizers
        return [group for optimizer in optimizers for group in optimizer.param_groups]

    def _read(self, data: Any, template: object = None) -> Any:
        reader = self._reader
        assert reader is not None
        return unflatten(
            data, lambda name, _, like: reader.read(name, like if isinstance(like, Tensor) else None), template
        )

    def _release_reader(self) -> None:
        """Close the checkpoint once all state is restored. An open file would keep a deleted checkpoint on disk."""
        if not (self._waiting or self._waiting_schedulers):
            self._reader = None


def _apply(saved: dict[str, Any], value: Stateful, groups: list[dict[str, Any]]) -> None:
    value.load_state_dict(saved["state"])
    for group, rate in zip(groups, saved["rates"], strict=False):
        group["lr"] = rate
