"""Act as an elector: follow a syncer, vote, acknowledge entries and upload them to candidates.

An elector may be behind a NAT, so it starts each exchange: it dials a candidate and sends `Offer`, and the candidate
answers.
"""

from __future__ import annotations

from geo_diloco.manifest import MonoMs, PeerId, Term
from geo_diloco.protocol.ballots import Ack, Append, Ask, Head, Need, Offer, PeerBoot, Rank, Refuse, Vote
from geo_diloco.protocol.effects import Note, SendEntries
from geo_diloco.protocol.election.state import ElectionState, earliest
from geo_diloco.protocol.election.voting import Promise, describe_rank, may_vote, why_promise_forbids
from geo_diloco.protocol.events import Sighting
from geo_diloco.protocol.reasons import Reason, Why

OFFER_MS = 1_000
OFFER_WITHOUT_SEAT_MS = 5_000
"""The interval between the offers of a peer that is not on the roster."""
CANDIDATES_MAX = 3
UPLOAD_TURN_MS = 4_000
"""How long an elector reserves its uploads for one candidate after that candidate's last `Need`."""
HINT_MS = 5_000
CONFIRM_DEATH_MS = 2_500
"""The least time between the two refused dials that show that a syncer has died. A forwarder can restart within it."""
QUIET_HEARTBEATS = 2
"""Heartbeats missed before an elector dials its syncer again."""


class ElectorDuty:
    """Manages this peer's votes, acknowledgements and offers, and its promise to vote only for the syncer."""

    def __init__(self, state: ElectionState) -> None:
        self.promise: Promise | None = None
        self.vote_reason = Why.NO_VOTE_REQUESTED()
        self.dialled: bool | None = None
        self._state = state
        self._offer_at = MonoMs(0)
        self._last_append: tuple[PeerBoot, MonoMs] | None = None
        """The followed syncer, and the time on its clock at which it sent its newest `Append`."""
        self._last_append_at = MonoMs(0)
        self._sightings: tuple[Sighting, ...] = ()
        self._hint: tuple[PeerId, MonoMs] | None = None
        """The peer that gets offers first, and when that preference expires."""
        self._released: tuple[PeerId, Term] | None = None
        """The syncer that last handed over or died, and its term. Hints from other peers may still name it."""
        self._voted: tuple[PeerBoot, MonoMs] | None = None
        """The candidate that got the last vote, and until when the others are told that this peer cannot vote."""
        self._refused_at: MonoMs | None = None
        """When the syncer's port first refused a dial since its last `Append`."""
        self._uploading_to: tuple[PeerId, MonoMs] | None = None

    # -- promise --------------------------------------------------------------------------------------------------

    def promise_after_start(self, now: MonoMs) -> None:
        """Refuse to vote for the length of one promise, because this peer may have made one before it restarted (rule
        8).

        A peer that is the only elector does not wait if it last voted for itself and signed the last entry.
        """
        state = self._state
        roster, voted = state.forks.best_roster, state.record.voted_for
        is_only_elector = len(roster) == 1 and state.is_me(roster[0])
        was_own_term = voted is not None and voted.peer == state.me.peer.peer == state.forks.last_syncer()
        if not (is_only_elector and was_own_term):
            self.promise = Promise(MonoMs(now + state.rules.promise_ms), None, state.record.term)

    def why_bound(self, now: MonoMs) -> Reason | None:
        """Return why a promise keeps this peer from voting freely or being a candidate, or None."""
        return why_promise_forbids(self.promise, None, now)

    def promised_syncer(self, now: MonoMs) -> PeerBoot | None:
        """Return the syncer that holds this peer's unexpired promise, if any."""
        promise = self.promise
        return promise.holder if promise is not None and now < promise.until else None

    # -- following a syncer ---------------------------------------------------------------------------------------

    def on_append(self, syncer: PeerBoot, append: Append, now: MonoMs) -> None:
        """Handle a heartbeat of the current syncer: renew the promise, request unknown entries and acknowledge."""
        state = self._state
        self.promise = Promise(MonoMs(now + state.rules.promise_ms), syncer, state.record.term)
        self._hint = self._refused_at = None
        self._last_append_at = now
        if self._last_append is None or self._last_append[0] != syncer or append.sent_at > self._last_append[1]:
            self._last_append = syncer, append.sent_at
        if append.dialled is not None and append.dialled != self.dialled:
            self.dialled = append.dialled
            if append.dialled:
                state.note("standby", Why.REACHED_BY_SYNCER(state.me.address))
            else:
                state.emit(Note("standby", Why.NOT_REACHED_BY_SYNCER(state.me.address), "warning"))
        if not state.forks.knows(append.head.digest):
            state.request_entries(syncer.peer, state.forks.points(), now)
        self.send_ack(now)

    def send_ack(self, now: MonoMs) -> None:
        """Acknowledge the complete part of the chain to the syncer, if its term is still the current one."""
        state, promise, last_append = self._state, self.promise, self._last_append
        if (
            last_append is None
            or promise is None
            or promise.holder != last_append[0]
            or promise.term != state.record.term
        ):
            return
        seat = state.seat
        ack = Ack(
            acked=self.ackable_head(),
            sent_at=last_append[1],
            enrolment=seat.enrolment,
            host=seat.host,
            address=seat.address,
            exits_in_ms=None if state.departure is None else max(0, state.departure.exits_at - now),
        )
        state.send(last_append[0].peer, ack)

    def ackable_head(self) -> Head:
        """Return the highest entry up to which all entries and updates are on disk (rule 4)."""
        return self._state.forks.complete_head

    def on_release(self, syncer: PeerBoot, to: PeerId, now: MonoMs) -> bool:
        """Drop the promise to `syncer`, which is handing over (rule 20).

        Return False if the promise is not to `syncer`.
        """
        if self.promise is None or self.promise.holder != syncer:
            return False
        self.promise, self._last_append = None, None
        self._released = syncer.peer, self._state.record.term
        self._hint, self._offer_at = (to, MonoMs(now + HINT_MS)), MonoMs(0)
        return True

    @property
    def watched_syncer(self) -> PeerBoot | None:
        """The holder of this peer's promise, if this peer has a seat.

        A standby without a seat keeps its promise, so that a sole elector which restarts resumes the run itself.
        """
        state = self._state
        return self.promise.holder if self.promise and state.has_seat() else None

    def on_syncer_gone(self, syncer: PeerBoot, now: MonoMs) -> None:
        """Handle a refused dial. Once a later one confirms it, drop the promise and offer the vote (rule 8)."""
        if not syncer == self.watched_syncer == self.promised_syncer(now):
            return
        if self._refused_at is None:
            self._refused_at = now
        if now - self._refused_at >= CONFIRM_DEATH_MS:
            self.promise, self._last_append, self._hint, self._offer_at = None, None, None, MonoMs(0)
            self._released = syncer.peer, self._state.record.term
            self._state.note("election", Why.SYNCER_GONE(syncer.peer))

    # -- candidates -----------------------------------------------------------------------------------------------

    def on_ask(self, candidate: PeerBoot, term: Term, ask: Ask, now: MonoMs) -> bool:
        """Answer a request for a vote with `Vote` or `Refuse`. Return whether this peer voted."""
        state = self._state
        rank = self.rank_of(ask)
        if rank is None:
            state.request_entries(candidate.peer, state.forks.points(), now)
            self.vote_reason = Why.NO_VOTE_HEAD_UNKNOWN(describe_rank(ask.head.rank))
            state.send(candidate.peer, Refuse(reason="vote", detail=self.vote_reason, term=state.record.term))
            return False
        verdict = may_vote(state.record, term=term, candidate=candidate, rank=rank, promise=self.promise, now=now)
        self.vote_reason = verdict.reason
        if not verdict.yes:
            state.send(candidate.peer, Refuse(reason="vote", detail=verdict.reason, term=state.record.term))
            return False
        if term > state.record.term:
            state.raise_term(term, candidate)
        else:
            state.vote_for(candidate)
        self._voted = candidate, MonoMs(now + state.deferral_ms)
        vote = Vote(candidate=candidate, head=ask.head.digest, enrolment=state.record.enrolment)
        state.send(candidate.peer, vote)
        return True

    def rank_of(self, ask: Ask) -> Rank | None:
        """Return the rank of the candidate's head according to this peer's own entries, or None if it is unknown.

        The claimed rank is not trusted, since a liar could be elected on a head that lacks durable entries. The
        exception is a branch that this peer entered on the owner's signature alone: it has no entries there to check
        against.
        """
        forks = self._state.forks
        lacks_branch = forks.head.rank.lineage != self._state.record.lineage
        return ask.head.rank if lacks_branch else forks.rank_of(ask.head.digest)

    def on_need(self, sender: PeerId, need: Need, now: MonoMs, *, serving: bool) -> None:
        """Send the entries that the sender of a `Need` lacks.

        By default the sender is treated as a candidate and also gets the updates, one candidate at a time. With
        `serving`, it gets only the entries. Set `serving` if this peer is the syncer or asks for votes, or if the
        sender may not serve.
        """
        if not serving and self._uploading_to is not None:
            to, until = self._uploading_to
            state = self._state
            outranks = state.is_elector(sender) and not state.is_elector(to)
            if to != sender and now < until and not outranks:
                return
        digests = self._state.forks.digests_after(need.points)
        if digests:
            if not serving:
                self._uploading_to = (sender, MonoMs(now + UPLOAD_TURN_MS))
            self._state.emit(SendEntries(sender, digests, upload=not serving))

    # -- offers ---------------------------------------------------------------------------------------------------

    def on_sighted(self, sightings: tuple[Sighting, ...], now: MonoMs) -> None:
        """Record the candidates that the directory lists, and request entries from any that are on a later branch.

        A syncer may have no other way to learn of that branch.
        """
        state = self._state
        self._sightings = tuple(each for each in sightings if each.peer != state.me.peer.peer)
        for each in self._sightings:
            if each.rank.lineage > state.record.lineage:
                state.request_entries(each.peer, state.forks.points(), now)

    def best_rank_above(self, rank: Rank) -> Rank | None:
        """Return the rank of the best other candidate in the directory, if it is above `rank`."""
        best = max((each.rank for each in self._sightings), default=None)
        return best if best is not None and best > rank else None

    def set_hint(self, peer: PeerId, term: Term, now: MonoMs) -> None:
        """Send the next offers first to `peer`, which is reported to be the syncer of `term`."""
        has_released = self._released is not None and (peer, term) == self._released
        if term >= self._state.record.term and peer != self._state.me.peer.peer and not has_released:
            self._hint = peer, MonoMs(now + HINT_MS)

    def advance(self, now: MonoMs) -> None:
        """Send offers if they are due."""
        if not self._state.me.may_elect or now < self._next_offer_at(now):
            return
        state, seat = self._state, self._state.seat
        has_seat = state.has_seat()
        self._offer_at = MonoMs(now + (OFFER_MS if has_seat else OFFER_WITHOUT_SEAT_MS))
        for peer in self.offer_targets(now):
            offer = Offer(
                held=state.record.held,
                can_serve=state.forks.best,
                enrolment=seat.enrolment,
                host=seat.host,
                address=seat.address,
                free=self.why_bound(now) is None and not self._voted_for_other(peer, now),
            )
            state.send(peer, offer)

    def _voted_for_other(self, peer: PeerId, now: MonoMs) -> bool:
        return self._voted is not None and now < self._voted[1] and self._voted[0].peer != peer

    def _next_offer_at(self, now: MonoMs) -> MonoMs:
        """Return when offers are next due.

        A peer that follows a syncer sends them only once that syncer falls silent. The promise after a restart does not
        delay them, because offers are how the peer finds the syncer.
        """
        if self.promised_syncer(now) is None:
            return self._offer_at
        quiet_at = self._last_append_at + QUIET_HEARTBEATS * self._state.rules.heartbeat_ms
        return MonoMs(max(self._offer_at, quiet_at))

    def offer_targets(self, now: MonoMs) -> list[PeerId]:
        """Return the peers that get an offer: the followed syncer, or the two best candidates and a random one (rule
        9).

        A hinted peer comes first, then the directory's candidates, then the electors that have an address.
        """
        follows = self.promised_syncer(now)
        if follows is not None:
            return [follows.peer]
        state = self._state
        published = sorted(self._sightings, key=lambda each: (-(each.serves or 0), _descending(each.rank), each.peer))
        peers = [each.peer for each in published]
        peers += [elector.peer for elector in state.forks.roster if elector.address]
        peers = [peer for peer in dict.fromkeys(peers) if peer != state.me.peer.peer]
        chosen = [self._hint[0]] if self._hint is not None and now < self._hint[1] else []
        chosen = [peer for peer in chosen if peer != state.me.peer.peer]
        chosen += [peer for peer in peers if peer not in chosen][: CANDIDATES_MAX - 1 - len(chosen)]
        rest = [peer for peer in peers if peer not in chosen]
        if rest:
            chosen.append(rest[state.jitter.below(len(rest))])
        return chosen

    def deadline(self, now: MonoMs) -> MonoMs | None:
        promise_end = self.promise.until if self.promise is not None and now < self.promise.until else None
        return earliest(self._next_offer_at(now) if self._state.me.may_elect else None, promise_end)


def _descending(rank: Rank) -> tuple[int, ...]:
    return tuple(-field for field in rank)
