"""Manage a peer's connection to the syncer: the handshake, refusals, and when to search for another syncer.

The connected peer may no longer be the syncer, not be it yet, or wrongly believe that it is. Its messages count only if
a verified `open` entry names it.
"""

from __future__ import annotations

from geo_diloco.manifest import Digest, MonoMs, PeerId
from geo_diloco.protocol.ballots import Refuse
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.chain.notices import Outcome, SyncerChanged
from geo_diloco.protocol.collector import CollectorMachine
from geo_diloco.protocol.effects import (
    CloseConnection,
    Effect,
    KeepLearnerLoss,
    Note,
    RefusedForGood,
    SeekSyncer,
    Send,
    UseCollectors,
)
from geo_diloco.protocol.events import Connected, Received
from geo_diloco.protocol.identity import HelloInfo
from geo_diloco.protocol.learner.machine import LearnerMachine
from geo_diloco.protocol.messages import (
    AuditRequest,
    Collector,
    CollectorTable,
    Decision,
    DropDelta,
    Durable,
    EvaluationRequest,
    ExpectDelta,
    Goodbye,
    Hello,
    LearnerLoss,
    MergeRequest,
    Message,
    RoundOpen,
    ShareGrant,
    TrainingLimit,
    Welcome,
)
from geo_diloco.protocol.reasons import Text, Why

HELLO_TIMEOUT_MS = 5_000
"""The first wait for an answer to `Hello` before searching for another syncer, with the default lease."""
HELLO_GROWTH_MAX = 8
"""That wait doubles after each unanswered `Hello`, up to this factor."""
FINAL_REFUSALS = frozenset({"layout", "wire", "token", "run", "excluded"})


class Session:
    """The client side of the connection to the syncer. It is unused while this peer is the syncer."""

    def __init__(
        self,
        info: HelloInfo,
        layout_digest: Digest,
        chain: Chain,
        learner: LearnerMachine | None,
        collector: CollectorMachine | None = None,
    ) -> None:
        self._collector = collector
        self.collectors: tuple[Collector, ...] = ()
        """The syncer's last `CollectorTable`."""
        self._hello_info = info
        self._layout_digest = layout_digest
        self._chain = chain
        self._learner = learner
        self.syncer: PeerId | None = None
        """The connected peer that is presumed to be the syncer."""
        self._welcomed = False
        self.deadline: MonoMs | None = None
        """When an unanswered Hello counts as refused."""
        self._hello_growth = 1
        self.has_script_ended = False

    # -- connections ----------------------------------------------------------------------------------------------

    def connected(self, event: Connected, now: MonoMs) -> list[Effect]:
        self.disconnected()
        self.syncer = event.peer
        self._chain.reset_gap_request()
        return self.send_hello(now)

    def disconnected(self) -> None:
        self.syncer, self._welcomed, self.deadline = None, False, None
        self.collectors = ()
        if self._learner is not None:
            self._learner.disconnected()

    def seek(self, reason: Text, peer: PeerId | None = None, address: str = "") -> list[Effect]:
        """Close the current connection and search for another syncer."""
        return [*self.close(reason), SeekSyncer(peer, address)]

    def _seek_after_refusal(self, reason: Text) -> list[Effect]:
        """Search for another syncer, because the connected peer says that it is not the syncer.

        An elector keeps the connection open. The other peer may request votes, and can reach an elector that only dials
        out through no other connection.
        """
        if not self._chain.election.exchanges_ballots:
            return self.seek(reason)
        self.disconnected()
        return [SeekSyncer(None, "")]

    def close(self, reason: Text) -> list[Effect]:
        peer = self.syncer
        self.disconnected()
        return [] if peer is None else [CloseConnection(peer, reason)]

    def became_syncer(self) -> list[Effect]:
        """End the session. A connection to an elector stays open, because it must carry the first heartbeats."""
        peer = self.syncer
        self.disconnected()
        if peer is None or any(each.peer == peer for each in self._chain.election.roster):
            return []
        return [CloseConnection(peer, Why.BECAME_SYNCER())]

    def syncer_changed(self, change: SyncerChanged, now: MonoMs) -> list[Effect]:
        """Greet or search for the syncer of a newly opened term."""
        if change.peer == self.syncer:
            return self.send_hello(now)
        return self.seek(Why.SYNCER_CHANGED(change.term), change.peer, change.address)

    def advance(self, now: MonoMs) -> list[Effect]:
        is_unanswered = self.deadline is not None and now >= self.deadline
        effects = self._hello_unanswered(now) if is_unanswered else []
        if self._collector is not None:
            effects += self._collector.advance() if self._welcomed else self._collector.stop()
        return effects

    def _hello_unanswered(self, now: MonoMs) -> list[Effect]:
        """Search for another syncer, and give the next one longer to answer.

        An elector greets the peer that it supports again instead. That peer answers only once its term has begun, and
        needs this connection to begin it.
        """
        if self._hello_growth >= HELLO_GROWTH_MAX:
            return self.seek(Why.HELLO_UNANSWERED())
        self._hello_growth *= 2
        if self.syncer is not None and self._chain.election.supports(self.syncer, now):
            return self.send_hello(now)
        return self.seek(Why.HELLO_UNANSWERED())

    def leave(self) -> list[Effect]:
        """Send `Goodbye` and close the connection, so that no round waits for this peer."""
        if self.syncer is None:
            return []
        report = [] if self._learner is None else self._learner.report_shares()
        return [
            *report,
            self._send(self.syncer, Goodbye(reason=Why.LEAVING(), has_ended=self.has_script_ended)),
            CloseConnection(self.syncer, Why.LEAVING()),
        ]

    # -- messages -------------------------------------------------------------------------------------------------

    def _send(self, to: PeerId, message: Message) -> Send:
        return Send(to, self._chain.branch, self._chain.term, message)

    def send_hello(self, now: MonoMs) -> list[Effect]:
        if self.syncer is None or self._welcomed:
            return []
        learner, info = self._learner, self._hello_info
        timeout_ms = self._hello_growth * self._chain.election.rules.stretched(HELLO_TIMEOUT_MS)
        self.deadline = MonoMs(now + timeout_ms)
        hello = Hello(
            wire_version=info.wire_version,
            layout_digest=self._layout_digest,
            trains=learner is not None,
            host=info.host,
            software=info.software,
            address=info.address,
            step=0 if learner is None else learner.step,
            tokens=0 if learner is None else learner.tokens,
            head_seq=self._chain.ledger.seq,
            undecided=() if learner is None else learner.undecided_ids(),
            proof=info.proof,
            holds=None if learner is None else learner.current_allotment(),
            collectors="uses" if self._collector is None else "offers",
            is_volunteer=info.is_volunteer,
        )
        return [self._send(self.syncer, hello)]

    def refused(self, sender: PeerId, refuse: Refuse, now: MonoMs) -> list[Effect]:
        if sender != self.syncer:
            return []
        if refuse.reason in FINAL_REFUSALS:
            return [RefusedForGood(Why.REFUSED(refuse.reason, refuse.detail))]
        if refuse.reason == "not_serving":
            return self._seek_after_refusal(refuse.detail)
        if refuse.reason == "hello":
            self._welcomed = False
            return [Note("refused", Why.REFUSED(refuse.reason, refuse.detail), "warning"), *self.send_hello(now)]
        if refuse.reason == "term":
            # The syncer is in a term that this peer has not seen yet, which is normal after an election.
            text = Why.REFUSED_FOR_TERM(refuse.detail)
            return [Note("refused", text, "debug"), self._chain.fetch_missing()]
        if refuse.reason == "branch":
            # This is normal after a reform, and for a new peer that has no chain yet.
            return [Note("refused", Why.REFUSED(refuse.reason, refuse.detail), "debug"), self._chain.fetch_missing()]
        return []

    def received(self, event: Received) -> Outcome:
        """Handle a control message, but only if its sender is the connected peer and the chain's current syncer."""
        opened = self._chain.election.opened
        if event.sender != self.syncer or opened is None or event.sender != opened.syncer:
            return []
        learner, message = self._learner, event.message
        match message:
            case Welcome():
                return self._welcome(event, message)
            case Durable():
                return self._chain.durable(message.seq, message.digest)
            case RoundOpen():
                return [] if learner is None else [*learner.round_open(message)]
            case ShareGrant():
                return [] if learner is None else [*learner.shares_granted(message)]
            case TrainingLimit():
                return [] if learner is None else [*learner.limited(message)]
            case EvaluationRequest():
                return [] if learner is None else [*learner.evaluation_requested(message)]
            case LearnerLoss():
                return [KeepLearnerLoss(message)]
            case Decision():
                return [] if learner is None else [*learner.decision(message)]
            case CollectorTable():
                self.collectors = message.collectors
                redirected = [] if learner is None else learner.collectors_changed(message.collectors)
                return [UseCollectors(message.collectors), *redirected]
            case AuditRequest() if message.number:
                return [] if learner is None else [*learner.audit_requested(message)]
            case ExpectDelta() | DropDelta() | MergeRequest() | AuditRequest():
                return [] if self._collector is None else [*self._collector.requested(event.sender, message)]
            case _:
                return [Note("message", Why.ONLY_FOR_SYNCER(message.kind), "warning")]

    def _welcome(self, event: Received, welcome: Welcome) -> Outcome:
        self._welcomed, self.deadline = True, None
        self._hello_growth = 1
        effects: Outcome = [] if self._collector is None else [*self._collector.stop()]
        if welcome.head_seq > self._chain.election.head.rank.seq:
            effects.append(self._chain.fetch_missing())
        if self._learner is not None:
            effects += self._learner.welcomed(event.sender, event.branch, event.term, welcome)
        return effects
