"""Execute sample and adoption orders, either inline or with the arithmetic on a worker thread.

A background order is reported with the step and token counts of the step boundary at which its fragment was copied. A
background adoption produces a correction, which a later boundary adds to the weights. Call `finish` before anything
else reads or writes the replica.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from geo_diloco.devices.streams import BufferPool, Wait
from geo_diloco.learner.lifecycle.divergence import is_finite
from geo_diloco.learner.port import CatchUpOrder, NodePort, SampleOrder
from geo_diloco.learner.replica import Merge, Replica
from geo_diloco.manifest import SyncSpec
from geo_diloco.numerics.buffers import zero_vector

BACKGROUND_ELEMENTS_MIN = 1 << 24
"""Smaller models on the CPU use the inline path by default."""
LAG_STEPS_MAX = 4
"""Training waits for the worker once an order is this many steps old."""
JOBS_MAX = 4
"""The most orders in progress. Each holds a fragment-sized buffer, so a model with few fragments gets only two."""


class StepCounts(NamedTuple):
    step: int
    tokens: int
    cursor: int


@dataclass(frozen=True, eq=False, slots=True)
class _OrderJob:
    fragment: int
    sample: SampleOrder | None
    """The order to sample a delta, or None if this job is an adoption."""
    step: int
    buffer: Tensor
    is_finite: futures.Future[bool]
    ready: futures.Future[Any]
    """Done once the job is computed, and every rank has its part of a correction."""


class OrderExecutor:
    """Executes orders on a replica, for the training thread. `recover` is called if weights are not finite."""

    def __init__(
        self,
        replica: Replica,
        port: NodePort,
        sync: SyncSpec,
        counts: Callable[[], StepCounts],
        recover: Callable[[str], None],
        background: bool | None,
    ) -> None:
        self._replica, self._port, self._sync = replica, port, sync
        self._counts, self._recover = counts, recover
        layout, device = replica.layout, replica.weights.device
        if background is None:
            background = device.type != "cpu" or sum(layout.num_elements) >= BACKGROUND_ELEMENTS_MIN
        self.uses_worker = background and not sync.lockstep
        self._worker = futures.ThreadPoolExecutor(1, thread_name_prefix="geo-diloco-replica")  # starts on first use
        self._jobs: deque[_OrderJob] = deque()
        self._jobs_max = min(JOBS_MAX, max(2, layout.num_fragments // 4))
        self._buffers = BufferPool(replica.buffer_size, self._jobs_max, device)
        self._cursor = 0
        self._cursor_lock = threading.Lock()
        """Keeps data cursors in order, so that a background sample never reports an older one than a step has."""

    def report_step(self, step_time_us: int, loss: float | None) -> None:
        with self._cursor_lock:
            step, tokens, self._cursor = self._counts()
            self._port.step_done(step, tokens, step_time_us, loss, self._cursor)

    def run(self, order: SampleOrder | CatchUpOrder) -> None:
        """Complete an order on this thread."""
        self.finish()
        replica, sync = self._replica, self._sync
        if isinstance(order, SampleOrder):
            delta = replica.sample(order.fragment)
            if not is_finite(delta):
                self._recover("the weights")
                delta.zero_()
            self._port.sampled(order, delta, *self._counts())
        else:
            merges = _merges(order)
            scales = replica.adopt_versions(order.fragment, order.theta, merges, kappa=sync.kappa, cap=sync.carry_cap)
            self._report_adoption(order, scales, self._counts())

    def start(self, order: SampleOrder | CatchUpOrder) -> None:
        """Start copying the fragment and leave the rest to the worker."""
        fragment, counts = order.fragment, self._counts()
        lacks_correction = any(job.fragment == fragment and job.sample is None for job in self._jobs)
        if lacks_correction or len(self._jobs) >= self._jobs_max:
            self.finish()
        buffer = self._buffers.take(self._replica.layout.num_elements[fragment])
        copied = self._replica.weights.start_read(fragment, buffer)
        future = self._worker.submit(self._compute, order, buffer, copied, counts)
        sample = order if isinstance(order, SampleOrder) else None
        ready = self._replica.weights.prepare_add(fragment, buffer, future) if sample is None else future
        self._jobs.append(_OrderJob(fragment, sample, counts.step, buffer, future, ready))

    def is_busy(self) -> bool:
        """Whether training should continue and leave the orders in progress to a later boundary."""
        if all(job.ready.done() for job in self._jobs):
            return False
        return self._counts().step - self._jobs[0].step < LAG_STEPS_MAX

    def finish(self) -> bool:
        """Wait for the worker, add its corrections and raise its errors. Returns True if the learner was reset."""
        if not self._jobs:
            return False
        futures.wait([job.ready for job in self._jobs])
        diverged = []
        while self._jobs:
            job, added = self._jobs.popleft(), None
            if not job.is_finite.result():
                diverged.append(job)
            elif job.sample is None:
                added = self._replica.weights.add(job.fragment, job.buffer)
            self._buffers.give_back(job.buffer, added)
        if diverged:
            self._recover("the weights")
        for job in diverged:
            if job.sample is not None:
                self._port.sampled(job.sample, zero_vector(len(job.buffer)), *self._counts())
        return bool(diverged)

    def close(self) -> None:
        """End the worker. Later orders run inline."""
        self.uses_worker = False
        self._worker.shutdown()
        self.finish()
        self._buffers.clear()

    def _compute(self, order: SampleOrder | CatchUpOrder, buffer: Tensor, copied: Wait, counts: StepCounts) -> bool:
        """Compute a job's delta or adoption on the worker thread. Return False if the weights held NaN or infinity."""
        copied()
        replica, sync = self._replica, self._sync
        if isinstance(order, CatchUpOrder):
            scales = replica.adopt_versions(
                order.fragment, order.theta, _merges(order), kappa=sync.kappa, cap=sync.carry_cap, copy=buffer
            )
            self._report_adoption(order, scales, counts)
            return is_finite(buffer)
        delta = replica.sample_copy(order.fragment, buffer)
        if delta is None:
            return False
        with self._cursor_lock:
            self._port.sampled(order, delta, counts.step, counts.tokens, self._cursor)
        return True

    def _report_adoption(self, order: CatchUpOrder, scales: list[int], counts: StepCounts) -> None:
        for (version, _), scale_ppm in zip(order.versions, scales, strict=True):
            self._port.adopted(order.fragment, version, scale_ppm, counts.step, counts.tokens)


def _merges(order: CatchUpOrder) -> Iterator[Merge | None]:
    return (load() for _, load in order.versions)
