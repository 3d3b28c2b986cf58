"""Record the duration of each `Learner.step` call, and any blocking calls inside it.

A call blocks if it does file or blocking socket I/O, sleeps, or waits for another thread. A profile function detects
this by inspecting every C call, and its cost is included in the durations. Short critical sections (`with lock`) do not
count, and neither does the non-blocking write that wakes the node's thread.
"""

from __future__ import annotations

import json
import socket
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any

from geo_diloco.bench.harness.runs import json_lines

BLOCKING_MODULES = frozenset(
    {"io", "_io", "posix", "nt", "select", "socket", "_socket", "ssl", "_ssl", "fcntl", "mmap"}
)
"""Modules whose functions and methods may block on the network or disk."""
BLOCKING_NAMES = frozenset({"time.sleep", "_thread.acquire", "_queue.get"})
NON_BLOCKING_NAMES = frozenset({"_io.text_encoding", "posix.fspath"})
_IS_OWNED = threading.Condition._is_owned.__code__  # type: ignore[attr-defined]
"""A function that acquires a lock without blocking, and is therefore ignored."""


@dataclass(frozen=True, slots=True)
class StepCall:
    """One call of `Learner.step`."""

    began_ms: int
    """Start time on the monotonic clock that tapes use."""
    took_us: int
    cpu_us: int
    """The thread's CPU time during the call."""
    waits: tuple[str, ...]
    """Names of the blocking functions that the call entered."""


def train_measured(*, invite: str, run_dir: Path, record: Path) -> None:
    """Train until the run ends or the peer is stopped, appending a line to `record` for each call of `step`."""
    import torch

    import geo_diloco
    from geo_diloco.learner.loop.builtin import inner_step, make_optimizer, training_loss
    from geo_diloco.runtime.driver import now_ms

    torch.set_num_threads(1)
    watch = BlockingCallRecorder()
    with geo_diloco.join(invite, run_dir=run_dir, threads=1, device="cpu") as peer, record.open("a") as lines:
        inner = peer.manifest.inner
        model = peer.build_model()
        optimizer = make_optimizer(model, inner)
        learner = peer.learner(model, optimizer)
        for batch in peer.data():
            loss = training_loss(model, batch)
            inner_step(optimizer, loss, gradient_clip=inner.gradient_clip)
            began_ms, began, cpu_began = int(now_ms()), time.perf_counter(), time.thread_time()
            with watch:
                is_over = learner.step(tokens=batch.numel(), loss=loss)
            took_us, cpu_us = round((time.perf_counter() - began) * 1e6), round((time.thread_time() - cpu_began) * 1e6)
            lines.write(json.dumps([began_ms, took_us, cpu_us, watch.entered]) + "\n")
            if is_over:
                break


def read_steps(record: Path) -> list[StepCall]:
    """Read the calls that `train_measured` has recorded so far."""
    return [
        StepCall(began_ms, took_us, cpu_us, tuple(waits)) for began_ms, took_us, cpu_us, waits in json_lines(record)
    ]


class BlockingCallRecorder:
    """A reusable context manager that lists the blocking C functions that the current thread calls."""

    def __init__(self) -> None:
        self.entered: list[str] = []

    def __enter__(self) -> None:
        self.entered = []
        sys.setprofile(self._on_call)

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)

    def _on_call(self, frame: FrameType, event: str, called: Any) -> None:
        if event == "c_call" and frame.f_code is not _IS_OWNED and (name := blocking_name(called)):
            self.entered.append(name)


def blocking_name(called: Any) -> str:
    """Return a C function's name as `module.function` if it can block, and otherwise ""."""
    owner = getattr(called, "__self__", None)
    module = owner.__name__ if isinstance(owner, ModuleType) else type(owner).__module__
    name = f"{module}.{called.__name__}"
    if (module not in BLOCKING_MODULES or name in NON_BLOCKING_NAMES) and name not in BLOCKING_NAMES:
        return ""
    if isinstance(owner, socket.socket) and owner.gettimeout() == 0.0:
        return ""
    return name
