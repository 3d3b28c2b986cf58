"""Define `PeerMachine`, the state machine of one peer: `handle(event, now)` returns effects.

It routes entries to the chain, ballots to the election, and other messages to the session or, if this peer is the
syncer, to the syncer. It also handles what all roles share: rejecting messages from other branches and terms, leaving,
and finishing. It has no I/O, clock or randomness, so the same events give the same effects, as `replay` verifies.
"""

from __future__ import annotations

import typing
from dataclasses import replace
from typing import Literal

from geo_diloco.manifest import BootId, CodecSpec, Digest, FragmentId, MonoMs, PeerId, RunId, RunRules, Seq
from geo_diloco.protocol.amendments import codecs_up, rules_at
from geo_diloco.protocol.ballots import Ballot, Refuse
from geo_diloco.protocol.chain.base import OwnWork
from geo_diloco.protocol.chain.fold import Step
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.machine import Chain
from geo_diloco.protocol.chain.notices import LedgerHooks, Outcome, SyncerChanged
from geo_diloco.protocol.chain.retention import SPARE_VERSIONS, RetentionPolicy
from geo_diloco.protocol.collector import CollectorMachine
from geo_diloco.protocol.effects import Effect, Note, ReadyToLeave, RunFinished, Send
from geo_diloco.protocol.election.events import BallotReceived, LeaveAsked, SealOpen
from geo_diloco.protocol.election.machine import Election
from geo_diloco.protocol.events import (
    Adopted,
    AmendmentAsked,
    Applied,
    ApplyFailed,
    Audited,
    BaseLoaded,
    BlobArrived,
    BytesMoved,
    ChainCompacted,
    ChainLoaded,
    Connected,
    ContributionChecked,
    DeltaEncoded,
    Disconnected,
    DrainAsked,
    EntryArrived,
    EntryLost,
    EntryStored,
    Evaluated,
    EvaluationOffered,
    EvaluationTimed,
    Event,
    FetchFailed,
    FoundRun,
    FragmentReplaced,
    HandoverAsked,
    LimitLifted,
    LimitReached,
    Merged,
    MergeFailed,
    MetricsReported,
    OptimizerMeasured,
    Paused,
    PlanProposed,
    Received,
    RelayMissed,
    RequestEvaluated,
    Resumed,
    RollbackAsked,
    SampleTaken,
    Saved,
    Sealed,
    SeatsWithdrawn,
    SharesRead,
    Sighted,
    SiteEvaluated,
    SnapshotKept,
    SnapshotLoaded,
    StandbyDialled,
    StartRequested,
    StepDone,
    StopRequested,
    SyncerGone,
    Tick,
    Unpaused,
    UpdateLost,
    UploadDone,
    UploadFailed,
    UploadSent,
    VotePersisted,
    WorkDiscarded,
    WorkloadDeclared,
)
from geo_diloco.protocol.identity import HelloInfo, LocalPeer, election_of
from geo_diloco.protocol.learner.machine import LearnerMachine
from geo_diloco.protocol.messages import BlobRef, ContributionId, Entry, EvaluationRequest, Hello, Reform
from geo_diloco.protocol.permissions import may_push, permitted
from geo_diloco.protocol.plan import closing_codec
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.session import Session
from geo_diloco.protocol.status import FragmentTokens, PeerStatus
from geo_diloco.protocol.syncer.fleet import FleetView
from geo_diloco.protocol.syncer.lifecycle import ElectionOrder, SyncerLifecycle
from geo_diloco.protocol.syncer.machine import SyncerMachine

Role = Literal["learner", "follower"]

LEAVE_MS = 1000
"""How long a leaving learner may still upload its samples, and a leaving syncer may commit its merges."""
BALLOTS = typing.get_args(Ballot)


class PeerMachine:
    """The core of one process.

    A new founder's first event is `FoundRun`. Any other process starts with `SnapshotLoaded`, the stored entries after
    the snapshot (with `whole_chain`, from `found` on) and `ChainLoaded`. A resuming learner then receives `Resumed`.
    """

    def __init__(
        self,
        *,
        peer: PeerId,
        boot: BootId,
        role: Role,
        rules: RunRules,
        run: RunId,
        layout_digest: Digest,
        hello: HelloInfo | None = None,
        seat: LocalPeer | None = None,
    ) -> None:
        self.peer = peer
        self.boot = boot
        self.role: Role = role
        local_peer, hello = seat or LocalPeer(), hello or HelloInfo()
        election = election_of(peer, boot, rules, local_peer, hello.address)
        retention = RetentionPolicy(
            versions_kept=rules.sync.staleness_max + SPARE_VERSIONS, bytes_kept=local_peer.updates_bytes_kept
        )
        self._chain = Chain(
            election,
            LedgerHooks(applied=self._on_folded, skipped=self._on_skipped, rewound=self._on_rewound),
            retention,
            entries_kept=local_peer.entries_kept,
            only_peer=None if local_peer.may_serve else peer,
            gain_max=rules.outer.gain_max,
        )
        self._learner = (
            LearnerMachine(peer, rules, self.ledger, saves_allotment=local_peer.saves_allotment)
            if role == "learner"
            else None
        )
        self._collector = CollectorMachine(self._chain) if local_peer.may_collect else None
        self._session = Session(hello, layout_digest, self._chain, self._learner, self._collector)
        self._lifecycle = SyncerLifecycle(
            peer,
            boot,
            run,
            rules,
            self._chain,
            address=hello.address,
            wire_version=hello.wire_version,
            local=local_peer,
        )
        self._rules = rules
        self._leaving_until: MonoMs | None = None
        self._has_budget = False
        self._seated_until: MonoMs | None = None
        self._reported_finished = False
        self._ready_to_leave = False

    @property
    def ledger(self) -> Ledger:
        """The ledger of the durable entries."""
        return self._chain.ledger

    @property
    def chain(self) -> Chain:
        return self._chain

    @property
    def election(self) -> Election:
        return self._chain.election

    @property
    def _syncer(self) -> SyncerMachine | None:
        return self._lifecycle.syncer

    @property
    def rules(self) -> RunRules:
        """The rules in force: at the newest entry if this peer is the syncer, else at the last durable entry."""
        if self._syncer is not None:
            return self._syncer.amendment_queue.rules
        return rules_at(self._rules, self.ledger.amended, self.ledger.plan)

    @property
    def codecs_up(self) -> tuple[CodecSpec, ...]:
        """The codecs that a contribution may use, the current one first."""
        ledger = self.ledger if self._syncer is None else self._syncer.ledger
        allowed = codecs_up(self._rules, ledger.amended)
        return tuple(dict.fromkeys((*allowed, *map(closing_codec, allowed))))

    def codec_for(self, fragment: FragmentId) -> CodecSpec:
        """Return the codec with which this learner encodes its sample of the fragment."""
        chosen = None if self._learner is None else self._learner.codec_for(fragment)
        return chosen or self.rules.codec_up

    def wants_delta(self, fragment: FragmentId) -> bool:
        """Whether the sample just taken holds work and must be encoded."""
        return self._learner is not None and self._learner.codec_for(fragment) is not None

    def is_merged(self, blob: BlobRef) -> bool:
        """Whether a contribution that awaits its adoption is already committed, so that no syncer takes its blob."""
        return self._learner is not None and self._learner.is_merged(blob)

    def why_not_amend(self, asked: AmendmentAsked) -> Reason | None:
        """Return why this peer cannot append the amendment now, or None if it can."""
        return self._lifecycle.why_not_amend(asked)

    @property
    def serves(self) -> bool:
        """Whether this peer is the syncer and its term has begun."""
        return self._syncer is not None and self._syncer.serving

    @property
    def is_committing(self) -> bool:
        """Whether this peer is the syncer, and has a running merge or an entry that waits to be sealed."""
        return self._syncer is not None and not self._syncer.idle()

    @property
    def has_evaluators(self) -> bool:
        """Whether this peer is the syncer and a learner could measure the held-out loss for it."""
        return self._syncer is not None and bool(self._syncer.delegation.candidates())

    @property
    def uses_accelerators(self) -> bool:
        """Whether this peer is the syncer and leaves its large model to the learners' accelerators."""
        return self._syncer is not None and self._syncer.delegation.uses_accelerators

    @property
    def awaits_devices(self) -> bool:
        """Whether this peer is the syncer and cannot tell yet if a learner has an accelerator."""
        return self._syncer is not None and not self._syncer.delegation.knows_devices

    def is_audited(self, blob: BlobRef) -> bool:
        """Whether learners may still download this contribution for an audit."""
        is_running = self.ledger.finished is None
        return is_running and self._syncer is not None and self._syncer.audit_panel.needs(blob)

    @property
    def is_ending(self) -> bool:
        """Whether this peer is the syncer and the stop rule holds."""
        return self._syncer is not None and self._syncer.is_ending

    @property
    def is_closing(self) -> bool:
        """Whether this peer is the syncer and its closing rounds are under way."""
        return self._syncer is not None and self._syncer.is_closing

    @property
    def greetings_to_plan_for(self) -> int | None:
        """A count that grows when a learner introduces itself, or None unless this peer would take a plan now."""
        return self._syncer.num_greetings if self._syncer is not None and self._syncer.takes_plan else None

    def evaluation_request_of(self, peer: PeerId) -> EvaluationRequest | None:
        return None if self._syncer is None else self._syncer.delegation.request_of(peer)

    def fleet(self, now: MonoMs) -> FleetView | None:
        """Return what a plan depends on, or None unless this peer would take one now."""
        return self._syncer.fleet(now) if self._syncer is not None and self._syncer.takes_plan else None

    @property
    def seeks(self) -> bool:
        """Whether this peer needs a connection to the syncer: it is not the syncer and has not left."""
        return self._syncer is None and not self._ready_to_leave

    @property
    def num_pending_updates(self) -> int:
        """The number of durable commits that this peer has not applied yet."""
        return self._chain.fold.pending()

    @property
    def is_losing_ground(self) -> bool:
        """Whether this learner's link has been busy for long, and has still brought less than the run produced."""
        rates = None if self._learner is None else self._learner.downlink.rates()
        return rates is not None and rates[0] < rates[1]

    def state_ledger(self) -> Ledger | None:
        """Return the ledger that matches the outer state exactly, or None while the state is between entries.

        A syncer's ledger may not be durable yet, so a snapshot of it is published only once `ledger` has caught up. The
        result excludes the entry that ends the run, because a peer that loads the snapshot must learn of the end from
        the chain.
        """
        if self._lifecycle.being_sealed is not None:
            return None
        if self.serves:
            assert self._syncer is not None
            ledger = self._syncer.ledger
        elif self._chain.fold.matches_ledger:
            ledger = self.ledger
        else:
            return None
        return ledger.before_finish or ledger

    @property
    def deadline(self) -> MonoMs | None:
        """The time by which the caller must feed `Tick`, if any."""
        deadlines = [self._seated_until or self._leaving_until, self._session.deadline, self.election.deadline]
        if self._syncer is not None:
            deadlines.append(self._syncer.deadline)
        known = [each for each in deadlines if each is not None]
        return min(known) if known else None

    def handle(self, event: Event, now: MonoMs) -> list[Effect]:
        if self._learner is not None:
            self._learner.uploads.advance(now)
        effects = self._to_effects(self._route(event, now), now)
        effects += self._to_effects(self._lifecycle.advance(now), now)
        effects += self._session.advance(now)
        if self._learner is not None:
            effects += self._learner.update_loader() + self._learner.hand_in()
        return effects + self._finish() + self._leave(now)

    # -- routing --------------------------------------------------------------------------------------------------

    def _route(self, event: Event, now: MonoMs) -> Outcome:
        chain = self._chain
        match event:
            case FoundRun():
                self._lifecycle.founding = event
                return chain.found(event, now)
            case EntryArrived():
                return self._entry_arrived(event, now)
            case EntryStored():
                if self._learner is not None:
                    self._learner.downlink.stored(event, now)
                return chain.stored(event, now)
            case UpdateLost():
                if self._learner is not None:
                    self._learner.downlink.received(event.digest, now, lost=True)
                return chain.update_lost(event)
            case Applied():
                return chain.applied(event)
            case ApplyFailed():
                return chain.apply_failed(event)
            case FragmentReplaced():
                if self._learner is not None:
                    self._learner.fragment_replaced(event.fragment, event.version, now)
                return chain.replaced(event)
            case EntryLost():
                return chain.entry_lost(event, now)
            case (
                Tick()
                | VotePersisted()
                | Sighted()
                | StandbyDialled()
                | SeatsWithdrawn()
                | SyncerGone()
                | RelayMissed()
            ):
                return chain.handle_election_event(event, now)
            case DrainAsked():
                return self._lifecycle.drain()
            case HandoverAsked():
                return self._lifecycle.hand_over(event)
            case AmendmentAsked():
                return self._lifecycle.amend(event)
            case SnapshotKept():
                return chain.snapshot_kept(event, now)
            case SnapshotLoaded():
                return self._snapshot_loaded(event)
            case ChainLoaded():
                self._lifecycle.set_last_commit_time(MonoMs(now - event.away_ms))
                return chain.loaded(now)
            case Connected():
                if not event.seeking or self._syncer is not None:
                    return []
                return [*self._session.connected(event, now)]
            case Disconnected():
                return self._on_disconnected(event, now)
            case Received():
                allowed = permitted(event)
                return [] if allowed is None else self._received(allowed, now)
            case StopRequested():
                return [*self._stop_requested(event, now), *self._set_leave_budget(event.within_ms, now)]
            case BaseLoaded():
                return self._chain.load_base(event.base, self._own_work(), now)
            case ChainCompacted():
                return self._chain.compacted(event.seq)
            case Sealed():
                return self._lifecycle.sealed(event, now)
            case Audited() if self._learner is not None and self._learner.is_auditing:
                return [*self._learner.audited(event)]
            case BlobArrived() | ContributionChecked() | Merged() | MergeFailed() | Audited():
                if self._syncer is not None:
                    return [*self._syncer.handle(event, now)]
                return [] if self._collector is None else [*self._collector.handle(event)]
            case FetchFailed():
                return [] if self._collector is None else [*self._collector.handle(event)]
            case Evaluated() | EvaluationTimed() | RollbackAsked() | PlanProposed() | BytesMoved():
                return [] if self._syncer is None else [*self._syncer.handle(event, now)]
            case _:
                return [] if self._learner is None else [*_learner_event(self._learner, event, now)]

    def _entry_arrived(self, event: EntryArrived, now: MonoMs) -> Outcome:
        is_new = not self.election.knows(event.digest)
        if not may_push(event, self.peer, needs_learners=self.election.needs_learners(now)):
            return []
        outcome = self._chain.arrived(event, now)
        if is_new and self.election.knows(event.digest):
            self._note_entry(event, now)
        return outcome

    def _note_entry(self, event: EntryArrived, now: MonoMs) -> None:
        """Record when the run last committed, and how many bytes a learner must download."""
        self._lifecycle.entry_seen(event.entry, now)
        if self._learner is not None and not event.stored:
            self._learner.downlink.announced(event.entry, event.digest, now)

    def _snapshot_loaded(self, event: SnapshotLoaded) -> Outcome:
        if self._chain.began:
            return [Note("chain", Why.SECOND_SNAPSHOT(), "warning")]
        self._chain.load(event)
        if self._learner is not None:
            self._learner.start()
        return []

    def _own_work(self) -> list[OwnWork]:
        return [
            OwnWork(self.peer, each.first_step, None if each.undecided is None else each.undecided.contribution)
            for each in ([] if self._learner is None else self._learner.accounts)
        ]

    def _on_folded(self, entry: Entry) -> None:
        if isinstance(entry, Reform) and entry.extension is not None:
            self._reported_finished = False
        if self._learner is not None:
            self._learner.entry_applied(entry)

    def _on_skipped(self) -> None:
        if self._learner is not None:
            self._learner.skipped()

    def _on_rewound(self, to: Seq) -> list[Effect]:
        return [] if self._learner is None else self._learner.rewound(to)

    def _to_effects(self, outcome: Outcome, now: MonoMs) -> list[Effect]:
        """Pass the chain's internal notices to the learner, session or syncer.

        Return all resulting effects, in order.
        """
        effects: list[Effect] = []
        for item in outcome:
            if isinstance(item, Step):
                effects += [] if self._learner is None else self._learner.reached(item)
            elif isinstance(item, SyncerChanged):
                effects += [] if item.peer == self.peer else self._session.syncer_changed(item, now)
            elif isinstance(item, ElectionOrder):
                effects += self._lifecycle.execute(item)
                if isinstance(item, SealOpen):
                    effects += self._session.became_syncer()
            else:
                effects.append(item)
        return effects

    # -- connections ----------------------------------------------------------------------------------------------

    def _on_disconnected(self, event: Disconnected, now: MonoMs) -> Outcome:
        if self._syncer is not None:
            outcome: Outcome = [*self._lifecycle.disconnected(self._syncer, event.peer, now)]
            outcome += self._chain.handle_election_event(event, now)
            return outcome
        if self._session.syncer == event.peer:
            self._session.disconnected()
        return []

    # -- messages -------------------------------------------------------------------------------------------------

    def _received(self, event: Received, now: MonoMs) -> Outcome:
        if isinstance(event.message, BALLOTS):
            refuses = isinstance(event.message, Refuse) and self._syncer is None and self._is_trusted(event)
            refused = self._session.refused(event.sender, event.message, now) if refuses else []
            may_serve = event.role == "standby"
            heard = BallotReceived(
                event.sender, event.branch, event.term, event.boot, event.message, event.evidence, may_serve
            )
            return [*refused, *self._chain.handle_election_event(heard, now)]
        return [*self._chain.ask_for_lost(event, now), *self._received_control(event, now)]

    def _received_control(self, event: Received, now: MonoMs) -> Outcome:
        chain = self._chain
        if chain.began and event.branch != chain.branch:
            return [self._refuse(event.sender, "branch", Why.MESSAGE_BRANCH_WRONG(event.branch, chain.branch))]
        if isinstance(event.message, Hello) and self._syncer is None:
            return [self._refuse(event.sender, "not_serving", Why.NOT_SYNCER())]
        if event.term < chain.term:
            return [self._refuse(event.sender, "term", Why.TERM_OVER(event.term, chain.term))]
        if event.term > chain.term and self._syncer is None:
            return [chain.fetch_missing()] if self._is_trusted(event) else []
        if event.term > chain.term:
            return [self._refuse(event.sender, "not_serving", Why.TERM_AHEAD(event.term, chain.term))]
        if self._syncer is not None:
            return [*self._lifecycle.received(self._syncer, event, now)]
        return self._session.received(event)

    def _is_trusted(self, event: Received) -> bool:
        """Whether the sender's role allows it to tell this peer to stop, or to look for a newer chain."""
        return event.role == "standby"

    def _refuse(self, to: PeerId, code: str, detail: Text) -> Send:
        chain = self._chain
        return Send(to, chain.branch, chain.term, Refuse(reason=code, detail=detail, term=chain.term))

    # -- finishing and leaving ------------------------------------------------------------------------------------

    def _finish(self) -> list[Effect]:
        if self._reported_finished or self.ledger.finished is None or self._chain.fold.pending():
            return []
        if self._syncer is not None and not self._syncer.idle():
            return []
        self._reported_finished = True
        return [RunFinished(self.ledger.finished)]

    def _stop_requested(self, event: StopRequested, now: MonoMs) -> Outcome:
        """Begin to leave: a syncer hands over if it has a successor, and an elector gives up its seat."""
        if self._leaving_until is not None or self._ready_to_leave:
            return []
        self._leaving_until, self._lifecycle.is_leaving = MonoMs(now + LEAVE_MS), True
        self._session.has_script_ended = event.has_ended
        outcome: Outcome = [] if self._syncer is None else self._lifecycle.hand_over(HandoverAsked(None))
        outcome += self._chain.handle_election_event(LeaveAsked(event.within_ms or self.election.leave_ms), now)
        return outcome

    def _set_leave_budget(self, within_ms: int, now: MonoMs) -> list[Effect]:
        """Set how long a leaving learner waits for its work to be merged. Later requests can only shorten that time."""
        if self._learner is None or self._leaving_until is None:
            return []
        if self._has_budget:
            self._leaving_until = min(self._leaving_until, MonoMs(now + (within_ms or LEAVE_MS)))
        elif within_ms > 0:
            self._has_budget, self._leaving_until = True, MonoMs(now + within_ms)
            return self._learner.set_activity("leaving")
        return []

    def _leave(self, now: MonoMs) -> list[Effect]:
        """Leave once nothing is pending, or when the time limit has passed."""
        if self._leaving_until is None or self._ready_to_leave:
            return []
        self._seated_until = self.election.stays_until(now)
        if self._seated_until is not None:
            return []
        busy = self._learner.has_pending_work() if self._learner is not None else False
        if (busy or self._lifecycle.is_busy(now)) and now < self._leaving_until:
            return []
        self._ready_to_leave, self._leaving_until = True, None
        return [*self._session.leave(), ReadyToLeave()]

    # -- status and invariants ------------------------------------------------------------------------------------

    def status(self, now: MonoMs) -> PeerStatus:
        ledger, damage = self.ledger, self._chain.damage
        return PeerStatus(
            role="syncer" if self._syncer is not None else self.role,
            branch=ledger.branch,
            lineage=ledger.lineage,
            term=ledger.term,
            seq=ledger.seq,
            finished=ledger.finished,
            num_commits=ledger.num_commits,
            tokens_total=ledger.tokens_total() if ledger.heads else 0,
            progress=ledger.progress,
            rules=rules_at(self._rules, ledger.amended, ledger.plan),
            amended=ledger.amended,
            num_elements=sum(ledger.num_elements),
            plan=ledger.plan,
            is_limit_at_servers=self._syncer is not None and self._syncer.is_limit_at_servers,
            heldout=tuple(ledger.heldout),
            versions=tuple(head.version for head in ledger.heads),
            totals=tuple(ledger.totals),
            contributors=tuple(ledger.contributors.values()),
            timeline=ledger.timeline,
            deadline_ms=None if self._syncer is None else self._syncer.deadline_ms(now),
            learners=() if self._syncer is None else self._syncer.learner_status(now),
            metrics=() if self._syncer is None else self._syncer.scoreboard.medians(),
            standings=() if self._syncer is None else self._syncer.standing_status(),
            rounds=() if self._syncer is None else self._syncer.round_status(),
            waiting=() if self._syncer is None else self._syncer.waiting(now),
            bottleneck=None if self._syncer is None else self._syncer.bottleneck(now),
            collectors=self._session.collectors if self._syncer is None else self._syncer.collectors(),
            slow_standbys=() if self._syncer is None else self._syncer.slow_standbys(),
            tokens=self.tokens(),
            uplink="" if self._learner is None else self._learner.uplink(),
            training=None if self._learner is None else self._learner.training_status(),
            election=self.election.status(now),
            damage=damage and replace(damage, has_state=self.serves),
            missing_work=None if self._syncer is None else self._syncer.missing_work,
        )

    def tokens(self) -> tuple[FragmentTokens, ...]:
        """Return a learner's token counts for each fragment."""
        return () if self._learner is None else self._learner.fragment_tokens()

    def undecided(self) -> tuple[ContributionId, ...]:
        """Return this learner's contributions that, as far as it knows, are neither merged nor refused."""
        return () if self._learner is None else self._learner.undecided_ids()

    def check_invariants(self) -> None:
        """Raise AssertionError if this peer's state is inconsistent."""
        ledger = self.ledger
        assert len(ledger.heads) == len(ledger.tokens) == len(ledger.bases)
        for fragment, head in enumerate(ledger.heads):
            if head.version >= ledger.contained[fragment]:
                assert head.base in ledger.bases[fragment] or head.version == ledger.contained[fragment]
        for account in self._learner.accounts if self._learner is not None else []:
            assert account.unmerged >= account.restored >= 0, account
            assert account.undecided is None or account.undecided.tokens >= 0, account
        self.election.check_invariants()
        if self._syncer is not None:
            self._syncer.check_invariants()


def _learner_event(learner: LearnerMachine, event: Event, now: MonoMs) -> list[Effect]:
    match event:
        case Resumed():
            return learner.resumed(event)
        case SharesRead():
            return learner.shares_read(event, now)
        case StepDone():
            return learner.step_done(event, now)
        case SampleTaken():
            return learner.sample_taken(event)
        case DeltaEncoded():
            return learner.delta_encoded(event, now)
        case UploadSent():
            return learner.upload_sent(event)
        case UploadDone():
            return learner.upload_done(event)
        case UploadFailed():
            return learner.upload_failed(event)
        case Adopted():
            return learner.adopted(event)
        case Saved():
            return learner.saved(event)
        case StartRequested():
            return learner.start_alone()
        case Paused():
            return learner.set_activity("paused", is_disk_full=event.is_disk_full)
        case Unpaused():
            return learner.set_activity("training")
        case LimitReached() | LimitLifted():
            return learner.set_waiting(isinstance(event, LimitReached))
        case WorkloadDeclared():
            return learner.workload_declared(event)
        case MetricsReported():
            return learner.metrics_reported(event)
        case OptimizerMeasured():
            return learner.optimizer_measured(event)
        case EvaluationOffered():
            return learner.evaluation_offered(event)
        case RequestEvaluated():
            return learner.request_evaluated(event)
        case SiteEvaluated():
            return learner.site_evaluated(event)
        case WorkDiscarded():
            return learner.discarded(event)
        case _:
            raise AssertionError(f"unrouted event {event!r}")
