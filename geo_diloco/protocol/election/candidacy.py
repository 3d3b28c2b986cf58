"""Decide when a peer that may serve asks for votes, and count the votes.

A candidate asks only when it can win: a majority of its roster has recently offered a vote, and none of that majority
holds a higher rank than the candidate's complete chain. Until then it downloads the better entries. An attempt is tied
to one head, and ends if the complete chain changes. An attempt that runs out of time resumes if a late vote arrives.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from geo_diloco.manifest import MonoMs, PeerId, Term
from geo_diloco.protocol.ballots import (
    Ask,
    Elector,
    Head,
    Offer,
    Rank,
    Roster,
    SignedVote,
    Vote,
    majority,
)
from geo_diloco.protocol.effects import Note
from geo_diloco.protocol.election.state import ElectionState, earliest
from geo_diloco.protocol.election.voting import Verdict, describe_rank
from geo_diloco.protocol.reasons import Reason, Why
from geo_diloco.protocol.status import SeatStatus

OFFER_FRESH_MS = 4_000
"""How long an elector's `Offer` stays valid after it arrives, with the default lease."""
ATTEMPT_GROWTH_MAX = 4
"""An attempt doubles in length after each failure, up to this factor. It then lasts at least two leases."""
RESEND_ASK_MS = 1_000
START_DELAY_MS = 1_000
"""The longest random delay before an attempt. It is multiplied by the backoff."""
BETTER_CANDIDATE_DELAY_MS = 2_000
"""The extra delay before an attempt while the directory lists a candidate of higher rank."""
BACKOFF_MAX = 8
OFFERS_MAX = 64
"""The number of offers remembered. The oldest offer from outside the roster is evicted first."""
SKIP_DELAY_MS = 5_000
"""How long after a handover the successor may ask for votes without the random delay."""
TERMS_SKIPPED_MAX = 64
"""The most terms that a candidate skips to get past a higher term that a tie-breaker has reported."""
WARN_AFTER_MS = 5_000
"""How long a majority may be missing before the first warning."""
WARN_INTERVAL_MS = 300_000


@dataclass(frozen=True, slots=True)
class _ReceivedOffer:
    offer: Offer
    at: MonoMs


@dataclass(slots=True)
class ElectionAttempt:
    """One attempt to win a term, and the votes received so far."""

    term: Term
    head: Head
    length_ms: int
    until: MonoMs
    resend_at: MonoMs
    votes: dict[PeerId, SignedVote] = field(default_factory=dict)
    rivals: set[PeerId] = field(default_factory=set)
    """The electors that have asked for votes in the same term, and so have voted for themselves."""


class Candidacy:
    """Collects offers, schedules election attempts and counts their votes."""

    def __init__(self, state: ElectionState) -> None:
        self.attempt: ElectionAttempt | None = None
        self.reason = Why.NO_OFFERS_YET()
        self._state = state
        self._lapsed: ElectionAttempt | None = None
        """The last attempt, if it ended for lack of votes and its term and head are still this peer's."""
        self._yielded_in: Term | None = None
        """The term in which this peer let a preferred candidate go first."""
        self._offers: dict[PeerId, _ReceivedOffer] = {}
        self._start_at: MonoMs | None = None
        self._backoff = 1
        self._warn_at: MonoMs | None = None
        self._skip_delay_until: MonoMs | None = None
        self._deferred_until = MonoMs(0)
        self._learner_term = (state.record.branch, 0)

    def record_learner_term(self, sender: PeerId, term: Term) -> None:
        """Remember a higher term that a tie-breaker has reported, so that the next election attempt uses a later one.

        Unlike a serving peer's higher term, it neither deposes a syncer nor ends a running attempt.
        """
        record = self._state.record
        if self._state.is_elector(sender):
            self._learner_term = (record.branch, min(term, record.term + TERMS_SKIPPED_MAX))

    def record_offer(self, sender: PeerId, offer: Offer, now: MonoMs) -> None:
        """Remember an offer. It is useful even while this peer follows a syncer, which may hand over to it."""
        self._offers.pop(sender, None)
        self._offers[sender] = _ReceivedOffer(offer, now)
        if len(self._offers) > OFFERS_MAX:
            others = [peer for peer in self._offers if not self._state.is_elector(peer)]
            del self._offers[others[0]]

    def offers(self, now: MonoMs) -> tuple[tuple[Elector, Rank], ...]:
        """Return the recent offers as pairs of elector and held rank, sorted by peer."""
        return tuple(
            (Elector(peer, each.offer.enrolment, each.offer.host, each.offer.address), each.offer.held)
            for peer, each in sorted(self._offers.items())
            if self._is_fresh(each, now)
        )

    def seats(self, roster: Roster, follows: PeerId | None, now: MonoMs) -> tuple[SeatStatus, ...]:
        """Return each elector's status. The followed syncer and electors in recent contact count as online."""
        found: list[SeatStatus] = []
        for elector in roster:
            heard_at = self._state.heard_at.get(elector.peer)
            heard_ms = None if heard_at is None else now - heard_at
            if self._state.is_me(elector) or elector.peer == follows:
                heard_ms = 0
            here = heard_ms is not None and heard_ms < self._offer_fresh_ms
            found.append(SeatStatus(elector=elector, heard_ms=heard_ms, here=here))
        return tuple(found)

    def standbys(self, now: MonoMs) -> tuple[SeatStatus, ...]:
        """Return the status of the peers that could serve: this one, and electors that offer with an address."""
        own = [SeatStatus(elector=self._state.seat, heard_ms=0, here=True)] if self._state.me.may_serve else []
        fresh = [elector for elector, _ in self.offers(now) if elector.address and self._state.is_elector(elector.peer)]
        return (*own, *(SeatStatus(elector=e, heard_ms=now - self._offers[e.peer].at, here=True) for e in fresh))

    def on_offer(self, sender: PeerId, offer: Offer, now: MonoMs) -> None:
        """Record an offer.

        During an election attempt, ask the sender for its vote. Otherwise, request its entries if it is ahead.
        """
        state = self._state
        self.record_offer(sender, offer, now)
        if self.attempt is not None:
            if sender not in self.attempt.votes and state.is_elector(sender):
                state.send(sender, Ask(head=self.attempt.head))
        elif self._is_behind(offer):
            state.request_entries(sender, state.forks.points(complete=True), now)

    def _is_behind(self, offer: Offer) -> bool:
        return offer.held > self._state.forks.best.rank or offer.can_serve.rank > self._state.forks.best.rank

    def defer(self, now: MonoMs) -> None:
        """Postpone the next attempt, because this peer has voted for another candidate or another has just won."""
        self._start_at, self._skip_delay_until = None, None
        self._deferred_until = MonoMs(now + self._state.deferral_ms)

    def skip_delay(self, now: MonoMs) -> None:
        """Allow an immediate attempt, because the syncer has handed over to this peer."""
        self._skip_delay_until = MonoMs(now + self._state.rules.stretched(SKIP_DELAY_MS))
        self._deferred_until = now

    # -- attempts -------------------------------------------------------------------------------------------------

    def may_start(self, now: MonoMs) -> Verdict:
        """Decide whether an attempt can succeed: a majority must offer votes and have nothing newer (rule 11)."""
        state = self._state
        best, roster = state.forks.best, state.forks.best_roster
        if not roster:
            return Verdict(False, Why.NO_CHAIN_YET())
        if best.rank.lineage != state.record.lineage:
            return Verdict(False, Why.REFORM_INCOMPLETE())
        needed = majority(len(roster))
        if any(state.is_me(elector) for elector in roster) and best.rank < state.record.held:
            return Verdict(False, Why.DATA_LOST(describe_rank(state.record.held)))
        offered, not_ahead = self._count_offers(now)
        if offered < needed:
            return Verdict(False, Why.TOO_FEW_ELECTORS(offered, needed))
        if not_ahead < needed:
            return Verdict(False, Why.CATCHING_UP(offered - not_ahead, offered))
        return Verdict(True, Why.CAN_WIN(not_ahead, len(roster), describe_rank(best.rank)))

    def _count_offers(self, now: MonoMs) -> tuple[int, int]:
        """Return how many electors are free to vote, and how many of those hold no entry above this peer's best one."""
        offered = not_ahead = 0
        best = self._state.forks.best.rank
        for elector in self._state.forks.best_roster:
            received = self._offers.get(elector.peer)
            if self._state.is_me(elector):
                offered, not_ahead = offered + 1, not_ahead + 1
            elif (
                received is not None and received.offer.enrolment == elector.enrolment and self._is_fresh(received, now)
            ):
                offered += received.offer.free
                not_ahead += received.offer.free and received.offer.held <= best
        return offered, not_ahead

    @property
    def _offer_fresh_ms(self) -> int:
        return self._state.rules.stretched(OFFER_FRESH_MS)

    def _is_fresh(self, offered: _ReceivedOffer, now: MonoMs) -> bool:
        return now - offered.at < self._offer_fresh_ms

    def _fresh_offers(self, now: MonoMs) -> dict[PeerId, Offer]:
        """Return the recent offers of the other electors."""
        found: dict[PeerId, Offer] = {}
        for elector in self._state.forks.best_roster:
            received = self._offers.get(elector.peer)
            if received is not None and received.offer.enrolment == elector.enrolment and self._is_fresh(received, now):
                found[elector.peer] = received.offer
        return found

    def _should_yield(self, now: MonoMs) -> bool:
        """Return whether another candidate should go first: one with a higher rank, or an equal rank and a lower id.

        A random delay alone cannot keep candidates apart if an `Ask` takes longer than that delay. A peer yields once
        per term, and not to the candidate that has had its vote in this term, so that one cannot block the others.
        """
        state, record = self._state, self._state.record
        if self._yielded_in == record.term:
            return False
        own_rank = state.forks.best.rank
        for peer, offer in self._fresh_offers(now).items():
            is_candidate = offer.free and offer.address != ""
            wins_tie = offer.can_serve.rank == own_rank and peer < state.me.peer.peer
            is_preferred = wins_tie or offer.can_serve.rank > own_rank
            has_had_turn = record.voted_for is not None and record.voted_for.peer == peer
            if is_candidate and is_preferred and not has_had_turn:
                return True
        return False

    def advance(self, now: MonoMs, better: Rank | None) -> None:
        """Start, continue or end an election attempt when due.

        `better` is the rank of the best other live candidate.
        """
        if self.attempt is not None:
            self._advance_attempt(now)
            return
        self._warn_without_majority(now)
        verdict = self.may_start(now)
        skips_delay = self._skip_delay_until is not None and now < self._skip_delay_until
        is_ready = verdict.yes and now >= self._deferred_until
        if is_ready and not skips_delay and self._should_yield(now):
            self._yielded_in = self._state.record.term
            self.defer(now)
        if verdict.yes and now < self._deferred_until:
            verdict = Verdict(False, Why.OTHER_CANDIDATE())
        self.reason = verdict.reason
        if not verdict.yes:
            self._start_at = None
            return
        if self._start_at is None:
            defer = BETTER_CANDIDATE_DELAY_MS if better is not None and better > self._state.forks.best.rank else 0
            self._start_at = MonoMs(now + self._state.jitter.below(START_DELAY_MS * self._backoff) + defer)
        if skips_delay or now >= self._start_at:
            self._skip_delay_until = None
            self.start_attempt(now)

    def _warn_without_majority(self, now: MonoMs) -> None:
        state, roster = self._state, self._state.forks.best_roster
        missing = [each.elector.peer for each in self.seats(roster, None, now) if not each.here]
        needed = majority(len(roster)) - (len(roster) - len(missing))
        if not missing or needed <= 0 or state.forks.is_finished:
            self._warn_at = None
        elif self._warn_at is None:
            self._warn_at = MonoMs(now + WARN_AFTER_MS)
        elif now >= self._warn_at:
            self._warn_at = MonoMs(now + WARN_INTERVAL_MS)
            state.emit(Note("election", Why.ELECTORS_MISSING(needed, tuple(missing)), "warning"))

    def start_attempt(self, now: MonoMs) -> None:
        """Ask for votes to lead the next term, continuing from the best complete entry.

        This peer's vote for itself follows the same rule as any other vote.
        """
        state = self._state
        self._start_at = None
        branch, learner_term = self._learner_term
        highest = max(state.record.term, learner_term if branch == state.record.branch else 0)
        term, head, me = Term(highest + 1), state.forks.best, state.me.peer
        state.raise_term(term, me)
        length_ms = self._attempt_ms()
        self.attempt = ElectionAttempt(term, head, length_ms, MonoMs(now + length_ms), MonoMs(now + RESEND_ASK_MS))
        self._lapsed = None
        self.reason = Why.REQUESTING_VOTES(term)
        state.note("election", Why.ELECTION_STARTED(term, describe_rank(head.rank)))
        if any(state.is_me(elector) for elector in state.forks.best_roster) and head.rank >= state.record.held:
            own = SignedVote(me.peer, state.record.enrolment, term, me, head.digest)
            self.attempt.votes[me.peer] = own
        self._request_votes()

    def _attempt_ms(self) -> int:
        return min(self._backoff, ATTEMPT_GROWTH_MAX) * self._state.rules.vote_ms

    def _request_votes(self) -> None:
        assert self.attempt is not None
        peers = dict.fromkeys([elector.peer for elector in self._state.forks.best_roster])
        for peer in peers:
            if peer not in self.attempt.votes and peer != self._state.me.peer.peer:
                self._state.send(peer, Ask(head=self.attempt.head))

    def _advance_attempt(self, now: MonoMs) -> None:
        attempt = self.attempt
        assert attempt is not None
        if now >= attempt.until:
            needed = majority(len(self._state.forks.best_roster))
            self._lapse(Why.TOO_FEW_VOTES(len(attempt.votes), needed, attempt.length_ms // 1000))
        elif now >= attempt.resend_at:
            attempt.resend_at = MonoMs(now + RESEND_ASK_MS)
            self._request_votes()

    def on_rival(self, rival: PeerId, term: Term, now: MonoMs) -> None:
        """Note another candidate's `Ask`. End the attempt early if the electors in contact can no longer elect this
        peer.
        """
        attempt, state = self.attempt, self._state
        is_rival = attempt is not None and term == attempt.term and state.is_elector(rival)
        if attempt is None or not is_rival:
            return
        attempt.rivals.add(rival)
        undecided = self._fresh_offers(now).keys() - attempt.rivals
        if len(undecided | attempt.votes.keys()) < majority(len(state.forks.best_roster)):
            self._lapse(Why.VOTES_SPLIT(rival))

    def _lapse(self, reason: Reason) -> None:
        """End the current attempt, but keep its votes in case more arrive."""
        attempt = self.attempt
        self.give_up(reason)
        self._lapsed = attempt

    def give_up(self, reason: Reason) -> None:
        """End the current attempt for good, if there is one, and double the backoff."""
        self._lapsed = None
        if self.attempt is None:
            return
        self._state.note("election", Why.ELECTION_LOST(self.attempt.term, reason))
        self.attempt = None
        self.reason = Why.LAST_ATTEMPT(reason)
        self._backoff = min(BACKOFF_MAX, 2 * self._backoff)

    def abort_if_chain_changed(self) -> None:
        """End the current attempt if this peer's complete chain has changed since it began (rule 12)."""
        attempt = self.attempt or self._lapsed
        if attempt is not None and self._state.forks.best != attempt.head:
            self.give_up(Why.CHAIN_CHANGED())

    def on_vote(self, sender: PeerId, term: Term, vote: Vote, evidence: str, now: MonoMs) -> None:
        """Count a vote if it is for the last attempt and comes from an elector. A late vote resumes that attempt."""
        attempt = self.attempt or self._lapsed
        state = self._state
        if (
            attempt is None
            or term != attempt.term
            or vote.candidate != state.me.peer
            or vote.head != attempt.head.digest
        ):
            return
        if not any(e.peer == sender and e.enrolment == vote.enrolment for e in state.forks.best_roster):
            return
        if self.attempt is None and sender not in attempt.votes:
            self._resume(attempt, now)
        attempt.votes[sender] = SignedVote(sender, vote.enrolment, term, vote.candidate, vote.head, evidence)

    def _resume(self, attempt: ElectionAttempt, now: MonoMs) -> None:
        attempt.length_ms = self._attempt_ms()
        attempt.until = MonoMs(now + attempt.length_ms)
        self.attempt = attempt
        self._lapsed = self._start_at = None
        self.reason = Why.REQUESTING_VOTES(attempt.term)

    def winning_votes(self) -> tuple[SignedVote, ...] | None:
        """Return the attempt's votes if they form a majority of its roster, or else None."""
        if self.attempt is None or len(self.attempt.votes) < majority(len(self._state.forks.best_roster)):
            return None
        return tuple(self.attempt.votes[peer] for peer in sorted(self.attempt.votes))

    def reset(self, reason: Reason) -> None:
        """Cancel any attempt and reset the backoff, for example because a syncer has been elected."""
        self.attempt, self._start_at, self._skip_delay_until = None, None, None
        self._backoff, self._warn_at = 1, None
        self._lapsed = self._yielded_in = None
        self.reason = reason

    def deadline(self, now: MonoMs) -> MonoMs | None:
        if self.attempt is not None:
            return min(self.attempt.until, self.attempt.resend_at)
        expiries = [each.at + self._offer_fresh_ms for each in self._offers.values() if self._is_fresh(each, now)]
        return earliest(self._start_at, self._deferred_until if now < self._deferred_until else None, *expiries)
