"""Turn the grades of a learner's contributions into its standing: accepted, suspect or excluded.

A bad grade adds to a penalty and other grades subtract from it, down to zero (a CUSUM test). Thresholds are in sync
intervals, because one loss spike of an honest learner spoils a contribution to every fragment.
"""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.access import AccessPolicy
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.standings import GROUP_ROWS_MAX, StandingTable
from geo_diloco.protocol.messages import Grade, Standing
from geo_diloco.protocol.reasons import Reason, Text, Why

REJECTED: tuple[Grade, ...] = ("bad", "withheld")
PENALTY: dict[Grade, int] = {"bad": 8, "withheld": 8, "neutral": -2, "good": -4}
"""The change in a learner's penalty for each grade. `withheld` can make a learner suspect, but never excludes it."""
CREDIT: dict[Grade, int] = {"bad": -8, "withheld": -4, "neutral": 1, "good": 4}
RECORD_CREDIT = 16
SUSPECT_INTERVALS = 1
EXCLUDE_INTERVALS = 4
"""The number of sync intervals of nothing but bad work after which a learner is excluded.

A suspect is accepted again once its penalty falls to half of the penalty that makes a learner suspect.
"""
FRAGMENTS_MIN = 4
"""The fewest contributions that count as one sync interval in the thresholds, even if the run has fewer fragments."""
SUSPECT_FACTOR = 0.5
"""A suspect's weight factor falls from this towards zero as its penalty nears exclusion."""
REASON_CHARACTERS_MAX = 160


class Standings:
    """Tracks standings during one term. The chain records only significant changes, so this table is ahead of it."""

    def __init__(self) -> None:
        self._is_active = False
        self._table = StandingTable()
        self._interval = FRAGMENTS_MIN
        self._changed: dict[PeerId, None] = {}
        self._inherited: list[PeerId] = []
        self.is_urgent = False
        """Whether changes, such as an exclusion, must be recorded without waiting for a commit."""

    def begin(self, ledger: Ledger) -> None:
        """Start keeping standings.

        If the chain has none yet, every learner with merged work starts with `has_record` set.
        """
        self._is_active = True
        self._table = StandingTable(ledger.standings)
        self._interval = max(FRAGMENTS_MIN, len(ledger.heads))
        if not self._table:
            newest_first = dict.fromkeys(peer for peer, _ in reversed(ledger.merged_until))
            self._inherited = list(newest_first)[:GROUP_ROWS_MAX][::-1]
            self._table = StandingTable(Standing(peer=peer, has_record=True) for peer in self._inherited)

    def get(self, peer: PeerId) -> Standing:
        return self._table.get(peer) or Standing(peer=peer)

    def is_suspect(self, peer: PeerId) -> bool:
        """Return whether a learner is unreliable: it is an offender, or its last contribution was rejected."""
        row = self._table.get(peer)
        return row is not None and (row.last_was_rejected or row.state != "accepted")

    def is_offender(self, peer: PeerId) -> bool:
        """Return whether a learner's state is `suspect` or `excluded`."""
        row = self._table.get(peer)
        return row is not None and row.state != "accepted"

    def has_record(self, peer: PeerId) -> bool:
        """Return whether a learner has delivered enough good work and is no offender. Always True if the defences are
        off.
        """
        row = self._table.get(peer)
        return not self._is_active or (row is not None and row.has_record and row.state == "accepted")

    @property
    def has_any_record(self) -> bool:
        return self._table.has_established

    def factor(self, peer: PeerId) -> float:
        """Return the factor in (0, 1] by which a learner's standing scales its merge weight."""
        if not self.is_offender(peer):
            return 1.0
        limit = self._threshold(EXCLUDE_INTERVALS)
        return SUSPECT_FACTOR * max(1, limit - self.get(peer).penalty) / limit

    def flagged(self) -> list[Standing]:
        """Return the standings with a penalty, worst first, and among equals the most recent first."""
        return sorted((row for row in self._table if row.penalty), key=lambda row: row.penalty)[::-1]

    def grade(self, peer: PeerId, grade: Grade, reason: Text) -> Standing:
        """Apply the grade of one contribution, and return the learner's new standing."""
        old = self.get(peer)
        if old.state == "excluded":
            return old
        suspect_at, excluded_at = self._threshold(SUSPECT_INTERVALS), self._threshold(EXCLUDE_INTERVALS)
        limit = max(old.penalty, suspect_at) if grade == "withheld" else excluded_at
        penalty = min(limit, max(0, old.penalty + PENALTY[grade]))
        credit = 0 if old.has_record else max(0, old.credit + CREDIT[grade])
        has_record, is_rejected = old.has_record or credit >= RECORD_CREDIT, grade in REJECTED
        new = replace(old, penalty=penalty, credit=credit, has_record=has_record, last_was_rejected=is_rejected)
        if is_rejected:
            if isinstance(reason, str):
                reason = "".join(filter(str.isprintable, reason[:REASON_CHARACTERS_MAX]))
            new = replace(new, rejected=old.rejected + 1, reason=reason)
        if penalty >= suspect_at:
            new = replace(new, state="excluded" if penalty == excluded_at else "suspect")
        elif 2 * penalty <= suspect_at:
            new = replace(new, state="accepted", reason=new.reason if penalty else "")
        is_new_state = (new.state, new.has_record) != (old.state, old.has_record)
        has_moved = penalty != old.penalty and (penalty == 0 or new.state == "suspect")
        if is_new_state or has_moved or not self._table:  # a first row shows later terms that standings are kept
            self._changed[peer] = None
        self._changed |= dict.fromkeys(self._inherited)
        self._inherited = []
        self.is_urgent |= new.state == "excluded" or len(self._changed) >= GROUP_ROWS_MAX
        self._table.put(new)
        return new

    def pardon(self, before: AccessPolicy | None, after: AccessPolicy | None) -> list[PeerId]:
        """Apply the pardons in a new access policy, and return the learners that were cleared."""
        return self._table.pardon(before, after)

    def flush(self) -> tuple[Standing, ...]:
        """Return the standings that the next entry must record, and clear the list of changes."""
        rows = tuple(filter(None, map(self._table.get, self._changed)))
        self._changed, self.is_urgent = {}, False
        return rows

    def _threshold(self, intervals: float) -> int:
        return round(intervals * self._interval * PENALTY["bad"])


def describe(row: Standing) -> Reason:
    """Explain a standing to the owner and to the learner."""
    if row.state == "accepted":
        return Why.STANDING_ACCEPTED(row.peer)
    code = Why.STANDING_SUSPECT if row.state == "suspect" else Why.STANDING_EXCLUDED
    return code(row.peer, row.rejected, row.reason)
