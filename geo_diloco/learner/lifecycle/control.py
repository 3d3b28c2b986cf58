"""Requests to pause or stop training, and the state that the learner reports back."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

TrainingPhase = Literal["starting", "training", "pausing", "paused", "leaving"]
DISK_REASON = "the disk is full"
"""The one reason for a pause that the syncer is told."""


@dataclass(frozen=True, kw_only=True)
class WorkDone:
    """What a learner has contributed, across restarts."""

    steps: int = 0
    tokens_trained: int = 0
    tokens_merged: int = 0
    share: float = 0.0
    """Fraction of the run's merged tokens that came from this learner."""


class TrainingControl:
    """Controls one learner. Safe to use from any thread or a signal handler, even before the learner exists."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._lock = threading.RLock()
        self._deadline: float | None = None
        self._on_leave: Callable[[str], None] | None = None
        self.pause_reasons: tuple[str, ...] = ()
        self.leave_reason: str | None = None
        self.hand_in_s = 0.0
        """How long the user lets the learner hand in its work if it leaves without a deadline."""
        self.work = WorkDone()
        """The learner's contribution so far, updated by the node."""
        self.activity: Literal["starting", "training", "paused"] = "starting"
        """What the learner is doing, updated by the training thread."""
        self.over_memory: Callable[[], bool] = lambda: False
        """Called by the built-in loop between layers. True counts as running out of memory."""
        self.host_has_room: Callable[[int], bool] = lambda num_bytes: True
        """Returns whether main memory has room for the bytes that a pause would move off the accelerator."""

    @property
    def state(self) -> TrainingPhase:
        if self.leave_reason is not None:
            return "leaving"
        return "pausing" if self.pause_reasons and self.activity == "training" else self.activity

    def pause(self, reason: str) -> None:
        """Pause at the next step, until every reason has been withdrawn."""
        with self._lock:
            if reason not in self.pause_reasons:
                self.pause_reasons += (reason,)

    def resume(self, reason: str | None = None) -> None:
        """Withdraw one reason to pause, or all of them."""
        with self._lock:
            self.pause_reasons = tuple(each for each in self.pause_reasons if reason not in (None, each))

    def leave(self, reason: str, within_s: float | None = None) -> None:
        """Stop training. With `within_s`, upload and save within that time; the earliest deadline applies."""
        with self._lock:
            if within_s is not None:
                deadline = self._clock() + within_s
                self._deadline = deadline if self._deadline is None else min(deadline, self._deadline)
            if self.leave_reason is not None:
                return
            self.leave_reason, callback = reason, self._on_leave
        if callback is not None:
            callback(reason)

    def on_leave(self, callback: Callable[[str], None]) -> None:
        """Call `callback` with the reason when `leave` is called, or now if it already was."""
        with self._lock:
            self._on_leave = callback
            reason = self.leave_reason
        if reason is not None:
            callback(reason)

    def seconds_left(self) -> float | None:
        """Return the time until the deadline for leaving, or None if there is none."""
        return None if self._deadline is None else max(0.0, self._deadline - self._clock())
