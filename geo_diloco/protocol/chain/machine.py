"""Keep a peer's election, ledger and outer state consistent as entries arrive.

The election decides which fork is the chain and, on the syncer, which entries are durable. Only durable entries reach
the ledger and the `Fold`, so whatever a peer adopts is on the chain of every later syncer; only a reform can undo it.
Later entries wait in the `Tail` while their updates are downloaded, ready for when they become durable.

Methods return effects and `ChainNotice`s in the order in which they must be carried out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from geo_diloco.manifest import BranchId, Digest, FragmentId, MonoMs, PeerId, Seq, Term, Version
from geo_diloco.protocol.amendments import newest_number
from geo_diloco.protocol.ballots import Head, Rank, Root
from geo_diloco.protocol.chain.base import OwnWork, gap_commit, ledger_from
from geo_diloco.protocol.chain.fold import Fold, Step
from geo_diloco.protocol.chain.ledger import NO_SEQ, Ledger, summarize_entry
from geo_diloco.protocol.chain.repair import Repair
from geo_diloco.protocol.chain.retention import ENTRIES_KEPT, History, RetentionPolicy
from geo_diloco.protocol.chain.tail import Tail
from geo_diloco.protocol.effects import (
    DialStandby,
    Effect,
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
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import Damage


@dataclass(frozen=True, slots=True)
class SyncerChanged:
    """The chain has a new `open` entry, which names the syncer of a higher term."""

    term: Term
    peer: PeerId
    address: str


type ChainNotice = (
    Step | SyncerChanged | SealFound | SealOpen | SealRoster | ServiceBegan | ServiceEnded | DurableReached
)
type Outcome = list[Effect | ChainNotice]


def _root_of(at: SnapshotLoaded) -> Root:
    return Root(
        head=Head(Rank(at.lineage, at.term, at.seq), at.head_digest),
        branch=at.branch,
        roster=at.roster,
        roster_seq=at.roster_seq,
        opened=at.opened,
        amendments=newest_number(at.amended),
    )


class Chain:
    """Coordinates one peer's entries, election, ledger and fold."""

    def __init__(
        self,
        election: Election,
        on_folded: Callable[[Entry], None],
        on_rewound: Callable[[Seq], list[Effect]],
        retention: RetentionPolicy,
        *,
        entries_kept: int = ENTRIES_KEPT,
        only_peer: PeerId | None = None,
        gain_max: float = 0.0,
    ) -> None:
        """Create an empty chain.

        `on_folded` is called with each entry right after the ledger has applied it. `on_rewound` is called with the
        ledger's new seq after a reform has rolled it back. On a peer that never serves, `only_peer` names the only
        learner whose merged work the ledger must track.
        """
        self.election = election
        self._retention = retention
        self._on_folded = on_folded
        self._on_rewound = on_rewound
        self.ledger = Ledger(gain_max=gain_max, only=only_peer)
        """The state after the durable entries."""
        self.fold = Fold()
        self._tail = Tail(self.ledger)
        """The entries that are known but not yet on the ledger."""
        self._durable: Head | None = None
        """The newest entry known to be durable. The ledger reaches it once all earlier entries have arrived."""
        self._loading: list[EntryArrived] | None = []
        """The entries read from disk so far. None once loading has finished."""
        self._root: Root | None = None
        self._entries_kept = entries_kept
        self._history = History(self.ledger.copy(), entries_kept=entries_kept)
        self._asked_at: Digest | None = None
        """The head at the time of the last request for missing entries."""
        self._repair = Repair(election, self._entry_of)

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
        self._durable = Head(rank, snapshot.head_digest)
        self.fold.start([head.version for head in snapshot.heads])
        self._retention.start(len(snapshot.heads))
        if not snapshot.whole_chain:
            self.ledger.load(snapshot)
            self._history = History(self.ledger.copy(), entries_kept=self._entries_kept)
            self._root = _root_of(snapshot)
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
        outcome += [*self._roll_back_abandoned_snapshot(), *self._advance()]
        missing = [each.digest for each in loaded if not each.stored and each.digest in self._tail]
        return [*outcome, *(self._request_storage(digest) for digest in missing)]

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
        if not tail.wants(entry, durable=self._durable_seq, floor=self._history.floor):
            return []
        is_newer_reform = tail.is_newer_reform(entry)
        if not is_newer_reform and not isinstance(entry, Found) and not self.election.knows(Digest(entry.header.prev)):
            return self._fill_gap()
        if self._bypasses_ledger(entry):
            return []
        tail.add(event.digest, entry)
        summary = summarize_entry(entry, event.digest, event.signer)
        outcome = self._run_election(EntriesArrived(event.signer, (summary,)), now)
        if not self.election.knows(event.digest):
            tail.drop(event.digest)
            if is_newer_reform:
                tail.park(event)
        outcome += self._advance()
        unparked = tail.unpark(event.digest)
        return outcome if unparked is None else outcome + self.arrived(unparked, now)

    def _bypasses_ledger(self, entry: Entry) -> bool:
        """Return whether the entry extends a fork that lacks durable entries. Only a reform can revive such a fork."""
        fork = self.election.fork_point(Digest(entry.header.prev))
        return (
            fork is not None
            and fork < self.ledger.seq
            and not self._tail.may_lead_to_reform(entry, self._history.floor)
        )

    def _fill_gap(self) -> Outcome:
        head = self.election.head.digest
        if self._asked_at == head:
            return []
        self._asked_at = head
        return [self.fetch_missing()]

    def fetch_missing(self) -> FetchEntries:
        """Return a request for all entries after the ledger's."""
        return FetchEntries(Seq(self.ledger.seq + 1))

    def reset_gap_request(self) -> None:
        """Allow a new request for missing entries, because the answer may have been lost with the old connection."""
        self._asked_at = None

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
            return [self._request_storage(event.digest)] if commit.header.seq > self._durable_seq else []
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
            self._history.trim(floor)
        updates = self._retention.pop_droppable()
        entries = self.election.forget(self._history.floor)
        self._tail.prune(self.election.knows)
        return [*outcome, Prune(updates, entries)] if updates or entries else outcome

    def tail(self, head: Head) -> list[tuple[Entry, Digest]]:
        """Return the chain's entries after the ledger's, up to and including `head`."""
        digests = [self.election.digest_at(Seq(seq)) for seq in range(self.ledger.seq + 1, head.rank.seq + 1)]
        return [(self._tail[digest], digest) for digest in digests if digest is not None]

    @property
    def _durable_seq(self) -> Seq:
        return NO_SEQ if self._durable is None else self._durable.rank.seq

    # -- damage ---------------------------------------------------------------------------------------------------

    def entry_lost(self, event: EntryLost, now: MonoMs) -> Outcome:
        """Fetch a damaged update again, unless a snapshot contains it."""
        outcome, election = self.handle_election_event(event, now), self.election
        entry = self._entry_of(event.digest)
        if not isinstance(entry, Commit):
            return outcome
        is_needed = entry.header.seq > election.best.rank.seq and election.digest_at(entry.header.seq) == event.digest
        return [*outcome, KeepEntry(event.digest, entry.update)] if is_needed else outcome

    def _entry_of(self, digest: Digest) -> Entry | None:
        return self._tail[digest] if digest in self._tail else self._history.find(digest)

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
        return self._repair.damage(self._durable_seq) if self.election.can_repair and self._loading is None else None

    # -- durable entries ------------------------------------------------------------------------------------------

    def durable(self, seq: Seq, digest: Digest) -> Outcome:
        """Record that the chain is durable up to this entry, and apply the entries up to it."""
        if seq <= self.ledger.seq:
            return []
        if self._durable is None or seq > self._durable.rank.seq:
            self._durable = Head(Rank(0, Term(0), seq), digest)
        return self._advance()

    def _advance(self) -> Outcome:
        """Apply the durable entries to the ledger and the fold, and request any that are missing."""
        durable = self._durable
        if durable is None or durable.rank.seq <= self.ledger.seq:
            return []
        if self.election.digest_at(durable.rank.seq) != durable.digest:
            return self._fill_gap()
        outcome: Outcome = []
        while self.ledger.seq < durable.rank.seq:
            digest = self.election.digest_at(Seq(self.ledger.seq + 1))
            if digest is None or digest not in self._tail:
                return [*outcome, *self._fill_gap()]
            entry = self._tail[digest]
            why_not = self.ledger.why_not(entry)
            if why_not is not None:
                return [*outcome, Note("chain", Why.DURABLE_ENTRY_INVALID(why_not), "error")]
            self.ledger.apply(entry, digest)
            self._history.append(entry, digest)
            self._on_folded(entry)
            if isinstance(entry, Commit):
                self._retention.add_commit(entry)
            outcome += self._fold(entry, digest)
            self._tail.drop(digest)
        self.fold.awaits_ledger = False
        self._tail.prune(self.election.knows)
        return outcome

    def _fold(self, entry: Entry, digest: Digest) -> Outcome:
        if isinstance(entry, Open):
            return [*self.fold.revert([head.version for head in self.ledger.heads])]
        if not isinstance(entry, Commit) or self.fold.contains(entry):
            return []
        stored = self._tail.is_stored(digest)
        outcome = self._with_step(*self.fold.durable(entry, digest, stored=stored))
        if not stored and not self._tail.awaits(digest):
            # An earlier request for the update failed, but some peer may have it by now.
            outcome.append(self._request_storage(digest))
        return outcome

    # -- compaction -----------------------------------------------------------------------------------------------

    @property
    def oldest_needed(self) -> Ledger | None:
        """The ledger at the oldest entry that a rollback can reach.

        None until two snapshots on disk contain that entry.
        """
        floor = self._retention.floor
        return self._history.oldest if floor is not None and floor >= self._history.floor else None

    def compacted(self, below: Seq) -> Outcome:
        self._retention.compacted(below)
        self.election.compacted(below)
        return []

    def would_skip(self, base: ChainBase) -> bool:
        """Return whether the chain base is ahead of all known entries, so that loading it undoes no commit."""
        at, ledger, election = base.position, self.ledger, self.election
        if self._loading is not None:
            return True
        if election.role == "syncer" or at.lineage < election.record.lineage:
            return False
        if at.seq <= ledger.seq or _root_of(at).head.rank <= election.head.rank:
            return False
        pairs = zip(at.heads, ledger.heads, strict=False)
        return all(new.version > old.version or new.base == old.base for new, old in pairs)

    def load_base(self, base: ChainBase, own: Sequence[OwnWork], now: MonoMs) -> Outcome:
        """Continue from a chain base, skipping the entries before it.

        `own` describes a learner's work on each fragment.
        """
        at, root = base.position, _root_of(base.position)
        if self.election.digest_at(at.seq) == at.head_digest:
            later = self._durable if self._durable_seq > at.seq else root.head
            self._durable = root.head
            outcome = self._advance()
            self._durable = later
            self.fold.awaits_ledger = self._durable_seq > self.ledger.seq
            return [*outcome, self.fetch_missing()]
        is_unrelated = self.is_stranded and at.lineage >= self.election.record.lineage
        if not (is_unrelated or self.would_skip(base)):
            return []
        has_state = not is_unrelated and self._retention.has_snapshot_from(at.seq)
        after = ledger_from(base, gain_max=self.ledger.gain_max, only=self.ledger.only)
        outcome = self._switch_to(after) if is_unrelated else self._skip_to(after, own)
        if is_unrelated or self._durable_seq <= at.seq:
            self._durable = root.head
        self.fold.awaits_ledger = self._durable_seq > at.seq
        self.election.skip_to(root, now, has_state=has_state)
        if not (has_state or is_unrelated):
            outcome.append(Note("chain", Why.SKIPPING_AHEAD(at.seq)))
        if self._loading is not None:
            return outcome
        if at.opened is not None:
            outcome.append(SyncerChanged(at.term, at.opened.syncer, at.opened.address))
        return [*outcome, *self._run_election(Tick(), now), self.fetch_missing()]

    @property
    def is_stranded(self) -> bool:
        """Whether this learner or follower needs a chain base, because a reform abandoned all entries that it knows."""
        return self.ledger.only is not None and self.election.stranded is not None

    def _switch_to(self, after: Ledger) -> Outcome:
        """Replace the ledger with one that shares no known history with it, and download every fragment again."""
        versions = [head.version for head in self.ledger.heads]
        self._retention.rewind(NO_SEQ)
        self.ledger.copy_from(after)
        self._tail.clear()
        self._history = History(after.copy(), entries_kept=self._entries_kept)
        reason = Why.CANNOT_ROLL_BACK(after.seq)
        replaced = self.fold.rewind(versions, after.heads, unrelated=True)
        return [Note("chain", reason, "warning"), *self._on_rewound(NO_SEQ), *replaced]

    def _skip_to(self, after: Ledger, own: Sequence[OwnWork]) -> Outcome:
        """Move the ledger forward to a base, and download the fragments that changed in between."""
        ledger = self.ledger
        outcome: Outcome = []
        for p, head in enumerate(after.heads):
            commit = gap_commit(ledger, after, FragmentId(p), own[p] if own else None)
            is_new = not ledger.heads or head.version > ledger.heads[p].version
            if is_new and not self.fold.contains(commit):
                self._on_folded(commit)
                outcome += self.fold.skip(commit, head.base)
        ledger.copy_from(after)
        # Reported last, so that no checkpoint resumes at the base before every gap is adopted.
        self._on_folded(gap_commit(ledger, ledger, FragmentId(0), None))
        self._tail.clear()
        self._history = History(ledger.copy(), entries_kept=self._entries_kept)
        return [*outcome, *self.fold.revert([head.version for head in ledger.heads])]

    # -- rollback -------------------------------------------------------------------------------------------------

    def _on_chain_moved(self, moved: ChainMoved) -> Outcome:
        """Roll back if the chain has moved to a reform that abandons durable entries. Nothing else can abandon them."""
        if moved.head.rank.lineage <= self.ledger.lineage:
            return []
        # A later term on the way to the reform may have moved the chain already.
        fork = min(moved.fork, self._history.last_shared(self.election.digest_at))
        outcome = self._rewind(fork) if fork < self.ledger.seq else []
        if self._durable is not None and self.election.digest_at(self._durable.rank.seq) != self._durable.digest:
            self._durable = self.election.head_at(self.ledger.seq)
        return outcome

    def _rewind(self, to: Seq) -> Outcome:
        """Roll the ledger and the outer state back to entry `to`."""
        versions = [head.version for head in self.ledger.heads]
        rewound, abandoned = self._history.rewind(to)
        if self._retention.rewind(to):
            self.election.invalidate_snapshots()
        self.ledger.copy_from(rewound)
        commits = sum(isinstance(entry, Commit) for entry, _ in abandoned)
        for entry, digest in abandoned:  # a later reform may build on one of these
            self._tail.restore(digest, entry)
        reason = Why.ENTRIES_ABANDONED(len(abandoned), to, commits)
        return [Note("chain", reason, "warning"), *self._on_rewound(to), *self.fold.rewind(versions, rewound.heads)]

    def _roll_back_abandoned_snapshot(self) -> Outcome:
        """Roll back after loading, if a later reform has abandoned the entry of the loaded snapshot."""
        durable = self._durable
        if durable is None or self.election.digest_at(durable.rank.seq) in (durable.digest, None):
            return []
        ours = (each for digest, each in self._tail.reforms() if self.election.digest_at(each.header.seq) == digest)
        at = min((seq for each in ours if (seq := each.header.seq - 1) < durable.rank.seq), default=None)
        if at is None:
            return []
        self._durable = self.election.head_at(Seq(at))
        outcome = self._advance()
        return [*outcome, *self.fold.rewind(self.fold.contained, self.ledger.heads)]

    # -- outer state ----------------------------------------------------------------------------------------------

    def applied(self, event: Applied) -> Outcome:
        return self._with_step(*self.fold.applied(event))

    def replaced(self, event: FragmentReplaced) -> Outcome:
        return self._with_step(*self.fold.replaced(event))

    def apply_failed(self, event: ApplyFailed) -> Outcome:
        return [*self.fold.apply_failed(event)]

    def _with_step(self, step: Step | None, effects: list[Effect]) -> Outcome:
        return [*effects] if step is None else [step, *effects]

    def record_own_commit(self, commit: Commit, digest: Digest) -> Outcome:
        """Record that this syncer's outer state already contains the commit, which it has just sealed."""
        self.fold.record_own_commit(commit.fragment, commit.version, digest)
        if self.ledger.branch == commit.header.branch and self.ledger.term <= commit.header.term:
            return []
        # The commit was sealed after the next term had opened, so it can never become durable.
        return [*self.fold.revert([head.version for head in self.ledger.heads])]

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
                return self._on_chain_moved(effect)
            case Note() | PersistVote() | SendEntries() | DialStandby():
                return [effect]
            case SealFound() | SealOpen() | SealRoster() | ServiceBegan() | ServiceEnded():
                return [effect]

    def _on_valid_entry(self, digest: Digest) -> Outcome:
        """Store an entry that the election has accepted, and report a new syncer if the entry names one."""
        entry = self._tail[digest]
        outcome: Outcome = [self._request_storage(digest)]
        if isinstance(entry, Open) and self.election.head.digest == digest:
            outcome.append(SyncerChanged(entry.header.term, entry.syncer, entry.address))
        return outcome

    def _request_storage(self, digest: Digest) -> KeepEntry:
        """Return the effect that stores the entry, with its update unless the loaded outer state contains it."""
        entry = self._tail[digest]
        return self._tail.request_storage(digest, update=isinstance(entry, Commit) and not self.fold.contains(entry))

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
