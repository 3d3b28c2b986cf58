"""Decide when a learner samples, uploads and adopts.

The training thread only reports inner-step boundaries and executes effects; this machine keeps the token accounts
(`accounts.py`). A learner waits for other peers only at the end of a run (`limit.py`). It samples when a round opens
and it has new work, uploads the delta (`uplink.py`), and adopts versions in order (`adoption.py`). It has at most one
undecided contribution per fragment, so it samples a fragment again only after the previous one was merged or refused.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from zlib import crc32

from geo_diloco.manifest import BranchId, CodecSpec, FragmentId, MonoMs, PeerId, RunRules, Seq, Term, Version
from geo_diloco.protocol.amendments import rules_at
from geo_diloco.protocol.chain.fold import Step
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import (
    DiscardWork,
    Effect,
    EvaluateRequest,
    ForgetBlob,
    Note,
    PersistAccounts,
    ReadShares,
    Send,
    StartTraining,
    TakeSample,
    TokensDropped,
)
from geo_diloco.protocol.events import (
    Adopted,
    DeltaEncoded,
    EvaluationOffered,
    MetricsReported,
    OptimizerMeasured,
    RequestEvaluated,
    Resumed,
    SampleTaken,
    Saved,
    SharesRead,
    SiteEvaluated,
    StepDone,
    UploadDone,
    UploadFailed,
    UploadSent,
    WorkDiscarded,
    WorkloadDeclared,
)
from geo_diloco.protocol.learner.accounts import Account
from geo_diloco.protocol.learner.adoption import Adoptions, ResumePoint
from geo_diloco.protocol.learner.downlink import Downlink
from geo_diloco.protocol.learner.limit import Limit, unmerged_tokens
from geo_diloco.protocol.learner.uplink import Uplink, sent_share, steps_sent
from geo_diloco.protocol.learner.uploads import Uploads
from geo_diloco.protocol.messages import (
    Activity,
    Allotment,
    Audited,
    AuditReport,
    AuditRequest,
    Backlog,
    BlobRef,
    Collector,
    Commit,
    Contribution,
    ContributionId,
    Decision,
    Entry,
    EvaluationOffer,
    EvaluationReport,
    EvaluationRequest,
    Message,
    Progress,
    RoundOpen,
    Sampled,
    ShareGrant,
    TrainingLimit,
    Welcome,
)
from geo_diloco.protocol.metrics import MetricValue, selected_metric, update_metrics
from geo_diloco.protocol.plan import DeclaredWork, closing_codec
from geo_diloco.protocol.reasons import Text, Why, all_of, code_of
from geo_diloco.protocol.schedule import PROGRESS_MS, progress_due_ms
from geo_diloco.protocol.screening.audits import INPUTS_MAX
from geo_diloco.protocol.shares.holder import ShareHolder
from geo_diloco.protocol.status import FragmentTokens, TrainingStatus

NO_ROUND = 0
"""The round number of work that a stopped learner submits without a request."""
HAND_IN_SAMPLES_MAX = 2
"""The most samples that wait in memory for the encoder while a stopping learner submits all fragments."""
LATENESS_MAX = 4.0
"""The largest factor by which a late merge widens the limit on the carry."""


@dataclass(frozen=True, slots=True)
class _PendingSample:
    """A sample that is being encoded."""

    contribution: Contribution
    """The contribution, with a placeholder for its blob."""
    codec: CodecSpec


class LearnerMachine:
    """Handles a learner's events, which `PeerMachine` routes here, and returns effects."""

    def __init__(self, peer: PeerId, rules: RunRules, ledger: Ledger, *, saves_allotment: bool = False) -> None:
        self._peer = peer
        self._rules = rules
        self._sync = rules.sync
        self._ledger = ledger
        self.accounts: list[Account] = []
        self.step = 0
        self.tokens = 0
        self.allotment: Allotment | None = None
        self._saves_allotment = saves_allotment
        self._shares = ShareHolder(rules)
        self._loader_is_stale = True
        self._shares_are_withheld = False
        self._rejections = 0
        """The count of rejections, which each merge lowers by one.

        A warning is logged when it reaches a power of two.
        """
        self.started = False
        self._started_alone = False
        self._activity: Activity = "training"
        self._is_disk_full = False
        self._cursor = 0
        self._step_time_us = 0
        self._loss: float | None = None
        self._optimizer = OptimizerMeasured(None, None)
        self._heldout: tuple[float, float] | None = None
        self._evaluation_offer: EvaluationOffer = "none"
        self._is_accelerated = False
        self.is_auditing = False
        self._audit_number = 0
        """Of the request that is being answered, or 0 if that came on an earlier connection."""
        self._evaluation_request: EvaluationRequest | None = None
        """A request whose commits this learner has yet to adopt."""
        self._workload: DeclaredWork | None = None
        self._final_value: float | None = None
        self._unsent_metrics: dict[str, float] = {}
        self._progress_at: MonoMs | None = None
        self._progress_ms = PROGRESS_MS
        """The reporting interval that the syncer requests."""
        self._reported_step_time_us = 0
        """The step time last reported, from which the syncer computes this learner's timeout."""
        self._syncer: PeerId | None = None
        """The syncer, from its `Welcome` until the connection closes."""
        self._term = Term(0)
        self._branch = BranchId("")
        """The syncer's branch. Like `_term`, it may be ahead of the ledger until the `open` entry is durable."""
        self._open_rounds: dict[FragmentId, RoundOpen] = {}
        self._opened_at: dict[FragmentId, int] = {}
        """The inner step at which each fragment's newest round was announced."""
        self._sampled_at: dict[FragmentId, int] = {}
        """The inner step at which each fragment was last sampled."""
        self._resample_step: dict[FragmentId, int] = {}
        """After a refusal: the inner step from which the fragment may be sampled again."""
        self._sampling: dict[FragmentId, RoundOpen] = {}
        self._encoding: dict[FragmentId, _PendingSample] = {}
        self._carry_factors: dict[FragmentId, float] = {}
        """How much larger than a dense one each fragment's carry may be, because its last sample was sparse."""
        self.uploads = Uploads()
        self._uplink = Uplink(rules, ledger)
        self.downlink = Downlink(ledger)
        self.limit = Limit()
        self._reported_backlog: Backlog | None = None
        self._adoptions = Adoptions(peer, ledger)
        self._resume_point = ResumePoint(ledger)

    # -- start ----------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Create empty accounts at the versions of the loaded ledger."""
        self.accounts = [
            Account(FragmentId(p), adopted_version=head.version) for p, head in enumerate(self._ledger.heads)
        ]
        self.uploads.start(len(self.accounts))
        self._adoptions.start()
        self._resume_point.start()

    def resumed(self, event: Resumed) -> list[Effect]:
        self.step, self.tokens = event.step, event.tokens
        self.accounts = [Account.restored_from(FragmentId(p), saved) for p, saved in enumerate(event.accounts)]
        self._shares.restore(event.shares)
        if event.holds is not None:
            self.allotment, self._cursor = event.holds, event.holds.cursor
        if event.lost_tokens == 0:
            return []
        return [TokensDropped(account.fragment, event.lost_tokens, "crashed") for account in self.accounts]

    def start_alone(self) -> list[Effect]:
        """Start training before a syncer has sent `Welcome`.

        The learner reads the `Allotment` from its checkpoint. Without one, it reads a share chosen by its peer id, and
        does not claim that share from the syncer.
        """
        if self.started or self._sync.lockstep:
            return []
        self.started = self._started_alone = True
        if self.allotment is not None:
            return [self._start_training(self.allotment)]
        seed, num_shares = crc32(self._peer.encode()), self._rules.num_shares
        return [StartTraining(self.step, seed % num_shares, num_shares, cursor=0, pass_number=1 + (seed >> 16))]

    def undecided_ids(self) -> tuple[ContributionId, ...]:
        return tuple(contribution.id for contribution in self._undecided())

    def is_merged(self, blob: BlobRef) -> bool:
        """Return whether a blob's contributions are all in commits that this learner has yet to adopt."""
        claims = [each.id for each in self._undecided() if each.blob == blob]
        return bool(claims) and all(map(self._adoptions.is_committed, claims))

    def _undecided(self) -> list[Contribution]:
        return [
            account.undecided.contribution
            for account in self.accounts
            if account.undecided is not None and account.undecided.contribution is not None
        ]

    # -- the control connection ---------------------------------------------------------------------------------

    def welcomed(self, syncer: PeerId, branch: BranchId, term: Term, welcome: Welcome) -> list[Effect]:
        """Handle the syncer's `Welcome`: start training if necessary, and resend all undecided contributions.

        The syncer may be a new process that lacks them. If it has them, resending costs almost nothing.
        """
        self._syncer, self._branch, self._term = syncer, branch, term
        self._progress_at = None
        self._audit_number = 0
        effects: list[Effect] = []
        if welcome.resume_step > self.step and not self.started:
            for account in self.accounts:
                account.skip_steps(welcome.resume_step - self.step)
            self.step = welcome.resume_step
        self._skip_merged(welcome.merged_until)
        if welcome.allotment is not None and not (self.started and self._holds_share_of(welcome.allotment)):
            effects.append(self._start_training(welcome.allotment))
        self._shares.welcomed()
        self._loader_is_stale = True
        effects += self.report_shares()
        if self._activity != "training" or self._step_time_us > 0 or self._workload is not None:
            effects += self._send_if_connected(self._progress())
        for account in self.accounts:
            if account.undecided is not None and account.undecided.contribution is not None:
                account.undecided.uploaded = False
                effects.append(self._send(account.undecided.contribution))
        self.uploads.requeue(self._undecided())
        return effects + self._next_upload()

    def _skip_merged(self, merged_until: tuple[int, ...]) -> None:
        """Make the next contributions begin after the steps in `merged_until`, which this learner submitted before a
        restart.

        A fragment with work in flight, or with unmerged work from the checkpoint, is left alone. In the latter case the
        commit that merged the earlier steps is still to come, and resets the fragment.
        """
        for account, until in zip(self.accounts, merged_until, strict=False):
            if account.undecided is None and account.restored == 0:
                account.first_step = max(account.first_step, until if self._started_alone else min(until, self.step))

    def _start_training(self, allotment: Allotment) -> StartTraining:
        if self._saves_allotment:
            self._cursor = max(allotment.cursor, self._cursor if self._holds_share_of(allotment) else 0)
            allotment = replace(allotment, cursor=self._cursor)
        self.allotment = allotment
        self.started = True
        return StartTraining(
            resume_step=self.step,
            share=allotment.share,
            num_shares=allotment.num_shares,
            cursor=allotment.cursor,
            pass_number=allotment.pass_number,
        )

    def _holds_share_of(self, allotment: Allotment) -> bool:
        held = self.allotment
        return held is not None and (held.share, held.pass_number) == (allotment.share, allotment.pass_number)

    def disconnected(self) -> None:
        self._syncer, self._loader_is_stale = None, True
        self._open_rounds.clear()
        self.uploads.set_collectors(())

    def current_allotment(self) -> Allotment | None:
        """Return the `Allotment` that this learner reads, with its current cursor, or None if it has none."""
        return None if self.allotment is None else replace(self.allotment, cursor=self._cursor)

    def _send(self, message: Message) -> Send:
        assert self._syncer is not None
        # After a reform, the ledger stays on the old branch until an entry of the new one is durable.
        return Send(self._syncer, self._branch, self._term, message)

    def _send_if_connected(self, message: Message) -> list[Effect]:
        return [self._send(message)] if self._syncer is not None else []

    # -- leased shares --------------------------------------------------------------------------------------------

    def shares_read(self, event: SharesRead, now: MonoMs) -> list[Effect]:
        self._shares.read(event.shares, now)
        return self.report_shares() if self._shares.must_report else []

    def shares_granted(self, grant: ShareGrant) -> list[Effect]:
        self._shares.granted(grant)
        self._loader_is_stale, self._shares_are_withheld = True, grant.withheld
        return self.report_shares()

    def report_shares(self) -> list[Effect]:
        """Send the syncer the cursors that have moved.

        This precedes every contribution, so that the commit which merges the work also records its data as read.
        """
        report = None if self._syncer is None else self._shares.take_report()
        return [] if report is None else [self._send(report)]

    def update_loader(self) -> list[Effect]:
        """Tell the data loader of new shares or a changed connection; called after every event."""
        if not (self._loader_is_stale and self._shares.is_reading):
            return []
        self._loader_is_stale = False
        expects_grants = self._syncer is not None and not self._shares_are_withheld
        return [ReadShares(self._shares.readable(), connected=expects_grants, amendment=self._shares.amendment)]

    # -- pausing, leaving and discarding --------------------------------------------------------------------------

    def set_activity(self, activity: Activity, *, is_disk_full: bool = False) -> list[Effect]:
        """Tell the syncer that this learner pauses, resumes or leaves.

        The cursors are sent first, because the syncer frees the shares of a learner that has stopped.
        """
        is_news = is_disk_full != self._is_disk_full
        self._is_disk_full = is_disk_full
        if self._activity in (activity, "leaving"):
            return [*self._send_if_connected(self._progress())] if is_news else []
        self._activity, self._loader_is_stale, self._progress_at = activity, True, None
        self._resample_step.clear()
        self._shares.set_paused(activity != "training")
        return [*self.report_shares(), *self._send_if_connected(self._progress())]

    @property
    def _is_stopped(self) -> bool:
        return (self._activity != "training" or self.limit.has_stopped) and not self._sync.lockstep

    def _has_work(self, account: Account) -> bool:
        return account.has_work(self.step, self.tokens) and self.step >= self._resample_step.get(account.fragment, 0)

    def hand_in(self) -> list[Effect]:
        """While stopped, sample all unmerged work without waiting for rounds. Called after every event."""
        effects: list[Effect] = []
        for account in self.accounts if self._is_stopped and self._syncer is not None else ():
            if len(self._sampling) + len(self._encoding) >= HAND_IN_SAMPLES_MAX:
                break
            p, head = account.fragment, self._adoptions.heads[account.fragment]
            if self._has_work(account) and not self._is_sampled(p) and not self._adoptions.is_pending(p):
                self._sampling[p] = RoundOpen(
                    round=NO_ROUND, fragment=p, attempt=1, version=head.version, base=head.base, collect_at=""
                )
                effects.append(TakeSample(p, NO_ROUND))
        return effects + self._report_backlog()

    def discarded(self, event: WorkDiscarded) -> list[Effect]:
        self._advance_counts(event.step, event.tokens, None)
        accounts = self.accounts if event.fragment is None else [self.accounts[event.fragment]]
        return [each for account in accounts for each in account.discard(event.step, event.tokens, event.reason)]

    # -- the end of the run ---------------------------------------------------------------------------------------

    def limited(self, limit: TrainingLimit) -> list[Effect]:
        """Obey a limit. The syncer repeats one while it waits for this learner, in case a message was lost."""
        if not self.limit.is_current(limit):
            if limit.is_closing:
                self._resample_step.clear()
            return self.limit.set(limit)
        if self._syncer is None or not (self.limit.is_waiting or self._is_stopped):
            return []
        self._reported_backlog = None
        return self._retry_failed_uploads()

    def set_waiting(self, is_waiting: bool) -> list[Effect]:
        """Tell the syncer that the training thread has reached its limit, or goes on."""
        self.limit.is_waiting = is_waiting
        return [*self.report_shares(), *self._send_if_connected(self._progress())]

    def _report_backlog(self) -> list[Effect]:
        """Report a changed backlog while there are no steps, which would otherwise prompt the reports."""
        is_idle = self.limit.is_waiting or (self._is_stopped and self.limit.is_closing)
        if not is_idle or self._backlog() == self._reported_backlog:
            return []
        return self._send_if_connected(self._progress())

    def _backlog(self) -> Backlog:
        owed = (each.fragment for each in self.accounts if each.undecided is not None or self._has_work(each))
        return Backlog(
            seq=self._ledger.seq,
            tokens=unmerged_tokens(self.accounts, self.tokens, self._ledger, self._adoptions.is_committed),
            is_waiting=self.limit.is_waiting,
            fragments=tuple(owed) if self._is_stopped else None,
        )

    # -- rounds ---------------------------------------------------------------------------------------------------

    def round_open(self, message: RoundOpen) -> list[Effect]:
        if not 0 <= message.fragment < len(self.accounts):
            return [Note("round", Why.ROUND_FRAGMENT_UNKNOWN(message.fragment, len(self.accounts)), "warning")]
        known = self._open_rounds.get(message.fragment)
        if known is None or known.round != message.round:
            self._opened_at[message.fragment] = self.step
        self._open_rounds[message.fragment] = message
        self._progress_ms = message.progress_ms
        if self._is_stopped and self._syncer is not None:
            return self._retry_failed_uploads()
        return self._sample_if_ready(message.fragment)

    def _is_sampled(self, fragment: FragmentId) -> bool:
        is_in_progress = fragment in self._sampling or fragment in self._encoding
        return is_in_progress or self.accounts[fragment].undecided is not None

    def _sample_if_ready(self, fragment: FragmentId) -> list[Effect]:
        """Request a sample at the next step boundary, once the version that the round asks for is adopted.

        The request is made before that step ends. A learner whose steps outlast a round has a new version to adopt at
        every boundary, so its sample must come first. Refused work is sampled again, with the work done since, if the
        round is still open. That happens after H steps at the earliest, so a learner that is always refused does not
        waste its uplink.
        """
        request = self._open_rounds.get(fragment)
        account = self.accounts[fragment]
        if request is None or self._is_stopped or self._is_sampled(fragment):
            return []
        if account.adopted_version > request.version:
            del self._open_rounds[fragment]
            return []
        if account.adopted_version < request.version or self._adoptions.is_pending(fragment):
            return []
        if self.step < self._resample_step.get(fragment, 0) or not self._has_room(fragment):
            return []
        self._sampling[fragment] = request
        self._uplink.sample_requested(fragment)
        return [TakeSample(fragment, request.round)]

    def _has_room(self, fragment: FragmentId) -> bool:
        """Return whether the uplink allows a sample of this fragment now. Always True in lockstep.

        A learner with a slow uplink joins only every n-th round of a fragment. It prefers the oldest open round, so
        that such learners choose the same round and are merged together.
        """
        if self._sync.lockstep:
            return True
        if self._skips_round(fragment):
            return False
        queue = self.uploads.queue_for(fragment)
        being_encoded = sum(self.uploads.queue_for(each) is queue for each in (*self._sampling, *self._encoding))
        return self._uplink.has_room(queue, being_encoded=being_encoded)

    def _skips_round(self, fragment: FragmentId) -> bool:
        """Return whether to leave the fragment's round to faster learners.

        A round that is still open after H steps has none, and would wait for as long as this learner skips it. The
        uplink would meanwhile be idle, so that its rate could not be measured again either.
        """
        sampled_at = self._sampled_at.get(fragment)
        if sampled_at is None:
            return False
        # Several receivers may carry more together than was measured, which only overlapping uploads can show.
        if not self._uplink.skips_round((self.step - sampled_at) * self.uploads.num_receivers):
            return False
        is_overdue = self.step - self._opened_at[fragment] >= self._interval_steps()
        return not is_overdue

    def sample_taken(self, event: SampleTaken) -> list[Effect]:
        request = self._sampling.pop(event.fragment, None)
        if request is None:
            return []
        account = self.accounts[event.fragment]
        self._advance_counts(event.step, event.tokens, event.cursor)
        if not (self._has_work(account) if self._is_stopped else event.step > account.adopted_step):
            return []  # no step was taken since the last adoption or discard
        self._sampled_at[event.fragment] = event.step
        base, version = self._adoptions.heads[event.fragment].base, account.adopted_version
        newest = self._adoptions.rebase_target(event.fragment)
        may_rebase = self._sync.kappa > 0 and not self._sync.lockstep
        if may_rebase and newest.version - version > self._sync.staleness_max // 2:
            # One step outlasted many rounds. The work is carried to the newest version at this same boundary.
            base, version = newest.base, newest.version
        codec, last_step = self._encoding_of(account, event.step)
        draft = account.draft(ContributionId(self._peer, event.fragment, base, last_step), version, request, event)
        if not self._sync.lockstep:
            self._carry_factors[event.fragment] = 1 / sent_share(codec) ** 2
        self._encoding[event.fragment] = _PendingSample(draft, codec)
        return self._send_if_connected(Sampled(round=request.round, fragment=event.fragment, attempt=request.attempt))

    def _encoding_of(self, account: Account, step: int) -> tuple[CodecSpec, int]:
        """Return the codec of a sample, and the last step whose work the sample counts as holding.

        A sparse sample leaves work in the carry, so it claims only the first steps. The last one is therefore dense.
        """
        codec = self._uplink.take_codec(self._rules_in_force())
        has_carry = self._sync.kappa > 0 and not self._sync.lockstep
        if codec.name != "sparse" or not has_carry:
            return codec, step
        last_step = min(step, account.first_step + steps_sent(step - account.first_step, codec))
        is_last = self._is_stopped and (self.limit.is_closing or last_step == step)
        if not is_last:
            return codec, last_step
        return closing_codec(rules_at(self._rules, self._ledger.amended).codec_up), step

    def codec_for(self, fragment: FragmentId) -> CodecSpec | None:
        """Return the codec of the fragment's pending sample, or None if there is no sample to encode."""
        draft = self._encoding.get(fragment)
        return None if draft is None else draft.codec

    def delta_encoded(self, event: DeltaEncoded, now: MonoMs) -> list[Effect]:
        draft = self._encoding.pop(event.fragment, None)
        undecided = self.accounts[event.fragment].undecided
        if draft is None or undecided is None:
            return [ForgetBlob(event.blob), *self._sample_if_ready(event.fragment)]
        contribution = replace(draft.contribution, blob=event.blob)
        undecided.contribution = contribution
        self._uplink.encoded(draft.codec, contribution, now)
        if self._syncer is None:
            return []
        self.uploads.add(contribution)
        return [*self.report_shares(), self._send(contribution), *self._next_upload()]

    # -- uploads --------------------------------------------------------------------------------------------------

    def _next_upload(self) -> list[Effect]:
        uploads = [] if self._syncer is None else self.uploads.start_next()
        if uploads:
            self._uplink.upload_started()
        return [*uploads]

    def upload_sent(self, event: UploadSent) -> list[Effect]:
        """Start the next upload without waiting for the acknowledgement, which would idle the link for a round trip."""
        self.uploads.sent(event)
        return self._next_upload()

    def upload_done(self, event: UploadDone) -> list[Effect]:
        for account in self.accounts if self.uploads.is_current(event) else ():
            if account.undecided is not None and account.contribution_blob() == event.blob:
                account.undecided.uploaded = True
        self._uplink.done(replace(event, bytes_per_s=self.uploads.total_rate(event)))
        self.uploads.finished(event)
        return self._next_upload()

    def upload_failed(self, event: UploadFailed) -> list[Effect]:
        if event.collector is not None:
            return self._upload_to_syncer_instead(event, event.collector)
        note = Note("upload", Why.UPLOAD_FAILED(event.blob.digest, event.reason, event.cause), "warning")
        if event.cause == "not_announced":
            note = replace(note, level="debug")  # usual after a restart: the work was decided meanwhile
        self.uploads.finished(event)
        return [note, *self._next_upload()]

    def _upload_to_syncer_instead(self, event: UploadFailed, collector: PeerId) -> list[Effect]:
        is_current, effects = self.uploads.is_current(event), list[Effect]()
        self.uploads.finished(event)
        if is_current and event.cause != "not_announced":
            self.uploads.avoid(collector)
            effects.append(Note("upload", Why.COLLECTOR_UNREACHABLE(collector, event.reason)))
        for contribution in self._undecided() if is_current else ():
            if contribution.blob == event.blob:
                self.uploads.add(contribution, to_syncer=True)
        return effects + self._next_upload()

    def collectors_changed(self, collectors: tuple[Collector, ...]) -> list[Effect]:
        """Upload again the contributions that went to a collector which no longer has their fragment."""
        misplaced = self.uploads.set_collectors(collectors)
        for account in self.accounts:
            if account.undecided is not None and account.contribution_blob() in misplaced:
                account.undecided.uploaded = False
        return self._retry_failed_uploads() if misplaced and self._syncer is not None else []

    def _retry_failed_uploads(self) -> list[Effect]:
        """Announce and queue again the contributions whose upload failed."""
        effects: list[Effect] = []
        for account in self.accounts:
            undecided = account.undecided
            if undecided is None or undecided.contribution is None or undecided.uploaded:
                continue
            contribution = undecided.contribution
            if not self.uploads.contains(contribution) and not self._adoptions.is_committed(contribution.id):
                effects.append(self._send(contribution))
                self.uploads.add(contribution)
        return effects + self._next_upload()

    def has_pending_work(self) -> bool:
        """Return whether a sample is still being sent or, when leaving with a time budget, any work is unmerged."""
        if self._syncer is None:
            return False
        if self._activity == "leaving" and self._is_stopped and self._ledger.finished is None:
            return any(each.undecided is not None or self._has_work(each) for each in self.accounts)
        return bool(self._encoding) or not self.uploads.is_idle

    # -- decisions ------------------------------------------------------------------------------------------------

    def decision(self, message: Decision) -> list[Effect]:
        account = next((account for account in self.accounts if account.fragment == message.id.fragment), None)
        undecided = None if account is None else account.undecided
        if account is None or undecided is None or undecided.contribution is None:
            return []
        if undecided.contribution.id != message.id or message.verdict not in ("refused", "rejected"):
            return []
        if self._adoptions.is_committed(message.id):
            return []  # the chain outranks a refusal
        if self._adoptions.is_merging(account.fragment):
            return []
        blob = undecided.contribution.blob
        dropped = account.refuse()
        is_superseded = self.limit.is_closing and message.id.last_step < self.step
        if not is_superseded and (not self._is_stopped or undecided.contribution.round == NO_ROUND):
            self._resample_step[account.fragment] = self.step + self._interval_steps()
        self.uploads.remove(blob)
        if message.verdict == "rejected":
            self._resample_step[account.fragment] = message.id.last_step + self._interval_steps()
            self._rejections += 1
            text = Why.WORK_DROPPED(account.fragment, message.reason)
            note = Note("rejected", text, "warning" if self._rejections.bit_count() == 1 else "debug")
            return [*dropped, DiscardWork(account.fragment), ForgetBlob(blob), note, *self._next_upload()]
        is_routine = code_of(message.reason) == Why.SUPERSEDED.name
        note = Note(
            "contribution", Why.WORK_CARRIED(account.fragment, message.reason), "debug" if is_routine else "info"
        )
        effects: list[Effect] = [*dropped, ForgetBlob(blob), note, *self._next_upload()]
        return effects + self._sample_if_ready(account.fragment)

    # -- adoption -------------------------------------------------------------------------------------------------

    def entry_applied(self, entry: Entry) -> None:
        """Track an entry that was just applied to the ledger."""
        if isinstance(entry, Commit):
            self._adoptions.folded(entry)
        self._resume_point.folded(entry)

    def skipped(self) -> None:
        """Track the chain base that the ledger has just skipped to."""
        self._resume_point.skipped()

    def reached(self, step: Step) -> list[Effect]:
        """Request the adoption of a version that the outer state has reached."""
        undecided = self.accounts[step.fragment].undecided
        contribution = None if undecided is None else undecided.contribution
        # The budget of a closing run already counts on the whole carry.
        carry_factor = inf if self.limit.is_closing else self._carry_factors.get(step.fragment, 1.0)
        if contribution is not None and not self._sync.lockstep:
            carry_factor *= self._lateness(contribution, step)
        return self._adoptions.reached(step, contribution, carry_factor)

    def _lateness(self, contribution: Contribution, step: Step) -> float:
        """Return the steps since a sample over the steps in it, if the newest commit has merged it, and otherwise 1.

        Such a learner has missed no round. Its carry is long only because the merge was late or the delta short.
        """
        merged = step.commits[-1].participants if step.commits else ()
        if all(each.peer != self._peer for each in merged):
            return 1.0
        sampled_at = self._sampled_at.get(step.fragment, contribution.id.last_step)
        sampled_steps = max(1, sampled_at - contribution.first_step)
        return min(LATENESS_MAX, max(1.0, (self.step - sampled_at) / sampled_steps))

    def adopted(self, event: Adopted) -> list[Effect]:
        adoption = self._adoptions.done(event.fragment, event.version)
        if adoption is None:
            return [Note("adopt", Why.ADOPTION_UNEXPECTED(event.version), "error")]
        account = self.accounts[event.fragment]
        self._advance_counts(event.step, event.tokens, None)
        blob = account.contribution_blob() if adoption.participations else None
        accounted, released = self._adoptions.record(adoption, account, event), list[Effect]()
        if blob is not None:
            self._rejections = max(0, self._rejections - 1)
            self.uploads.remove(blob)
            released = [ForgetBlob(blob), *self._next_upload()]
        reverted = self._adoptions.revert(adoption, account) if adoption.abandoned else []
        self._resume_point.adopted(self._adoptions.heads)
        return [*accounted, *released, *reverted, *self._sample_if_ready(event.fragment), *self._evaluate_if_ready()]

    def rewound(self, to: Seq) -> list[Effect]:
        """Follow a reform that abandoned the entries after `to`. The ledger is already rewound."""
        self._open_rounds.clear()
        self._resume_point.rewound(to)
        return self._adoptions.rewound(to, self.accounts)

    # -- inner steps ----------------------------------------------------------------------------------------------

    def step_done(self, event: StepDone, now: MonoMs) -> list[Effect]:
        self._advance_counts(event.step, event.tokens, event.cursor)
        self._step_time_us = event.step_time_us
        self._uplink.step_done(event.step_time_us, now)
        self.downlink.advance(now)
        self._loss = event.loss
        effects = self._warn_if_behind()
        for fragment in sorted(self._open_rounds, key=lambda p: self._open_rounds[p].round):
            effects += self._sample_if_ready(fragment)
        step_time_us = min(event.step_time_us, self._reported_step_time_us)
        every_ms = progress_due_ms(self._progress_ms, step_time_us)
        due = self._progress_at is None or now - self._progress_at >= every_ms
        if due and self._syncer is not None and event.step_time_us > 0:
            self._progress_at, self._reported_step_time_us = now, event.step_time_us
            effects += [
                *self._send_if_connected(self._progress()),
                *self.report_shares(),
                *self._retry_failed_uploads(),
            ]
        return effects

    def optimizer_measured(self, event: OptimizerMeasured) -> list[Effect]:
        self._optimizer = event
        return []

    def _warn_if_behind(self) -> list[Effect]:
        rates = self.downlink.take_warning(len(self.accounts))
        if rates is None:
            return []
        return [Note("downlink", self.downlink.warning(rates), "warning")]

    def site_evaluated(self, event: SiteEvaluated) -> list[Effect]:
        self._heldout = (event.loss if self._heldout is None else self._heldout[0], event.loss)
        return self._send_if_connected(self._progress()) if self._syncer is not None and self._step_time_us > 0 else []

    def evaluation_offered(self, event: EvaluationOffered) -> list[Effect]:
        self._evaluation_offer = event.offer
        self._is_accelerated = event.is_accelerated
        return self._send_if_connected(self._progress())

    def evaluation_requested(self, request: EvaluationRequest) -> list[Effect]:
        self._evaluation_request = None if self._evaluation_offer == "none" else request
        return self._evaluate_if_ready()

    def _evaluate_if_ready(self) -> list[Effect]:
        request = self._evaluation_request
        if request is None or sum(account.adopted_version for account in self.accounts) < request.commits:
            return []
        self._evaluation_request = None
        sequences = max(1, min(request.sequences, self._rules_in_force().evaluation.sequences))
        return [EvaluateRequest(replace(request, sequences=sequences))]

    def request_evaluated(self, event: RequestEvaluated) -> list[Effect]:
        report = EvaluationReport(seq=event.seq, loss=event.loss, paused_ms=event.paused_ms)
        return self._send_if_connected(report)

    def audit_requested(self, request: AuditRequest) -> list[Effect]:
        audit = request.audit
        is_valid = 0 <= audit.fragment < len(self.accounts) and len(audit.inputs) <= INPUTS_MAX
        if self.is_auditing or not (is_valid and self._is_accelerated):
            return self._send_if_connected(AuditReport(result=Audited(audit.fragment, ()), number=request.number))
        self.is_auditing = True
        self._audit_number = request.number
        return [audit]

    def audited(self, result: Audited) -> list[Effect]:
        self.is_auditing = False
        report = AuditReport(result=result, number=self._audit_number)
        return self._send_if_connected(report) if report.number else []

    def workload_declared(self, event: WorkloadDeclared) -> list[Effect]:
        self._workload = event.workload
        return self._send_if_connected(self._progress())

    def metrics_reported(self, event: MetricsReported) -> list[Effect]:
        """Send the metrics now, or with the next report if the syncer of a large run has asked for fewer."""
        update_metrics(self._unsent_metrics, event.metrics, selected_metric(self._rules.script))
        if self._ledger.finished is not None:
            self._final_value = dict(event.metrics).get(selected_metric(self._rules.script), self._final_value)
        can_wait = self._progress_ms > PROGRESS_MS and self._activity == "training" and not self.limit.is_waiting
        return [] if can_wait else self._send_if_connected(self._progress())

    def _take_metrics(self) -> tuple[MetricValue, ...]:
        """Remove and return the unsent metrics, if a syncer is connected."""
        if self._syncer is None:
            return ()
        metrics = tuple(map(MetricValue._make, self._unsent_metrics.items()))
        self._unsent_metrics.clear()
        return metrics

    def _rules_in_force(self) -> RunRules:
        return rules_at(self._rules, self._ledger.amended, self._ledger.plan)

    def _interval_steps(self) -> int:
        return self._rules_in_force().sync.interval_steps

    def _progress(self) -> Progress:
        self._reported_backlog = self._backlog()
        return Progress(
            step=self.step,
            tokens=self.tokens,
            step_time_us=self._step_time_us,
            upload_bytes_per_s=self._uplink.bytes_per_s,
            loss=self._loss,
            cursor=self._cursor,
            turn=self._uplink.round_stride(),
            uplink=self.uplink(),
            activity=self._activity,
            is_disk_full=self._is_disk_full,
            heldout=self._heldout,
            evaluates=self._evaluation_offer,
            is_accelerated=self._is_accelerated,
            learning_rate=self._optimizer.learning_rate,
            gradient_norm=self._optimizer.gradient_norm,
            workload=self._workload,
            metrics=self._take_metrics(),
            backlog=self._reported_backlog,
            download_bytes_per_s=self.downlink.latest_bytes_per_s,
        )

    def uplink(self) -> Text:
        """Describe the uplink, and the downlink if it is too slow, for status reports."""
        down = self.downlink.describe(self._rules_in_force().codec_down)
        return all_of(down, *self._uplink.describe())

    def training_status(self) -> TrainingStatus:
        return TrainingStatus(
            step=self.step,
            tokens=self.tokens,
            loss=self._loss,
            final_value=self._final_value,
            is_waiting=self.limit.is_waiting,
        )

    def fragment_replaced(self, fragment: FragmentId, version: Version, now: MonoMs) -> None:
        """Count the download of a whole fragment, which replaces its updates up to `version`."""
        self.downlink.replaced(fragment, version, 4 * self._ledger.num_elements[fragment], now)

    def _advance_counts(self, step: int, tokens: int, cursor: int | None) -> None:
        self.step, self.tokens = max(self.step, step), max(self.tokens, tokens)
        if cursor is not None:
            self._cursor = cursor

    def saved(self, event: Saved) -> list[Effect]:
        self._advance_counts(event.step, event.tokens, None)
        return [
            PersistAccounts(
                save=event.save,
                step=event.step,
                tokens=event.tokens,
                resume_at=self._resume_point.snapshot(self._adoptions.heads),
                accounts=tuple(account.saved(event.tokens) for account in self.accounts),
                holds=self.current_allotment() if self._saves_allotment else None,
                shares=self._shares.saved(),
            )
        ]

    def fragment_tokens(self) -> tuple[FragmentTokens, ...]:
        """Return each fragment's token counts at the last step boundary."""
        return tuple(account.status(self.tokens) for account in self.accounts)
