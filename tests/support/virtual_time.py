"""An event loop whose clock advances only while it is idle, for tests of timeouts and rates on real sockets.

Computing and waiting for the processor take no virtual time, so machine load cannot trigger a timeout. Idle time is
really waited for, because the kernel's TCP timers need it. Tests opt in with the `virtual_time` fixture. It suits one
loop at a time: waiting for another loop or process counts as idle.
"""

import asyncio
import selectors
from time import monotonic as real_monotonic

TICK_S = 1e-6
"""Cost of one loop iteration, so that no measured duration is zero."""
STEP_S = 0.01
JOB_SLOWDOWN = 200
"""The clock runs this much slower during executor jobs. Stopping it would hang tests that block a job on purpose."""

now: float | None = None
"""Virtual time; None outside the fixture."""


def monotonic() -> float:
    return real_monotonic() if now is None else now


class IdleSelector(selectors.DefaultSelector):
    def __init__(self, jobs):
        super().__init__()
        self._jobs = jobs

    def select(self, timeout=None):
        global now
        step_s = STEP_S if timeout is None else min(timeout, STEP_S)
        # Poll again: a process that was suspended past the timeout is told of no events, even if there are some.
        events = super().select(step_s * JOB_SLOWDOWN if self._jobs else step_s) or super().select(0)
        now += TICK_S if events else TICK_S + step_s
        return events


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._jobs = set()
        super().__init__(IdleSelector(self._jobs))

    def run_in_executor(self, executor, func, *args):
        job = super().run_in_executor(executor, func, *args)
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)
        return job
