"""Space out the measurements and audits for which learners stop training."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from statistics import median_low

REST_FACTOR = 200
"""Learners train this many times as long as they stopped. Measurements and audits each take half of 1% of the time."""
TIMES_PER_RUN = 16
"""A run that is too short for those rests still gets a loss curve and audits, at this many even points."""
OUTLIER_FACTOR = 3
"""A reported pause counts up to this multiple of the median, so that one learner cannot put off the next check."""


@dataclass(frozen=True, slots=True)
class Rest:
    """Ends at a time, or when the run's progress has moved far enough."""

    until_ms: int = 0
    progress: float = 0.0

    @classmethod
    def after(cls, pauses_ms: Collection[int], now_ms: int, progress: float) -> Rest:
        """Return the rest that follows the learners' pauses. A pause of 0 is unknown."""
        known = [each for each in pauses_ms if each > 0] or [0]
        pause_ms = min(max(known), OUTLIER_FACTOR * median_low(known))
        return cls(now_ms + REST_FACTOR * pause_ms, progress)

    def is_over(self, now_ms: int, progress: float) -> bool:
        has_moved = int(progress * TIMES_PER_RUN) != int(self.progress * TIMES_PER_RUN)
        return has_moved or now_ms >= self.until_ms
