"""Follow the run's planned batch size, as far as the device stays efficient.

A step takes a fixed time, for kernel launches and the optimizer, and a time for each sequence. Timing real steps of one
size and of a larger one gives both, so no work is spent on the measurement. Where the two overlap, as launches or a
streamed base's copies do with a GPU's computation, small steps all take equally long. So a size that a line through
two timings suggests is timed itself, before the sizes below it are ruled out.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from statistics import median

import torch

from geo_diloco import system
from geo_diloco.devices.accelerators import device_module

THROUGHPUT_MIN = 0.8
"""A smaller step must keep this fraction of the full step's tokens per second."""
TIMED_PAIRS = 5
"""How many pairs of a small and a larger step are timed. The median pair counts, since the load on a machine varies."""
SIZE_FACTOR = 3
"""How many times as large the second step of a pair is."""
SKIP_DIVISOR = 3
"""A size that is too slow also rules out those within a third of it and within a sequence, to shorten the search."""
SEQUENCE_PARTS = 16
"""Where sequences can be split, sizes count parts of this fraction of one."""


def step_clock(device: torch.device) -> Callable[[], float]:
    """Return a clock for the work of the calling thread. On a CPU it leaves out the time that other programs take."""
    if device.type == "cpu":
        return system.thread_seconds

    def when_idle() -> float:
        device_module(device).synchronize()
        return time.perf_counter()

    return when_idle


class StepSizer:
    """Chooses the size of each step. Call `next_size` before a step, and `step_done` after it."""

    def __init__(
        self,
        full_size: int,
        clock: Callable[[], float],
        on_floor: Callable[[int, int], None],
        *,
        floor: int = 1,
        parts: int = 1,
    ) -> None:
        """Sizes count `parts` for each sequence.

        `on_floor` is told the planned size and the larger one that is used, whenever that pair changes.
        """
        self._parts = parts
        self._full_size = full_size
        self._clock = clock
        self._on_floor = on_floor
        self._floor = min(floor, full_size)
        """Every size below this one has been found too slow."""
        self._efficient = full_size
        """The smallest size that has been found fast enough."""
        self._small = 0
        """The size of the first step of the pairs that are being timed."""
        self._seconds: list[float] = []
        """The times of those steps, small and larger by turns."""
        self._suggested = 0
        """The size that the last pairs suggest timing next."""
        self._earlier: tuple[int, float] | None = None
        """The larger size of those pairs, and its time over their smaller one's."""
        self._began: float | None = None
        self._reported: tuple[int, int] | None = None
        self.size_scale = 1.0
        """The size that was chosen for the current step, over its real size."""
        self.count_scale = 1.0
        """The tokens that the current step counts for, over those that it holds."""

    def next_size(self, planned: int | None) -> int:
        if planned is None:
            return self._full_size
        size = max(planned, self._floor)
        if size < self._efficient:
            return self._next_timed(max(size, self._suggested))
        if size > planned and self._reported != (planned, size):
            self._reported = planned, size
            self._on_floor(planned, size)
        return size

    def step_done(self) -> None:
        if self._began is None:
            return
        self._seconds.append(self.size_scale * (self._clock() - self._began))
        self._began = None
        if len(self._seconds) == 2 * TIMED_PAIRS:
            self._conclude()

    @property
    def _larger(self) -> int:
        return min(self._full_size, SIZE_FACTOR * self._small)

    def _next_timed(self, size: int) -> int:
        if size != self._small:
            self._small = size
            self._seconds = []
        self._began = self._clock()
        return self._larger if len(self._seconds) % 2 else size

    def _conclude(self) -> None:
        """Find the smallest efficient size up to the timed one. If there is none, choose a larger one to time."""
        pairs = zip(self._seconds[::2], self._seconds[1::2], strict=True)
        ratio = median(larger / max(small, 1e-9) for small, larger in pairs)
        per_sequence = max(0.0, ratio - 1) / (self._larger - self._small)

        def line(size: int) -> float:
            return 1 + per_sequence * (size - self._small)

        shortest = 1.0 if self._earlier is None else min(1.0, line(self._earlier[0]) / self._earlier[1])

        def throughput(size: int) -> float:
            return size / max(shortest, line(size))

        needed = THROUGHPUT_MIN * throughput(self._full_size)
        smallest = self._small if self._earlier is None else self._floor
        efficient = next((each for each in range(smallest, self._larger + 1) if throughput(each) >= needed), None)
        self._seconds = []
        if efficient is not None and efficient <= self._small:
            self._efficient = efficient
            self._floor = self._floor if self._earlier is None else efficient
            self._suggested = 0
            self._earlier = None
            return
        skipped = min(self._small // SKIP_DIVISOR, self._parts - 1)
        self._floor = min(self._efficient, self._small + 1 + skipped)
        self._earlier = self._larger, ratio
        half = self._full_size // 2  # two sizes that are close would give a noisy line
        limit = min(self._efficient - 1, half if self._small < half else self._full_size)
        self._suggested = min(efficient or self._larger, limit)
