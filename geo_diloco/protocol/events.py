"""Define the events: the inputs of `PeerMachine.handle`. Its outputs are in `effects.py`.

Events are recorded on the tape, so they contain only numbers, strings and messages: no tensors, sockets or clocks.
The results that a collector sends to the syncer are defined in `messages.py`, and exported here too.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from geo_diloco.manifest import OPTIONAL, BootId, BranchId, Digest, FragmentId, PeerId, Seq, Term, Version
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.amendments import Amended, AmendmentOrder
from geo_diloco.protocol.ballots import Elector, Opened, Rank
from geo_diloco.protocol.messages import (
    Allotment,
    BlobRef,
    Contribution,
    Entry,
    EvaluationOffer,
    FragmentHead,
    Lease,
    Message,
    ShareCursor,
    Standing,
)
from geo_diloco.protocol.messages import Audited as Audited
from geo_diloco.protocol.messages import ContributionChecked as ContributionChecked
from geo_diloco.protocol.messages import FailureCause as FailureCause
from geo_diloco.protocol.messages import Merged as Merged
from geo_diloco.protocol.messages import MergeFailed as MergeFailed
from geo_diloco.protocol.metrics import MetricValue
from geo_diloco.protocol.plan import DeclaredWork, FleetPlan

# ---- events: everyone --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Tick:
    """The core's `deadline` has passed. An early or repeated tick is harmless."""


@dataclass(frozen=True, slots=True)
class EntryArrived:
    """An entry has arrived, and a handler has verified its digest and signatures, including any votes.

    Entries may arrive in any order, and repeats are ignored. `stored` means that the entry and its update, if it has
    one, are already on this peer's disk.
    """

    entry: Entry
    digest: Digest
    signer: PeerId
    stored: bool = False
    role: AccessRole = field(default="standby", metadata=OPTIONAL)
    """The role of the peer that sent the entry unasked.

    It is `standby` for an entry that was fetched or read from disk.
    """


@dataclass(frozen=True, slots=True)
class EntryStored:
    """An entry and its update are verified and on disk. A peer that may be an elector has also fsynced them."""

    digest: Digest
    link_bytes_per_s: int = field(default=0, metadata=OPTIONAL, repr=False)
    """The rate at which this peer's link has lately delivered all of its downloads, or 0 if that is not measured."""
    is_at_limit: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether that rate is the peer's own download limit."""


@dataclass(frozen=True, slots=True)
class EntryLost:
    """A stored entry's data turned out to be missing or corrupt."""

    digest: Digest


@dataclass(frozen=True, slots=True)
class SnapshotLoaded:
    """The outer state was loaded from a durable snapshot, either local or downloaded.

    This is the first event of every peer except a founder on its first start. Normally the peer's ledger starts from
    the snapshot. A peer that can become the syncer must know all work that was ever merged, so it sets `whole_chain`
    and rebuilds its ledger instead: from all entries since the founding, or from a chain base and the entries after it.
    """

    branch: BranchId
    term: Term
    seq: Seq
    head_digest: Digest
    heads: tuple[FragmentHead, ...]
    num_elements: tuple[int, ...]
    layout_digest: Digest
    tokens_per_fragment: tuple[int, ...]
    progress: float
    roster: tuple[Elector, ...]
    roster_seq: Seq
    opened: Opened | None
    """The syncer of `term`, or None before the first entry."""
    whole_chain: bool = False
    amended: tuple[Amended, ...] = ()
    """The amendments to the manifest that are in force at `seq`."""
    lineage: int = 0
    """Number of the reform that began the branch; 0 for `found`."""
    plan: FleetPlan | None = field(default=None, metadata=OPTIONAL, repr=False)
    """The syncer's newest plan at `seq`, in a run with adaptive settings."""


class Totals(NamedTuple):
    """The run's counters after entry `seq`."""

    seq: Seq
    commits: int
    tokens: int
    progress: float


class Contributor(NamedTuple):
    """A learner's merged work over the whole run. Tokens are averaged over fragments, like the run's total."""

    peer: PeerId
    tokens: int
    rounds: int


class HeldoutLoss(NamedTuple):
    seq: Seq
    loss: float


@dataclass(frozen=True, kw_only=True, slots=True)
class ChainBase:
    """The ledger at a durable entry, which replaces the entries up to there (`chain/base.py`)."""

    position: SnapshotLoaded
    bases: tuple[tuple[Digest, ...], ...]
    """For each fragment, the digests of the entries that produced its newest versions, oldest first."""
    peers: tuple[PeerId, ...]
    merged: tuple[tuple[int, int, int], ...]
    """Rows of (index in `peers`, fragment, last merged step), least recently merged first."""
    consumed: tuple[tuple[int, int, int, int], ...]
    """Rows of (index in `peers`, fragment, index in its `bases`, last step)."""
    lengths: tuple[tuple[float, ...], ...]
    lease_frontier: int
    leases: tuple[Lease, ...]
    heldout: tuple[HeldoutLoss, ...]
    totals: tuple[Totals, ...]
    contributors: tuple[Contributor, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    standings: tuple[Standing, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    former: str = field(default="", metadata=OPTIONAL, repr=False)
    """The lines of `FormerContributors`, and those of `contributors` before rounding.

    They have no size limit, so they are signed apart, and left off the tape.
    """


@dataclass(frozen=True, slots=True)
class BaseLoaded:
    """A verified chain base was loaded: from disk right after `SnapshotLoaded`, or later from a peer far ahead."""

    base: ChainBase


@dataclass(frozen=True, slots=True)
class ChainCompacted:
    """The entries before `seq` and their updates are deleted from this disk."""

    seq: Seq


@dataclass(frozen=True, slots=True)
class ChainLoaded:
    """All entries stored on this disk have been fed to the core, so it may start talking to other peers.

    `away_ms` estimates the age of the newest entry. Learners may have kept training for that long.
    """

    away_ms: int = 0


@dataclass(frozen=True, slots=True)
class SnapshotKept:
    """A durable snapshot or learner checkpoint at `seq` is on disk, so this peer needs no earlier update."""

    seq: Seq


@dataclass(frozen=True, slots=True)
class Connected:
    """A control connection to an authenticated peer is open.

    The accepting side reports this after the first valid envelope. `seeking` means that this peer dialed the connection
    to find the syncer.
    """

    peer: PeerId
    seeking: bool = False


@dataclass(frozen=True, slots=True)
class Disconnected:
    peer: PeerId
    reason: str


@dataclass(frozen=True, slots=True)
class Received:
    """A message has arrived, and a handler has verified its envelope: signature, run, nonce, number and recipient."""

    sender: PeerId
    branch: BranchId
    term: Term
    boot: BootId
    message: Message
    evidence: str = ""
    """The signed envelope, if the message is a vote."""
    role: AccessRole = field(default="standby", metadata=OPTIONAL)
    """The role in the sender's verified credential."""


@dataclass(frozen=True, slots=True)
class VotePersisted:
    """The `PersistVote` with this number, and all earlier ones, are on disk."""

    number: int


@dataclass(frozen=True, slots=True)
class Sighting:
    """A peer that the directory lists as a possible syncer. This is an unverified hint."""

    peer: PeerId
    rank: Rank
    serves: Term | None
    """The term in which the peer claims to be the syncer, if any."""


@dataclass(frozen=True, slots=True)
class Sighted:
    """A directory lookup has listed these possible syncers. Replaces the previous list."""

    sightings: tuple[Sighting, ...]


@dataclass(frozen=True, slots=True)
class SeatsWithdrawn:
    """These peers may no longer be electors or become the syncer. Replaces the previous list."""

    peers: tuple[PeerId, ...]


@dataclass(frozen=True, slots=True)
class RelayMissed:
    """Whether one of this peer's relays is down, or was so recently that other peers may not be back yet."""

    is_missed: bool


@dataclass(frozen=True, slots=True)
class StandbyDialled:
    """The result of `DialStandby`: whether that peer answered at its announced address."""

    peer: PeerId
    address: str
    ok: bool


@dataclass(frozen=True, slots=True)
class SyncerGone:
    """The last link to this process has closed, and the kernel refused a new dial at an address where it had answered.

    Each refusal is reported. A timeout is not, nor is a refusal by a proxy.
    """

    peer: PeerId
    boot: BootId


@dataclass(frozen=True, slots=True)
class DrainAsked:
    """This syncer is about to leave. It should commit its running merges, and begin no others."""


@dataclass(frozen=True, slots=True)
class HandoverAsked:
    """This syncer should hand over, because its operator asks or too few learners can reach it."""

    to: PeerId | None
    """The successor, or None to choose the best one."""
    resign: bool = False
    """Whether to end the term even if no successor catches up in time.

    Entries that are not durable are then lost, but the learners still carry that work.
    """


@dataclass(frozen=True, slots=True)
class RollbackAsked:
    """The owner wants this syncer to restore a snapshot. Each fragment's weights are stored as an update."""

    snapshot: int
    updates: tuple[BlobRef, ...]
    state_digests: tuple[Digest, ...]
    momentum_digests: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class AmendmentAsked:
    """The run's owner wants this syncer to append an amendment. A handler has verified the signature."""

    order: AmendmentOrder
    owner: PeerId
    signed: str
    """The signed form of `order`."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """This process is asked to leave the run, by SIGINT, SIGTERM or the end of the script."""

    reason: str
    within_ms: int = field(default=0, metadata=OPTIONAL)
    """If positive, a learner submits all unmerged work and waits at most this long for it to be merged."""
    has_ended: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether the script came to its own end, without being asked to stop."""


@dataclass(frozen=True, slots=True)
class UpdateLost:
    """No peer has this entry's update any more, so the fragment must be loaded from a snapshot."""

    digest: Digest
    reason: str
    is_skipped: bool = field(default=False, metadata=OPTIONAL)
    """Whether peers may still have the update, but this one prefers the snapshot."""


@dataclass(frozen=True, slots=True)
class Applied:
    """An update was applied to Theta, and the resulting digests match its commit."""

    fragment: FragmentId
    version: Version
    state_digest: Digest


@dataclass(frozen=True, slots=True)
class ApplyFailed:
    fragment: FragmentId
    version: Version
    reason: str
    cause: FailureCause = field(default="", metadata=OPTIONAL)


@dataclass(frozen=True, slots=True)
class FragmentReplaced:
    """A fragment was loaded from a verified snapshot, instead of applying the updates up to `version`."""

    fragment: FragmentId
    version: Version
    state_digest: Digest


# ---- events: syncer ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FoundRun:
    """Create the run by appending the entries `found` and `open`. This is a new founder's first event."""

    state_digests: tuple[Digest, ...]
    momentum_digests: tuple[Digest, ...]
    num_elements: tuple[int, ...]
    layout_digest: Digest


@dataclass(frozen=True, slots=True)
class Sealed:
    """The entry requested by `Seal` is signed and on disk, and what it commits is published."""

    term: Term
    seq: Seq
    digest: Digest


@dataclass(frozen=True, slots=True)
class BlobArrived:
    """An announced blob is complete and verified. Also reported if the blob was already stored."""

    blob: BlobRef


@dataclass(frozen=True, slots=True)
class FetchFailed:
    """The download requested by `FetchContribution` failed."""

    blob: BlobRef
    reason: str


@dataclass(frozen=True, slots=True)
class Evaluated:
    """The held-out loss of Theta at `seq`, in mean nats per token, or None if it could not be measured."""

    seq: Seq
    loss: float | None


@dataclass(frozen=True, slots=True)
class EvaluationTimed:
    """The syncer found out whether its own measurements take so long that learners should make them."""

    is_slow: bool
    is_large: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether learners with accelerators should measure and audit even if the syncer is not slow."""


@dataclass(frozen=True, slots=True)
class PlanProposed:
    """The syncer of this term should append a plan. It ignores one that it cannot append now."""

    term: Term
    plan: FleetPlan
    is_at_servers: bool = False
    """Whether the servers' link limits the interval, instead of the learners' own. Only status reports show it."""


@dataclass(frozen=True, slots=True)
class BytesMoved:
    """The syncer has sent or received bytes of a blob since the last such event. It is fed only in closing rounds."""


# ---- events: learner ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class UndecidedAccount:
    """A contribution that is neither merged nor refused, as saved in a checkpoint."""

    contribution: Contribution
    scale_ppm: int
    """The fraction of this work that the replica still carries after later adoptions, in parts per million."""


@dataclass(frozen=True, slots=True)
class FragmentAccount:
    """A learner's token account for one fragment, as saved in a checkpoint. Counts are the learner's own."""

    adopted_version: Version
    first_step: int
    """The last step of the last merged contribution. The next contribution's range begins there."""
    adopted_step: int
    adopted_tokens: int
    """The token count at the last adoption. New tokens are counted from here, and new steps from `adopted_step`."""
    unmerged: int
    """The tokens up to `mark` that the replica carries and has not sampled."""
    mark: int
    """The learner's total of trained tokens when `unmerged` was last updated."""
    undecided: UndecidedAccount | None


@dataclass(frozen=True, slots=True)
class Resumed:
    """A learner's checkpoint was loaded. This follows `SnapshotLoaded` and precedes all other learner events.

    `lost_steps` and `lost_tokens` count what the previous process trained after the checkpoint, according to its tape.
    """

    step: int
    tokens: int
    accounts: tuple[FragmentAccount, ...]
    lost_steps: int
    lost_tokens: int
    holds: Allotment | None = field(default=None, metadata=OPTIONAL)
    shares: tuple[ShareCursor, ...] = field(default=(), metadata=OPTIONAL)
    """The cursors of the leased shares. A run without data leases stores its position in `holds` instead."""


@dataclass(frozen=True, slots=True)
class SharesRead:
    """The data loader has read leased shares up to these cursors. The first such event is empty and requests shares."""

    shares: tuple[ShareCursor, ...]


@dataclass(frozen=True, slots=True)
class StepDone:
    """An inner step is complete.

    `step` and `tokens` are the learner's totals across restarts. `cursor` is its position in its `Allotment`.
    """

    step: int
    tokens: int
    step_time_us: int
    loss: float | None
    cursor: int


@dataclass(frozen=True, slots=True)
class OptimizerMeasured:
    """A recent inner step's learning rate, and its gradient norm before clipping. None if unknown or not finite."""

    learning_rate: float | None
    gradient_norm: float | None


@dataclass(frozen=True, slots=True)
class WorkloadDeclared:
    """The learner's script stated the size of its data and of its steps."""

    workload: DeclaredWork


@dataclass(frozen=True, slots=True)
class MetricsReported:
    """The learner's script logged these metrics."""

    metrics: tuple[MetricValue, ...]


@dataclass(frozen=True, slots=True)
class EvaluationOffered:
    """The training loop says whether it answers an `EvaluationRequest`."""

    offer: EvaluationOffer
    is_accelerated: bool = field(default=False, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class RequestEvaluated:
    """The learner measured the loss for an `EvaluationRequest`. It is None if it is not finite."""

    seq: Seq
    loss: float | None
    paused_ms: int = field(default=0, metadata=OPTIONAL, repr=False)
    """For how long a learner stopped training for it, or 0 if that is unknown."""


@dataclass(frozen=True, slots=True)
class SiteEvaluated:
    """The learner measured the run's model on its own held-out data."""

    loss: float


@dataclass(frozen=True, slots=True)
class SampleTaken:
    """The training thread copied a fragment's delta at the end of inner step `step`."""

    fragment: FragmentId
    round: int
    step: int
    tokens: int
    cursor: int


@dataclass(frozen=True, slots=True)
class DeltaEncoded:
    """The sampled delta is encoded and in the blob store."""

    fragment: FragmentId
    round: int
    blob: BlobRef
    norm: float


@dataclass(frozen=True, slots=True)
class UploadSent:
    """All bytes of an upload are sent but not yet acknowledged, so the next upload may start.

    This event is optional, and is repeated if the bytes have to be sent again.
    """

    blob: BlobRef
    collector: PeerId | None = field(default=None, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class UploadDone:
    """The syncer or collector has confirmed every piece."""

    blob: BlobRef
    bytes_per_s: int
    """The measured throughput of back-to-back uploads."""
    collector: PeerId | None = field(default=None, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class UploadFailed:
    """The syncer refused an upload, or an upload to a collector failed for any reason.

    A broken connection to the syncer is not reported, because the handler resumes by itself.
    """

    blob: BlobRef
    reason: str
    cause: FailureCause = field(default="", metadata=OPTIONAL)
    collector: PeerId | None = field(default=None, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class Adopted:
    """The training thread loaded a new version into the replica at the end of inner step `step`."""

    fragment: FragmentId
    version: Version
    step: int
    tokens: int
    scale_ppm: int
    """The factor by which the adoption scaled the carry (s in docs/design/numerics.md), in parts per million."""


@dataclass(frozen=True, slots=True)
class Saved:
    """The training thread copied model and optimizer for checkpoint `save`, at the end of inner step `step`."""

    save: int
    step: int
    tokens: int


@dataclass(frozen=True, slots=True)
class StartRequested:
    """Start training without waiting for a syncer. Ignored once training has started, and in lockstep."""


@dataclass(frozen=True, slots=True)
class Paused:
    """The training thread takes no steps until `Unpaused`. It still samples, adopts and saves."""

    is_disk_full: bool = field(default=False, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class Unpaused:
    """The training thread is about to take steps again."""


@dataclass(frozen=True, slots=True)
class LimitReached:
    """The training thread waits at its limit until `LimitLifted`. It still samples, adopts and saves."""


@dataclass(frozen=True, slots=True)
class LimitLifted:
    """The training thread no longer waits at its limit."""


@dataclass(frozen=True, slots=True)
class WorkDiscarded:
    """The training thread reset every fragment to its anchor, so the replica no longer carries any submitted work."""

    step: int
    tokens: int
    reason: str = "diverged"
    fragment: FragmentId | None = field(default=None, metadata=OPTIONAL, repr=False)
    """Set if only this fragment was reset."""


Event = (
    Tick
    | EntryArrived
    | EntryStored
    | EntryLost
    | SnapshotLoaded
    | BaseLoaded
    | ChainCompacted
    | ChainLoaded
    | SnapshotKept
    | Connected
    | Disconnected
    | Received
    | VotePersisted
    | Sighted
    | StandbyDialled
    | SeatsWithdrawn
    | RelayMissed
    | SyncerGone
    | DrainAsked
    | HandoverAsked
    | RollbackAsked
    | AmendmentAsked
    | StopRequested
    | UpdateLost
    | Applied
    | ApplyFailed
    | FragmentReplaced
    | FoundRun
    | Sealed
    | BlobArrived
    | FetchFailed
    | ContributionChecked
    | Merged
    | MergeFailed
    | Audited
    | Evaluated
    | Resumed
    | SharesRead
    | StepDone
    | SampleTaken
    | DeltaEncoded
    | UploadSent
    | UploadDone
    | UploadFailed
    | Adopted
    | Saved
    | StartRequested
    | Paused
    | Unpaused
    | LimitReached
    | LimitLifted
    | WorkDiscarded
    | SiteEvaluated
    | EvaluationTimed
    | PlanProposed
    | BytesMoved
    | EvaluationOffered
    | RequestEvaluated
    | WorkloadDeclared
    | MetricsReported
    | OptimizerMeasured
)
