"""Draft a term's chain entries and queue them for signing.

Entries are sealed one at a time, because each contains the digest of the previous one. The syncer's lease is checked
just before sealing, since it can expire during a merge. A blocked draft waits, except for a roster change, which is
dropped and planned again.

Amendments are also handled one at a time: each is numbered from the last sealed one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from geo_diloco.manifest import BootId, MonoMs, PeerId, RunId, RunRules, Seq, Term
from geo_diloco.protocol.amendments import (
    newest_number,
    rules_after,
    rules_at,
    stretch_of,
    why_not_changes,
    why_not_data,
)
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, Seal
from geo_diloco.protocol.events import AmendmentAsked, Sealed
from geo_diloco.protocol.messages import Amendment, Entry, EntryHeader, Finished
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.status import SeatStatus
from geo_diloco.protocol.syncer.stop_rule import StopRule

EntryFactory = Callable[[EntryHeader], Entry]
"""A function that builds an entry once its place in the chain is known."""
Gate = Callable[[], Reason | None]
"""A function that returns why a draft may not be sealed now. If it returns None, the draft is sealed at once."""


@dataclass(frozen=True, slots=True)
class _Draft:
    make: EntryFactory
    gate: Gate
    drop_if_blocked: bool


def no_gate() -> None:
    """Allow sealing unconditionally. This is the gate of the entries `found` and `open`."""
    return None


class EntryQueue:
    """Queues one term's drafts and seals them in order onto the syncer's own ledger."""

    def __init__(self, run: RunId, term: Term, ledger: Ledger) -> None:
        self._run = run
        self._term = term
        self._ledger = ledger
        self._drafts: deque[_Draft] = deque()
        self._entry: Entry | None = None
        self.blocked_reason: Text = ""
        """Why the next draft cannot be sealed; empty if no draft is blocked."""

    def idle(self) -> bool:
        return self._entry is None and not self._drafts

    def draft(self, make: EntryFactory, gate: Gate, *, drop_if_blocked: bool = False, first: bool = False) -> None:
        """Queue an entry, ahead of the others if `first`. With `drop_if_blocked`, drop it rather than wait for its
        gate.
        """
        self._drafts.insert(0 if first else len(self._drafts), _Draft(make, gate, drop_if_blocked))

    def next(self) -> list[Effect]:
        """Request the sealing of the next draft, if no entry is being sealed and the draft's gate allows it."""
        if self._entry is not None:
            return []
        make = self._next_factory()
        if make is None:
            return []
        ledger = self._ledger
        header = EntryHeader(
            run=self._run, branch=ledger.branch, term=self._term, seq=Seq(ledger.seq + 1), prev=ledger.head_digest
        )
        self._entry = make(header)
        return [Seal(self._entry)]

    def _next_factory(self) -> EntryFactory | None:
        self.blocked_reason = ""
        while self._drafts:
            draft = self._drafts[0]
            why_not = draft.gate()
            if why_not is None:
                return self._drafts.popleft().make
            if not draft.drop_if_blocked:
                self.blocked_reason = why_not
                return None
            self._drafts.popleft()
        return None

    def sealed(self, event: Sealed) -> Entry | None:
        """Apply the sealed entry to the ledger and return it. Return None if the event is for another entry."""
        entry = self._entry
        if entry is None or (entry.header.seq, entry.header.term) != (event.seq, event.term):
            return None
        self._entry = None
        why_not = self._ledger.why_not(entry)
        assert why_not is None, why_not
        self._ledger.apply(entry, event.digest)
        if isinstance(entry, Finished):
            self._drafts.clear()  # nothing follows the end
        return entry


@dataclass(frozen=True, kw_only=True, slots=True)
class TermInfo:
    """Identifies a term and its syncer."""

    peer: PeerId
    boot: BootId
    run: RunId
    term: Term
    address: str
    wire_version: int
    checks_claims: bool
    """Whether to refuse a learner's claim to an allotment that another learner has continued."""
    gate: Callable[[bool], Reason | None]
    """The election's `Gate` for this term. Its argument says whether the entry is a roster change."""
    seed: int
    """The process's secret for random choices."""
    standbys: Callable[[MonoMs], Sequence[SeatStatus]] | None = None
    """Returns the standbys that are reachable, admitted and not leaving. None if the syncer uses no collectors."""


class AmendmentQueue:
    """Validates and applies the owner's amendments in one term. `rules` are those at the ledger's newest entry."""

    def __init__(self, run: RunId, manifest_rules: RunRules, ledger: Ledger, stop_rule: StopRule) -> None:
        self._manifest_rules = manifest_rules
        self.rules = rules_at(manifest_rules, ledger.amended, ledger.plan)
        self._run = run
        self._ledger = ledger
        self._stop_rule = stop_rule
        self._pending: AmendmentAsked | None = None

    def why_not(self, asked: AmendmentAsked) -> Reason | None:
        """Return why the amendment cannot be appended, or None if it can."""
        order, ledger = asked.order, self._ledger
        if asked.owner != self.rules.founder:
            return Why.AMENDMENT_KEY_WRONG()
        if order.run != self._run or order.branch != ledger.branch:
            return Why.AMENDMENT_BRANCH_WRONG(order.run, order.branch, ledger.branch)
        if ledger.finished is not None:
            return Why.AMENDMENT_AFTER_END(ledger.finished)
        newest = newest_number(ledger.amended)
        if order.number != newest + 1:
            return Why.AMENDMENT_NUMBER_WRONG(order.number, newest + 1)
        if order.changes.interval_steps is not None and self.rules.sync.lockstep:
            return Why.INTERVAL_FIXED()
        if order.changes.learning_rate is not None and self.rules.script is not None:
            return Why.SCRIPT_SETS_RATE()
        if self._pending is not None:
            return Why.AMENDMENT_PENDING(order.number)
        return why_not_changes(order.changes) or why_not_data(order.changes, self.rules, ledger.amended)

    def draft(self, asked: AmendmentAsked, unmerged: Callable[[], int]) -> EntryFactory:
        """Return the factory of an entry that has passed `why_not`. `unmerged` counts the learners' unmerged tokens."""
        self._pending, changes = asked, asked.order.changes

        def make(header: EntryHeader) -> Entry:
            stop = rules_after(self.rules, changes).stop
            begins_cooldown = bool(changes.cooldown_from)
            stretch = self._stop_rule.stretch_for(
                stop, self._ledger, begins_cooldown=begins_cooldown, unmerged=unmerged()
            )
            return Amendment(
                header=header,
                owner=asked.owner,
                number=asked.order.number,
                changes=changes,
                stretch=stretch,
                order=asked.signed,
                first_share=self._ledger.leases.frontier if changes.weights else 0,
            )

        return make

    def planned(self, plan: FleetPlan) -> RunRules:
        """Apply a sealed plan and return the new rules."""
        stop = self.rules.stop
        self.rules = rules_at(self._manifest_rules, self._ledger.amended, plan)
        if self.rules.stop != stop:
            self._stop_rule.amend(self.rules.stop, stretch_of(self._ledger.amended))
        return self.rules

    def sealed(self, entry: Amendment) -> RunRules:
        """Apply a sealed amendment and return the new rules."""
        self._pending = None
        self.rules = rules_after(self.rules, entry.changes)
        self._stop_rule.amend(self.rules.stop, entry.stretch)
        return self.rules
