"""Derive the roster policy's inputs from acknowledgements, and confirm each change before it is appended.

A change can't be undone without the new roster's majority. The syncer therefore sends a probe, an extra heartbeat, and
relies only on the peers that answer it and have stored what was durable at that time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from geo_diloco.manifest import MonoMs, PeerId, Seq
from geo_diloco.protocol.ballots import Elector, Roster, majority
from geo_diloco.protocol.election.lease import Acker
from geo_diloco.protocol.election.roster import RosterInputs, RosterPlan, next_roster
from geo_diloco.protocol.election.state import ElectionState

URGENT_PROBE_MS = 1_000
"""How long a probe waits for answers while an elector is leaving. Otherwise it waits for one heartbeat.

Both waits are lengthened by the time that the peers have been taking to answer.
"""
LEAVE_MARGIN_MS = 2_000
"""A leaving elector is relied on to acknowledge a roster change only if it stays for longer than this."""


class RosterPlanner:
    """Plans the roster changes of one term."""

    def __init__(
        self, state: ElectionState, ackers: Mapping[PeerId, Acker], probe: Callable[[PeerId, MonoMs], None], now: MonoMs
    ) -> None:
        self._state, self._ackers, self._probe = state, ackers, probe
        self._began_at = now
        self._predecessor = state.forks.last_syncer()
        self.probed_at: MonoMs | None = None
        self._probed_seq = Seq(-1)

    def is_urgent(self, now: MonoMs) -> bool:
        """Return whether an elector, possibly the syncer, is waiting to leave."""
        ackers = (self._acker(each) for each in self._state.forks.roster)
        waiting = any(each is not None and each.exits_at is not None and now < each.exits_at for each in ackers)
        return waiting or self._state.departure is not None

    def plan(self, qualified: Roster, durable_seq: Seq, now: MonoMs) -> RosterPlan:
        """Return the next roster change, once a probe has confirmed that enough peers are online for it.

        `qualified` lists the peers whose chain is recent enough for them to be added (rule 22).
        """
        inputs = self._inputs(qualified, now)
        plan = next_roster(inputs)
        if plan.roster is None or (plan.roster == (inputs.syncer,) and self._is_intact()):
            self.probed_at = None
            return plan
        wait_ms = URGENT_PROBE_MS if self.is_urgent(now) else self._state.rules.heartbeat_ms
        wait_ms += max(map(self._lag_ms, inputs.online))
        if self.probed_at is None or now >= self.probed_at + wait_ms + self._state.rules.lease_ms // 2:
            self.probed_at, self._probed_seq = now, durable_seq
            for peer in sorted({each.peer for each in (*inputs.roster, *plan.roster)} - {inputs.syncer.peer}):
                self._probe(peer, now)
        answered = frozenset(each for each in inputs.online if self._has_answered(each, self.probed_at))
        reliable = frozenset(each for each in answered if self._stays_to_acknowledge(each, now))
        if not inputs.online.intersection(plan.roster) <= reliable:
            if now < self.probed_at + wait_ms:
                return RosterPlan(None, plan.reason)
            plan = next_roster(self._restricted(inputs, reliable))
            if plan.roster is None:
                plan = next_roster(self._restricted(inputs, answered))
        if plan.roster is not None:
            self.probed_at = None
        return plan

    def _restricted(self, inputs: RosterInputs, online: frozenset[Elector]) -> RosterInputs:
        """Return a copy of the inputs in which only the peers in `online` count as online.

        The other electors remain eligible for their seats, unless an elector is leaving.
        """
        kept = online if inputs.leaving.intersection(inputs.roster) else online.union(inputs.roster)
        return replace(
            inputs,
            online=online,
            standbys=tuple(each for each in inputs.standbys if each in kept),
            learners=tuple(each for each in inputs.learners if each in kept),
        )

    def _inputs(self, qualified: Roster, now: MonoMs) -> RosterInputs:
        state, rules, roster = self._state, self._state.rules, self._state.forks.roster
        syncer = next((each for each in roster if state.is_me(each)), state.seat)
        seated = [each for each in roster if each.peer != syncer.peer and not self._has_new_enrolment(each)]
        known = {each.peer for each in (syncer, *seated)}
        peers = [*seated, *(each for each in qualified if each.peer not in known)]
        online = [each for each in peers if self._is_online(each, now)]
        leaving = frozenset(each for each in peers if (acker := self._acker(each)) and acker.exits_at is not None)
        leaving |= {each for each in peers if each.peer in state.withdrawn}
        standbys = [each for each in online if self._can_serve(each)]
        staying = {syncer, *standbys}.intersection(roster) - leaving
        if len(staying) >= majority(len(roster)) and not leaving.intersection(roster):
            # The run does not depend on a learner, so an offline standby has time to restart.
            recent = [each for each in seated if now - self._heard_at(each) < rules.silent_ms]
            restarting = [each for each in recent if each not in online and self._can_serve(each)]
            standbys = [each for each in peers if each in standbys or each in restarting]
        return RosterInputs(
            roster=roster,
            syncer=syncer,
            standbys=tuple(standbys),
            learners=tuple(each for each in online if not self._address(each)),
            online=frozenset((syncer, *online)),
            leaving=leaving,
            size_max=rules.electors_wanted,
            one_machine=rules.one_machine,
            misses_relay=state.misses_relay,
        )

    def _acker(self, elector: Elector) -> Acker | None:
        acker = self._ackers.get(elector.peer)
        return acker if acker is not None and acker.elector.enrolment == elector.enrolment else None

    def _lag_ms(self, elector: Elector) -> int:
        acker = self._acker(elector)
        return 0 if acker is None else acker.lag_ms

    def _has_new_enrolment(self, elector: Elector) -> bool:
        return elector.peer in self._ackers and self._acker(elector) is None

    def _address(self, elector: Elector) -> str:
        acker = self._acker(elector)
        return elector.address if acker is None else acker.elector.address

    def _can_serve(self, elector: Elector) -> bool:
        """Return whether the syncer can dial the peer.

        Until that is known, an elector with an address counts as reachable.
        """
        acker = self._acker(elector)
        if acker is not None and acker.reach.ok is not None:
            return acker.reach.ok
        return bool(self._address(elector)) and elector in self._state.forks.roster

    def _heard_at(self, elector: Elector) -> MonoMs:
        """Return when the elector was last heard from.

        Before its term, this syncer heard only from its predecessor, so the others' silence counts from the term's
        start.
        """
        if (acker := self._acker(elector)) is not None:
            return acker.heard_at
        if elector.peer == self._predecessor:
            return self._state.heard_at.get(elector.peer, self._began_at)
        return self._began_at

    def _is_online(self, elector: Elector, now: MonoMs) -> bool:
        acker, heard_at = self._acker(elector), self._heard_at(elector)
        if acker is not None and acker.exits_at is not None and now >= acker.exits_at:
            return False
        return self._state.expects_answer(heard_at, now, self._lag_ms(elector))

    def _has_answered(self, elector: Elector, since: MonoMs) -> bool:
        """Return whether the elector has answered the probe and stored what was durable when it was sent.

        A peer with a full disk or a damaged update still answers heartbeats, but makes nothing durable.
        """
        if self._state.is_me(elector):
            return self._is_intact()
        acker = self._acker(elector)
        return acker is not None and (acker.sent_at or 0) >= since and acker.acked >= self._probed_seq

    def _is_intact(self) -> bool:
        """Return whether this peer has its whole chain on disk."""
        return self._state.forks.complete_head == self._state.forks.head

    def _stays_to_acknowledge(self, elector: Elector, now: MonoMs) -> bool:
        """Return whether the elector will stay long enough to acknowledge a roster change.

        One that is leaving may have no time to download the updates that precede the change.
        """
        acker = self._acker(elector)
        if acker is None or acker.exits_at is None:
            return True
        has_time = now + LEAVE_MARGIN_MS + acker.lag_ms < acker.exits_at
        return has_time and acker.acked >= self._state.forks.head.rank.seq
