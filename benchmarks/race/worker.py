"""What the processes of all tools share: their job, paced steps, and the files that the race reads."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.race.task import TASKS, ByteTransformer, Task, batches, flatten, inner_optimizer, prepare_step

PORT = 7700
"""The coordinator's port. Every race has a network of its own."""


@dataclass(frozen=True, kw_only=True)
class Job:
    """The instructions of one process. A restarted process gets the same ones."""

    role: str
    """`coordinator`, `learner` or `standby`."""
    rank: int
    """The number of the process's host."""
    namespace: str
    address: str
    coordinator: str
    task_name: str
    standbys: int
    seed: int
    step_s: float
    speed: float
    settings: dict[str, Any]
    race_dir: str
    corpus: str

    @property
    def name(self) -> str:
        return f"{self.role}-{self.rank}"

    @property
    def folder(self) -> Path:
        return Path(self.race_dir)

    @property
    def task(self) -> Task:
        return TASKS[self.task_name]

    def build(self) -> tuple[ByteTransformer, torch.optim.Optimizer]:
        """Return the initial model and its inner optimizer."""
        model = ByteTransformer(self.task, self.seed)
        return model, inner_optimizer(self.task, model.parameters())

    def save(self, **arrays: Any) -> None:
        """Replace this process's checkpoint."""
        np.savez(draft := self.folder / f"{self.name}.tmp.npz", **arrays)
        draft.replace(self.folder / f"{self.name}.npz")

    def saved(self) -> dict[str, Any]:
        """Return the arrays of this process's checkpoint, if it has one."""
        if not (path := self.folder / f"{self.name}.npz").exists():
            return {}
        with np.load(path) as arrays:
            return dict(arrays)

    @property
    def has_started(self) -> bool:
        return (self.folder / "start").exists()

    def wait_for_start(self) -> None:
        """Report that this process is ready, and wait until the clock runs."""
        (self.folder / f"{self.name}.ready").touch()
        while not self.has_started:
            time.sleep(0.05)

    def share(self, name: str, text: str) -> None:
        """Give the other processes something that a user would pass on by hand, such as an invite."""
        (self.folder / f"{name}.tmp").write_text(text, "utf-8")
        (self.folder / f"{name}.tmp").replace(self.folder / name)

    def shared(self, name: str) -> str:
        while not (self.folder / name).exists():
            time.sleep(0.1)
        return (self.folder / name).read_text("utf-8")


def publish(folder: Path, parameters: Iterable[Tensor]) -> None:
    """Give the referee a version of the global weights, named after the present time."""
    now_ns, draft = time.monotonic_ns(), folder / f"weights-{os.getpid()}.tmp"
    flatten(parameters).numpy().tofile(draft)
    draft.replace(folder / "weights" / str(now_ns))


class PacedSteps:
    """Computes gradients as a machine would that needs `step_s / speed` for them.

    Time that a tool spends between two calls is added to that, so a tool that blocks takes fewer steps. Each step logs
    a line with the seconds by which it missed its pace.
    """

    def __init__(self, job: Job, model: nn.Module) -> None:
        self._log = job.folder / f"{job.name}.steps"
        self._log.touch()
        taken = self._log.read_bytes().count(b"\n")
        self.duration_s = job.step_s / job.speed
        self._model = model
        self._batches = batches(job.task, Path(job.corpus), job.seed, job.rank, skip=taken)
        self._rate = job.task.learning_rate
        self._count = 0
        self._overslept_s = 0.0

    def backward(self, optimizer: torch.optim.Optimizer) -> None:
        """Do everything of a step that precedes `optimizer.step()`."""
        due = time.monotonic() + self.duration_s - self._overslept_s
        prepare_step(self._model, optimizer, next(self._batches), self._count, self._rate)
        self._count += 1
        time.sleep(max(0.0, due - time.monotonic()))
        late_s = time.monotonic() - due
        self._overslept_s = min(late_s, self.duration_s / 4)  # the next step makes up for this much
        with self._log.open("a", encoding="ascii") as log:
            log.write(f"{late_s - self._overslept_s:.4f}\n")
