"""Act as the elected syncer for one term, until the lease is lost or the syncer hands over.

A `Service` decides when entries may be appended, which are durable and who should be an elector. It merges nothing.
Each term gets a new object, so no state can leak into the next term.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

from geo_diloco.manifest import MonoMs, PeerId, Seq, Term
from geo_diloco.protocol.ballots import ELECTORS_MAX, Ack, Append, Elector, EntrySummary, Offer, Release, majority
from geo_diloco.protocol.election import lease
from geo_diloco.protocol.election.events import DurableReached, SealRoster, ServiceBegan
from geo_diloco.protocol.election.lease import Acker
from geo_diloco.protocol.election.planner import RosterPlanner
from geo_diloco.protocol.election.reachability import Reachability
from geo_diloco.protocol.election.state import LEAVE_SEAT_MS, ElectionState, earliest
from geo_diloco.protocol.events import HandoverAsked, StandbyDialled
from geo_diloco.protocol.reasons import Reason, Text, Why, all_of
from geo_diloco.protocol.status import SeatStatus

SPARE_PEERS_MAX = 3
"""The most peers outside the roster that get heartbeats as possible tie-breakers, or are reported as unreachable."""
ACKERS_MAX = 64
"""The number of peers tracked. The longest-silent peer outside the roster is evicted first."""
HANDOVER_LEASES = 2
"""The number of lease periods after which an unfinished handover is abandoned."""
ROSTER_CHECK_MS = 1_000
"""The interval at which the syncer checks whether the roster should change."""
URGENT_HEARTBEAT_MS = 500
"""The heartbeat interval while an elector is leaving."""


class Service:
    """The election state of this process while it is the syncer of `term`."""

    def __init__(self, state: ElectionState, term: Term, now: MonoMs) -> None:
        self.term = term
        self.opened_at: Seq | None = None
        self.durable_seq = Seq(-1)
        self.roster_reason: Text = ""
        self._state = state
        self._began_at = now
        self._durable_history: deque[tuple[MonoMs, Seq]] = deque(maxlen=64)
        """The time and the durable seq at each recent roster check."""
        self._pending_since: MonoMs | None = None
        self._ackers: dict[PeerId, Acker] = {}
        self._planner = RosterPlanner(state, self._ackers, self._append_to, now)
        self._is_roster_due = False
        self._heartbeat_at = now
        self._roster_at = now
        self._is_roster_requested = False
        self._is_sealing = False
        self._handover_until: MonoMs | None = None
        self._handover_to: PeerId | None = None
        self._resigns_at: MonoMs | None = None
        """The time after which a handover no longer waits for entries to become durable."""

    # -- appending ------------------------------------------------------------------------------------------------

    def lease_until(self, now: MonoMs) -> MonoMs | None:
        """Return when the lease ends (rule 17), or None until a majority acknowledges a heartbeat of this term."""
        state = self._state
        if self.opened_at is None:
            return None
        confirmed = lease.confirmed_at(state.forks.roster, self._ackers, state.seat, now)
        return None if confirmed is None else MonoMs(confirmed + state.rules.lease_ms)

    def has_lease(self, now: MonoMs) -> bool:
        until = self.lease_until(now)
        return until is not None and now < until

    def why_not_append(self, now: MonoMs) -> Reason | None:
        """Return why no entry may be appended now, or None."""
        if self.opened_at is None or self.durable_seq < self.opened_at:
            return Why.OPEN_NOT_DURABLE(self.term)
        if not self.has_lease(now):
            until, electors = self.lease_until(now), len(self._state.forks.roster)
            if until is None:
                return Why.NO_LEASE_YET(electors)
            return Why.LEASE_EXPIRED(now - until, electors)
        if self._handover_until is not None:
            return Why.HANDING_OVER()
        behind = self._state.forks.head.rank.seq - self.durable_seq
        if behind >= self._state.rules.tail_max:
            return Why.ELECTORS_BEHIND(behind)
        return None

    def why_not_roster(self, now: MonoMs) -> Reason | None:
        """Return why the roster may not change now, or None. The previous roster must be durable (rule 21)."""
        why_not = self.why_not_append(now)
        if why_not is None and self.durable_seq < self._state.forks.roster_seq:
            why_not = Why.ROSTER_NOT_DURABLE()
        return why_not

    def begin_append(self, now: MonoMs, *, roster: bool) -> Reason | None:
        """Reserve the chain's next position until `on_sealed`. Return why that is not possible, or None."""
        why_not = self.why_not_roster(now) if roster else self.why_not_append(now)
        if why_not is None and self._is_sealing:
            why_not = Why.SEALING()
        if why_not is None:
            self._is_sealing = True
        elif roster:
            self._is_roster_requested = False
        return why_not

    # -- incoming ballots -----------------------------------------------------------------------------------------

    def on_offer(self, sender: PeerId, offer: Offer, now: MonoMs) -> None:
        """Track the sender of an offer, and answer with `Append` so that it follows this syncer."""
        self._track(Elector(sender, offer.enrolment, offer.host, offer.address), now)
        self._append_to(sender, now)

    def on_ack(self, sender: PeerId, ack: Ack, now: MonoMs) -> None:
        if self.opened_at is None:
            return
        acker = self._track(Elector(sender, ack.enrolment, ack.host, ack.address), now)
        echoed = min(ack.sent_at, now)
        rules = self._state.rules
        is_first_answer = acker.sent_at is None or echoed > acker.sent_at
        if is_first_answer:
            acker.record_lag(now - echoed, now, rules.lease_ms)
        if acker.sent_at is None or echoed >= acker.sent_at:
            if ack.exits_in_ms is not None and acker.exits_at is None and self._state.is_elector(sender):
                self._heartbeat_at, self._planner.probed_at, self._is_roster_due = now, None, True
            leave_ms = rules.stretched(LEAVE_SEAT_MS)
            acker.exits_at = None if ack.exits_in_ms is None else MonoMs(now + min(ack.exits_in_ms, leave_ms))
        acker.sent_at = MonoMs(max(echoed, -1 if acker.sent_at is None else acker.sent_at))
        if self._state.forks.on_chain(ack.acked):
            acker.acked = Seq(max(acker.acked, ack.acked.rank.seq))
            if acker.acked > self._state.forks.complete_head.rank.seq:
                self._state.request_entries(sender, self._state.forks.points(complete=True), now)
        self.update_durable()

    def on_dialled(self, event: StandbyDialled, now: MonoMs) -> None:
        acker = self._ackers.get(event.peer)
        if acker is not None and acker.elector.address == event.address:
            acker.reach.record(self._state, acker.elector, now, ok=event.ok)
            self._append_to(event.peer, now)

    def on_disconnected(self, peer: PeerId, now: MonoMs) -> None:
        """Dial an elector whose link has closed, so that it hears this syncer even if its own dials are refused."""
        acker = self._ackers.get(peer)
        is_dialable = acker is not None and acker.elector.address != "" and acker.exits_at is None
        if is_dialable and self._state.is_elector(peer):
            self._append_to(peer, now)

    def _track(self, elector: Elector, now: MonoMs) -> Acker:
        acker = self._ackers.pop(elector.peer, None)
        if acker is None or acker.elector.enrolment != elector.enrolment:
            acker = Acker(elector, now, now)
        self._ackers[elector.peer] = acker
        if acker.elector.address != elector.address:
            acker.reach = Reachability()
        acker.elector, acker.heard_at = elector, now
        if elector.address:
            acker.reach.dial_if_due(self._state, elector, now)
        if len(self._ackers) > ACKERS_MAX:
            kept = self.heartbeat_targets(now)
            others = [peer for peer in self._ackers if not self._state.is_elector(peer) and peer not in kept]
            del self._ackers[others[0]]
        return acker

    def update_durable(self) -> None:
        """Advance the durable seq to the newest entry of this term that a majority has stored (rule 15)."""
        if self.opened_at is None:
            return
        state, before = self._state, self.durable_seq
        own = state.forks.complete_head.rank.seq
        acked = lease.acked_by_majority(state.forks.roster, self._ackers, state.seat, own)
        self.durable_seq = lease.durable(acked, self.opened_at, before)
        if self.durable_seq > before:
            self._pending_since = None
            head = state.forks.head_at(self.durable_seq)
            assert head is not None, self.durable_seq
            state.emit(DurableReached(self.durable_seq, head.digest))
            if before < self.opened_at:
                state.emit(ServiceBegan(self.term))

    # -- heartbeats -----------------------------------------------------------------------------------------------

    def on_sealed(self, entry: EntrySummary, now: MonoMs) -> None:
        """Announce an entry that this syncer has stored and added to its chain."""
        self._is_sealing = False
        if entry.kind == "open":
            self.opened_at = entry.seq
        elif entry.kind == "roster":
            self._is_roster_requested = False
            for peer, acker in self._ackers.items():
                if acker.exits_at is not None and now < acker.exits_at:
                    self._append_to(peer, now)  # a peer that this entry removes gets no more heartbeats
        self.update_durable()
        self.heartbeat(now)

    def heartbeat(self, now: MonoMs) -> None:
        for peer in self.heartbeat_targets(now):
            self._append_to(peer, now)
        interval_ms = self._state.rules.heartbeat_ms
        if self._planner.is_urgent(now):
            interval_ms = min(interval_ms, URGENT_HEARTBEAT_MS)
        self._heartbeat_at = MonoMs(now + interval_ms)

    def _append_to(self, peer: PeerId, now: MonoMs) -> None:
        if self.opened_at is not None:
            head = self._state.forks.head
            dialled = self._ackers[peer].reach.ok if peer in self._ackers else None
            self._state.send(peer, Append(head=head, durable_seq=self.durable_seq, sent_at=now, dialled=dialled))

    def heartbeat_targets(self, now: MonoMs) -> list[PeerId]:
        """Return the peers that get every heartbeat: electors, standbys and a few possible tie-breakers."""
        state = self._state
        electors = [elector.peer for elector in state.forks.roster if not state.is_me(elector)]
        cutoff = now - 2 * state.rules.lease_ms
        others = [acker for acker in self._ackers.values() if acker.heard_at >= cutoff]
        others = [acker for acker in others if acker.elector.peer not in electors]
        others.sort(key=lambda acker: (acker.first_heard, acker.elector.peer))
        others = [acker for acker in others if acker.exits_at is None]
        standbys = sorted((each for each in others if each.elector.address), key=lambda each: each.reach.ok is False)
        hosts = {each.host for each in (*state.forks.roster, *(acker.elector for acker in standbys))}
        learners = [each for each in others if not each.elector.address]
        learners.sort(key=lambda each: each.elector.host in hosts)
        return electors + [each.elector.peer for each in (*standbys[:ELECTORS_MAX], *learners[:SPARE_PEERS_MAX])]

    # -- timers ---------------------------------------------------------------------------------------------------

    def why_expired(self, now: MonoMs) -> Reason | None:
        """Return a reason to step down if the syncer's lease has been expired for a whole lease period (rule 17)."""
        elapsed_ms = now - self._lease_end(now)
        return Why.LEASE_LOST(elapsed_ms) if elapsed_ms >= self._state.rules.lease_ms else None

    def _lease_end(self, now: MonoMs) -> MonoMs:
        """Return when the lease ends.

        Without a lease so far, the term counts as beginning with one, because the electors may have to connect and
        fetch the `open` entry before they can acknowledge it. That only delays stepping down.
        """
        earliest_end = MonoMs(self._began_at + self._state.rules.lease_ms)
        until = self.lease_until(now)
        return earliest_end if until is None else max(earliest_end, until)

    def advance(self, now: MonoMs) -> None:
        if self.opened_at is None:
            return
        if self._pending_since is None and self.durable_seq < self._state.forks.head.rank.seq:
            self._pending_since = now
        if now >= self._heartbeat_at:
            self.heartbeat(now)
        if now >= self._roster_at:
            self._roster_at = MonoMs(now + ROSTER_CHECK_MS)
            self._durable_history.append((now, self.durable_seq))
            self._is_roster_due = True
        if self._state.departure is not None and not self.has_successor(now):
            self._handover_until = None
        if self._is_roster_due:
            self._plan_roster(now)
        if self._handover_until is not None and now >= self._handover_until:
            self._handover_until = None
            self._state.note("handover", Why.HANDOVER_TIMED_OUT())

    def deadline(self, now: MonoMs) -> MonoMs | None:
        resigns_at = self._resigns_at if self._resigns_at is not None and now < self._resigns_at else None
        periodic = () if self.opened_at is None else (self._heartbeat_at, self._roster_at)
        return earliest(self._lease_end(now) + self._state.rules.lease_ms, self._handover_until, resigns_at, *periodic)

    # -- roster ---------------------------------------------------------------------------------------------------

    def _plan_roster(self, now: MonoMs) -> None:
        """Plan the next roster change. During a change this runs after every event, so that the change ends quickly."""
        self._is_roster_due = True
        is_blocked = self._is_roster_requested or self.why_not_roster(now) is not None
        if is_blocked or self._is_sealing or self._state.forks.is_finished:
            return
        plan = self._planner.plan(self._qualified_peers(now), self.durable_seq, now)
        self._is_roster_due = plan.roster is not None or self._planner.probed_at is not None
        unreachable = (Why.STANDBY_UNREACHABLE(each.peer, each.address) for each in self.unreachable(now))
        self.roster_reason = all_of(plan.reason, *islice(unreachable, SPARE_PEERS_MAX))
        if plan.roster is not None:
            self._state.note("electors", plan.reason)
            self._is_roster_requested = True
            self._state.emit(SealRoster(self.term, plan.roster))

    def seats(self, now: MonoMs) -> tuple[SeatStatus, ...]:
        """Return each elector's status."""
        return tuple(self._seat_status(elector, now) for elector in self._state.forks.roster)

    def pending_ms(self, now: MonoMs) -> int | None:
        """Return how long the entry after the durable one has been waiting, or None if all are durable."""
        return None if self._pending_since is None else now - self._pending_since

    def standbys(self, now: MonoMs) -> tuple[SeatStatus, ...]:
        """Return the status of the standbys that could take over."""
        candidates = sorted(self._successors(now))
        return tuple(self._seat_status(self._ackers[peer].elector, now) for peer in candidates)

    def unreachable(self, now: MonoMs) -> tuple[Elector, ...]:
        """Return the standbys that are online but can't be dialled."""
        failed = [each for each in self._ackers.values() if each.reach.ok is False and self._has_recent_ack(each, now)]
        return tuple(sorted((each.elector for each in failed), key=lambda each: each.peer))

    def _seat_status(self, elector: Elector, now: MonoMs) -> SeatStatus:
        acker = self._ackers.get(elector.peer)
        if self._state.is_me(elector):
            return SeatStatus(
                elector=elector, heard_ms=0, here=True, stored_seq=self._state.forks.complete_head.rank.seq
            )
        if acker is None or acker.elector.enrolment != elector.enrolment:
            return SeatStatus(elector=elector, heard_ms=None, here=False)
        heard_ms = now - acker.heard_at
        is_online = heard_ms < self._state.rules.lease_ms
        return SeatStatus(elector=elector, heard_ms=heard_ms, here=is_online, stored_seq=acker.acked)

    def _qualified_peers(self, now: MonoMs) -> tuple[Elector, ...]:
        """Return the peers that may be added to the roster, longest-known first (rule 22).

        A peer qualifies if, within the last lease period, it acknowledged what was durable two heartbeats ago.
        Requiring the newest durable entry would exclude almost everyone. A syncer that has no seat qualifies itself.
        """
        state = self._state
        fresh = now - state.rules.lease_ms
        past = [seq for at, seq in self._durable_history if at <= now - 2 * state.rules.heartbeat_ms]
        required_seq = past[-1] if past else self.durable_seq
        candidates = [
            acker
            for acker in self._ackers.values()
            if acker.sent_at is not None and acker.sent_at > fresh and acker.acked >= required_seq
        ]
        candidates.sort(key=lambda acker: (acker.first_heard, acker.elector.peer))
        own = [state.seat] if state.me.may_elect and not state.has_seat() else []
        return (*own, *(acker.elector for acker in candidates))

    # -- handover -------------------------------------------------------------------------------------------------

    @property
    def handing_over(self) -> bool:
        return self._handover_until is not None

    @property
    def lag_ms(self) -> int:
        """How long the slowest elector or standby takes to answer a heartbeat."""
        relevant = (each for peer, each in self._ackers.items() if each.reach.ok or self._state.is_elector(peer))
        return max((each.lag_ms for each in relevant), default=0)

    def has_successor(self, now: MonoMs) -> bool:
        """Return whether a standby is ready to take over."""
        return bool(self._successors(now))

    def can_hand_over(self, now: MonoMs) -> bool:
        """Return whether a handover is in progress and a standby is ready to take over."""
        return self.handing_over and self.has_successor(now)

    def _successors(self, now: MonoMs) -> list[PeerId]:
        return [peer for peer, acker in self._ackers.items() if self._can_take_over(acker, now)]

    def _can_take_over(self, acker: Acker, now: MonoMs) -> bool:
        if acker.elector.peer in self._state.withdrawn:
            return False
        is_online = self._state.expects_answer(acker.heard_at, now, acker.lag_ms)
        is_ready = acker.reach.ok and acker.exits_at is None and is_online
        return bool(is_ready) and self._has_recent_ack(acker, now)

    def begin_handover(self, asked: HandoverAsked, now: MonoMs) -> None:
        """Start a handover if a suitable standby is online. Commits wait until it completes or is abandoned."""
        to, candidates = asked.to, self._successors(now)
        if to not in candidates if to is not None else not candidates:
            why = Why.NO_SUCCESSOR() if to is None else Why.SUCCESSOR_UNAVAILABLE(to)
            self._state.note("handover", why)
            return
        self._handover_to = to
        self._resigns_at = MonoMs(now + self._state.rules.lease_ms) if asked.resign else None
        self._handover_until = MonoMs(now + HANDOVER_LEASES * self._state.rules.lease_ms)

    def ready_successor(self, now: MonoMs) -> PeerId | None:
        """Return the peer that can take over now, or None (rule 20).

        During a handover, a peer is ready once the whole chain is durable and the peer has stored it.
        """
        head = self._state.forks.head.rank.seq
        if self._handover_until is None or self.opened_at is None or self._is_sealing:
            return None
        if self._resigns_at is not None and now >= self._resigns_at:
            head = Seq(-1)
        elif self.durable_seq < head:
            return None
        # A successor that is being stopped too says so in its next acknowledgement.
        since = 0 if self._state.departure is None else self._state.departure.began_at
        ready = [
            acker.elector.peer
            for acker in self._ackers.values()
            if self._can_take_over(acker, now) and acker.acked >= head and (acker.sent_at or 0) >= since
        ]
        if self._handover_to is not None:
            return self._handover_to if self._handover_to in ready else None
        ready.sort(key=lambda peer: (not self._state.is_elector(peer), self._ackers[peer].first_heard, peer))
        return ready[0] if ready else None

    def _has_recent_ack(self, acker: Acker, now: MonoMs) -> bool:
        return acker.sent_at is not None and acker.sent_at > now - self._state.rules.lease_ms

    def needs_our_vote(self, now: MonoMs) -> bool:
        """Return whether electing a successor needs this peer's vote, as the other online electors are no majority."""
        roster = self._state.forks.roster
        online = {peer for peer, acker in self._ackers.items() if self._has_recent_ack(acker, now)}
        return sum(elector.peer in online for elector in roster) < majority(len(roster))

    def release(self, to: PeerId, now: MonoMs) -> None:
        """Send `Release` to every peer in contact, naming `to` as the successor."""
        for peer in dict.fromkeys([to, *self.heartbeat_targets(now), *self._ackers]):
            if peer != self._state.me.peer.peer:
                self._state.send(peer, Release(to=to))
