"""Passes orders from the node thread to the training thread, and reports back.

Neither side blocks on orders or reports, except in lockstep mode and at the limit of training. A batch of reports wakes
the event loop once. If the loop falls behind, consecutive step reports collapse into the newest; their counts are
cumulative. So do the reports of very short steps, which are held until the loop wakes for another reason.

At most one Theta per fragment and one checkpoint wait here, however long the other side is busy.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

from torch import Tensor

from geo_diloco.common.observability import EventLog, Level
from geo_diloco.learner.checkpoint.store import CHECKPOINTS_MAX, WriteShards, begin_save, make_room
from geo_diloco.learner.port import CatchUpOrder, FinishOrder, Order, RunSchedule
from geo_diloco.learner.reports import Report, Reporter
from geo_diloco.protocol.events import Saved, StepDone
from geo_diloco.protocol.messages import EvaluationRequest

REPORTS_MAX = 256
"""The queue length from which a new step report replaces a step report at the end of the queue."""
HOLD_S = 0.2
"""After a step that was shorter than this, further step reports are held for at most this long."""


class Mailbox(Reporter):
    """A `NodePort`. `post`, `finish`, `fail` and `set_*` may be called from any thread."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, receive: Callable[[Report], None], checkpoints: Path, log: EventLog
    ) -> None:
        self._loop = loop
        self._checkpoints = checkpoints
        self._log = log
        self._receive = receive
        self._reports: deque[Report] = deque()
        self._scheduled = False
        self._held_step: Report | None = None
        self._hold: asyncio.TimerHandle | None = None
        """Set while step reports are held."""
        self._reports_lock = threading.Lock()
        self._orders: list[Order] = []
        self._changed = threading.Condition()
        self._is_closed = False
        self._failed: BaseException | None = None
        self._progress = 0.0
        self.schedule = RunSchedule()
        self._resume = (0, 0)
        self._is_released = False
        self._save_began = 0.0
        self._save_bytes = 1
        self._save_s_per_byte: float | None = None
        self.last_save = 0
        """The number of the newest checkpoint that was passed to the node thread."""
        self.checkpoints_max = CHECKPOINTS_MAX
        self.wants_save = False
        """Whether the disk needs the next checkpoint now, which lets the node delete updates."""

    # ---- node thread

    def post(self, order: Order) -> None:
        with self._changed:
            if not (isinstance(order, CatchUpOrder) and self._extend_adoption(order)):
                self._orders.append(order)
            self._changed.notify_all()

    def _extend_adoption(self, order: CatchUpOrder) -> bool:
        """Add the order's versions to a queued adoption of the same fragment, and return whether there was one.

        This is safe because the core requests no sample of a fragment while its adoption is queued.
        """
        for index, waiting in enumerate(self._orders):
            if isinstance(waiting, CatchUpOrder) and waiting.fragment == order.fragment:
                waiting.versions.extend(order.versions)
                self._orders[index] = CatchUpOrder(order.fragment, order.theta, waiting.versions)
                return True
        return False

    def save_ended(self, *, is_written: bool = True) -> None:
        """Record that a checkpoint was written or has failed, so that the next one may begin."""
        with self._changed:
            if is_written:
                self._save_s_per_byte = (time.monotonic() - self._save_began) / self._save_bytes
            self.is_saving = False
            self._changed.notify_all()

    def release(self) -> None:
        """Signal to the training thread that the node is leaving and needs no more samples."""
        with self._changed:
            self._is_released = True
            self._changed.notify_all()

    def close(self) -> None:
        """Stop accepting checkpoints, because the node would not finish writing them."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def finish(self, reason: str, *, is_final: bool = False) -> None:
        """Order the training thread to finish. Earlier orders are still carried out, but waits for new ones end."""
        with self._changed:
            self.is_over = True
            self._orders.append(FinishOrder(reason, is_final))
            self._changed.notify_all()

    def fail(self, failure: BaseException) -> None:
        with self._changed:
            self._failed = failure
            self.is_over = True
            self._changed.notify_all()

    def set_progress(self, progress: float) -> None:
        self._progress = progress

    def set_token_limit(self, tokens: int | None) -> None:
        with self._changed:
            self.token_limit = tokens
            self._changed.notify_all()

    def set_evaluation_request(self, request: EvaluationRequest) -> None:
        self.evaluation_request = request

    def set_resume(self, step: int, tokens: int) -> None:
        self._resume = (step, tokens)

    def deliver_held_step(self) -> None:
        """Deliver the step report that is held, if any, so that the core sees it before the next event."""
        if self._held_step is not None:
            self._end_hold()

    def _end_hold(self) -> None:
        with self._reports_lock:
            report = self._held_step
            self._held_step = None
            if self._hold is not None:
                self._hold.cancel()
                self._hold = None
        if report is not None:
            self._deliver(report)

    def _deliver(self, report: Report) -> None:
        self._receive(report)
        event = report.event
        is_short_step = isinstance(event, StepDone) and 0 < event.step_time_us < 1e6 * HOLD_S
        if is_short_step and self._hold is None:
            self._hold = self._loop.call_later(HOLD_S, self._end_hold)

    def _drain(self) -> None:
        while True:
            with self._reports_lock:
                if not self._reports:
                    self._scheduled = False
                    return
                report = self._reports.popleft()
            self._deliver(report)

    # ---- training thread: NodePort

    @property
    def progress(self) -> float:
        return self._progress

    @property
    def resume(self) -> tuple[int, int]:
        return self._resume

    @property
    def failed(self) -> BaseException | None:
        return self._failed

    def take_orders(self) -> list[Order]:
        if not self._orders:
            return []
        with self._changed:
            taken, self._orders = self._orders, []
        return taken

    def wait_over(self, limit_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self.is_over, limit_s)

    def wait_at_limit(self, token_limit: int | None, limit_s: float) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._orders or self.is_over or self.token_limit != token_limit, limit_s)

    def wait_released(self, limit_s: float) -> bool:
        with self._changed:
            return self._changed.wait_for(lambda: self._is_released or self._failed is not None, limit_s)

    def estimate_save_s(self, num_bytes: int) -> float | None:
        if (rate := self._save_s_per_byte) is None:
            return None
        busy_s = self._save_began + rate * self._save_bytes - time.monotonic() if self.is_saving else 0.0
        return max(0.0, busy_s) + rate * num_bytes

    def wait_order(self, accept: Callable[[Order], bool]) -> Order | None:
        self._call_on_loop(self.deliver_held_step)
        with self._changed:
            while True:
                for index, order in enumerate(self._orders):
                    if accept(order):
                        return self._orders.pop(index)
                if self.is_over:
                    return None
                self._changed.wait()

    def save(
        self,
        save: int,
        step: int,
        tokens: int,
        tensors: dict[str, Tensor],
        extra: dict[str, Any],
        write_shards: WriteShards | None = None,
    ) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self.is_saving or self._is_closed)
            if self._is_closed:
                return
        num_bytes = sum(tensor.nbytes for tensor in tensors.values()) + extra.get("shard_bytes", 0)
        self._save_began, self._save_bytes = time.monotonic(), max(1, num_bytes)
        if self.checkpoints_max < CHECKPOINTS_MAX:
            make_room(self._checkpoints, self.checkpoints_max)
        report = Report(
            Saved(save, step, tokens), finish_save=begin_save(self._checkpoints, tensors, extra, write_shards)
        )
        self.is_saving = True
        self._report(report)
        self.last_save = save

    def note(self, topic: str, text: str, level: Level = "info") -> None:
        self._log.note(topic, text, level=level)

    def _report(self, report: Report) -> None:
        is_step = isinstance(report.event, StepDone)
        with self._reports_lock:
            if is_step and self._hold is not None and not self._scheduled:
                self._held_step = report
                return
            if self._held_step is not None:
                self._reports.append(self._held_step)
                self._held_step = None
            newest = self._reports[-1] if len(self._reports) >= REPORTS_MAX else None
            if newest is not None and isinstance(newest.event, StepDone) and is_step:
                self._reports[-1] = report
            else:
                self._reports.append(report)
            if self._scheduled:
                return
            self._scheduled = True
        self._call_on_loop(self._drain)

    def _call_on_loop(self, callback: Callable[[], None]) -> None:
        try:
            self._loop.call_soon_threadsafe(callback)
        except RuntimeError:
            # The loop is closed because this peer has left, so the report is not needed.
            return
