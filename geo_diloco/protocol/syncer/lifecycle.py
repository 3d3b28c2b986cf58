"""Start and end this peer's terms as syncer, and hand over.

The election decides when a term begins and ends, and a `SyncerMachine` runs the term. This module connects the two. It
holds the state that can outlive a term: the entry being sealed, and a requested handover.
"""

from __future__ import annotations

from geo_diloco.manifest import BootId, MonoMs, PeerId, RunId, RunRules
from geo_diloco.protocol.ballots import Refuse
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.chain.notices import Outcome
from geo_diloco.protocol.effects import Announce, Effect, Note, Seal, SeekSyncer, Send
from geo_diloco.protocol.election.events import (
    DurableReached,
    SealFound,
    SealOpen,
    SealRoster,
    ServiceBegan,
    ServiceEnded,
)
from geo_diloco.protocol.events import AmendmentAsked, FoundRun, HandoverAsked, Received, Sealed
from geo_diloco.protocol.identity import LocalPeer
from geo_diloco.protocol.messages import Commit, Durable, Entry, Hello
from geo_diloco.protocol.reasons import Reason, Why
from geo_diloco.protocol.syncer.entries import TermInfo
from geo_diloco.protocol.syncer.machine import SyncerMachine

ElectionOrder = SealFound | SealOpen | SealRoster | ServiceBegan | ServiceEnded | DurableReached
"""An instruction from the election to the syncer."""


class SyncerLifecycle:
    """Creates a `SyncerMachine` for each term that this process wins, and discards it at the end."""

    def __init__(
        self,
        peer: PeerId,
        boot: BootId,
        run: RunId,
        rules: RunRules,
        chain: Chain,
        *,
        address: str,
        wire_version: int,
        local: LocalPeer,
    ) -> None:
        self._peer, self._boot, self._run, self._rules = peer, boot, run, rules
        self._chain = chain
        self._local = local
        self._address, self._wire_version = address, wire_version
        self.syncer: SyncerMachine | None = None
        self.founding: FoundRun | None = None
        self.is_leaving = False
        """Whether the process is exiting, so that it does not resume serving after a failed handover."""
        self.being_sealed: Entry | None = None
        self._may_begin = False
        """Whether the term's `open` entry is durable. Serving begins once the outer state has caught up too."""
        self._early_hellos: dict[PeerId, Received] = {}
        """The `Hello` messages received before the term began, by sender."""
        self._last_commit_at: MonoMs | None = None
        """When this peer last saw a commit."""
        self._handover: HandoverAsked | None = None
        self._is_handing_over = False
        self._now = MonoMs(0)

    def entry_seen(self, entry: Entry, now: MonoMs) -> None:
        if isinstance(entry, Commit):
            self._last_commit_at = now

    def set_last_commit_time(self, at: MonoMs) -> None:
        """Set the time of the last commit from the age of the stored chain."""
        self._last_commit_at = at

    # -- orders ---------------------------------------------------------------------------------------------------

    def execute(self, order: ElectionOrder) -> list[Effect]:
        syncer = self.syncer
        match order:
            case SealFound():
                assert self.founding is not None
                self.syncer = self._new_syncer(order, self._chain.ledger.copy())
                self.syncer.found(self.founding, order.roster)
            case SealOpen():
                return self._open(order)
            case SealRoster():
                if syncer is not None and syncer.term == order.term:
                    syncer.change_roster(order.roster)
            case ServiceBegan():
                self._may_begin = syncer is not None and syncer.term == order.term
            case DurableReached():
                return [] if syncer is None else syncer.broadcast_durable(Durable(seq=order.seq, digest=order.digest))
            case ServiceEnded():
                return self._end(order)
        return []

    def _new_syncer(self, order: SealFound | SealOpen, ledger: Ledger) -> SyncerMachine:
        term = order.term
        term_info = TermInfo(
            peer=self._peer,
            boot=self._boot,
            run=self._run,
            term=term,
            address=self._address,
            wire_version=self._wire_version,
            checks_claims=self._local.saves_allotment,
            gate=lambda roster: self._chain.election.begin_append(term, self._now, roster=roster),
            seed=self._local.jitter,
            standbys=self._chain.election.standbys if self._local.uses_collectors else None,
        )
        return SyncerMachine(term_info, self._rules, ledger)

    def _open(self, order: SealOpen) -> list[Effect]:
        """Draft the `open` entry of a won term, on a ledger that extends to the head that the electors voted for."""
        if self.syncer is None or self.syncer.ledger.head_digest != order.head.digest:
            ledger = self._chain.ledger.copy()
            for entry, digest in self._chain.tail(order.head):
                why_not = ledger.why_not(entry)
                if why_not is not None:
                    return [Note("chain", Why.CHAIN_INVALID(why_not), "error")]
                ledger.apply(entry, digest)
            self.syncer = self._new_syncer(order, ledger)
        self.syncer.open(order.votes)
        return []

    def _end(self, order: ServiceEnded) -> list[Effect]:
        syncer = self.syncer
        if syncer is None or syncer.term != order.term:
            return []
        self.syncer, self._may_begin = None, False
        self._handover, self._is_handing_over = None, False
        refuse = Refuse(reason="not_serving", detail=order.reason, term=self._chain.term)
        early = [Send(peer, self._chain.branch, self._chain.term, refuse) for peer in sorted(self._early_hellos)]
        self._early_hellos.clear()
        return [*syncer.end(order.reason), *early, SeekSyncer(None, "")]

    # -- messages -------------------------------------------------------------------------------------------------

    def received(self, syncer: SyncerMachine, event: Received, now: MonoMs) -> list[Effect]:
        """Pass a message to the syncer, but defer a `Hello` until the term has begun.

        Its sender is often an elector whose acknowledgement is needed to begin the term, and a refusal would make it
        disconnect.
        """
        if isinstance(event.message, Hello) and not syncer.serving:
            self._early_hellos[event.sender] = event
            return []
        return syncer.received(event, now)

    def disconnected(self, syncer: SyncerMachine, peer: PeerId, now: MonoMs) -> list[Effect]:
        self._early_hellos.pop(peer, None)
        return syncer.disconnected(peer, now)

    # -- entries --------------------------------------------------------------------------------------------------

    def sealed(self, event: Sealed, now: MonoMs) -> Outcome:
        """Announce a sealed entry and add it to the chain. Drop it if its term has ended."""
        entry, self.being_sealed = self.being_sealed, None
        if entry is None or (entry.header.seq, entry.header.term) != (event.seq, event.term):
            return [Note("seal", Why.SEAL_UNEXPECTED(event.seq), "error")]
        self.entry_seen(entry, now)
        reverted = self._chain.record_own_commit(entry, event.digest) if isinstance(entry, Commit) else []
        if self.syncer is None or self.syncer.term != event.term:
            return [Note("chain", Why.SEALED_TOO_LATE(event.seq, event.term)), *reverted]
        effects = self.syncer.sealed(event, now)
        return [Announce(event.seq), *effects, *self._chain.sealed(entry, event.digest, self._peer, now)]

    # -- time -----------------------------------------------------------------------------------------------------

    def advance(self, now: MonoMs) -> Outcome:
        """Advance the handover and the syncer, and request the next seal. Called after every event."""
        self._now = now
        outcome: Outcome = [] if self.syncer is None else self._hand_over(self.syncer, now)
        if any(isinstance(item, ServiceEnded) for item in outcome) or self.syncer is None:
            return outcome
        syncer = self.syncer
        outcome += self._begin_if_ready(syncer, now)
        outcome += syncer.advance(now)
        outcome += self._resign_if_cut_off(syncer, now)
        if self.being_sealed is None:
            seals = syncer.next_seal()
            self.being_sealed = next((each.entry for each in seals if isinstance(each, Seal)), None)
            outcome += seals
        return outcome

    def _begin_if_ready(self, syncer: SyncerMachine, now: MonoMs) -> list[Effect]:
        if not (self._may_begin and self._chain.fold.matches_ledger and self._chain.ledger.seq >= syncer.opened_seq):
            return []
        self._may_begin = False
        last_commit_at = now if self._last_commit_at is None else self._last_commit_at
        syncer.begin(now, away_ms=now - last_commit_at)
        early = [self._early_hellos[peer] for peer in sorted(self._early_hellos)]
        self._early_hellos.clear()
        return [effect for hello in early for effect in syncer.received(hello, now)]

    # -- amending -------------------------------------------------------------------------------------------------

    def why_not_amend(self, asked: AmendmentAsked) -> Reason | None:
        """Return why this peer cannot append the amendment now, or None if it can."""
        if self.syncer is None or not self.syncer.serving or self._handover is not None:
            return Why.NOT_SYNCER_NOW()
        return self.syncer.amendment_queue.why_not(asked)

    def amend(self, asked: AmendmentAsked) -> Outcome:
        why_not = self.why_not_amend(asked)
        if why_not is not None:
            return [Note("amend", Why.AMENDMENT_REFUSED(asked.order.number, why_not), "warning")]
        assert self.syncer is not None
        self.syncer.amend(asked)
        return []

    # -- handing over ---------------------------------------------------------------------------------------------

    def drain(self) -> Outcome:
        """Begin no more merges, because this process will leave once the running ones are committed."""
        if self.syncer is not None:
            self.is_leaving = True
            self.syncer.stop()
        return []

    def hand_over(self, asked: HandoverAsked) -> Outcome:
        """Request a handover, which starts once the running merges are committed."""
        if self.syncer is None:
            return [Note("handover", Why.NOT_SYNCER(), "warning")]
        self._handover = asked
        self.syncer.stop()
        return []

    def _hand_over(self, syncer: SyncerMachine, now: MonoMs) -> Outcome:
        if self._handover is None:
            return []
        if not self._is_handing_over:
            if not syncer.idle() and not self._handover.resign:
                return []
            self._is_handing_over = True
            if self.is_leaving and not self._chain.election.has_successor(now):
                return []  # no warning: no handover was requested, and the node reports what happens to the run
            return self._chain.handle_election_event(self._handover, now)
        if not self.is_leaving and not self._chain.election.handing_over:
            self._handover, self._is_handing_over = None, False
            syncer.resume()
        return []

    def _resign_if_cut_off(self, syncer: SyncerMachine, now: MonoMs) -> Outcome:
        if self._handover is not None or not syncer.is_cut_off(now) or not self._chain.election.has_successor(now):
            return []
        note = Note("handover", Why.LEARNERS_CUT_OFF())
        return [note, *self.hand_over(HandoverAsked(None, resign=True))]

    def is_busy(self, now: MonoMs) -> bool:
        """Return whether leaving now would lose a merge or an entry, or interrupt a possible handover."""
        return self.syncer is not None and (not self.syncer.idle() or self._chain.election.can_hand_over(now))
