"""Measure how often merges really happen, and how late they reach the learners. Only the plan depends on it."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from statistics import median_high, median_low

from geo_diloco.manifest import FragmentId
from geo_diloco.protocol.messages import Commit

COMMITS_MIN = 4
COMMITS_KEPT = 16


@dataclass(frozen=True, slots=True)
class MergeTiming:
    """The medians of the latest commits, in inner steps. They are 0 until enough commits were measured."""

    sweep_steps: float = 0.0
    """From one merge of a fragment to the next."""
    late_steps: float = 0.0
    """Those of them that a learner takes between its sample and the arrival of the update."""


ON_TIME = MergeTiming()


class MergeTimer:
    """Watches the commits of one term."""

    def __init__(self) -> None:
        self._committed_at: dict[FragmentId, float] = {}
        self._timings: deque[MergeTiming] = deque(maxlen=COMMITS_KEPT)
        self.latest: deque[Commit] = deque(maxlen=COMMITS_KEPT)

    def committed(self, entry: Commit, now_steps: float) -> None:
        """A participant's `steps` count from its last adoption, so the rest of the sweep was spent without it."""
        self.latest.append(entry)
        before = self._committed_at.get(entry.fragment)
        self._committed_at[entry.fragment] = now_steps
        if before is None or not entry.participants:
            return
        sweep_steps = now_steps - before
        fresh_steps = median_high(each.steps for each in entry.participants)
        self._timings.append(MergeTiming(sweep_steps, max(0.0, sweep_steps - fresh_steps)))

    def timing(self) -> MergeTiming:
        if len(self._timings) < COMMITS_MIN:
            return ON_TIME
        return MergeTiming(
            sweep_steps=median_low(each.sweep_steps for each in self._timings),
            late_steps=median_low(each.late_steps for each in self._timings),
        )
