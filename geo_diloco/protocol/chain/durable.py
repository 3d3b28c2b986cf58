"""Apply durable entries, in order, to the ledger and to everything that moves with it.

This is how a ledger usually moves. `rollback.py` moves it back after a reform, and `skipping.py` to a chain base.
"""

from __future__ import annotations

from geo_diloco.manifest import Digest, Seq, Term
from geo_diloco.protocol.ballots import Head, Rank
from geo_diloco.protocol.chain.fold import Fold, Step
from geo_diloco.protocol.chain.ledger import NO_SEQ, Ledger
from geo_diloco.protocol.chain.notices import LedgerHooks, Outcome
from geo_diloco.protocol.chain.retention import History, RetentionPolicy
from geo_diloco.protocol.chain.tail import Tail
from geo_diloco.protocol.effects import Effect, FetchEntries, KeepEntry, Note
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.messages import Commit, Entry, Open
from geo_diloco.protocol.reasons import Why


def with_step(step: Step | None, effects: list[Effect]) -> Outcome:
    return [*effects] if step is None else [step, *effects]


class DurableState:
    """Holds the ledger, the fold and the entries on both sides of the ledger. It sends the election no events."""

    def __init__(
        self, election: Election, ledger: Ledger, retention: RetentionPolicy, hooks: LedgerHooks, entries_kept: int
    ) -> None:
        self.election = election
        self.ledger = ledger
        self.retention = retention
        self.hooks = hooks
        self.fold = Fold()
        self.tail = Tail(ledger)
        """The entries that are known but not yet on the ledger."""
        self.history = History(ledger.copy(), entries_kept=entries_kept)
        self.head: Head | None = None
        """The newest entry known to be durable. The ledger reaches it once all earlier entries have arrived."""
        self._entries_kept = entries_kept
        self._asked_at: Digest | None = None
        """The election's head at the time of the last request for missing entries."""

    @property
    def seq(self) -> Seq:
        """The seq of the newest entry known to be durable."""
        return NO_SEQ if self.head is None else self.head.rank.seq

    def entry_of(self, digest: Digest) -> Entry | None:
        return self.tail[digest] if digest in self.tail else self.history.find(digest)

    def restart_history(self) -> None:
        """Make the ledger's entry the oldest that a rollback can reach."""
        self.history = History(self.ledger.copy(), entries_kept=self._entries_kept)

    def revert_fold(self) -> Outcome:
        """Undo what the outer state contains beyond the ledger."""
        return [*self.fold.revert([head.version for head in self.ledger.heads])]

    # -- moving forward -------------------------------------------------------------------------------------------

    def reached(self, seq: Seq, digest: Digest) -> Outcome:
        """Record that the chain is durable up to this entry, and apply the entries up to it."""
        if seq <= self.ledger.seq:
            return []
        if self.head is None or seq > self.head.rank.seq:
            self.head = Head(Rank(0, Term(0), seq), digest)
        return self.advance()

    def advance(self) -> Outcome:
        """Apply all entries that are known to be durable."""
        return [] if self.head is None else self.advance_to(self.head)

    def advance_to(self, target: Head) -> Outcome:
        """Apply the entries up to a durable one to the ledger and the fold, and request any that are missing."""
        if target.rank.seq <= self.ledger.seq:
            return []
        if self.election.digest_at(target.rank.seq) != target.digest:
            return self.fill_gap()
        outcome: Outcome = []
        while self.ledger.seq < target.rank.seq:
            digest = self.election.digest_at(Seq(self.ledger.seq + 1))
            if digest is None or digest not in self.tail:
                return [*outcome, *self.fill_gap()]
            entry = self.tail[digest]
            why_not = self.ledger.why_not(entry)
            if why_not is not None:
                return [*outcome, Note("chain", Why.DURABLE_ENTRY_INVALID(why_not), "error")]
            outcome += self._apply(entry, digest)
        self.fold.awaits_ledger = False
        self.tail.prune(self.election.knows)
        return outcome

    def _apply(self, entry: Entry, digest: Digest) -> Outcome:
        self.ledger.apply(entry, digest)
        self.history.append(entry, digest)
        self.hooks.applied(entry)
        if isinstance(entry, Commit):
            self.retention.add_commit(entry)
        outcome = self._fold(entry, digest)
        self.tail.drop(digest)
        return outcome

    def _fold(self, entry: Entry, digest: Digest) -> Outcome:
        if isinstance(entry, Open):
            return self.revert_fold()
        if not isinstance(entry, Commit) or self.fold.contains(entry):
            return []
        stored = self.tail.is_stored(digest)
        outcome = with_step(*self.fold.durable(entry, digest, stored=stored))
        if not stored and not self.tail.awaits(digest):
            # An earlier request for the update failed, but some peer may have it by now.
            outcome.append(self.request_storage(digest))
        return outcome

    # -- requests -------------------------------------------------------------------------------------------------

    def request_storage(self, digest: Digest) -> KeepEntry:
        """Return the effect that stores the entry, with its update unless the loaded outer state contains it."""
        entry = self.tail[digest]
        return self.tail.request_storage(digest, update=isinstance(entry, Commit) and not self.fold.contains(entry))

    def fill_gap(self) -> Outcome:
        """Request the missing entries, but only once for each head of the election."""
        head = self.election.head.digest
        if self._asked_at == head:
            return []
        self._asked_at = head
        return [self.fetch_missing()]

    def fetch_missing(self) -> FetchEntries:
        return FetchEntries(Seq(self.ledger.seq + 1))

    def reset_gap_request(self) -> None:
        self._asked_at = None
