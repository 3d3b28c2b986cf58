"""Run one term as syncer: open and close rounds, commit merges and finish the run.

A `SyncerMachine` lives for one term. Its ledger includes the term's newest entry, so it runs ahead of the durable
ledger. The election decides, through `TermInfo.gate`, when an entry may be sealed.

`advance` runs after every event. It opens due rounds, closes complete ones, schedules evaluation and finishes the run.
Merging and sealing are asynchronous, so the rounds of other fragments continue meanwhile. Entries are sealed one at a
time, because each contains the digest of the previous one.
"""

from __future__ import annotations

from dataclasses import replace

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, RunRules, Seq, Term
from geo_diloco.protocol.amendments import policy_of, rules_at, stretch_of
from geo_diloco.protocol.ballots import Refuse, Roster, SignedVote
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import CloseConnection, Effect, Evaluate, Note, Send
from geo_diloco.protocol.events import (
    AmendmentAsked,
    Audited,
    BlobArrived,
    BytesMoved,
    ContributionChecked,
    Evaluated,
    EvaluationTimed,
    Event,
    FoundRun,
    Merged,
    MergeFailed,
    PlanProposed,
    Received,
    RollbackAsked,
    Sealed,
)
from geo_diloco.protocol.messages import (
    Amendment,
    Audit,
    AuditReport,
    Collector,
    Commit,
    Contribution,
    DeltaReport,
    Durable,
    Entry,
    EntryHeader,
    EvaluationReport,
    Finished,
    Found,
    Goodbye,
    Grade,
    Hello,
    LeaseChange,
    MergeReport,
    Message,
    Open,
    PlanChange,
    Progress,
    Record,
    RosterChange,
    Sampled,
    ShareGrant,
    ShareReport,
    Welcome,
)
from geo_diloco.protocol.plan import is_valid
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.status import (
    Bottleneck,
    LearnerStatus,
    MissingWork,
    RoundStatus,
    SlowStandby,
    StandingStatus,
    Waiting,
)
from geo_diloco.protocol.syncer.allocator import ShareAllocator
from geo_diloco.protocol.syncer.audit_panel import AuditPanel
from geo_diloco.protocol.syncer.budget import unmerged_tokens
from geo_diloco.protocol.syncer.cadence import Cadence
from geo_diloco.protocol.syncer.closing import Closing
from geo_diloco.protocol.syncer.collectors import Collectors
from geo_diloco.protocol.syncer.delegation import REQUEST_TIMEOUT_MS, Delegation
from geo_diloco.protocol.syncer.entries import AmendmentQueue, EntryFactory, EntryQueue, TermInfo, no_gate
from geo_diloco.protocol.syncer.evaluation import EvaluationSchedule
from geo_diloco.protocol.syncer.fleet import FleetView, learner_views
from geo_diloco.protocol.syncer.inbox import Inbox, InboxItem
from geo_diloco.protocol.syncer.lottery import Lottery
from geo_diloco.protocol.syncer.membership import Member, Membership
from geo_diloco.protocol.syncer.open_rounds import OpenRounds
from geo_diloco.protocol.syncer.rollback import RollbackQueue
from geo_diloco.protocol.syncer.rounds import Round, commit_of
from geo_diloco.protocol.syncer.scoreboard import Scoreboard
from geo_diloco.protocol.syncer.standings import REJECTED, describe
from geo_diloco.protocol.syncer.stop_rule import StopRule
from geo_diloco.protocol.syncer.weights import WeightPolicy

STANDINGS_SHOWN = 256


class SyncerMachine:
    """Handles the syncer's events for one term and returns effects."""

    def __init__(self, term_info: TermInfo, manifest_rules: RunRules, ledger: Ledger) -> None:
        """Prepare a term that continues `ledger`, under the rules in force at its head."""
        rules = rules_at(manifest_rules, ledger.amended, ledger.plan)
        self._term_info, self._rules = term_info, rules
        self._ledger = ledger
        cadence = None if rules.sync.lockstep else Cadence(rules.tokens_per_step)
        self._membership = Membership(rules.num_shares, checks_claims=term_info.checks_claims, cadence=cadence)
        self._now = MonoMs(0)
        self._standings = self._membership.standings
        self._allocator = ShareAllocator(rules.leased_shares, ledger.leases, self._standings.is_offender)
        self._inbox = Inbox(ledger, rules.sync)
        self._weight_policy = WeightPolicy(rules, ledger, self._membership)
        self._rounds = OpenRounds(rules, ledger, self._membership, self._inbox, self._weight_policy, self.grade)
        self._collectors = Collectors(
            term_info.peer, ledger, self._membership, self._inbox, self._rounds, term_info.standbys
        )
        self._closing = Closing(ledger, self._membership, self._inbox, self._rounds)
        self._is_plan_pending = False
        self.is_limit_at_servers = False
        self.num_greetings = 0
        self.scoreboard = Scoreboard(rules.script, ledger, self._membership)
        self._entry_queue = EntryQueue(term_info.run, term_info.term, ledger)
        self._rollback_queue = RollbackQueue(ledger)
        self._serving = False
        self._opened_seq = Seq(2**62)
        self._durable: Durable | None = None
        self._cut_off_since: MonoMs | None = None
        self._draining = False
        self._has_script_ended = False
        self._awaited: dict[PeerId, MonoMs] = {}
        """Since when each learner of the previous term's last sweep has been awaited."""
        self._stop_rule = StopRule(rules, stretch_of(ledger.amended))
        self.amendment_queue = AmendmentQueue(term_info.run, manifest_rules, ledger, self._stop_rule)
        self._evaluation_schedule = EvaluationSchedule(rules.evaluation)
        lottery = Lottery(f"{term_info.seed}/{term_info.term}")
        self.delegation = Delegation(ledger, self._membership, lottery)
        self.audit_panel = AuditPanel()
        self.deadline: MonoMs | None = None

    # -- start and end ----------------------------------------------------------------------------------------

    @property
    def term(self) -> Term:
        return self._term_info.term

    @property
    def ledger(self) -> Ledger:
        """The ledger up to the newest entry of this term, which may not be durable."""
        return self._ledger

    @property
    def serving(self) -> bool:
        return self._serving

    @property
    def is_ending(self) -> bool:
        return self._stop_rule.reason is not None

    @property
    def is_closing(self) -> bool:
        return self._closing.is_under_way

    @property
    def opened_seq(self) -> Seq:
        """The seq of this term's `open` entry, or an unreachably high one until that entry is sealed."""
        return self._opened_seq

    def handle(self, event: Event, now: MonoMs) -> list[Effect]:
        match event:
            case BlobArrived():
                return self._inbox.arrived(event)
            case ContributionChecked():
                return self._checked(event, now)
            case Merged():
                return self._merged(event, now) if self._collectors.accept_merged(event) else []
            case MergeFailed():
                return self._collectors.merge_failed(event, now)
            case Audited():
                return self._rounds.audited(event, now)
            case Evaluated():
                return self._evaluated(event)
            case EvaluationTimed():
                self.delegation.is_wanted = event.is_slow
                self.delegation.is_model_large = event.is_large
                return []
            case PlanProposed():
                return self._plan_proposed(event)
            case BytesMoved():
                self._closing.moved(now)
                return []
            case RollbackAsked():
                self._rollback_queue.asked = event
                return []
            case _:
                raise AssertionError(f"unrouted event {event!r}")

    def found(self, event: FoundRun, roster: Roster) -> None:
        """Draft the first entry of the run."""

        def make(header: EntryHeader) -> Entry:
            return Found(
                header=header,
                boot=self._term_info.boot,
                state_digests=event.state_digests,
                momentum_digests=event.momentum_digests,
                layout_digest=event.layout_digest,
                num_elements=event.num_elements,
                roster=roster,
            )

        self._entry_queue.draft(make, no_gate)

    def open(self, votes: tuple[SignedVote, ...]) -> None:
        """Draft the first entry of the term."""
        info = self._term_info
        self._entry_queue.draft(
            lambda header: Open(header=header, syncer=info.peer, boot=info.boot, address=info.address, votes=votes),
            no_gate,
        )

    def change_roster(self, roster: Roster) -> None:
        """Draft a roster change. It is dropped unless it can be sealed at once; the election then asks again."""

        def make(header: EntryHeader) -> Entry:
            return RosterChange(header=header, roster=roster)

        if self._ledger.finished is None:
            self._entry_queue.draft(make, lambda: self._term_info.gate(True), drop_if_blocked=True, first=True)

    def amend(self, asked: AmendmentAsked) -> None:
        """Draft an amendment that has passed `AmendmentQueue.why_not`."""
        self._draft(self.amendment_queue.draft(asked, lambda: sum(map(self._unmerged_by, self._membership.all()))))

    def _unmerged_by(self, member: Member) -> int:
        """Return the tokens that a learner has trained and can still deliver."""
        return unmerged_tokens(member, self._ledger.num_elements) if member.connected else 0

    def begin(self, now: MonoMs, *, away_ms: int) -> None:
        """Start serving, once the term's `open` entry is durable and all earlier commits are applied.

        If the run is finished, the term opens no rounds and only informs peers that missed the end.
        """
        self._serving = True
        self._evaluation_schedule.begin(now)
        self._weight_policy.begin(away_ms=away_ms)
        self._inbox.begin()
        if self._rules.sync.defences and self._membership.cadence is not None:
            self._standings.begin(self._ledger)
        self._allocator.begin(now)
        self._rounds.begin(now)
        self._closing.begin(now)
        if not self._ledger.is_just_extended():  # the run's end has sent its learners away
            self._awaited = dict.fromkeys(sorted(self._ledger.recent_contributors()), now)

    def end(self, reason: Text) -> list[Effect]:
        """End the term: drop all undecided contributions and tell the connected peers to look for another syncer."""
        refusals = [self._refuse(member.peer, "not_serving", reason) for member in self._membership.connected()]
        return [*self._inbox.clear(), *refusals]

    def is_cut_off(self, now: MonoMs) -> bool:
        """Return whether too many learners seem unable to reach this syncer.

        That is so if enough learners for a quorum are known, but too few have been live for two lease periods. The
        missing ones did not say `Goodbye`, so they may still be training and able to reach another syncer. Always False
        once the run is finished.
        """
        timeout_ms = 2 * round(self._rules.election.lease_seconds * 1000)
        live = self._membership.num_live(now)
        if live < self._rules.sync.quorum:
            live += self._membership.num_loading(now)  # another syncer would not speed up their first batch
        if (self.delegation.is_open or self.delegation.uses_accelerators) and live < self._rules.sync.quorum:
            live += sum(
                self._works_for_syncer(each, now) and not each.live(now) for each in self._membership.connected()
            )
        is_enough = live >= self._rules.sync.quorum or live == self._membership.num_known_learners()
        if not self._serving or self._ledger.finished is not None or is_enough:
            self._cut_off_since = None
            return False
        if self._cut_off_since is None:
            self._cut_off_since = now
        return (
            self._membership.num_known_learners() >= self._rules.sync.quorum and now - self._cut_off_since >= timeout_ms
        )

    def _works_for_syncer(self, member: Member, now: MonoMs) -> bool:
        """Whether the learner may take no steps because it measures, answers or audits."""
        is_answering = member.answers_after_step == member.step and now - member.last_seen_at < REQUEST_TIMEOUT_MS
        return member.is_evaluating or is_answering or self.audit_panel.awaits(member.peer)

    def broadcast_durable(self, durable: Durable) -> list[Effect]:
        self._durable = durable
        effects: list[Effect] = [self._send(member.peer, durable) for member in self._membership.connected()]
        grants = self._allocator.durable(durable.seq)
        return effects + [self._send(peer, self._with_amendment(grant)) for peer, grant in grants]

    def _with_amendment(self, grant: ShareGrant) -> ShareGrant:
        numbers = [each.number for each in self._ledger.amended if each.changes.weights and each.seq <= grant.seq]
        return replace(grant, amendment=max(numbers, default=0))

    def stop(self) -> None:
        """Prepare to leave or hand over: commit the running merges, but open and close no more rounds."""
        self._draining = True
        if (self._allocator.has_changes or self._standings.is_urgent) and self._ledger.finished is None:
            self._draft(self._lease_change)

    def resume(self) -> None:
        """Continue serving after a failed handover."""
        self._draining = False

    def idle(self) -> bool:
        """Return whether no merge is running and no entry is waiting to be sealed."""
        return not self._rounds.is_merging() and self._entry_queue.idle()

    def advance(self, now: MonoMs) -> list[Effect]:
        """Do everything that is due, and update `deadline`. Called after every event."""
        self._now = now
        effects: list[Effect] = []
        if self._serving and self._ledger.finished is None:
            for peer in self._membership.expire_absent(now):
                effects += self._inbox.left(peer)
            self._membership.expire_silent(now)
            effects += self._collectors.advance(now)
            self._rounds.move_clock(now, is_stopped=self._closing.has_begun)
            if self._membership.median_us(reported_only=True) is not None:
                self._stop_rule.begin(self._ledger, now)
            self._stop_rule.check(self._ledger, now)
            if (scripts_end_at := self._scripts_end_at()) is not None and now >= scripts_end_at:
                self._stop_rule.reason = Why.SCRIPTS_ENDED()
            if self._rollback_queue.hold_reason:
                self._roll_back()
            elif not self._draining:
                effects += self._advance_rounds(now)
                if (results := self.audit_panel.conclude(now)) is not None:
                    auditor = self._weight_policy.screen.auditor
                    auditor.learners_finished(results, now, is_unanimous=self.delegation.is_fleet_large)
                if self._closing.is_under_way:
                    self.delegation.abandon()
                else:
                    effects += self._evaluate(now)
                    effects += self._finish_if_done()
                is_due = self._allocator.deadline is not None and now >= self._allocator.deadline
                if (is_due or self._standings.is_urgent) and self._entry_queue.idle():
                    self._draft(self._lease_change)
        self.deadline = self._next_deadline(now)
        return effects

    def _advance_rounds(self, now: MonoMs) -> list[Effect]:
        ending = self._stop_rule.reason
        had_begun = self._closing.has_begun
        effects = self._route(self._closing.advance(now, is_ending=ending is not None), now)
        if self._closing.has_begun:
            return effects
        if had_begun:
            self._rounds.move_clock(now)
        if ending is None:
            effects += self._rounds.open_due(now, scheduled_max=self._closing.scheduled_rounds_max())
        return effects + self._route(self._rounds.close_due(now, ending=ending), now)

    def _route(self, effects: list[Effect], now: MonoMs) -> list[Effect]:
        """Pass work on to collectors, and an audit to learners with accelerators if they can get deltas from here."""
        audit = next((each for each in effects if isinstance(each, Audit)), None)
        receives_deltas = len(self._inbox.collector_of) < len(self._ledger.heads)
        if audit is not None and receives_deltas and self.delegation.uses_accelerators:
            effects.remove(audit)
            if self._closing.has_begun or audit.fragment in self._inbox.collector_of:
                self._weight_policy.screen.auditor.cancel()
            else:
                requests = self.audit_panel.open(audit, self.delegation.auditors(audit), now)
                effects += [self._send(peer, request) for peer, request in requests.items()]
        return self._collectors.route(effects, now)

    def _roll_back(self) -> None:
        if not (self._draining or self._rounds.is_merging()):
            self._rounds.cancel_all()
            for make in self._rollback_queue.take_drafts():
                self._draft(make)

    def next_seal(self) -> list[Effect]:
        """Request the sealing of the next draft, unless an entry is being sealed."""
        return self._entry_queue.next()

    def _next_deadline(self, now: MonoMs) -> MonoMs | None:
        if not self._serving or self._ledger.finished is not None:
            return None
        if self._draining or self._rollback_queue.hold_reason:
            return self._collectors.deadline
        deadlines: list[int | None] = [
            self._collectors.deadline,
            self._evaluation_schedule.deadline,
            self.delegation.deadline,
            self.audit_panel.deadline,
            self._membership.next_share_expiry(),
            self._stop_rule.deadline,
            self._scripts_end_at(),
            self._closing.deadline,
        ]
        opens_no_rounds = self._stop_rule.reason is not None or self._closing.has_begun
        deadlines += self._rounds.deadlines(now, is_ending=opens_no_rounds or self._closing.reserves_commits)
        deadlines.append(self._allocator.deadline)
        known = [each for each in deadlines if each is not None and each > now]
        return MonoMs(min(known)) if known else None

    # -- plans ----------------------------------------------------------------------------------------------------

    @property
    def takes_plan(self) -> bool:
        """Whether a `PlanProposed` would be appended now."""
        rules = self._rules
        is_planned = rules.adaptive is not None or rules.script is not None
        is_open = self._serving and self._ledger.finished is None
        is_held = self._draining or bool(self._rollback_queue.hold_reason) or self._is_plan_pending
        return is_planned and is_open and self._is_training and not is_held

    @property
    def _is_training(self) -> bool:
        return not self._closing.has_begun and self._stop_rule.reason is None

    def fleet(self, now: MonoMs) -> FleetView:
        pacer = self._rounds.pacer
        return FleetView(
            term=self.term,
            rules=self._rules,
            plan=self._ledger.plan,
            is_at_servers=self.is_limit_at_servers,
            learners=learner_views(self._membership, pacer, self._rules, now),
            has_begun=any(member.step > 0 for member in self._membership.all()),
            progress=self._ledger.progress,
            merged_tokens=self._ledger.tokens_total(),
            num_commits=self._ledger.num_commits,
            num_elements=sum(self._ledger.num_elements),
            pace_us=self._membership.pace_us(),
            merge_ms=self._rounds.merge_ms,
            timing=self._rounds.timer.timing(),
            latest_commits=tuple(self._rounds.timer.latest),
            update_share=self._rounds.update_share,
            num_servers=pacer.num_servers,
            unmerged_tokens=sum(
                unmerged_tokens(each, self._ledger.num_elements) for each in self._membership.connected()
            ),
        )

    def _plan_proposed(self, event: PlanProposed) -> list[Effect]:
        if event.term != self.term or not self.takes_plan:
            return []
        if not is_valid(event.plan):
            return [Note("plan", Why.PLAN_INVALID(), "error")]
        self.is_limit_at_servers = event.is_at_servers
        if event.plan != self._ledger.plan:
            self._is_plan_pending = True
            self._draft(lambda header: PlanChange(header=header, plan=event.plan))
        return []

    # -- sealing --------------------------------------------------------------------------------------------------

    def _draft(self, make: EntryFactory) -> None:
        self._entry_queue.draft(make, lambda: self._term_info.gate(False))

    def _lease_change(self, header: EntryHeader) -> Entry:
        return LeaseChange(
            header=header, leases=self._allocator.flush(header.seq, self._now), standings=self._standings.flush()
        )

    def sealed(self, event: Sealed, now: MonoMs) -> list[Effect]:
        """Apply an entry of this term that is now signed and on disk."""
        amended = self._ledger.amended
        entry = self._entry_queue.sealed(event)
        if entry is None:
            return [Note("seal", Why.SEAL_UNEXPECTED(event.seq), "error")]
        if isinstance(entry, Open):
            self._opened_seq = entry.header.seq
        if isinstance(entry, PlanChange):
            stop = self._rules.stop
            self._rules = self.amendment_queue.planned(entry.plan)
            if self._rules.stop != stop:
                self._closing.stop_rule_changed()
            if self._membership.cadence is not None:
                self._membership.cadence.set_step_size(self._rules.tokens_per_step)
            self._is_plan_pending = False
            self._rounds.amend(self._rules)
            self._weight_policy.amend(self._rules)
        if isinstance(entry, Amendment):
            stop = self._rules.stop
            self._rules = self.amendment_queue.sealed(entry)
            if self._rules.stop != stop:
                self._closing.stop_rule_changed()
            self._rounds.amend(self._rules)
            self._weight_policy.amend(self._rules)
            if entry.changes.batch_size is not None and self._membership.cadence is not None:
                self._membership.cadence.set_step_size(self._rules.tokens_per_step)
            if entry.changes.every_seconds is not None or entry.changes.sequences is not None:
                self._evaluation_schedule.amend(self._rules.evaluation, now)
            cleared = self._standings.pardon(policy_of(amended), entry.changes.access)
            for peer in cleared:
                self._weight_policy.screen.forget(peer)
            return [effect for peer in cleared for effect in self._standing_changed(peer, now)]
        if isinstance(entry, Commit) and entry.restores:
            self._rollback_queue.sealed()
            self.scoreboard.rolled_back()
            self.delegation.abandon()
            held = sorted(self._inbox.of_fragment(entry.fragment).items())
            return [each for _, item in held for each in self._inbox.refuse(item, Why.ROLLED_BACK())]
        return self._committed(entry, now) if isinstance(entry, Commit) else []

    # -- messages -------------------------------------------------------------------------------------------------

    def received(self, event: Received, now: MonoMs) -> list[Effect]:
        message, sender = event.message, event.sender
        if isinstance(message, Hello):
            return self._hello(event, message, now)
        member = self._membership.get(sender)
        if member is not None and member.trains and self._standings.get(sender).state == "excluded":
            return []  # sent before the learner knew of its exclusion
        if member is None or member.boot != event.boot or not member.connected:
            return [self._refuse(sender, "hello", Why.HELLO_REQUIRED())]
        match message:
            case Progress():
                self._membership.progress(sender, message, now)
                self.delegation.progressed(member)
                self.scoreboard.report(member, message.metrics)
                if member.trains and message.workload not in (None, member.workload):
                    member.workload = message.workload
                    self.num_greetings += 1
                if member.activity != "training":
                    self._allocator.left(sender, now)
                    self._rounds.handed_in(sender)
            case EvaluationReport():
                self.delegation.reported(member, message)
            case Sampled():
                self._rounds.sampled(sender, message, now)
            case Contribution():
                if not member.trains:
                    return [self._refuse(sender, "unexpected", Why.NOT_A_LEARNER())]
                return self._inbox.announced(sender, message)
            case ShareReport() if member.trains and self._rules.leased_shares:
                self._allocator.report(sender, message, now)
            case Goodbye():
                self._note_script_end(member, message)
                self._allocator.left(sender, now)
                self._membership.left(sender, now)
                return [*self._collectors.disconnected(sender, now), *self._inbox.left(sender)]
            case DeltaReport():
                checked, effects = self._collectors.delta_reported(sender, message, now)
                return effects if checked is None else self._checked(checked, now)
            case MergeReport():
                return self._collectors.merge_reported(sender, message.result, now)
            case AuditReport() if message.number:
                self.audit_panel.reported(member, message, now)
            case AuditReport():
                return self._collectors.audit_reported(sender, message.result, now)
            case _:
                return [self._refuse(sender, "unexpected", Why.NOT_FOR_SYNCER(message.kind))]
        return []

    def _note_script_end(self, member: Member, goodbye: Goodbye) -> None:
        """The last learner to leave decides: one that was interrupted means to come back."""
        has_say = member.trains and member.step > 0 and not self._standings.is_suspect(member.peer)
        if has_say and self._rules.ends_with_scripts:
            self._has_script_ended = goodbye.has_ended

    def _scripts_end_at(self) -> MonoMs | None:
        return self._membership.learners_gone_at() if self._has_script_ended and not self.is_ending else None

    def disconnected(self, peer: PeerId, now: MonoMs) -> list[Effect]:
        self._membership.disconnected(peer, now)
        self._allocator.disconnected(peer, now)
        return self._collectors.disconnected(peer, now)

    def _send(self, to: PeerId, message: Message) -> Send:
        return Send(to, self._ledger.branch, self._ledger.term, message)

    def _refuse(self, to: PeerId, code: str, detail: Text) -> Send:
        return self._send(to, Refuse(reason=code, detail=detail, term=self._ledger.term))

    def _hello(self, event: Received, hello: Hello, now: MonoMs) -> list[Effect]:
        sender = event.sender
        if not self._serving:
            return [self._refuse(sender, "not_serving", Why.TERM_NOT_OPEN())]
        if hello.wire_version != self._term_info.wire_version:
            detail = Why.WIRE_MISMATCH(hello.wire_version, self._term_info.wire_version)
            return [self._refuse(sender, "wire", detail), CloseConnection(sender, detail)]
        if hello.layout_digest != self._ledger.layout_digest:
            detail = Why.LAYOUT_MISMATCH(hello.layout_digest, self._ledger.layout_digest)
            return [self._refuse(sender, "layout", detail), CloseConnection(sender, detail)]
        if (standing := self._standings.get(sender)).state == "excluded":
            return [self._refuse(sender, "excluded", describe(standing))]
        self._weight_policy.register(sender, now)
        self._allocator.disconnected(sender, now)  # it asks for shares anew after every Welcome
        member = self._membership.hello(sender, event.boot, hello, now)
        self._closing.greeted(sender)
        self._awaited.pop(sender, None)
        self.num_greetings += 1
        effects = self._inbox.drop_forgotten(sender, hello.undecided)
        effects += self._collectors.hello(sender, hello, now)
        merged_until = self._inbox.merged_or_merging(sender)
        held = [item.contribution.id.last_step for item in self._inbox.of_peer(sender)]
        welcome = Welcome(
            head_seq=self._ledger.seq,
            head_digest=self._ledger.head_digest,
            merged_until=merged_until,
            resume_step=max([*merged_until, *held], default=0),
            allotment=member.allotment,
        )
        effects.append(self._send(sender, welcome))
        effects += self.delegation.tell_newest(member)
        if self._durable is not None:
            effects.append(self._send(sender, self._durable))
        if member.trains:
            effects += [
                self._send(sender, self._rounds.round_open_message(round_)) for round_ in self._rounds.collecting()
            ]
        return effects

    # -- contributions --------------------------------------------------------------------------------------------

    def _checked(self, event: ContributionChecked, now: MonoMs) -> list[Effect]:
        if rejection := self._rounds.reject_implausible(event, now):
            return rejection
        item, effects = self._inbox.checked(event)
        if item is not None:
            self._membership.delivered(event.id.peer, event.id.fragment, now)
            self._rounds.observe(item, event)
            self._rounds.delivered(event.id.peer)
            self._closing.moved(now)
        return effects

    def grade(self, item: InboxItem, grade: Grade, reason: Text, now: MonoMs) -> list[Effect]:
        """Update a learner's standing with the grade of a contribution.

        If the grade rejects the contribution, remove it from the inbox and tell the learner, unless it is being merged
        or was already removed.
        """
        peer, fragment = item.contribution.id.peer, item.contribution.id.fragment
        before, after = self._standings.get(peer), self._standings.grade(peer, grade, reason)
        effects: list[Effect] = []
        if grade in REJECTED:
            description = Why.WORK_REJECTED(fragment, peer, after.reason)
            effects.append(Note("rejected", description, "debug" if before.penalty else "info"))
            if self._inbox.of_fragment(fragment).get(peer) is item and not item.merging:
                detail = describe(after) if after.state == "suspect" else after.reason
                effects += self._inbox.refuse(item, detail, "rejected")
        if (after.last_was_rejected, after.has_record) != (before.last_was_rejected, before.has_record):
            self._membership.standing_changed(peer, now)
        return effects if after.state == before.state else effects + self._standing_changed(peer, now)

    def _standing_changed(self, peer: PeerId, now: MonoMs) -> list[Effect]:
        standing = self._standings.get(peer)
        description = describe(standing)
        effects: list[Effect] = [Note("standing", description, "info" if standing.state == "accepted" else "warning")]
        self._membership.standing_changed(peer, now)
        self._allocator.standing_changed(peer)
        if standing.state != "excluded":
            return effects
        for item in self._inbox.of_peer(peer):
            effects += [] if item.merging else self._inbox.refuse(item, standing.reason, "rejected")
        self._allocator.left(peer, now)
        if self._membership.get(peer) is not None:
            self._membership.left(peer, now)
        return [*effects, self._refuse(peer, "excluded", description)]

    # -- rounds ---------------------------------------------------------------------------------------------------

    def _merged(self, event: Merged, now: MonoMs) -> list[Effect]:
        round_ = self._rounds.merging(event)
        if round_ is not None:
            round_.merged_at = now
            self._draft(self._commit(round_, event, now))
        return []

    def _commit(self, round_: Round, merged: Merged, now: MonoMs) -> EntryFactory:
        def make(header: EntryHeader) -> Entry:
            assert round_.closing is not None
            ledger, more = self._ledger, sum(each.tokens_unmerged for each in round_.closing.counted)
            tokens_total = ledger.tokens_total(round_.fragment, more=more)
            # A term's first commit may precede every step report, and so the start of the stop rule's clock.
            progress = max(ledger.progress, self._stop_rule.progress(tokens_total, ledger.num_commits + 1, now))
            commit = commit_of(round_, merged, header, tokens_total=tokens_total, progress=progress)
            commit = replace(commit, rollback=ledger.heads[round_.fragment].rollback)
            return replace(
                commit, leases=self._allocator.flush(header.seq, self._now), standings=self._standings.flush()
            )

        return make

    def _committed(self, entry: Commit, now: MonoMs) -> list[Effect]:
        effects: list[Effect] = []
        round_ = self._rounds.get(entry.fragment)
        assert round_ is not None
        self._membership.committed(entry)
        for item in self._rounds.committed(entry, now).taken:
            self._membership.merged(item.contribution.id.peer, item.contribution.cursor)
            effects += self._inbox.remove(item)
        return effects + self._inbox.keep_late(entry) + self._collectors.committed(round_, now)

    # -- evaluating and finishing -----------------------------------------------------------------------------

    def _evaluate(self, now: MonoMs) -> list[Effect]:
        last = self._stop_rule.reason is not None and self.idle()
        if self._rules.script is not None:
            self._record_metric(now, is_last=last)
            return []
        effects = self._record_learner_loss(now)
        last = last and self.idle()
        if self.delegation.is_in_charge:
            if last or not self.is_ending:
                effects += self.delegation.request_if_due(self._rules.evaluation, now, is_final=last)
            return effects
        if not self._evaluation_schedule.due(self._ledger.num_commits, now, last=last):
            return effects
        return [*effects, Evaluate(self._ledger.seq)]

    def _record_learner_loss(self, now: MonoMs) -> list[Effect]:
        if requests := self.delegation.ask_more_if_disputed(now):
            return requests
        result = self.delegation.conclude(now)
        if result is None:
            return []
        self._evaluation_schedule.done()
        loss = result.loss
        if loss is not None:
            self._draft(lambda header: Record(header=header, measured_seq=result.seq, heldout_loss=loss))
        return self.delegation.announce(result)

    def _record_metric(self, now: MonoMs, *, is_last: bool) -> None:
        if self.is_ending and not is_last:
            return
        seq = self._ledger.seq
        cost = self.scoreboard.take_cost(now, is_last=is_last)
        if cost is not None:
            self._draft(lambda header: Record(header=header, measured_seq=seq, heldout_loss=cost))

    def _evaluated(self, event: Evaluated) -> list[Effect]:
        self._evaluation_schedule.done()
        loss = event.loss
        is_superseded = self.delegation.newest is not None and event.seq <= self.delegation.newest.seq
        if loss is not None and self._ledger.finished is None and not is_superseded:
            self._draft(lambda header: Record(header=header, measured_seq=event.seq, heldout_loss=loss))
        return []

    def _finish_if_done(self) -> list[Effect]:
        """Finish the run once the stop rule holds and all merges and evaluations are done. Cancel any open rounds."""
        reason = self._stop_rule.reason
        is_measured = self._rules.script is not None or self._evaluation_schedule.up_to_date(self._ledger.num_commits)
        if reason is not None and self.delegation.is_in_charge:
            is_measured = self.delegation.is_up_to_date
        if reason is None or not self.idle() or not is_measured:
            return []
        self._rounds.cancel_all()
        tokens_total = self._ledger.tokens_total()
        self._draft(lambda header: Finished(header=header, reason=reason, tokens_total=tokens_total))
        return self._closing.missing_work()

    # -- status ----------------------------------------------------------------------------------------------------

    @property
    def missing_work(self) -> MissingWork | None:
        return self._closing.missing

    def learner_status(self, now: MonoMs) -> tuple[LearnerStatus, ...]:
        learners = tuple(
            replace(
                member.status(self._activity_of(member.peer, now), now),
                lag=self._rounds.lag_of(member.peer),
                tokens_unmerged=self._unmerged_by(member),
            )
            for member in self._membership.all()
            if member.trains
        )
        leased = ((each, self._allocator.current_share(each.peer)) for each in learners)
        known = (each if share is None else replace(each, share=share) for each, share in leased)
        rows = [*known, *self._missing_learners(now)]
        volunteers = self._membership.volunteers_among(each.peer for each in rows)
        return tuple(replace(each, is_volunteer=True) if each.peer in volunteers else each for each in rows)

    def _missing_learners(self, now: MonoMs) -> list[LearnerStatus]:
        """Return the learners that have had two leases to find this syncer, and have not."""
        patience_ms = 2 * round(self._rules.election.lease_seconds * 1000)
        overdue = {peer: now - since for peer, since in self._awaited.items() if now - since >= patience_ms}
        if self._ledger.finished is not None:
            return []
        return [LearnerStatus.absent(peer, idle_ms) for peer, idle_ms in overdue.items()]

    def standing_status(self) -> tuple[StandingStatus, ...]:
        return tuple(
            StandingStatus(
                peer=row.peer,
                host="" if (member := self._membership.get(row.peer)) is None else member.host,
                state=row.state,
                weight=0.0 if row.state == "excluded" else self._standings.factor(row.peer),
                rejected=row.rejected,
                reason=row.reason,
            )
            for row in self._standings.flagged()[:STANDINGS_SHOWN]
        )

    def _activity_of(self, peer: PeerId, now: MonoMs) -> Reason:
        member = self._membership[peer]
        if self._standings.get(peer).state == "excluded":
            return Why.EXCLUDED()
        if not member.connected:
            return Why.AWAY()
        if member.activity == "paused":
            return Why.PAUSED_FOR_DISK() if member.is_disk_full else Why.PAUSED()
        if member.activity == "leaving":
            return Why.LEAVING()
        if member.step_time_us == 0:
            return Why.STARTING()
        if not (member.live(now) or self._works_for_syncer(member, now)):
            return Why.SILENT()
        uploading = self._inbox.uploading(peer)
        if member.is_waiting and uploading is None:
            return Why.AT_LIMIT()
        return Why.TRAINING() if uploading is None else Why.UPLOADING(uploading)

    def deadline_ms(self, now: MonoMs) -> int | None:
        if self._stop_rule.reason is not None:
            return 0
        return None if self._stop_rule.deadline is None else max(0, self._stop_rule.deadline - now)

    def bottleneck(self, now: MonoMs) -> tuple[Bottleneck, int] | None:
        found = self._rounds.pacer.bottleneck
        is_running = self._ledger.finished is None and bool(self._membership.live_peers())
        return (found, now - found.since) if found is not None and is_running else None

    def collectors(self) -> tuple[Collector, ...]:
        return self._collectors.table

    def slow_standbys(self) -> tuple[SlowStandby, ...]:
        return self._collectors.slow_standbys() if self._ledger.finished is None else ()

    def round_status(self) -> tuple[RoundStatus, ...]:
        return self._rounds.history()

    def waiting(self, now: MonoMs) -> tuple[Waiting, ...]:
        """Return what each fragment is waiting for, or nothing once the run is finished."""
        if self._ledger.finished is not None:
            return ()
        return tuple(self._waiting(FragmentId(p), now) for p in range(len(self._ledger.heads)))

    def _waiting(self, fragment: FragmentId, now: MonoMs) -> Waiting:
        round_ = self._rounds.get(fragment)
        open_ms = None if round_ is None else now - round_.opened_at
        if round_ is not None and round_.closing is not None:
            reason = self._entry_queue.blocked_reason or Why.MERGING()
        elif self._draining or not self._serving:
            reason = Why.LEAVING() if self._draining else Why.TERM_NOT_OPEN()
        elif self._rollback_queue.hold_reason:
            reason = self._rollback_queue.hold_reason
        elif self._closing.is_under_way:
            reason = self._closing.reason()
        elif self._stop_rule.reason is not None:
            reason = Why.RUN_ENDING(self._stop_rule.reason)
        else:
            waiting, live = self._rounds.waiting(fragment, now), self._membership.live_peers()
            suspects = 0 if round_ is None else sum(map(self._standings.is_suspect, live))
            if not suspects or len(live) - suspects >= self._rules.sync.quorum:
                return replace(waiting, open_ms=open_ms)
            reason = Why.BELOW_QUORUM_REJECTED(waiting.reason, suspects)
        return Waiting(fragment=fragment, reason=reason, open_ms=open_ms)

    def check_invariants(self) -> None:
        self._rounds.check_invariants()
        self._inbox.check_invariants()
