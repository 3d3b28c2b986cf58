"""Compute when each fragment is due, and how often learners report progress.

The syncer opens rounds by this schedule. A learner in lockstep derives from it, without messages, after which inner
steps it samples and adopts. The phases are those of Streaming DiLoCo (arXiv 2501.18512): t_p = floor(p * H / P).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from geo_diloco.manifest import FragmentId, MonoMs, SyncSpec

MICRO = 1_000_000
"""The number of micro-steps in an inner step. The inner clock counts micro-steps to avoid floats."""
POOLED_DOWNLOADS = 4
"""A download rate covers this many updates, because one may have had a shared link to itself."""
PROGRESS_MS = 1_000
"""The shortest interval between a learner's `Progress` messages."""
PROGRESS_MS_PER_LEARNER = 5
"""How much each learner adds to the interval between `Progress` messages.

A message takes about 0.5 ms to handle, so these messages use at most a tenth of the syncer's time.
"""
LIVE_MS = 5_000
"""Rounds stop waiting for a silent learner after this time or `LIVE_STEPS` of its steps, whichever is longer."""
LIVE_STEPS = 8


@dataclass(frozen=True, slots=True)
class Duty:
    """What a learner in lockstep does at an inner-step boundary."""

    kind: Literal["sample", "adopt"]
    fragment: FragmentId


def live_for_ms(step_time_us: int) -> int:
    """Return how long a learner with this step time stays live after a report."""
    return max(LIVE_MS, LIVE_STEPS * step_time_us // 1000)


def progress_every_ms(*, learners: int) -> int:
    """Return the reporting interval that a syncer with this many learners requests."""
    return max(PROGRESS_MS, PROGRESS_MS_PER_LEARNER * learners)


def progress_due_ms(asked_ms: int, step_time_us: int) -> int:
    """Return a learner's reporting interval: the requested one, shortened so that it stays live if two reports are
    lost.
    """
    return max(PROGRESS_MS, min(asked_ms, live_for_ms(step_time_us) // 3))


def phase_steps(fragment: int, sync: SyncSpec) -> int:
    """Return the fragment's offset t_p within the sync interval, in inner steps."""
    return fragment * sync.interval_steps // sync.num_fragments


def first_due_steps(fragment: int, sync: SyncSpec) -> int:
    """Return the inner step at which a fragment is first due in a new run: its phase, or H if the phase is zero."""
    return phase_steps(fragment, sync) or sync.interval_steps


def term_due_steps(versions: Sequence[int], sync: SyncSpec) -> list[int]:
    """Return the inner step of a term at which each fragment is first due.

    A new run uses `first_due_steps`. A later term starts at once with the fragment that has the lowest version, and
    spaces the others one phase apart. Learners keep training without a syncer, so waiting would only lengthen the gap.
    The first fragment may therefore be one phase early.
    """
    dues = [first_due_steps(p, sync) for p in range(len(versions))]
    if any(versions):
        for turn, fragment in enumerate(sorted(range(len(versions)), key=lambda p: (versions[p], dues[p]))):
            dues[fragment] = phase_steps(turn, sync)
    return dues


def lockstep_duties(step: int, sync: SyncSpec) -> tuple[Duty, ...]:
    """Return, in order, what a learner in lockstep does after inner step `step`, counted from 1.

    A fragment is sampled after step n >= 1 when n mod H = t_p, and adopted exactly tau steps later. Adoptions of
    earlier samples come first. With tau = 0, all samples come before the adoptions, so that no learner waits for a
    round to which it has not contributed yet.
    """
    samples = tuple(Duty("sample", p) for p in _sampled_after(step, sync))
    adoptions = tuple(Duty("adopt", p) for p in _sampled_after(step - sync.overlap_steps, sync))
    return samples + adoptions if sync.overlap_steps == 0 else adoptions + samples


def _sampled_after(step: int, sync: SyncSpec) -> list[FragmentId]:
    if step < 1:
        return []
    at = step % sync.interval_steps
    return [FragmentId(p) for p in range(sync.num_fragments) if phase_steps(p, sync) == at]


@dataclass(slots=True)
class InnerClock:
    """Estimates the run's inner step count from the step time that sets the pace (`syncer/cadence.py`).

    The clock never moves back, and stops while no learner is live. It counts integer micro-steps.
    """

    micro_steps: int = 0
    pace: int = 0
    """Micro-steps per millisecond."""
    at: MonoMs = MonoMs(0)

    def advance(self, now: MonoMs, step_time_us: int | None) -> None:
        """Move to `now` at the previous pace, then continue with this step time. None stops the clock."""
        if now > self.at:
            self.micro_steps += (now - self.at) * self.pace
            self.at = now
        self.pace = 0 if step_time_us is None else max(1, 1000 * MICRO // step_time_us)

    def ms_until(self, micro_steps: int) -> int | None:
        """Return the time from `at` until the clock reaches `micro_steps`, or None if it is stopped before then."""
        if micro_steps <= self.micro_steps:
            return 0
        return None if self.pace == 0 else -(-(micro_steps - self.micro_steps) // self.pace)


class FragmentSchedule:
    """The fragments without an open round, and when each is due by the inner clock, in micro-steps."""

    def __init__(self, sync: SyncSpec, versions: Sequence[int]) -> None:
        """Schedule all fragments, given their `versions` at the start of the term."""
        self._waiting = [(steps * MICRO, FragmentId(p)) for p, steps in enumerate(term_due_steps(versions, sync))]
        heapq.heapify(self._waiting)

    @property
    def next_due(self) -> int | None:
        """The earliest due time, or None if all fragments have open rounds."""
        return self._waiting[0][0] if self._waiting else None

    def nth_due(self, count: int) -> int:
        """Return the due time of the last of the next `count` fragments."""
        return heapq.nsmallest(count, self._waiting)[-1][0]

    def pop(self) -> FragmentId:
        """Remove and return the fragment that is due first."""
        return heapq.heappop(self._waiting)[1]

    def remove(self, fragment: FragmentId) -> None:
        """Remove a fragment whose round opens early."""
        self._waiting = sorted(each for each in self._waiting if each[1] != fragment)

    def push(self, fragment: FragmentId, due: int) -> None:
        """Schedule a fragment whose round has ended."""
        heapq.heappush(self._waiting, (due, fragment))

    def reschedule(self, new_due: Callable[[int], int]) -> None:
        self._waiting = sorted((new_due(due), fragment) for due, fragment in self._waiting)

    def due(self, fragment: FragmentId) -> int:
        """Return the due time of a fragment that has no open round."""
        return next(due for due, each in self._waiting if each == fragment)


def moving_average(old: int | None, new: int) -> int:
    """Return the exponential moving average, with weight 0.2 for `new`. The first value starts the average."""
    return new if old is None else (4 * old + new) // 5
