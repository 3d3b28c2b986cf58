"""Run one peer's election as a state machine without I/O: `handle(event, now)` returns effects.

This module checks each ballot's term and branch: a higher term ends this peer's service or attempt, a lower one is
refused, and a peer on an earlier branch is pointed to the current one. It then passes the ballot on:

    elector.py     promises, votes, acknowledgements and offers
    candidacy.py   when to ask for votes
    service.py     the syncer's lease, durable position and roster
    tenure.py      starting and ending a service

They share `state.py` (vote record and outbox) and `forks.py` (entries). The design follows Raft's safety argument,
adapted to electors that accept no connections. Rule numbers refer to docs/design/election.md.
"""

from __future__ import annotations

from geo_diloco.manifest import BranchId, Digest, MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import (
    Ack,
    Append,
    Ask,
    Elector,
    EntrySummary,
    Head,
    Need,
    Offer,
    Opened,
    PeerBoot,
    Refuse,
    Release,
    Root,
    Roster,
    Serving,
    Vote,
    VoteRecord,
)
from geo_diloco.protocol.election.candidacy import Candidacy
from geo_diloco.protocol.election.elector import ElectorDuty
from geo_diloco.protocol.election.events import (
    BallotReceived,
    ChainMoved,
    ElectionEffect,
    ElectionEvent,
    EntriesArrived,
    EntrySealed,
    FoundingAsked,
    LeaveAsked,
    MissingDataAsked,
    Started,
    StoreEntries,
)
from geo_diloco.protocol.election.state import (
    LEAVE_LEASES,
    LEAVE_QUIET_MS,
    LEAVE_SEAT_MS,
    Departure,
    ElectionIdentity,
    ElectionRules,
    ElectionState,
    earliest,
)
from geo_diloco.protocol.election.tenure import Tenure
from geo_diloco.protocol.events import (
    Disconnected,
    EntryLost,
    EntryStored,
    HandoverAsked,
    RelayMissed,
    SeatsWithdrawn,
    Sighted,
    StandbyDialled,
    SyncerGone,
    Tick,
    VotePersisted,
)
from geo_diloco.protocol.reasons import CONFLICTS, Reason, Why
from geo_diloco.protocol.status import ElectionRole, ElectionStatus, SeatStatus

TERM_JUMP_MAX = 1 << 20
"""The most terms by which a ballot may be ahead. A peer that has missed more learns the term from entries.

Terms are bounded on the wire, so without this limit one ballot with the highest term would end all elections.
"""


class Election:
    """The election of one process. The first event is `Started`."""

    def __init__(self, me: ElectionIdentity, rules: ElectionRules, record: VoteRecord | None, *, jitter: int) -> None:
        self._state = ElectionState(me, rules, record, jitter)
        self._elector = ElectorDuty(self._state)
        self._candidacy = Candidacy(self._state)
        self._tenure = Tenure(self._state, self._elector, self._candidacy)
        self.deadline: MonoMs | None = None

    # -- interface for the rest of the core -----------------------------------------------------------------------

    @property
    def role(self) -> ElectionRole:
        if self._tenure.service is not None:
            return "syncer"
        return "candidate" if self._candidacy.attempt is not None else "peer"

    @property
    def rules(self) -> ElectionRules:
        return self._state.rules

    @property
    def record(self) -> VoteRecord:
        return self._state.record

    @property
    def head(self) -> Head:
        """The newest entry of the chain, whether or not its data is on disk."""
        return self._state.forks.head

    @property
    def best(self) -> Head:
        """The highest-ranked entry that is on disk with all earlier entries and updates."""
        return self._state.forks.best

    @property
    def roster(self) -> Roster:
        return self._state.forks.roster

    @property
    def is_elector(self) -> bool:
        """Whether the current roster gives this peer a vote."""
        return self._state.has_seat()

    @property
    def seat(self) -> Elector:
        return self._state.seat

    @property
    def can_repair(self) -> bool:
        """Whether this peer asks learners for lost data and reports damage."""
        return self._state.me.may_serve

    @property
    def first_missing(self) -> EntrySummary | None:
        """The entry whose missing data ends the complete part of the chain."""
        return self._state.forks.first_missing

    def is_only_elector_at(self, seq: Seq) -> bool:
        """Return whether this peer is the only elector after entry `seq` of the chain."""
        roster = self._state.forks.roster_at(seq)
        return len(roster) == 1 and self._state.is_me(roster[0])

    @property
    def exchanges_ballots(self) -> bool:
        """Whether an election needs this peer's connections. A standby without a seat can still be a candidate."""
        return self.is_elector or self._state.me.may_serve

    @property
    def is_finished(self) -> bool:
        """Whether the highest known chain has ended, durably or not."""
        return self._state.forks.is_finished

    @property
    def branch(self) -> BranchId:
        return self._state.forks.branch

    @property
    def opened(self) -> Opened | None:
        """The syncer of the chain's newest term, as its `open` entry proves."""
        forks = self._state.forks
        return forks.opened(forks.branch, forks.head.rank.term)

    def knows(self, digest: Digest) -> bool:
        """Return whether the entry has been accepted, on any fork."""
        return self._state.forks.knows(digest)

    def digest_at(self, seq: Seq) -> Digest | None:
        """Return the digest of the chain's entry at `seq`, or None if it is unknown."""
        return self._state.forks.digest_at(seq)

    def fork_point(self, digest: Digest) -> Seq | None:
        """Return the seq at which the path to a known entry leaves the chain."""
        return self._state.forks.fork_point(digest)

    def needs_learners(self, now: MonoMs) -> bool:
        """Return whether this peer may depend on a learner for entries: it is a candidate, or has lost some."""
        return self._is_candidate(now) or (self.can_repair and self.head.rank < self.record.held)

    def _is_candidate(self, now: MonoMs) -> bool:
        state = self._state
        is_free = self._tenure.service is None and self._elector.why_bound(now) is None
        return state.me.may_serve and state.departure is None and is_free

    def invalidate_snapshots(self) -> None:
        """Stop acknowledging entries, because the newest local snapshot is on an abandoned branch.

        After a crash, this peer could not recover what it had acknowledged. `add_snapshot` ends the pause.
        """
        self._state.forks.invalidate_snapshots()
        self._state.update_held()
        self._candidacy.abort_if_chain_changed()

    def head_at(self, seq: Seq) -> Head | None:
        """Return the rank and digest of the chain's entry at `seq`, or None if it is not in memory."""
        return self._state.forks.head_at(seq)

    def add_snapshot(self, digest: Digest) -> None:
        """Record that a snapshot at this entry is on disk, so the updates up to the entry are no longer needed."""
        self._state.forks.add_snapshot(digest)
        self._state.update_held()
        if self._tenure.service is not None:
            self._tenure.service.update_durable()

    @property
    def handing_over(self) -> bool:
        return self._tenure.service is not None and self._tenure.service.handing_over

    def has_successor(self, now: MonoMs) -> bool:
        """Return whether this peer is the syncer and a standby is ready to take over."""
        return self._tenure.service is not None and self._tenure.service.has_successor(now)

    def standbys(self, now: MonoMs) -> tuple[SeatStatus, ...]:
        """Return the standbys that could take over, if this peer is the syncer."""
        return () if self._tenure.service is None else self._tenure.service.standbys(now)

    def can_hand_over(self, now: MonoMs) -> bool:
        """Return whether a handover is in progress and a standby is ready to take over."""
        return self._tenure.service is not None and self._tenure.service.can_hand_over(now)

    @property
    def owes_vote(self) -> bool:
        """Whether this peer does not serve but must stay online, because the run would stop without its vote."""
        is_leaving = self._state.departure is not None and self._tenure.service is None
        return self._tenure.owes_vote or (is_leaving and self.is_elector and len(self.roster) <= 2)

    @property
    def dialled(self) -> bool | None:
        """Whether a syncer reached this standby at its announced address. None until that is known."""
        return self._elector.dialled

    @property
    def watched_syncer(self) -> PeerBoot | None:
        """The syncer whose death would free this peer's vote early, if any."""
        return self._elector.watched_syncer

    def supports(self, peer: PeerId, now: MonoMs) -> bool:
        """Return whether `peer` holds this peer's promise, or has its vote in a term that has not opened yet."""
        is_unopened = self.record.term > self.head.rank.term
        supported = self.record.voted_for if is_unopened else self._elector.promised_syncer(now)
        return supported is not None and supported.peer == peer

    @property
    def leave_ms(self) -> int:
        """The longest that this peer waits, when it leaves, to hand over and give up its seat."""
        if not self._state.me.may_serve:
            return LEAVE_SEAT_MS
        return max(LEAVE_SEAT_MS, LEAVE_LEASES * self.rules.lease_ms)

    def stays_until(self, now: MonoMs) -> MonoMs | None:
        """Return until when a leaving peer waits for the roster to change, or None once it may exit."""
        state, service, departure = self._state, self._tenure.service, self._state.departure
        if departure is None or state.forks.is_finished:
            return None
        if service is None:
            has_syncer = self._elector.promised_syncer(now) is not None or departure.answered_at > departure.began_at
            waits = state.has_seat() and (has_syncer or departure.was_syncer)
        else:
            is_alone = state.has_seat() and len(self.roster) == 1
            waits = service.has_lease(now) and (service.has_successor(now) or not is_alone)
        lag_ms = 0 if service is None else service.lag_ms
        quiet_at = departure.answered_at + self.rules.stretched(LEAVE_QUIET_MS) + lag_ms
        until = MonoMs(min(departure.exits_at, quiet_at))
        if departure.was_syncer and self.owes_vote:
            until = departure.exits_at  # the successor may be slow, and needs this peer's vote
        return until if waits and now < until else None

    @property
    def durable_seq(self) -> Seq | None:
        """The seq of the newest durable entry. None unless this peer is the syncer and its term is durable."""
        service = self._tenure.service
        return None if service is None or service.durable_seq < 0 else service.durable_seq

    @property
    def stranded(self) -> Reason | None:
        """Why this peer's entries do not connect to the run's current branch, or None if they do.

        A stranded peer needs a snapshot of that branch, and must start again from it with the same vote record.
        """
        return self._tenure.stranded

    def lease_until(self, now: MonoMs) -> MonoMs | None:
        service = self._tenure.service
        return None if service is None else service.lease_until(now)

    def begin_append(self, term: Term, now: MonoMs, *, roster: bool = False) -> Reason | None:
        """Reserve the next position in the chain for a drafted entry.

        Return None if the entry may be sealed; no other entry is then allowed until `EntrySealed`. Otherwise return why
        the draft must be dropped.
        """
        service = self._tenure.service
        if service is None or service.term != term:
            return Why.NOT_SYNCER_OF_TERM(term)
        return service.begin_append(now, roster=roster)

    def forget(self, below: Seq) -> tuple[Digest, ...]:
        """Drop the entries before the durable entry `below` from memory.

        Return their digests, except those of reforms.
        """
        return self._state.forks.forget(below)

    def compacted(self, below: Seq) -> None:
        """Record that the entries before `below` have been deleted from disk."""
        self._state.forks.compacted(below)

    def skip_to(self, root: Root, now: MonoMs, *, has_state: bool) -> None:
        """Continue at a durable entry beyond the head, skipping the entries in between.

        `has_state` says whether a snapshot at that entry is on disk. If not, acknowledgements pause until one is
        stored.
        """
        self._state.forks.restart_at(root)
        if not has_state:
            self._state.forks.invalidate_snapshots()
        self._tenure.adopt_chain_term(now)
        self._state.update_held()
        self._candidacy.abort_if_chain_changed()

    # -- events ---------------------------------------------------------------------------------------------------

    def handle(self, event: ElectionEvent, now: MonoMs) -> list[ElectionEffect]:
        self._tenure.end_if_expired(now)
        self._route(event, now)
        self._advance(now)
        self._postpone_exit()
        self.deadline = self._next_deadline(now)
        return self._state.flush()

    def _route(self, event: ElectionEvent, now: MonoMs) -> None:
        match event:
            case Tick():
                pass
            case Started():
                self._on_started(event, now)
            case FoundingAsked():
                self._tenure.found()
            case BallotReceived():
                self._on_ballot(event, now)
            case EntriesArrived():
                self._on_entries(event, now)
            case EntryStored():
                self._on_stored(event, now)
            case EntryLost():
                self._state.forks.mark_lost(event.digest)
                self._candidacy.abort_if_chain_changed()
            case EntrySealed():
                self._on_sealed(event.entry, now)
            case VotePersisted():
                self._state.persisted(event.number)
            case Sighted():
                self._elector.on_sighted(event.sightings, now)
            case HandoverAsked():
                if self._tenure.service is not None:
                    self._tenure.service.begin_handover(event, now)
            case StandbyDialled():
                if self._tenure.service is not None:
                    self._tenure.service.on_dialled(event, now)
            case SeatsWithdrawn():
                self._state.withdrawn = frozenset(event.peers)
            case RelayMissed():
                self._state.misses_relay = event.is_missed
            case SyncerGone():
                self._elector.on_syncer_gone(PeerBoot(event.peer, event.boot), now)
            case Disconnected():
                if self._tenure.service is not None:
                    self._tenure.service.on_disconnected(event.peer, now)
            case LeaveAsked():
                self._on_leave(event, now)
            case MissingDataAsked():
                self._state.request_entries(event.peer, self._state.forks.points(complete=True), now)

    def _on_leave(self, event: LeaveAsked, now: MonoMs) -> None:
        latest_at = MonoMs(now + min(event.within_ms, self.leave_ms))
        exits_at = MonoMs(min(latest_at, now + self.rules.stretched(LEAVE_SEAT_MS)))
        self._state.departure = Departure(now, exits_at, latest_at, answered_at=now, was_syncer=self.role == "syncer")
        if self._tenure.service is None:
            self._candidacy.reset(Why.LEAVING())
            self._elector.send_ack(now)
        else:
            self._tenure.service.heartbeat(now)

    def _postpone_exit(self) -> None:
        """Let a leaving peer that the run needs count its wait from the last answer instead of from the start."""
        departure = self._state.departure
        if departure is None:
            return
        is_one_of_two = self.is_elector and len(self.roster) == 2
        if self.owes_vote or self.handing_over or is_one_of_two:
            wanted_at = departure.answered_at + self.rules.stretched(LEAVE_SEAT_MS)
            departure.exits_at = MonoMs(min(departure.latest_at, wanted_at))

    def _advance(self, now: MonoMs) -> None:
        """Do the work that is due after any event: heartbeats, handovers, election attempts and offers."""
        self._tenure.resend_release(now)
        if self._tenure.service is not None:
            self._tenure.service.advance(now)
            self._tenure.complete_handover(now)
            return
        if self._is_candidate(now):
            self._candidacy.advance(now, self._elector.best_rank_above(self._state.forks.best.rank))
            self._tenure.serve_if_elected(now)
        if self._tenure.service is None:
            self._elector.advance(now)

    def _next_deadline(self, now: MonoMs) -> MonoMs | None:
        if self._tenure.service is not None:
            return self._tenure.service.deadline(now)
        candidacy = self._candidacy.deadline(now) if self._elector.why_bound(now) is None else None
        return earliest(self._elector.deadline(now), self._tenure.deadline(), candidacy)

    # -- start ----------------------------------------------------------------------------------------------------

    def _on_started(self, event: Started, now: MonoMs) -> None:
        """Load the stored entries. A new process is neither syncer nor candidate, whatever it was before (rule 7)."""
        state = self._state
        if event.root is not None:
            state.forks.start_at(event.root)
        result = state.forks.add_entries(event.entries)
        if result.why_not is not None:
            state.note("chain", Why.LOG_TRUNCATED(result.why_not), alarm=True)
        for digest in event.stored:
            state.forks.mark_stored(digest)
        self._tenure.adopt_chain_term(now)
        state.update_held()
        self._elector.promise_after_start(now)

    # -- ballots --------------------------------------------------------------------------------------------------

    def _on_ballot(self, event: BallotReceived, now: MonoMs) -> None:
        if event.term > self._state.record.term + TERM_JUMP_MAX:
            self._state.note("election", Why.TERM_IMPLAUSIBLE(event.sender, event.term))
            return
        if self._fence(event, now):
            return
        sender, ballot = event.sender, event.ballot
        if event.may_serve or self._state.is_elector(sender):
            self._state.record_contact(sender, ballot, now)
        sender_boot = PeerBoot(sender, event.boot)
        match ballot:
            case Offer():
                self._on_offer(sender, ballot, now)
            case Need():
                self._elector.on_need(sender, ballot, now, serving=self.role != "peer" or not event.may_serve)
            case Ask():
                self._on_ask(sender_boot, event.term, ballot, now)
            case Vote():
                self._candidacy.on_vote(sender, event.term, ballot, event.evidence, now)
                self._tenure.serve_if_elected(now)
            case Append():
                self._on_append(sender_boot, event.term, ballot, now)
            case Ack():
                if self._tenure.service is not None:
                    self._tenure.service.on_ack(sender, ballot, now)
            case Release():
                self._on_release(sender_boot, ballot, now)
            case Serving():
                self._elector.set_hint(ballot.syncer, ballot.term, now)
            case Refuse():
                self._on_refuse(sender, ballot, now)

    def _fence(self, event: BallotReceived, now: MonoMs) -> bool:
        """Compare a ballot's term and branch with this peer's (rules 2 and 28). Return True if the ballot must be
        dropped.

        `Offer`, `Need`, `Serving` and `Refuse` claim no authority, so they are accepted in any term.
        """
        state, ballot = self._state, event.ballot
        is_neutral = isinstance(ballot, Offer | Need | Serving | Refuse)
        if event.branch != state.record.branch and (state.record.branch != "" or isinstance(ballot, Ask)):
            return self._on_other_branch(event, now) if not is_neutral else self._refuse_old_branch_offer(event)
        if event.term > state.record.term and not event.may_serve:
            self._candidacy.record_learner_term(event.sender, event.term)
            return not is_neutral
        if event.term > state.record.term and state.is_elector(event.sender) and not isinstance(ballot, Ask):
            self._tenure.raise_term(event.term, now, Why.PEER_IN_HIGHER_TERM(event.sender))
        if event.term < state.record.term and not is_neutral:
            detail = Why.TERM_OVER(event.term, state.record.term)
            state.send(event.sender, Refuse(reason="term", detail=detail, term=state.record.term))
            return True
        return False

    def _on_other_branch(self, event: BallotReceived, now: MonoMs) -> bool:
        """Request the sender's entries if its branch is not older, or else refuse its ballot (rule 29).

        This is how an elector that a reform names first learns of the reform. Return True if the ballot must be
        dropped.
        """
        state, ballot = self._state, event.ballot
        if isinstance(ballot, Append | Ask) and ballot.head.rank.lineage >= state.record.lineage:
            if state.record.branch == "" and ballot.head.rank.lineage == 0:
                return False
            state.request_entries(event.sender, state.forks.points(), now)
        else:
            self._refuse_branch(event)
        return True

    def _refuse_old_branch_offer(self, event: BallotReceived) -> bool:
        """Refuse an `Offer` from an earlier branch, so that its sender fetches the current one.

        Return whether it was refused.
        """
        state = self._state
        if not isinstance(event.ballot, Offer) or event.ballot.held.lineage >= state.record.lineage:
            return False
        self._refuse_branch(event)
        return True

    def _refuse_branch(self, event: BallotReceived) -> None:
        state = self._state
        detail = Why.BALLOT_BRANCH_WRONG(event.branch, state.record.branch)
        state.send(event.sender, Refuse(reason="branch", detail=detail, term=state.record.term))

    def _on_offer(self, sender: PeerId, offer: Offer, now: MonoMs) -> None:
        if self._tenure.service is not None:
            self._tenure.service.on_offer(sender, offer, now)
            return
        follows = self._elector.promised_syncer(now)
        if follows is not None:
            self._candidacy.record_offer(sender, offer, now)
            self._state.send(sender, Serving(term=self._state.record.term, syncer=follows.peer))
        elif self._state.me.may_serve:
            self._candidacy.on_offer(sender, offer, now)

    def _on_ask(self, candidate: PeerBoot, term: Term, ask: Ask, now: MonoMs) -> None:
        """Answer a request for a vote. Voting in a higher term ends this peer's own attempt.

        A refused request raises the term only if this peer has no lease or promise. Otherwise one candidate could
        depose a syncer that a majority still follows.
        """
        state, service = self._state, self._tenure.service
        is_higher = term > state.record.term and state.is_elector(candidate.peer)
        if service is not None and is_higher and not service.has_lease(now):
            self._tenure.raise_term(term, now, Why.VOTES_REQUESTED(candidate.peer))
        elif service is not None:
            detail = Why.NO_VOTE_SERVING(service.term)
            state.send(candidate.peer, Refuse(reason="vote", detail=detail, term=state.record.term))
        elif self._elector.on_ask(candidate, term, ask, now):
            self._candidacy.give_up(Why.VOTED_FOR_OTHER(candidate.peer, term))
            self._candidacy.defer(now)
        elif is_higher and term > state.record.term and self._elector.why_bound(now) is None:
            self._tenure.raise_term(term, now, Why.VOTES_REQUESTED(candidate.peer))
        else:
            self._candidacy.on_rival(candidate.peer, term, now)

    def _on_append(self, syncer: PeerBoot, term: Term, append: Append, now: MonoMs) -> None:
        """Follow the sender if the term's `open` entry names it. If that entry is unknown, ask the sender for it."""
        state = self._state
        opened = state.forks.opened(state.record.branch, term)
        if opened is None:
            if state.is_elector(syncer.peer) or state.record.voted_for == syncer:
                self._candidacy.defer(now)
            state.request_entries(syncer.peer, state.forks.points(), now)
        elif PeerBoot(opened.syncer, opened.boot) != syncer:
            state.note("election", Why.WRONG_SYNCER(syncer.peer, term), alarm=True)
            state.send(syncer.peer, Refuse(reason="term", detail=Why.TERM_TAKEN(), term=state.record.term))
        elif self._tenure.service is None and term == state.record.term:
            self._candidacy.reset(Why.FOLLOWING(syncer.peer, term))
            self._elector.on_append(syncer, append, now)

    def _on_release(self, syncer: PeerBoot, release: Release, now: MonoMs) -> None:
        if not self._elector.on_release(syncer, release.to, now):
            return
        if release.to == self._state.me.peer.peer:
            self._candidacy.skip_delay(now)
        else:
            self._candidacy.defer(now)

    def _on_refuse(self, sender: PeerId, refuse: Refuse, now: MonoMs) -> None:
        if refuse.reason == "branch":
            self._state.request_entries(sender, self._state.forks.points(), now)
        elif self._candidacy.attempt is not None and self._state.is_elector(sender):
            self._candidacy.reason = Why.VOTE_REFUSED(sender, refuse.detail)

    # -- entries --------------------------------------------------------------------------------------------------

    def _on_entries(self, event: EntriesArrived, now: MonoMs) -> None:
        state = self._state
        result = state.forks.add_entries(event.entries)
        state.update_held()
        if result.new:
            state.emit(StoreEntries(result.new))
        if result.fork is not None:
            state.emit(ChainMoved(result.fork, state.forks.head))
            self._tenure.adopt_chain_term(now)
            self._tenure.defer_to_new_syncer(result.new, now)
        if result.unconnected_reform is not None:
            self._tenure.on_unconnected_reform(result.unconnected_reform, now)
        if result.gap:
            state.request_entries(event.sender, state.forks.points(), now)
        elif result.why_not is not None:
            state.note(
                "chain", Why.ENTRY_REJECTED(event.sender, result.why_not), alarm=result.why_not.code in CONFLICTS
            )
        self._candidacy.abort_if_chain_changed()

    def _on_stored(self, event: EntryStored, now: MonoMs) -> None:
        state, complete_before = self._state, self._state.forks.complete_head
        state.forks.mark_stored(event.digest)
        state.update_held()
        self._candidacy.abort_if_chain_changed()
        if self._tenure.service is not None:
            self._tenure.service.update_durable()
        elif state.forks.complete_head != complete_before:
            self._elector.send_ack(now)

    def _on_sealed(self, entry: EntrySummary, now: MonoMs) -> None:
        """Add an entry that this peer has signed. Drop it if the service has ended, as no other peer has seen it."""
        state, service = self._state, self._tenure.service
        is_founding = entry.kind == "found" and service is None
        if not is_founding and (service is None or (entry.branch, entry.term) != (state.record.branch, service.term)):
            state.note("chain", Why.SEALED_TOO_LATE(entry.seq, entry.term))
            return
        result = state.forks.add_entries((entry,))
        assert result.why_not is None, result.why_not
        if result.fork is not None and result.fork != entry.seq - 1:
            state.emit(ChainMoved(result.fork, state.forks.head))
        state.forks.mark_stored(entry.digest)
        if service is None:
            self._tenure.on_founded(entry, now)
        else:
            state.update_held()
            service.on_sealed(entry, now)

    # -- status ---------------------------------------------------------------------------------------------------

    def status(self, now: MonoMs) -> ElectionStatus:
        forks, record, service = self._state.forks, self._state.record, self._tenure.service
        bound, follows = self._elector.why_bound(now), self._elector.promised_syncer(now)
        followed = None if follows is None else follows.peer
        return ElectionStatus(
            role=self.role,
            branch=record.branch,
            term=record.term,
            head=forks.head,
            held=record.held,
            durable_seq=self.durable_seq,
            roster=tuple(elector.peer for elector in forks.roster),
            seats=self._candidacy.seats(forks.roster, followed, now) if service is None else service.seats(now),
            standbys=self._candidacy.standbys(now) if service is None else service.standbys(now),
            unreachable=() if service is None else service.unreachable(now),
            dialled=self.dialled,
            follows=followed,
            syncer=None if self.opened is None else (self.opened.syncer, self.opened.address),
            seat=self._state.seat,
            best=forks.best,
            offers=self._candidacy.offers(now),
            candidacy=self._candidacy.reason if self._state.me.may_serve else Why.CANNOT_SERVE(),
            vote=self._elector.vote_reason if bound is None else Why.NO_VOTE_PROMISED(bound),
            append="" if service is None else service.why_not_append(now) or "",
            roster_plan="" if service is None else service.roster_reason,
            pending_ms=None if service is None else service.pending_ms(now),
        )

    def check_invariants(self) -> None:
        """Raise AssertionError if the election's state is inconsistent."""
        state, service = self._state, self._tenure.service
        state.forks.check_invariants()
        assert service is None or self._candidacy.attempt is None
        assert service is None or service.term == state.record.term
        assert state.record.held >= state.forks.best.rank
        entered = state.forks.head.rank.lineage <= state.record.lineage or state.record.branch == ""
        assert entered, "the head is on a branch that the vote record has not entered"
