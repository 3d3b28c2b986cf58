"""Ends the ranks of the built-in loop when a step hangs, as it does after a fault of a GPU or of their network.

The process of such a rank lives, so its pulse goes on. A timeout on the collectives could not tell a hang from a wait
for a rank that compiles. So the ranks count their progress together, in the store:

    Some rank finishes a layer or a step, or compiles     all is well
    None does, and rank 0 works or waits for the run      all is well, unless this rank's GPU stays busy
    None does, and rank 0 is in a step too                the step hangs
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from geo_diloco.common.silence import Silence
from geo_diloco.devices.accelerators import device_module, has_streams
from geo_diloco.errors import RankError
from geo_diloco.learner.distributed.calls import RankCalls
from geo_diloco.learner.distributed.group import Pulses
from geo_diloco.learner.distributed.stacks import thread_stacks
from geo_diloco.learner.distributed.watchdog import exit_rank
from geo_diloco.models.interrupts import checks_between_layers

POLL_S = 1.0
STALL_S = 300.0
"""A step hangs if no rank has made progress for this long."""
FIRST_STALL_S = 900.0
"""The same for the first step, in which the ranks connect and load their kernels."""
SLOW_FACTOR = 3
"""The limit is at least this many times the longest stall that a recent step has come through."""
RECENT_STEPS = 100
_PROGRESS, _LEADING = 0, 1
_COMPILER_MODULES = ("torch._dynamo.convert_frame", "torch._inductor.compile_fx", "triton.compiler")
"""Code that is on a thread's stack during a compilation, and not while its result runs."""


@contextmanager
def watching_steps(
    calls: RankCalls, model: nn.Module, device: torch.device, steps: Callable[[], int]
) -> Iterator[None]:
    """Exit the process if a step in the block hangs. All ranks must enter it, on their training thread.

    `steps` returns the number of finished steps.
    """
    watch = _StallWatch(calls, steps, _busy_check(device))
    thread = threading.Thread(target=watch.run, name="geo_diloco stalls", daemon=True)
    with checks_between_layers(model, watch.note_progress):
        thread.start()
        try:
            yield
        finally:
            watch.closed.set()
            thread.join(POLL_S)


class StallLimit:
    """How long a step may stand still, judging by the earlier ones."""

    def __init__(self) -> None:
        self._recent_s: deque[float] = deque(maxlen=RECENT_STEPS)
        self._longest_s = 0.0

    @property
    def seconds(self) -> float:
        return max(STALL_S, SLOW_FACTOR * max(self._recent_s)) if self._recent_s else FIRST_STALL_S

    def note_stall(self, seconds: float) -> None:
        self._longest_s = max(self._longest_s, seconds)

    def end_step(self) -> None:
        self._recent_s.append(self._longest_s)
        self._longest_s = 0.0


class _StallWatch:
    def __init__(self, calls: RankCalls, steps: Callable[[], int], is_device_busy: Callable[[], bool]) -> None:
        self.closed = threading.Event()
        self._calls = calls
        self._steps = steps
        self._seen_steps = steps()
        self._is_device_busy = is_device_busy
        self._training_thread = threading.get_ident()
        self._has_progressed = True
        self._limit = StallLimit()
        self._stall = Silence()
        # A wait of the training thread blocks that thread's connection.
        self._pulses = Pulses(dist.PrefixStore("steps", calls.group.store.clone()))

    def note_progress(self) -> None:
        self._has_progressed = True

    def run(self) -> None:
        with suppress(RankError):  # the store has gone with its launcher
            self._pulses.beat(_LEADING)
            while not self.closed.wait(POLL_S):
                self._report()
                stall_s = self._stall.measure(is_silent=self._is_stalled())
                self._limit.note_stall(stall_s)
                if stall_s > self._limit.seconds and not self.closed.is_set():
                    exit_rank(self._describe(stall_s))

    def _report(self) -> None:
        if (steps := self._steps()) != self._seen_steps:
            self._seen_steps = steps
            self._limit.end_step()
            self._has_progressed = True
        if self._has_progressed or _is_compiling():
            self._has_progressed = False
            self._pulses.beat(_PROGRESS)
        if self._calls.is_leading:
            self._pulses.beat(_LEADING)

    def _is_stalled(self) -> bool:
        is_still = self._pulses.silent_s(_PROGRESS) > 0
        is_leader_in_step = self._pulses.silent_s(_LEADING) > 0
        return is_still and (is_leader_in_step or self._is_device_busy())

    def _describe(self, stall_s: float) -> str:
        call = thread_stacks()[self._training_thread][0]
        place = f"{call.function} ({call.file}:{call.line})"
        return (
            f"a step has hung for {stall_s:.0f} s, and rank {self._calls.group.rank} waits in {place}. If this "
            "recurs, check the GPUs and the network between the nodes"
        )


def _is_compiling() -> bool:
    """Look at all threads, since a GPU's backward pass compiles on one of its own."""
    return any(call.module.startswith(_COMPILER_MODULES) for calls in thread_stacks().values() for call in calls)


def _busy_check(device: torch.device) -> Callable[[], bool]:
    """Return a function that says, without waiting, whether the device has work of this thread left."""
    if not has_streams(device):
        return lambda: False
    return partial(_is_busy, device_module(device).current_stream(device))


def _is_busy(stream: Any) -> bool:
    try:
        return not stream.query()
    except RuntimeError:  # the device has failed, and will finish nothing
        return True
