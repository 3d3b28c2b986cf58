"""Derive the pace of rounds from the learners that produce most of the tokens.

Each live learner has a vote in proportion to its token rate, and the weighted median step time sets the pace. Rates
are claims, so votes and the pace are bounded relative to the plain median, which a minority cannot move.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from statistics import median_low

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.chain.plausibility import BATCH_FACTOR, STEP_TIME_US_MIN, Pace

RATE_FACTOR = 256
"""A learner's token rate counts for at most this many times the median's."""
SPEEDUP_MAX = 4096
"""The pace is at most this many times the median learner's."""
SLOW_FACTOR = 4
"""No round waits for a learner whose steps take longer than this many steps of the pace."""
REFRESH_DIVISOR = 8
"""Medians are recomputed once 1/8 of the learners or of the token rate has changed, which amortizes the sort."""


def weighted_median_index(weights: Sequence[float]) -> int:
    """Return the first position at which the running sum exceeds half of the total, which must be positive."""
    sums = list(accumulate(weights))
    return next(index for index, partial in enumerate(sums) if 2 * partial > sums[-1])


def pace_index(step_times: Sequence[float], rates: Sequence[float]) -> int:
    """Return the index of the learner that sets the pace, by the median of the step times weighted by token rates.

    The result is never slower than the unweighted median, even if slow learners claim large batches.
    """
    order = sorted(range(len(rates)), key=lambda index: step_times[index])
    vote_max = RATE_FACTOR * median_low(rates)
    return order[min(weighted_median_index([min(rates[index], vote_max) for index in order]), len(order) // 2)]


def is_slow(step_time_us: int, pace_us: int | None) -> bool:
    """Return whether a learner is too slow to wait for. One that has reported no step time (0) counts as slow."""
    return pace_us is not None and not 0 < step_time_us <= SLOW_FACTOR * pace_us


class Cadence:
    """Tracks the run's pace and a typical learner's speed, from the live learners that have reported a step."""

    def __init__(self, tokens_per_step: int) -> None:
        self._batch_max = BATCH_FACTOR * tokens_per_step
        self._paces: dict[PeerId, Pace] = {}
        self._demoted: set[PeerId] = set()
        self._new: set[PeerId] = set()
        self._num_changes = 0
        self._rate_change = 0
        self._is_stale = False
        self.total_rate = 0
        self.step_us: int | None = None
        self.reference: Pace | None = None
        """The `Pace` of the learner with the weighted median token rate, ignoring slow learners.

        The caps on claimed tokens and weights are raised, within limits, so that they do not cut this learner's claims.
        """

    def set_step_size(self, tokens_per_step: int) -> None:
        """Follow a script run's planned step size, which limits the rates."""
        self._batch_max = BATCH_FACTOR * tokens_per_step
        self.total_rate = sum(map(self.rate, self._paces.values()))

    def rate(self, pace: Pace) -> int:
        """Return a learner's token rate in tokens per 1,000 seconds, at least 1."""
        batch = pace.tokens // max(1, pace.step)
        return max(1, min(batch, self._batch_max or batch) * 10**9 // max(pace.step_time_us, STEP_TIME_US_MIN))

    def update(self, peer: PeerId, pace: Pace | None, *, is_demoted: bool = False, is_new: bool = False) -> None:
        """Record a learner's reported speed. None removes the learner.

        `is_demoted` limits the learner's influence on the pace to that of the median learner. So does `is_new`, unless
        all learners are new.
        """
        old = self._paces.get(peer)
        if old is None and pace is None:
            return
        self._num_changes += 1
        is_same = (is_demoted, is_new) == (peer in self._demoted, peer in self._new)
        if is_same and old == pace:  # all learners are updated whenever one may have timed out
            return
        self._is_stale = True
        self._paces.pop(peer, None)
        before, after = (0 if each is None else self.rate(each) for each in (old, pace))
        self.total_rate += after - before
        self._rate_change += abs(after - before) if is_same else max(before, after)
        self._new.discard(peer)
        self._demoted.discard(peer)
        if pace is not None:
            self._paces[peer] = pace
            if is_demoted:
                self._demoted.add(peer)
            if is_new:
                self._new.add(peer)

    def refresh(self) -> None:
        """Recompute the medians if enough has changed."""
        is_current = REFRESH_DIVISOR * self._num_changes < len(self._paces)
        if is_current and REFRESH_DIVISOR * self._rate_change < self.total_rate:
            return
        self._num_changes = self._rate_change = 0
        if not self._is_stale:
            return
        self._is_stale = False
        if not self._paces:
            self.step_us = self.reference = None
            return
        rates, peers = zip(*sorted(((self.rate(pace), peer) for peer, pace in self._paces.items())), strict=True)
        usual = median_low(rates)
        demoted = self._demoted | self._new if len(self._new) < len(peers) else self._demoted
        votes = [
            min(rate, usual if peer in demoted else RATE_FACTOR * usual)
            for rate, peer in zip(rates, peers, strict=True)
        ]
        step_times = [self._paces[peer].step_time_us for peer in peers]
        self.step_us = max(step_times[pace_index(step_times, votes)], median_low(step_times) // SPEEDUP_MAX)
        votes = [0 if is_slow(us, self.step_us) else vote for us, vote in zip(step_times, votes, strict=True)]
        self.reference = self._paces[peers[-1 - weighted_median_index(votes[::-1])]]
