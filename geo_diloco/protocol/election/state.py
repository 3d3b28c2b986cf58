"""Hold the state that all parts of the election share: identity, vote record, entries and outbox.

An outgoing message or entry waits until the current vote record is on disk. No other peer can therefore see a vote,
acknowledgement, offer or entry that depends on state which a crash could erase.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace

from geo_diloco.manifest import BranchId, MonoMs, PeerId, Term
from geo_diloco.protocol.ballots import (
    NO_RANK,
    Ack,
    Append,
    Ask,
    Ballot,
    Elector,
    Head,
    Need,
    Offer,
    PeerBoot,
    Release,
    Vote,
    VoteRecord,
)
from geo_diloco.protocol.effects import Note, PersistVote, SendEntries
from geo_diloco.protocol.election.events import ElectionEffect, SealFound, SealOpen, SealRoster, SendBallot
from geo_diloco.protocol.election.forks import Forks
from geo_diloco.protocol.reasons import Reason

NEED_MS = 500
"""The shortest time between two identical `Need` messages to one peer, which may have nothing more to send."""
NEEDS_MAX = 64
"""The number of peers for which the last `Need` is remembered."""
LEAVE_SEAT_MS = 10_000
"""How long a leaving peer waits to give up its seat, with the default lease."""
LEAVE_LEASES = 4
"""The number of leases for which a leaving server may stay while the run needs it and the other peers answer."""
LEAVE_QUIET_MS = 2_000
"""A leaving peer stops waiting for peers that are silent for this long, with the default lease."""
VOTE_MS_MIN = 3_000
"""The least time that a vote is given, however short the lease is."""
DEFAULT_LEASE_MS = 15_000
_SEALS = SealFound | SealOpen | SealRoster


@dataclass(frozen=True, kw_only=True, slots=True)
class ElectionRules:
    """The election's timeouts and limits, which are the same for all peers of a run."""

    owner: PeerId
    """The peer that may found and reform the run."""
    lease_ms: int = DEFAULT_LEASE_MS
    """The length of a syncer's lease, called L in the design pages."""
    silent_ms: int = 60_000
    """How long an offline standby keeps its seat while the other serving peers hold a majority."""
    tail_max: int = 24
    """The number of entries that may wait to become durable before commits pause."""
    electors_wanted: int = 5
    one_machine: bool = False
    """Whether several electors may share a host."""

    @property
    def promise_ms(self) -> int:
        """How long an elector promises a syncer not to vote for another peer.

        It is 1.02 times the syncer's lease, so that the promise outlasts the lease if clock rates are within 0.99%.
        """
        return -(-self.lease_ms * 102 // 100)

    @property
    def heartbeat_ms(self) -> int:
        return self.lease_ms // 5

    @property
    def vote_ms(self) -> int:
        """How long a vote is given at first. It takes two writes to disk and a round trip."""
        return max(VOTE_MS_MIN, self.lease_ms // 2)

    def stretched(self, limit_ms: int) -> int:
        """Return a time limit that suits the default lease, lengthened in proportion if this run's lease is longer."""
        return max(limit_ms, limit_ms * self.lease_ms // DEFAULT_LEASE_MS)


@dataclass(frozen=True, kw_only=True, slots=True)
class ElectionIdentity:
    """The local process's identity and the roles that it may take in an election."""

    peer: PeerBoot
    fresh_enrolment: str
    """A random enrolment nonce, used if the disk has no vote record."""
    host: str
    address: str
    """The address at which this peer would serve. Empty if it accepts no connections."""
    may_serve: bool
    """Whether this peer is reachable and allowed to become the syncer."""
    may_elect: bool
    """Whether this peer is willing to be an elector."""


@dataclass(slots=True)
class Departure:
    """The timing of this process's clean exit."""

    began_at: MonoMs
    exits_at: MonoMs
    latest_at: MonoMs
    """The time up to which `exits_at` may be postponed."""
    answered_at: MonoMs
    """When a peer last sent a ballot that can lead to this peer's removal from the roster."""
    was_syncer: bool


class Jitter:
    """A deterministic source of random numbers (a 64-bit linear congruential generator)."""

    def __init__(self, seed: int) -> None:
        self._state = seed & (2**64 - 1)

    def below(self, bound: int) -> int:
        """Return a random integer in [0, bound)."""
        self._state = (self._state * 6364136223846793005 + 1442695040888963407) & (2**64 - 1)
        return (self._state >> 33) % max(1, bound)


class ElectionState:
    """Shared state of one election machine, and its outbox."""

    def __init__(self, me: ElectionIdentity, rules: ElectionRules, record: VoteRecord | None, jitter: int) -> None:
        self.me = me
        self.rules = rules
        self.forks = Forks(rules.owner)
        self.jitter = Jitter(jitter)
        self.record = record or VoteRecord(
            branch=BranchId(""),
            lineage=0,
            term=Term(0),
            voted_for=None,
            held=NO_RANK,
            enrolment=me.fresh_enrolment,
        )
        self.departure: Departure | None = None
        self.withdrawn: frozenset[PeerId] = frozenset()
        """Peers whose access to the run is revoked or is about to end."""
        self.misses_relay = False
        """Whether other peers may be silent or unreachable only because a relay is down."""
        self.heard_at: dict[PeerId, MonoMs] = {}
        """When each elector last sent this process a ballot, across terms."""
        self._needs: dict[PeerId, tuple[tuple[Head, ...], MonoMs]] = {}
        self._is_dirty = False
        self._writes_requested = 0
        self._writes_done = 0
        self._waiting_for_disk: deque[tuple[int, ElectionEffect]] = deque()
        self._effects: list[ElectionEffect] = []

    @property
    def seat(self) -> Elector:
        """This peer as a roster would list it, whether or not it is an elector."""
        return Elector(self.me.peer.peer, self.record.enrolment, self.me.host, self.me.address)

    def has_seat(self) -> bool:
        """Return whether the current roster lists this peer with its current enrolment."""
        return any(self.is_me(elector) for elector in self.forks.roster)

    def is_me(self, elector: Elector) -> bool:
        return elector.peer == self.me.peer.peer and elector.enrolment == self.record.enrolment

    def is_elector(self, peer: PeerId) -> bool:
        """Return whether the current roster lists the peer."""
        return any(elector.peer == peer for elector in self.forks.roster)

    def record_contact(self, sender: PeerId, ballot: Ballot, now: MonoMs) -> None:
        """Update the times at which electors were last heard from."""
        if self.departure is not None and isinstance(ballot, Append | Ack | Ask | Release):
            self.departure.answered_at = now
        seats = {each.peer: each.enrolment for each in self.forks.roster}
        if sender not in seats or (isinstance(ballot, Offer | Ack | Vote) and ballot.enrolment != seats[sender]):
            return
        # While another peer serves, the electors report to that peer, so our times for them go stale.
        kept = () if isinstance(ballot, Append) else self.heard_at.items()
        self.heard_at = {peer: at for peer, at in kept if peer in seats} | {sender: now}

    def expects_answer(self, heard_at: MonoMs, now: MonoMs, lag_ms: int) -> bool:
        """Return whether a peer counts as online. It was last heard from at `heard_at`, and answers after `lag_ms`."""
        quiet_ms = self.rules.stretched(LEAVE_QUIET_MS) + lag_ms
        if self.departure is not None and now - max(heard_at, self.departure.began_at) >= quiet_ms:
            return False
        return now - heard_at < self.rules.lease_ms

    @property
    def deferral_ms(self) -> int:
        """How long this peer gives another candidate to win and to say so.

        It doubles once a term has passed without a syncer. That makes it a whole lease, and peers that need longer
        to answer could not renew a lease anyway.
        """
        has_failed = self.record.term > self.forks.head.rank.term + 1
        return 2 * self.rules.vote_ms if has_failed else self.rules.vote_ms

    # -- vote record ----------------------------------------------------------------------------------------------

    def raise_term(self, term: Term, voted_for: PeerBoot | None = None) -> None:
        self._set_record(replace(self.record, term=term, voted_for=voted_for))

    def vote_for(self, candidate: PeerBoot) -> None:
        self._set_record(replace(self.record, voted_for=candidate))

    def enter_branch(self, branch: BranchId, lineage: int, term: Term) -> None:
        """Switch to a new branch and clear the vote. This peer never votes in the old branch again."""
        self._set_record(replace(self.record, branch=branch, lineage=lineage, term=term, voted_for=None))

    def update_held(self) -> None:
        """Raise the vote record's `held` to the rank of the best complete entry on disk. It never decreases."""
        if self.forks.best.rank > self.record.held:
            self._set_record(replace(self.record, held=self.forks.best.rank))

    def _set_record(self, record: VoteRecord) -> None:
        if record != self.record:
            self.record, self._is_dirty = record, True

    def persisted(self, number: int) -> None:
        """Record that the `PersistVote` with this number has reached the disk."""
        self._writes_done = max(self._writes_done, number)

    # -- outbox ---------------------------------------------------------------------------------------------------

    def send(self, to: PeerId, ballot: Ballot) -> None:
        self._effects.append(SendBallot(to, self.record.branch, self.record.term, ballot))

    def request_entries(self, to: PeerId, points: tuple[Head, ...], now: MonoMs) -> None:
        """Ask a peer for the entries that follow `points`, unless the same request was just sent."""
        before = self._needs.pop(to, None)
        if before is not None and before[0] == points and now - before[1] < NEED_MS:
            self._needs[to] = before
            return
        self._needs[to] = points, now
        if len(self._needs) > NEEDS_MAX:
            del self._needs[next(iter(self._needs))]
        self.send(to, Need(points=points))

    def emit(self, effect: ElectionEffect) -> None:
        self._effects.append(effect)

    def drop_seals(self) -> None:
        """Discard the queued requests to sign entries, because this peer is no longer the syncer."""
        self._effects = [effect for effect in self._effects if not isinstance(effect, _SEALS)]
        self._waiting_for_disk = deque(each for each in self._waiting_for_disk if not isinstance(each[1], _SEALS))

    def note(self, topic: str, reason: Reason, *, alarm: bool = False) -> None:
        self._effects.append(Note(topic, reason, "error" if alarm else "info"))

    def flush(self) -> list[ElectionEffect]:
        """Return the effects that are ready, and hold back those that must wait for the vote record's write."""
        out: list[ElectionEffect] = []
        if self._is_dirty:
            self._writes_requested, self._is_dirty = self._writes_requested + 1, False
            out.append(PersistVote(self._writes_requested, self.record))
        while self._waiting_for_disk and self._waiting_for_disk[0][0] <= self._writes_done:
            effect = self._waiting_for_disk.popleft()[1]
            if not self._is_stale_ack(effect):
                out.append(effect)
        for effect in self._effects:
            if isinstance(effect, SendBallot | SendEntries | _SEALS) and self._writes_done < self._writes_requested:
                self._waiting_for_disk.append((self._writes_requested, effect))
            else:
                out.append(effect)
        self._effects = []
        return out

    def _is_stale_ack(self, effect: ElectionEffect) -> bool:
        """Return whether the effect is an `Ack` of a term or branch that this peer has since left (rule 4)."""
        if not isinstance(effect, SendBallot) or not isinstance(effect.ballot, Ack):
            return False
        return (effect.branch, effect.term) != (self.record.branch, self.record.term)


def earliest(*times: int | None) -> MonoMs | None:
    """Return the earliest of the times that are not None."""
    return min((MonoMs(at) for at in times if at is not None), default=None)
