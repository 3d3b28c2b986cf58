"""Choose which deltas to audit within a time budget, and compute how much each learner's work raises the loss."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import median_low

from geo_diloco.manifest import MonoMs, PeerId
from geo_diloco.protocol.effects import Audit, MergeInput
from geo_diloco.protocol.events import Audited
from geo_diloco.protocol.rests import Rest
from geo_diloco.protocol.screening.conduct import HARM_BAD, STRIKES_PER_AUDIT, Conduct
from geo_diloco.protocol.screening.evidence import DeltaEvidence

INPUTS_MAX = 3
PAUSE_FACTOR = 9
"""The pause after an audit, as a multiple of its duration, so that audits take at most a tenth of the time."""
UNUSUAL_PRIORITY = 4
OTHERS_FACTOR = 3
"""If other deltas raise the loss too, a delta counts as harmful only beyond this multiple of their increase."""
CHANGES_KEPT = 8


class Auditor:
    """Runs one audit at a time. No round waits for it: a finding applies to the learner's later work."""

    def __init__(self, is_live: Callable[[PeerId], bool], progress: Callable[[], float]) -> None:
        self._progress = progress
        self._rest = Rest()
        self._is_live = is_live
        self._number = 0
        self._began = self._next_at = 0
        self._pending: list[tuple[PeerId, Conduct]] = []
        self._changes: dict[int, dict[PeerId, float]] = {}
        """The newest relative loss changes, by fragment and learner."""

    def request(self, deltas: Sequence[DeltaEvidence], conduct: Mapping[PeerId, Conduct], now: MonoMs) -> list[Audit]:
        """Request an audit of the deltas whose learners have waited longest for one, if the time budget allows."""
        if self._pending or now < self._next_at:
            return []
        is_needed = any(conduct[each.peer].awaits_audit for each in deltas)
        if not (is_needed or self._rest.is_over(now, self._progress())):
            return []

        def waited(delta: DeltaEvidence) -> int:
            each = conduct[delta.peer]
            is_urgent = each.is_unusual or each.passes_needed or each.probation or each.is_opposed
            return (self._number - each.audited) * (UNUSUAL_PRIORITY if is_urgent else 1)

        chosen = sorted(deltas, key=waited, reverse=True)[:INPUTS_MAX]
        self._pending, self._began = [(each.peer, conduct[each.peer]) for each in chosen], now
        inputs = (MergeInput(each.peer, each.claim.blob, each.claim.base_version, 1.0, each.scale) for each in chosen)
        return [Audit(chosen[0].claim.id.fragment, tuple(inputs))]

    def cancel(self) -> None:
        """Withdraw the request, so that the next round makes another."""
        self._pending = []

    def finished(self, event: Audited, now: MonoMs) -> None:
        """Take the result of the syncer or a collector."""
        self._conclude([event], now, is_trusted=True)

    def learners_finished(self, results: Sequence[Audited], now: MonoMs, *, is_unanimous: bool = False) -> None:
        """Take the lower median of learners' results. One learner's word can withhold work, but not exclude anybody.

        With `is_unanimous`, take the mildest result. In a large fleet, two liars are now and then drawn together.
        """
        pauses_ms = [min(each.paused_ms, now - self._began) for each in results]
        self._rest = Rest.after(pauses_ms, now, self._progress())
        self._conclude(results, now, is_trusted=False, combine=min if is_unanimous else median_low)

    def _conclude(
        self,
        results: Sequence[Audited],
        now: MonoMs,
        *,
        is_trusted: bool,
        combine: Callable[[Iterable[float]], float] = median_low,
    ) -> None:
        pending, self._pending = self._pending, []
        if not pending:
            return
        self._next_at = now + PAUSE_FACTOR * (now - self._began)
        for _, conduct in pending:  # also without a result, because some models cannot be audited
            conduct.probation = max(0, conduct.probation - 1)
        findings = [each for each in map(_relative_changes, results) if len(each) == len(pending)]
        if not findings:
            return
        change_max = 1.0 if is_trusted or len(findings) > 1 else HARM_BAD
        changes = self._changes.setdefault(results[0].fragment, {})
        for index, (peer, _) in enumerate(pending):
            changes.pop(peer, None)
            changes[peer] = min(change_max, combine(each[index] for each in findings))
        while len(changes) > CHANGES_KEPT:
            del changes[next(iter(changes))]
        compared = [peer for peer, _ in pending]
        if len(compared) == 1:
            compared = [peer for peer in changes if self._is_live(peer)]
        for peer, conduct in pending:
            others = [changes[other] for other in compared if other != peer]
            if others:
                median = median_low(others)
                harm = max(0.0, changes[peer] - OTHERS_FACTOR * max(0.0, median))
                conduct.harm += (harm - conduct.harm) / 2
                conduct.lowers_loss = changes[peer] < min(0.0, median)
                conduct.raised_loss_before = conduct.raises_loss
                conduct.raises_loss = harm > 0
                conduct.probation = conduct.probation if conduct.raises_loss else 0
                conduct.bad_grades_left, conduct.audited = STRIKES_PER_AUDIT, self._number
        self._number += 1


def _relative_changes(result: Audited) -> list[float]:
    """Return by how much each audited delta changes the loss, or nothing if that is unknown."""
    if not result.losses or (before := result.losses[0]) is None:
        return []
    return [1.0 if after is None else (after - before) / max(1.0, abs(before)) for after in result.losses[1:]]
