"""Find how many fragments each collector can merge without delaying the run.

A collector begins with one fragment, and gets more after each sweep in which it keeps up. It *lags* if its rounds delay
the schedule and the syncer alone would be faster. It then keeps only the fragments that fit, and is tried with more
after a pause that doubles each time.

Servers are compared by their *busy time*, during which at least one of their rounds is between its last sample and its
commit. The duration of a round would mislead, because it includes the wait behind the server's other rounds.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from geo_diloco.manifest import MonoMs, PeerId
from geo_diloco.protocol.schedule import moving_average
from geo_diloco.protocol.status import SlowStandby
from geo_diloco.protocol.syncer.assignment import LAG_FACTOR, RECORDS_MAX

GROWTH_MAX = 4
"""The factor by which a collector's fragments may multiply in one step."""
ROUND_SHARE = 0.6
"""The part of the sync interval that a round may take. Sampling and the learners' downloads need the rest."""
BUSY_SHARE = 1.1
"""The busy time of a sweep may be this many sync intervals. Rounds that overlap harmlessly already fill one."""
LAGGING_SWEEPS = 2
"""A collector loses fragments after lagging in this many sweeps in a row. One may be a passing stall."""
PATIENCE_FACTOR = 2
"""A round is overdue after this many sync intervals, or this many of the syncer's sweeps if those are longer."""
PAUSE_INTERVALS = 16
"""The first pause before a collector that lagged is tried with more fragments, in sync intervals."""
PAUSE_DOUBLINGS_MAX = 4


@dataclass(slots=True)
class _Sweep:
    """The rounds that a collector has finished since it was last judged."""

    fragments: int = 0
    """How many fragments the collector had meanwhile."""
    rounds: int = 0
    busy_ms: int = 0
    round_ms: int = 0
    """The sum of the rounds' durations."""


@dataclass(slots=True)
class _Trial:
    fragments_max: int = 1
    sweep: _Sweep = field(default_factory=_Sweep)
    committed_at: int = 0
    has_kept_up: bool = False
    lagging_sweeps: int = 0
    failures: int = 0
    grows_at: int = 0
    """The end of the pause after the last failure."""
    forgiven_at: int = 0
    """From when a further failure counts as the first."""
    result: SlowStandby | None = None
    """The last failure, until the collector keeps up with as many fragments as it had then."""
    failed_with: int = 0


@dataclass(frozen=True, slots=True)
class FragmentLoad:
    """The number of fragments of a collector, of the syncer and of the run, and the time in which they are due."""

    collector: int
    syncer: int
    total: int
    interval_ms: int


class Trials:
    """Measures the servers' rounds in one term, and limits each collector's fragments."""

    def __init__(self) -> None:
        self._trials: dict[PeerId, _Trial] = {}
        self._syncer_busy_ms: deque[int] = deque()
        """The busy time that each of the syncer's recent rounds added, for at most one round per fragment."""
        self._syncer_committed_at = 0
        self._syncer_round_ms = 0
        self._has_baseline = False

    def _trial(self, collector: PeerId) -> _Trial:
        trial = self._trials.pop(collector, None) or _Trial()
        self._trials[collector] = trial
        if len(self._trials) > RECORDS_MAX:
            del self._trials[next(iter(self._trials))]
        return trial

    def fragments_max(self, collector: PeerId) -> int:
        """Return how many fragments the collector may have. That is none until the syncer has merged a sweep."""
        return self._trial(collector).fragments_max if self._has_baseline else 0

    def retry_if_due(self, collector: PeerId, now: MonoMs) -> None:
        """Give one fragment to a collector that has none, if its pause is over."""
        trial = self._trial(collector)
        if trial.fragments_max == 0 and now >= trial.grows_at:
            trial.fragments_max = 1

    def result(self, collector: PeerId) -> SlowStandby | None:
        trial = self._trials.get(collector)
        return None if trial is None else trial.result

    def syncer_committed(self, began_at: int, now: MonoMs, num_fragments: int) -> None:
        self._syncer_busy_ms.append(now - max(began_at, self._syncer_committed_at))
        self._syncer_committed_at = now
        self._syncer_round_ms = moving_average(self._syncer_round_ms or None, now - began_at)
        if len(self._syncer_busy_ms) >= num_fragments:
            self._has_baseline = True
        if len(self._syncer_busy_ms) > num_fragments:
            self._syncer_busy_ms.popleft()

    @property
    def _syncer_ms(self) -> int:
        """The syncer's busy time for one fragment."""
        return max(1, sum(self._syncer_busy_ms) // max(1, len(self._syncer_busy_ms)))

    def collector_committed(
        self, collector: PeerId, began_at: int, now: MonoMs, load: FragmentLoad
    ) -> SlowStandby | None:
        """Record a round, and judge the collector after each sweep. Return the result if it loses fragments."""
        trial = self._trial(collector)
        if trial.sweep.fragments != load.collector:
            trial.sweep = _Sweep(load.collector)
        sweep = trial.sweep
        sweep.rounds += 1
        sweep.busy_ms += now - max(began_at, trial.committed_at)
        sweep.round_ms += now - began_at
        trial.committed_at = now
        if sweep.rounds < load.collector:
            return None
        trial.sweep = _Sweep(load.collector)
        fitting = self._num_fitting(sweep, load)
        if not self._lags(sweep, load, syncer_has=load.total):
            trial.has_kept_up = True
            trial.lagging_sweeps = 0
            has_room = not self._lags(sweep, load, syncer_has=(load.syncer + load.total + 1) // 2)
            if has_room and now >= trial.grows_at:
                self._grow(trial, load, fitting)
            return None
        trial.lagging_sweeps += 1
        has_failed_before = now < trial.forgiven_at and load.collector >= trial.failed_with
        if trial.lagging_sweeps < LAGGING_SWEEPS and not has_failed_before:
            return None
        return self._cut(collector, min(fitting, load.collector - 1), sweep.round_ms // sweep.rounds, load, now)

    def _lags(self, sweep: _Sweep, load: FragmentLoad, *, syncer_has: int) -> bool:
        """Return whether the sweep delayed the schedule, and the syncer would do better with that many fragments."""
        round_ms = sweep.round_ms // sweep.rounds
        has_long_rounds = round_ms > ROUND_SHARE * load.interval_ms
        is_saturated = sweep.busy_ms > BUSY_SHARE * load.interval_ms
        if not (has_long_rounds or is_saturated):
            return False
        syncer_sweep_ms = self._syncer_ms * syncer_has
        outlasts_syncer = round_ms > max(ROUND_SHARE * syncer_sweep_ms, LAG_FACTOR * self._syncer_round_ms)
        return sweep.busy_ms > syncer_sweep_ms or outlasts_syncer

    def _num_fitting(self, sweep: _Sweep, load: FragmentLoad) -> int:
        """Return how many fragments fit into the interval or, if that is more, take as long as the syncer's."""
        fragment_ms = max(1, sweep.busy_ms // sweep.rounds)
        balanced = (load.collector + load.syncer) * self._syncer_ms // (self._syncer_ms + fragment_ms)
        return max(balanced, load.interval_ms // fragment_ms)

    @staticmethod
    def _grow(trial: _Trial, load: FragmentLoad, fitting: int) -> None:
        has_its_share = load.collector < trial.fragments_max
        if has_its_share or load.collector >= trial.failed_with:
            trial.result = None
        grown = min(max(fitting, load.collector + 1), GROWTH_MAX * load.collector)
        trial.fragments_max = max(trial.fragments_max, grown)

    def patience_ms(self, load: FragmentLoad, syncer_waited_ms: int) -> int:
        """Return how long a round may wait for a collector on its first trial.

        `syncer_waited_ms` is the longest wait among the syncer's own open rounds, which shows if all links are slow.
        """
        syncer_sweep_ms = self._syncer_ms * load.total
        return PATIENCE_FACTOR * max(load.interval_ms, syncer_sweep_ms, syncer_waited_ms)

    def has_kept_up(self, collector: PeerId) -> bool:
        return self._trial(collector).has_kept_up

    def timed_out(self, collector: PeerId, waited_ms: int, load: FragmentLoad, now: MonoMs) -> None:
        """Undo a step of growth, because a round was overdue."""
        self._cut(collector, load.collector // GROWTH_MAX, waited_ms, load, now)

    def _cut(
        self, collector: PeerId, fragments_max: int, round_ms: int, load: FragmentLoad, now: MonoMs
    ) -> SlowStandby:
        trial = self._trial(collector)
        trial.fragments_max = fragments_max
        trial.failed_with = load.collector
        trial.lagging_sweeps = 0
        trial.sweep = _Sweep()
        trial.failures = trial.failures + 1 if now < trial.forgiven_at else 1
        pause_intervals = PAUSE_INTERVALS << min(trial.failures - 1, PAUSE_DOUBLINGS_MAX)
        trial.grows_at = now + pause_intervals * load.interval_ms
        trial.forgiven_at = trial.grows_at + (PAUSE_INTERVALS << PAUSE_DOUBLINGS_MAX) * load.interval_ms
        trial.result = SlowStandby(
            peer=collector, fragments_max=fragments_max, round_ms=round_ms, syncer_round_ms=self._syncer_round_ms
        )
        return trial.result
