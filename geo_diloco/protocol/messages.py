"""Define the data that peers exchange: blob references, chain entries and control messages.

An *entry* is a record of the chain. It is stored and sent only as the exact bytes that the syncer signed (see
`runtime/wire/signed.py`), and its digest is the BLAKE3 hash of those bytes without the signature. A *message* is sent
over the control connection in a signed `Envelope`. Large data travels separately as blobs, which a `BlobRef` names.
Token and step counts are integers. The floats eta and mu are only copied here, never computed with.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from geo_diloco.manifest import (
    OPTIONAL,
    BootId,
    BranchId,
    CodecSpec,
    Digest,
    FragmentId,
    MergeRule,
    PeerId,
    RunId,
    Seq,
    Term,
    Version,
)
from geo_diloco.protocol.amendments import Amended, Changes, Stretch
from geo_diloco.protocol.ballots import Ballot, Elector, Opened, SignedVote
from geo_diloco.protocol.metrics import MetricValue
from geo_diloco.protocol.plan import DeclaredWork, FleetPlan
from geo_diloco.protocol.reasons import Text


@dataclass(frozen=True, slots=True)
class BlobRef:
    """A blob's identity. `digest` is the BLAKE3 hash of its size (8 bytes, little-endian) and its pieces' digests."""

    digest: Digest
    size: int
    """The size in bytes."""


class ShareCursor(NamedTuple):
    """How far a leased share has been read."""

    number: int
    """The share's number across epochs: epoch * leased_shares + share."""
    cursor: int


@dataclass(frozen=True, slots=True)
class Lease:
    """New rows of the lease table (`shares/table.py`)."""

    holder: PeerId | None
    """The learner that holds the shares, or None for finished or returned shares."""
    shares: tuple[ShareCursor, ...]


Grade = Literal["good", "neutral", "withheld", "bad"]
"""The result of screening a contribution.

`withheld` work is rejected like `bad` work, but it may be honest, so it never leads to the learner's exclusion.
"""


@dataclass(frozen=True, kw_only=True, slots=True)
class Standing:
    """A learner's history of good and bad work (`syncer/standings.py`)."""

    peer: PeerId
    state: Literal["accepted", "suspect", "excluded"] = field(default="accepted", metadata=OPTIONAL)
    has_record: bool = field(default=False, metadata=OPTIONAL)
    credit: int = field(default=0, metadata=OPTIONAL)
    """The points earned by good work. Enough of them set `has_record`."""
    penalty: int = field(default=0, metadata=OPTIONAL)
    rejected: int = field(default=0, metadata=OPTIONAL)
    reason: Text = field(default="", metadata=OPTIONAL)
    """The reason for the last rejection."""
    last_was_rejected: bool = field(default=False, metadata=OPTIONAL)


# ---- the chain -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True, slots=True)
class EntryHeader:
    """The fields that place an entry in the chain."""

    run: RunId
    branch: BranchId
    """The entry's branch. Empty in `found`, whose digest becomes the first branch id."""
    term: Term
    seq: Seq
    prev: Digest | Literal[""]
    """The digest of the previous entry; empty in `found`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Found:
    """The first entry of a run. It fixes the initial weights, and the momentum starts at zero."""

    kind: Literal["found"] = "found"
    header: EntryHeader
    boot: BootId
    state_digests: tuple[Digest, ...]
    """The digest of each fragment's little-endian float32 bytes."""
    momentum_digests: tuple[Digest, ...]
    layout_digest: Digest
    num_elements: tuple[int, ...]
    """The number of elements in each fragment."""
    roster: tuple[Elector, ...]
    """The first roster, which contains only the founder."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Open:
    """The first entry of a term. It names the syncer and the votes that elected it."""

    kind: Literal["open"] = "open"
    header: EntryHeader
    syncer: PeerId
    boot: BootId
    address: str
    """The `host:port` of the syncer's HTTP server."""
    votes: tuple[SignedVote, ...]
    """The votes of a majority of the current roster, which learners and electors verify."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RosterChange:
    """An entry that replaces the list of electors."""

    kind: Literal["roster"] = "roster"
    header: EntryHeader
    roster: tuple[Elector, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class Participant:
    """One merged contribution, as the ledger records it."""

    peer: PeerId
    base: Digest
    """Digest of the entry whose version of the fragment the delta was measured from."""
    base_version: Version
    first_step: int
    last_step: int
    """The last inner step in the delta, which covers the steps (first_step, last_step]."""
    steps: int
    tokens: int
    """The tokens trained since the last adoption. With `steps`, they determine the weight."""
    tokens_unmerged: int
    """All tokens in the delta, including carried ones. `chain/plausibility.py` caps both token counts."""
    contribution: BlobRef
    weight: float
    """The normalised weight. A commit's weights sum to its portion, which is 1 if every learner took part."""
    norm: float
    """L2 norm of the whole decoded delta, as merged."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LeftOut:
    """A live or delayed learner whose work is not in this commit, and why."""

    peer: PeerId
    reason: Text


RESTORE_ETA = 0.0
"""The `eta` of a rollback's commit. Its update contains the new weights themselves, and momentum restarts at zero."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Commit:
    """One outer step of one fragment."""

    kind: Literal["commit"] = "commit"
    header: EntryHeader
    fragment: FragmentId
    version: Version
    """The fragment version that this commit produces, one above the previous version."""
    round: int
    attempt: int
    update: BlobRef
    state_digest: Digest
    momentum_digest: Digest
    eta: float
    mu: float
    participants: tuple[Participant, ...]
    """The merged contributions, sorted by peer id."""
    left_out: tuple[LeftOut, ...]
    quorum_wait_ms: int
    """The time from opening the round to reaching the quorum."""
    grace_ms: int
    """The time from reaching the quorum to closing the round."""
    close_reason: Text
    rbar: float
    """The plain or weighted mean of the participants' norms, which caps the carry (docs/design/numerics.md)."""
    rho: float | None
    """The cosine between this update and the fragment's previous one; None for its first update."""
    tokens_total: int
    """The tokens merged in the run so far: the mean over the fragments, weighted by their size and rounded down."""
    progress: float
    """The completed fraction of the run: the largest fraction of any stop limit, or 0 without limits."""
    leases: tuple[Lease, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    standings: tuple[Standing, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    rollback: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The seq at which this fragment's last rollback began; 0 if it had none."""

    @property
    def is_empty(self) -> bool:
        """Whether work was merged, and none of it changed a weight."""
        return bool(self.participants) and all(each.norm == 0 for each in self.participants)

    @property
    def restores(self) -> bool:
        return self.eta == RESTORE_ETA and self.rollback > 0


@dataclass(frozen=True, kw_only=True, slots=True)
class LeaseChange:
    """Changes to leases and standings that cannot wait for the next commit."""

    kind: Literal["leases"] = "leases"
    header: EntryHeader
    leases: tuple[Lease, ...]
    standings: tuple[Standing, ...] = field(default=(), metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, kw_only=True, slots=True)
class Record:
    """A measurement of Theta as of `measured_seq`."""

    kind: Literal["record"] = "record"
    header: EntryHeader
    measured_seq: Seq
    heldout_loss: float
    """The held-out loss, in mean nats per token. In a script run, the selected metric's cost (`metrics.py`)."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Finished:
    """The last entry of a run that reached its stop rule."""

    kind: Literal["finished"] = "finished"
    header: EntryHeader
    reason: Text
    tokens_total: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Amendment:
    """An entry in which the run's owner changes the rules, with effect from this entry on."""

    kind: Literal["amendment"] = "amendment"
    header: EntryHeader
    owner: PeerId
    number: int
    changes: Changes
    stretch: Stretch
    """How progress is rescaled to a changed stop rule. The syncer computes this, not the owner."""
    order: str
    """The `AmendmentOrder` as the owner signed it. A handler has verified that it matches this entry."""
    first_share: int = field(default=0, metadata=OPTIONAL, repr=False)
    """As in `Amended`. The syncer sets this too."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PlanChange:
    """An entry in which the syncer fits the adaptive settings to the learners, with effect from this entry on."""

    kind: Literal["plan"] = "plan"
    header: EntryHeader
    plan: FleetPlan


@dataclass(frozen=True, kw_only=True, slots=True)
class Reform:
    """An entry, signed by the owner, that continues the run without a majority of its electors.

    Its digest names a new branch. The old branch's entries after `header.prev` are abandoned.
    """

    kind: Literal["reform"] = "reform"
    header: EntryHeader
    """The header, which has the old branch and term 1."""
    lineage: int
    """The number of this reform, counted from 1."""
    roster: tuple[Elector, ...]
    extension: Amended | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Set if the reform reopens a finished run: the amendment that gives it a new stop rule."""


Entry = Found | Open | RosterChange | Commit | LeaseChange | Record | Amendment | PlanChange | Reform | Finished


def ending_of(entries: Sequence[Entry]) -> Finished | None:
    """Return the chain's `Finished` entry, if any. `Open` entries may follow it, and a later extension cancels it."""
    last = next((each for each in reversed(entries) if not isinstance(each, Open)), None)
    return last if isinstance(last, Finished) else None


# ---- control messages ------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ContributionId:
    """The identity of a learner's work on a fragment. A chain merges each id at most once."""

    peer: PeerId
    fragment: FragmentId
    base: Digest
    last_step: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Allotment:
    """A share of the corpus that one learner reads repeatedly, in a run without data leases.

    Also called a static share.
    """

    share: int
    num_shares: int
    cursor: int
    """The position at which to start reading: where the merged work of the share's earlier holders ends."""
    pass_number: int
    """0 for the first learner on this share; others shuffle it with another seed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Hello:
    """The first message from a learner or follower on every connection to the syncer. Idempotent."""

    kind: Literal["hello"] = "hello"
    wire_version: int
    layout_digest: Digest
    trains: bool
    host: str
    """Free text for `status`: machine name and device."""
    software: str
    address: str
    """`host:port` where this peer serves HTTP, empty if it only dials out."""
    step: int
    tokens: int
    head_seq: Seq
    undecided: tuple[ContributionId, ...]
    """The sender's contributions that, as far as it knows, are neither merged nor refused."""
    holds: Allotment | None = None
    """The `Allotment` that the sender already trains on, if any."""
    proof: str
    """Unused; stored tapes contain it."""
    collectors: Literal["uses", "offers"] = field(default="uses", metadata=OPTIONAL, repr=False)
    """Whether the sender only uses collectors, or also offers to be one."""
    is_volunteer: bool | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Whether the sender may come and go."""


class NamedPeer(NamedTuple):
    """The name that a peer has claimed for its machine. The handlers send and read these, and the core never does."""

    peer: PeerId
    name: str
    is_server: bool


@dataclass(frozen=True, kw_only=True, slots=True)
class Welcome:
    """The syncer's answer to an accepted `Hello`."""

    kind: Literal["welcome"] = "welcome"
    head_seq: Seq
    head_digest: Digest
    merged_until: tuple[int, ...]
    """For each fragment, the learner's last inner step that is merged or being merged; 0 if there is none."""
    resume_step: int
    """The highest step number that the learner has submitted. It must continue after this step."""
    allotment: Allotment | None
    """The share of the corpus that is assigned to the learner, or None for a peer that does not train."""
    names: tuple[NamedPeer, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """The servers and the electors."""


Activity = Literal["training", "paused", "leaving"]


@dataclass(frozen=True, kw_only=True, slots=True)
class TrainingLimit:
    """The syncer's order to train only so far. A later one replaces it."""

    kind: Literal["limit"] = "limit"
    tokens: int | None
    """The learner waits after the step in which its cumulative tokens reach this number. None means no limit."""
    is_closing: bool = False
    """Whether the closing rounds have begun. A learner that waits then submits all its work."""


NO_LIMIT = TrainingLimit(tokens=None)

EvaluationOffer = Literal["none", "exact", "quantized"]
"""Whether a learner can measure the run's held-out loss, and whether its base model is in 4 bits."""
EVALUATORS_MAX = 3


@dataclass(frozen=True, kw_only=True, slots=True)
class EvaluationRequest:
    """A slow syncer's request to measure the held-out loss, as soon as the learner has adopted `commits` commits."""

    kind: Literal["evaluation_request"] = "evaluation_request"
    seq: Seq
    commits: int
    sequences: int
    is_final: bool


@dataclass(frozen=True, kw_only=True, slots=True)
class EvaluationReport:
    """A learner's answer to the `EvaluationRequest` with the same `seq`. The loss is None if it is not finite."""

    kind: Literal["evaluation_report"] = "evaluation_report"
    seq: Seq
    loss: float | None
    paused_ms: int = field(default=0, metadata=OPTIONAL, repr=False)
    """For how long a learner stopped training for it, or 0 if that is unknown."""


@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerLoss:
    """A held-out loss and the learners that measured it."""

    kind: Literal["learner_loss"] = "learner_loss"
    seq: Seq
    loss: float | None
    peers: tuple[PeerId, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class Backlog:
    """The work that a learner has trained and the run has not merged."""

    seq: Seq
    """The newest entry that the learner knows."""
    tokens: int
    """The tokens that are carried or in flight, averaged over the fragments like `Commit.tokens_total`."""
    is_waiting: bool
    """Whether the learner stands at its `TrainingLimit`."""
    fragments: tuple[FragmentId, ...] | None
    """Once the learner has stopped to submit its work: the fragments for which it has any."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Progress:
    """A learner's report to the syncer, sent about once a second or at the interval in the last `RoundOpen`.

    Late or repeated reports are harmless, because the counts are cumulative.
    """

    kind: Literal["progress"] = "progress"
    step: int
    tokens: int
    step_time_us: int
    """The moving average of the duration of an inner step; 0 if not known yet."""
    upload_bytes_per_s: int
    """The moving average of the upload rate; 0 if not known yet."""
    loss: float | None
    cursor: int
    """The tokens read from the current allotment."""
    turn: int = 1
    """The number n if the learner's uplink is so slow that it joins only every n-th round of a fragment."""
    uplink: Text = ""
    """A description for `status`: the chosen codec, why it was chosen, and how many rounds the learner joins."""
    activity: Activity = field(default="training", metadata=OPTIONAL, repr=False)
    """What the learner is doing. No round waits for a paused or leaving learner, and its leased shares are freed."""
    is_disk_full: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether that is why it is paused."""
    heldout: tuple[float, float] | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The first and the latest loss that this process measured on its own held-out data.

    Only in a run without a corpus.
    """
    backlog: Backlog | None = field(default=None, metadata=OPTIONAL, repr=False)
    download_bytes_per_s: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The rate of the latest update's download; 0 if unknown."""
    workload: DeclaredWork | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Set in a script run, once the script has declared it."""
    metrics: tuple[MetricValue, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """What the script has logged since the last report."""
    evaluates: EvaluationOffer = field(default="none", metadata=OPTIONAL, repr=False)
    is_accelerated: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether the learner measures on an accelerator, and audits too."""
    learning_rate: float | None = field(default=None, metadata=OPTIONAL, repr=False)
    gradient_norm: float | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Like `learning_rate`, as in the last `OptimizerMeasured`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class RoundOpen:
    """The syncer's request for a fragment's deltas. A later attempt of a round replaces the earlier one."""

    kind: Literal["round_open"] = "round_open"
    round: int
    fragment: FragmentId
    attempt: int
    version: Version
    """The fragment's current version: a fresh contribution is based on it."""
    base: Digest
    collect_at: str
    """Unused; stored tapes contain it. `CollectorTable` says where to upload."""
    progress_ms: int = 1000
    """The requested interval between `Progress` messages. A learner shortens it if necessary to stay live."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Sampled:
    """A learner's notice that it has sampled a delta for a round, so the syncer can expect an upload."""

    kind: Literal["sampled"] = "sampled"
    round: int
    fragment: FragmentId
    attempt: int


@dataclass(frozen=True, kw_only=True, slots=True)
class Contribution:
    """A learner's announcement of an encoded delta, which allows its upload. Repeated after a reconnection."""

    kind: Literal["contribution"] = "contribution"
    id: ContributionId
    round: int
    attempt: int
    base_version: Version
    first_step: int
    steps: int
    tokens: int
    tokens_unmerged: int
    cursor: int
    blob: BlobRef


Verdict = Literal["held", "kept_late", "refused", "rejected"]


@dataclass(frozen=True, kw_only=True, slots=True)
class Decision:
    """The syncer's verdict on a contribution. A merge is not reported here, but by its commit."""

    kind: Literal["decision"] = "decision"
    id: ContributionId
    verdict: Verdict
    """`held`: received and valid. `kept_late`: waits for the next round. `refused`: the learner keeps the work for a
    later round. `rejected`: bad work, which the learner drops.
    """
    reason: Text


@dataclass(frozen=True, kw_only=True, slots=True)
class Goodbye:
    """A peer's notice that it is leaving on purpose, so no round waits for it."""

    kind: Literal["goodbye"] = "goodbye"
    reason: Text
    has_ended: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether the learner's script came to its own end."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Durable:
    """The syncer's notice that a majority of the electors has stored the chain up to this entry.

    Peers apply only durable entries, so no later syncer can revoke a version that a learner has adopted.
    """

    kind: Literal["durable"] = "durable"
    seq: Seq
    digest: Digest
    names: tuple[NamedPeer, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """As in `Welcome`, but only if they have changed."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ShareReport:
    """Learner to syncer: the cursors that moved since its last report on this connection. Idempotent."""

    kind: Literal["share_report"] = "share_report"
    shares: tuple[ShareCursor, ...]
    wanted: int
    """How many shares it wants to hold; 0 if it reads none."""


@dataclass(frozen=True, kw_only=True, slots=True)
class ShareGrant:
    """Syncer to learner: all shares that it holds as of the durable entry `seq`."""

    kind: Literal["share_grant"] = "share_grant"
    seq: Seq
    shares: tuple[ShareCursor, ...]
    withheld: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """The learner is suspect: it gets no shares and should not wait for any."""
    amendment: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The number of the last amendment of the weights, without which the learner would read these shares wrongly."""


# ---- merging: effects and events that also travel between the syncer and its collectors ------------------------

FailureCause = Literal["", "not_announced", "implausible", "disk_full", "peer_disk_full"]
"""The kind of a handler's failure, where code branches on it. The event's `reason` is only for display."""


@dataclass(frozen=True, slots=True)
class MergeInput:
    """One contribution to merge, with its weight before normalisation."""

    peer: PeerId
    blob: BlobRef
    base_version: Version
    weight: float
    """The merge weight after the caps in `chain/plausibility.py`, not normalised."""
    scale: float = 1.0
    """The factor by which the delta is multiplied before the merge."""


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge the deltas, take the outer step and encode the update; answered by `Merged` or `MergeFailed`."""

    fragment: FragmentId
    round: int
    attempt: int
    version: Version
    """The fragment version that the merge produces."""
    inputs: tuple[MergeInput, ...]
    eta: float
    mu: float
    codec: CodecSpec
    """The codec of the update."""
    portion: float = 1.0
    """The factor on the merged gradient: the participants' share of the weight of all training learners."""
    rule: MergeRule | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The planned merge rule, in a run with adaptive settings. Otherwise the manifest's applies."""


@dataclass(frozen=True, slots=True)
class Audit:
    """Measure the loss on a sample at Theta, then at Theta plus each scaled delta; answered by Audited."""

    fragment: FragmentId
    inputs: tuple[MergeInput, ...]


@dataclass(frozen=True, slots=True)
class ContributionChecked:
    """The result of `CheckContribution`: whether the frame decodes for its fragment, and its measurements."""

    id: ContributionId
    ok: bool
    reason: str
    norm: float
    cosines: tuple[tuple[str, float], ...] | None = field(default=None, metadata=OPTIONAL)
    """The delta's cosines with the fragment's recent deltas, by peer id prefix. None if not measured."""
    momentum_cosine: float = field(default=0.0, metadata=OPTIONAL)
    """The delta's cosine with the direction in which the outer momentum moves Theta."""
    density: float = field(default=1.0, metadata=OPTIONAL)
    """The fraction of the fragment's values that the frame contains."""
    cause: FailureCause = field(default="", metadata=OPTIONAL)


@dataclass(frozen=True, slots=True)
class Merged:
    """The merge and outer step requested by `Merge` are done and on disk, but not yet committed."""

    fragment: FragmentId
    round: int
    attempt: int
    update: BlobRef
    state_digest: Digest
    momentum_digest: Digest
    rbar: float
    rho: float | None


@dataclass(frozen=True, slots=True)
class MergeFailed:
    """A merge failed and changed nothing. `culprit` is the learner whose contribution caused that, if any."""

    fragment: FragmentId
    round: int
    attempt: int
    reason: str
    culprit: PeerId | None
    cause: FailureCause = field(default="", metadata=OPTIONAL)


@dataclass(frozen=True, slots=True)
class Audited:
    """The result of `Audit`: the loss at Theta, then the loss with each input applied.

    A loss that is not finite is None. `losses` is empty if nothing was measured.
    """

    fragment: FragmentId
    losses: tuple[float | None, ...]
    paused_ms: int = field(default=0, metadata=OPTIONAL, repr=False)
    """For how long a learner stopped training for it, or 0 if that is unknown."""


@dataclass(frozen=True, slots=True)
class Collector:
    """A standby that receives, checks and merges the contributions to some fragments for the syncer."""

    peer: PeerId
    address: str
    fragments: tuple[FragmentId, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class CollectorTable:
    """Syncer to peer: all current collectors. The syncer itself collects the fragments that are not listed."""

    kind: Literal["collector_table"] = "collector_table"
    collectors: tuple[Collector, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class ExpectDelta:
    """Syncer to collector: accept a contribution, check it and answer with `DeltaReport`. Idempotent."""

    kind: Literal["expect_delta"] = "expect_delta"
    id: ContributionId
    blob: BlobRef
    fetch: bool
    """Whether the learner uploaded the blob to the syncer, from which the collector must download it."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DropDelta:
    """Syncer to collector: delete a contribution."""

    kind: Literal["drop_delta"] = "drop_delta"
    id: ContributionId


@dataclass(frozen=True, kw_only=True, slots=True)
class MergeRequest:
    """Syncer to collector: merge into the version that entry `base` produced, and answer with `MergeReport`."""

    kind: Literal["merge_request"] = "merge_request"
    base: Digest
    merge: Merge


@dataclass(frozen=True, kw_only=True, slots=True)
class AuditRequest:
    """Syncer to collector or learner: audit some contributions, and answer with `AuditReport`."""

    kind: Literal["audit_request"] = "audit_request"
    audit: Audit
    number: int = field(default=0, metadata=OPTIONAL, repr=False)
    """Counts a term's requests to learners from 1. It is 0 for a collector."""


@dataclass(frozen=True, kw_only=True, slots=True)
class DeltaReport:
    """Collector to syncer: the result of checking a contribution."""

    kind: Literal["delta_report"] = "delta_report"
    blob: BlobRef
    result: ContributionChecked
    is_missing: bool = False
    """Whether the collector failed to download the blob. The result then gives the reason."""


@dataclass(frozen=True, kw_only=True, slots=True)
class MergeReport:
    """Collector to syncer: the result of a merge. The syncer downloads the update and verifies its digests."""

    kind: Literal["merge_report"] = "merge_report"
    result: Merged | MergeFailed


@dataclass(frozen=True, kw_only=True, slots=True)
class AuditReport:
    """Collector or learner to syncer: the result of the `AuditRequest` with the same `number`."""

    kind: Literal["audit_report"] = "audit_report"
    result: Audited
    number: int = field(default=0, metadata=OPTIONAL, repr=False)


CollectorRequest = ExpectDelta | DropDelta | MergeRequest | AuditRequest
CollectorReport = DeltaReport | MergeReport | AuditReport

Message = (
    Hello
    | Welcome
    | Progress
    | RoundOpen
    | Sampled
    | Contribution
    | Decision
    | Durable
    | Goodbye
    | ShareReport
    | ShareGrant
    | TrainingLimit
    | EvaluationRequest
    | EvaluationReport
    | LearnerLoss
    | Ballot
    | CollectorTable
    | CollectorRequest
    | CollectorReport
)


@dataclass(frozen=True, kw_only=True, slots=True)
class Envelope:
    """A message with its sender and recipient. The signature covers the exact bytes sent, including these fields."""

    run: RunId
    branch: BranchId
    term: Term
    boot: BootId
    sender: PeerId
    to: PeerId
    nonce: str
    """The connection's nonce, chosen by the accepting side. It prevents replays on another connection."""
    number: int
    """A counter for the connection. An envelope is dropped unless its number is above the previous one."""
    message: Message = field(metadata={"discriminator": "kind"})
    """The metadata lets a parser choose the type by `kind`, instead of trying every type in turn."""


# ---- snapshots -------------------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True, slots=True)
class FragmentHead:
    """A fragment's newest version on the chain."""

    version: Version
    base: Digest
    """Digest of the entry that made this version (`found` for version 0)."""
    state_digest: Digest
    momentum_digest: Digest
    mu: float | None = None
    """The outer momentum coefficient in the commit that made this version; None for version 0, as is `rho`."""
    rho: float | None = None
    rollback: int = field(default=0, metadata=OPTIONAL, repr=False)


def is_partly_restored(heads: Sequence[FragmentHead]) -> bool:
    """Whether a rollback has reached only some of the fragments."""
    return any(head.rollback != heads[0].rollback for head in heads)


def completed_rollback(heads: Sequence[FragmentHead]) -> int:
    """Return the entry at which the last rollback began, if it has reached every fragment; otherwise 0."""
    return heads[0].rollback if heads and not is_partly_restored(heads) else 0


@dataclass(frozen=True, kw_only=True, slots=True)
class Snapshot:
    """The outer state as of `seq`, one blob per fragment: raw little-endian float32, checked by the digests in `heads`.

    Signed by the syncer of `term`, like an entry.
    """

    kind: Literal["snapshot"] = "snapshot"
    run: RunId
    branch: BranchId
    term: Term
    seq: Seq
    head_digest: Digest
    heads: tuple[FragmentHead, ...]
    theta: tuple[BlobRef, ...]
    momentum: tuple[BlobRef, ...]
    tokens_per_fragment: tuple[int, ...]
    num_elements: tuple[int, ...]
    layout_digest: Digest
    progress: float
    roster: tuple[Elector, ...]
    """The electors at `seq`."""
    roster_seq: Seq
    opened: Opened
    """The syncer of `term`."""
    amended: tuple[Amended, ...] = ()
    """The amendments to the manifest that are in force at `seq`."""
    lineage: int = 0
    """Number of the reform that began the branch; 0 for `found`."""
    plan: FleetPlan | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The syncer's newest plan at `seq`, in a run with adaptive settings."""
