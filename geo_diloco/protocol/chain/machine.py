"""Keep a peer's election, ledger and outer state consistent as entries arrive.

The election decides which fork is the chain and, on the syncer, which entries are durable. Only durable entries reach
the ledger and the `Fold`, so whatever a peer adopts is on the chain of every later syncer; only a reform can undo it.
Later entries wait in the `Tail` while their updates are downloaded, ready for when they become durable.

`durable.py` applies the entries, `rollback.py` undoes them after a reform, and `skipping.py` loads a chain base.
Methods return effects and `ChainNotice`s in the order in which they must be carried out.
"""

from __future__ import annotations

from collections.abc import Sequence

from geo_diloco.manifest import BranchId, Digest, MonoMs, PeerId, Seq, Term, Version
from geo_diloco.protocol.ballots import Head, Rank, Root
from geo_diloco.protocol.chain.base import OwnWork
from geo_diloco.protocol.chain.durable import DurableState, with_step
from geo_diloco.protocol.chain.ledger import NO_SEQ, Ledger, summarize_entry
from geo_diloco.protocol.chain.notices import LedgerHooks, Outcome, SyncerChanged
from geo_diloco.protocol.chain.repair import Repair
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT, RetentionPolicy
from geo_diloco.protocol.chain.rollback import follow_reform, roll_back_abandoned_snapshot
from geo_diloco.protocol.chain.skipping import advance_to_base, is_ahead, root_of, skip_to_base, switch_to_base
from geo_diloco.protocol.effects import (
    DialStandby,
    FetchEntries,
    KeepEntry,
    Note,
    PersistVote,
    Prune,
    Send,
    SendEntries,
)
from geo_diloco.protocol.election.events import (
    ChainMoved,
    DurableReached,
    ElectionEffect,
    ElectionEvent,
    EntriesArrived,
    EntrySealed,
    FoundingAsked,
    MissingDataAsked,
    SealFound,
    SealOpen,
    SealRoster,
    SendBallot,
    ServiceBegan,
    ServiceEnded,
    Started,
    StoreEntries,
)
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.events import (
    Applied,
    ApplyFailed,
    ChainBase,
    EntryArrived,
    EntryLost,
    EntryStored,
    FoundRun,
    FragmentReplaced,
    Received,
    SnapshotKept,
    SnapshotLoaded,
    Tick,
    UpdateLost,
)
from geo_diloco.protocol.messages import Commit, Entry, Found, Hello, Open, Reform
from geo_diloco.protocol.status import Damage


class Chain:
    """Passes each of a peer's events to its election and its durable state."""

    def __init__(
        self,
        election: Election,
        hooks: LedgerHooks,
        retention: RetentionPolicy,
        *,
        entries_kept: int = ENTRIES_KEPT,
        only_peer: PeerId | None = None,
        gain_max: float = 0.0,
    ) -> None:
        """Create an empty chain.

        On a peer that never serves, `only_peer` names the only learner whose merged work the ledger must track.
        """
        self.election = election
        self.ledger = Ledger(gain_max=gain_max, only=only_peer)
        """The state after the durable entries."""
        self._durable = DurableState(election, self.ledger, retention, hooks, entries_kept)
        self.fold = self._durable.fold
        self._tail = self._durable.tail
        self._retention = retention
        self._repair = Repair(election, self._durable.entry_of)
        self._loading: list[EntryArrived] | None = []
        """The entries read from disk so far. None once loading has finished."""
        self._root: Root | None = None

    # -- start ----------------------------------------------------------------------------------------------------

    def found(self, event: FoundRun, now: MonoMs) -> Outcome:
        """Start a new run as its founder, which holds the initial weights."""
        self.fold.start([Version(0)] * len(event.num_elements))
        self._retention.start(len(event.num_elements))
        self._loading = None
        return [*self._run_election(Started((), ()), now), *self._run_election(FoundingAsked(), now)]

    def load(self, snapshot: SnapshotLoaded) -> None:
        """Start from the snapshot that the outer state was loaded from."""
        rank = Rank(snapshot.lineage, snapshot.term, snapshot.seq)
        self._durable.head = Head(rank, snapshot.head_digest)
        self.fold.start([head.version for head in snapshot.heads])
        self._retention.start(len(snapshot.heads))
        if not snapshot.whole_chain:
            self.ledger.load(snapshot)
            self._durable.restart_history()
            self._root = root_of(snapshot)
        self.election.add_snapshot(snapshot.head_digest)
        self._retention.snapshot_kept(snapshot.seq)

    def loaded(self, now: MonoMs) -> Outcome:
        """Start the election and apply the durable entries, now that all stored entries have been read."""
        loaded, self._loading = self._loading or [], None
        summaries = tuple(summarize_entry(each.entry, each.digest, each.signer) for each in loaded)
        self._tail.load(loaded)
        stored = tuple(each.digest for each in loaded if each.stored)
        outcome = self._run_election(Started(summaries, stored, self._root), now)
        for each in loaded:
            if not self.election.knows(each.digest):  # its parent is unknown; accept it if it arrives again
                self._tail.drop(each.digest)
        outcome += [*roll_back_abandoned_snapshot(self._durable), *self._durable.advance()]
        missing = [each.digest for each in loaded if not each.stored and each.digest in self._tail]
        return [*outcome, *(self._durable.request_storage(digest) for digest in missing)]

    # -- entries --------------------------------------------------------------------------------------------------

    def arrived(self, event: EntryArrived, now: MonoMs) -> Outcome:
        """Handle an entry from any source. If its parent is unknown, drop it and request the missing entries."""
        if self._loading is not None:
            self._loading.append(event)
            return []
        tail, entry = self._tail, event.entry
        if event.digest in tail or self.election.knows(event.digest):
            return []
        if isinstance(entry, Reform) and event.signer != self.election.rules.owner:
            return []
        self._repair.check_old_copy(event)
        if not tail.wants(entry, durable=self._durable.seq, floor=self._durable.history.floor):
            return []
        is_newer_reform = tail.is_newer_reform(entry)
        if not is_newer_reform and not isinstance(entry, Found) and not self.election.knows(Digest(entry.header.prev)):
            return self._durable.fill_gap()
        if self._bypasses_ledger(entry):
            return []
        tail.add(event.digest, entry)
        summary = summarize_entry(entry, event.digest, event.signer)
        outcome = self._run_election(EntriesArrived(event.signer, (summary,)), now)
        if not self.election.knows(event.digest):
            tail.drop(event.digest)
            if is_newer_reform:
                tail.park(event)
        outcome += self._durable.advance()
        unparked = tail.unpark(event.digest)
        return outcome if unparked is None else outcome + self.arrived(unparked, now)

    def _bypasses_ledger(self, entry: Entry) -> bool:
        """Return whether the entry extends a fork that lacks durable entries. Only a reform can revive such a fork."""
        fork = self.election.fork_point(Digest(entry.header.prev))
        return (
            fork is not None
            and fork < self.ledger.seq
            and not self._tail.may_lead_to_reform(entry, self._durable.history.floor)
        )

    def fetch_missing(self) -> FetchEntries:
        """Return a request for all entries after the ledger's."""
        return self._durable.fetch_missing()

    def reset_gap_request(self) -> None:
        """Allow a new request for missing entries, because the answer may have been lost with the old connection."""
        self._durable.reset_gap_request()

    def durable(self, seq: Seq, digest: Digest) -> Outcome:
        """Record that the chain is durable up to this entry, and apply the entries up to it."""
        return self._durable.reached(seq, digest)

    def sealed(self, entry: Entry, digest: Digest, signer: PeerId, now: MonoMs) -> Outcome:
        """Add an entry that this peer has signed and stored."""
        self._tail.add(digest, entry)
        self._tail.mark_stored(digest)
        outcome = self._run_election(EntrySealed(summarize_entry(entry, digest, signer)), now)
        if not self.election.knows(digest):
            self._tail.drop(digest)
        return outcome

    def stored(self, event: EntryStored, now: MonoMs) -> Outcome:
        commit = self._tail.mark_stored(event.digest)
        folded: Outcome = [] if commit is None else [*self.fold.stored(commit)]
        return [*folded, *self._run_election(event, now)]

    def update_lost(self, event: UpdateLost) -> Outcome:
        """Handle an update that no peer could supply.

        If its commit is not durable yet, the syncer must still have the update, so request it again. If the commit is
        durable but not on the ledger, all peers may have pruned the update, so wait until the ledger gets there. If it
        is on the ledger, download the whole fragment instead.
        """
        commit = self._tail.mark_lost(event.digest)
        if commit is None:
            return []
        if event.digest in self._tail:
            return [self._durable.request_storage(event.digest)] if commit.header.seq > self._durable.seq else []
        return [*self.fold.lost(commit, None if event.is_skipped else event.reason)]

    def snapshot_kept(self, event: SnapshotKept, now: MonoMs) -> Outcome:
        """Record a new snapshot on disk, and prune the updates and entries that are no longer needed."""
        if event.seq > self.ledger.seq and not self.awaits_snapshot(event.seq):
            return []  # a reform has abandoned that entry meanwhile
        digest = self.election.digest_at(event.seq)
        if digest is not None:
            self.election.add_snapshot(digest)
        outcome = self.handle_election_event(Tick(), now) if self.election.can_repair else []
        self._retention.snapshot_kept(event.seq)
        floor = self._retention.floor
        if floor is not None:
            self._durable.history.trim(floor)
        updates = self._retention.pop_droppable()
        entries = self.election.forget(self._durable.history.floor)
        self._tail.prune(self.election.knows)
        return [*outcome, Prune(updates, entries)] if updates or entries else outcome

    def tail(self, head: Head) -> list[tuple[Entry, Digest]]:
        """Return the chain's entries after the ledger's, up to and including `head`."""
        digests = [self.election.digest_at(Seq(seq)) for seq in range(self.ledger.seq + 1, head.rank.seq + 1)]
        return [(self._tail[digest], digest) for digest in digests if digest is not None]

    # -- damage ---------------------------------------------------------------------------------------------------

    def entry_lost(self, event: EntryLost, now: MonoMs) -> Outcome:
        """Fetch a damaged update again, unless a snapshot contains it."""
        outcome, election = self.handle_election_event(event, now), self.election
        entry = self._durable.entry_of(event.digest)
        if not isinstance(entry, Commit):
            return outcome
        is_needed = entry.header.seq > election.best.rank.seq and election.digest_at(entry.header.seq) == event.digest
        return [*outcome, KeepEntry(event.digest, entry.update)] if is_needed else outcome

    def ask_for_lost(self, event: Received, now: MonoMs) -> Outcome:
        """Request entries and updates from a message's sender, if this disk has lost some or the sender seems ahead."""
        election, message = self.election, event.message
        if not election.can_repair or self._loading is not None or event.role == "viewer":
            return []
        is_ours = event.branch == election.record.branch
        is_wanted = election.best.rank < election.record.held or (
            isinstance(message, Hello) and self._repair.may_be_ahead(event.term, message.head_seq)
        )
        is_due = is_ours and is_wanted and self._repair.take_turn(event.sender, now)
        return self._run_election(MissingDataAsked(event.sender), now) if is_due else []

    def awaits_snapshot(self, seq: Seq) -> bool:
        """Return whether entry `seq` can become durable only through a new snapshot.

        That happens when this syncer is the only elector and has lost an update at or before that entry.
        """
        election = self.election
        is_stuck = election.can_repair and election.role == "syncer" and election.best.rank.seq < seq
        return is_stuck and election.is_only_elector_at(seq)

    @property
    def damage(self) -> Damage | None:
        return self._repair.damage(self._durable.seq) if self.election.can_repair and self._loading is None else None

    # -- compaction -----------------------------------------------------------------------------------------------

    @property
    def oldest_needed(self) -> Ledger | None:
        """The ledger at the oldest entry that a rollback can reach.

        None until two snapshots on disk contain that entry.
        """
        floor = self._retention.floor
        return self._durable.history.oldest if floor is not None and floor >= self._durable.history.floor else None

    def compacted(self, below: Seq) -> Outcome:
        self._retention.compacted(below)
        self.election.compacted(below)
        return []

    def would_skip(self, base: ChainBase) -> bool:
        """Return whether the chain base is ahead of all known entries, so that loading it undoes no commit."""
        return self._loading is not None or is_ahead(self._durable, base.position)

    def load_base(self, base: ChainBase, own: Sequence[OwnWork], now: MonoMs) -> Outcome:
        """Continue from a chain base, skipping the entries before it.

        `own` describes a learner's work on each fragment.
        """
        at = base.position
        if self.election.digest_at(at.seq) == at.head_digest:
            return advance_to_base(self._durable, at)
        if self.is_stranded and at.lineage >= self.election.record.lineage:
            outcome = switch_to_base(self._durable, base, now)
        elif self.would_skip(base):
            outcome = skip_to_base(self._durable, base, own, now)
        else:
            return []
        if self._loading is not None:
            return outcome
        if at.opened is not None:
            outcome.append(SyncerChanged(at.term, at.opened.syncer, at.opened.address))
        return [*outcome, *self._run_election(Tick(), now), self.fetch_missing()]

    @property
    def is_stranded(self) -> bool:
        """Whether this learner or follower needs a chain base, because a reform abandoned all entries that it knows."""
        return self.ledger.only is not None and self.election.stranded is not None

    # -- outer state ----------------------------------------------------------------------------------------------

    def applied(self, event: Applied) -> Outcome:
        return with_step(*self.fold.applied(event))

    def replaced(self, event: FragmentReplaced) -> Outcome:
        return with_step(*self.fold.replaced(event))

    def apply_failed(self, event: ApplyFailed) -> Outcome:
        return [*self.fold.apply_failed(event)]

    def record_own_commit(self, commit: Commit, digest: Digest) -> Outcome:
        """Record that this syncer's outer state already contains the commit, which it has just sealed."""
        self.fold.record_own_commit(commit.fragment, commit.version, digest)
        if self.ledger.branch == commit.header.branch and self.ledger.term <= commit.header.term:
            return []
        # The commit was sealed after the next term had opened, so it can never become durable.
        return self._durable.revert_fold()

    # -- election -------------------------------------------------------------------------------------------------

    def handle_election_event(self, event: ElectionEvent, now: MonoMs) -> Outcome:
        """Pass an event to the election, unless the chain is still loading."""
        return [] if self._loading is not None else self._run_election(event, now)

    def _run_election(self, event: ElectionEvent, now: MonoMs) -> Outcome:
        outcome: Outcome = []
        for effect in self.election.handle(event, now):
            outcome += self._translate_effect(effect)
        return outcome

    def _translate_effect(self, effect: ElectionEffect) -> Outcome:
        match effect:
            case SendBallot():
                return [Send(effect.to, effect.branch, effect.term, effect.ballot, dial=True)]
            case StoreEntries():
                return [item for summary in effect.entries for item in self._on_valid_entry(summary.digest)]
            case DurableReached():
                return [effect, *self.durable(effect.seq, effect.digest)]
            case ChainMoved():
                return follow_reform(self._durable, effect)
            case Note() | PersistVote() | SendEntries() | DialStandby():
                return [effect]
            case SealFound() | SealOpen() | SealRoster() | ServiceBegan() | ServiceEnded():
                return [effect]

    def _on_valid_entry(self, digest: Digest) -> Outcome:
        """Store an entry that the election has accepted, and report a new syncer if the entry names one."""
        entry = self._tail[digest]
        outcome: Outcome = [self._durable.request_storage(digest)]
        if isinstance(entry, Open) and self.election.head.digest == digest:
            outcome.append(SyncerChanged(entry.header.term, entry.syncer, entry.address))
        return outcome

    # -- position -------------------------------------------------------------------------------------------------

    @property
    def branch(self) -> BranchId:
        return self.election.branch if self._loading is None else self.ledger.branch

    @property
    def term(self) -> Term:
        """The term of the chain's newest entry."""
        return self.election.head.rank.term if self._loading is None else self.ledger.term

    @property
    def began(self) -> bool:
        return self.ledger.seq != NO_SEQ or self.election.head.rank.seq >= 0
