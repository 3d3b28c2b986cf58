"""Define the effects: the actions that the core requests from a node's or a simulator's handlers.

A handler reports a failed effect with an event, never with an exception. The effects that the syncer can hand to a
collector are defined in `messages.py`, and exported here too.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from geo_diloco.manifest import OPTIONAL, BranchId, Digest, FragmentId, PeerId, Seq, Term, Version
from geo_diloco.protocol.ballots import VoteRecord
from geo_diloco.protocol.events import FragmentAccount, SnapshotLoaded
from geo_diloco.protocol.messages import (
    Allotment,
    BlobRef,
    Collector,
    ContributionId,
    Entry,
    EvaluationRequest,
    LearnerLoss,
    Merged,
    Message,
    ShareCursor,
)
from geo_diloco.protocol.messages import Audit as Audit
from geo_diloco.protocol.messages import Merge as Merge
from geo_diloco.protocol.messages import MergeInput as MergeInput
from geo_diloco.protocol.reasons import Reason, Text

# ---- effects: everyone -------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Send:
    """Send a message on a peer's control connection, in an envelope with this branch and term.

    Without a connection the message is dropped, unless `dial` is set and the peer can be dialed. Every message is
    either repeated later or harmless to lose.
    """

    to: PeerId
    branch: BranchId
    term: Term
    message: Message
    dial: bool = False


@dataclass(frozen=True, slots=True)
class SendEntries:
    """Send these signed entries in order. With `upload`, also send the updates that the peer lacks."""

    to: PeerId
    digests: tuple[Digest, ...]
    upload: bool


@dataclass(frozen=True, slots=True)
class PersistVote:
    """Write and fsync the vote record, in the order of the requests; answered by `VotePersisted`."""

    number: int
    record: VoteRecord


@dataclass(frozen=True, slots=True)
class SeekSyncer:
    """Find the current syncer and connect to it. If `peer` and `address` are known, try them first."""

    peer: PeerId | None
    address: str


@dataclass(frozen=True, slots=True)
class CloseConnection:
    """Close a peer's control connection after the messages already queued have been sent."""

    peer: PeerId
    reason: Text


@dataclass(frozen=True, slots=True)
class FetchEntries:
    """Fetch the entries from `from_seq` on from the current syncer; each is reported with `EntryArrived`."""

    from_seq: Seq


@dataclass(frozen=True, slots=True)
class KeepEntry:
    """Store a received entry and download its update, if any; answered by `EntryStored` or `UpdateLost`."""

    digest: Digest
    update: BlobRef | None


@dataclass(frozen=True, slots=True)
class UseCollectors:
    """Download each fragment's updates preferably from its collector, or from the syncer if it has none."""

    collectors: tuple[Collector, ...]


@dataclass(frozen=True, slots=True)
class ApplyUpdate:
    """Apply a downloaded update to Theta and any stored momentum; answered by `Applied` or `ApplyFailed`."""

    fragment: FragmentId
    version: Version
    update: BlobRef
    state_digest: Digest
    momentum_digest: Digest
    eta: float
    mu: float


@dataclass(frozen=True, slots=True)
class FetchFragment:
    """Load a fragment at `version` or later from a snapshot; answered by `FragmentReplaced`.

    The source is a local snapshot plus the updates after it, or another peer's snapshot. `version` may be lower than
    the version that this peer holds.
    """

    fragment: FragmentId
    version: Version


@dataclass(frozen=True, slots=True)
class Prune:
    """Delete these updates from disk and drop these entries from memory. The entries stay readable on disk."""

    updates: tuple[BlobRef, ...]
    entries: tuple[Digest, ...]


@dataclass(frozen=True, slots=True)
class Note:
    """Write a log line. The handler prints a repeated line only once."""

    topic: str
    reason: Reason
    level: Literal["debug", "info", "warning", "error"] = "info"


@dataclass(frozen=True, slots=True)
class RunFinished:
    """Report that the run is finished and this peer has its last entry, so training may stop."""

    reason: Text


@dataclass(frozen=True, slots=True)
class DialStandby:
    """Open a new connection to a standby's announced address, and report the result with `StandbyDialled`."""

    peer: PeerId
    address: str


@dataclass(frozen=True, slots=True)
class ReadyToLeave:
    """Report that the core has sent its last messages, so the process may exit."""


@dataclass(frozen=True, slots=True)
class RefusedForGood:
    """Report that the run permanently refuses this peer, and why."""

    reason: Reason


# ---- effects: syncer ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Seal:
    """Sign and fsync an entry, then publish what it commits; answered by `Sealed`. Only one is pending at a time."""

    entry: Entry


@dataclass(frozen=True, slots=True)
class Announce:
    """Send the signed bytes of the sealed entry `seq` to every connected peer."""

    seq: Seq


@dataclass(frozen=True, slots=True)
class AcceptBlob:
    """Allow a peer to upload this blob; answered by `BlobArrived` when the blob is complete."""

    peer: PeerId
    blob: BlobRef


@dataclass(frozen=True, slots=True)
class ForgetBlob:
    """Stop accepting or uploading a blob that the core no longer needs."""

    blob: BlobRef


@dataclass(frozen=True, slots=True)
class CheckContribution:
    """Validate an uploaded contribution against its fragment's layout; answered by `ContributionChecked`."""

    id: ContributionId
    blob: BlobRef


@dataclass(frozen=True, slots=True)
class FetchContribution:
    """Download an accepted contribution from the syncer; answered by `BlobArrived` or `FetchFailed`."""

    blob: BlobRef


@dataclass(frozen=True, slots=True)
class StageUpdate:
    """Download a collector's update and verify its digests; answered by `result` itself or by `MergeFailed`.

    This takes the place of `Merge` on the syncer. Of these two effects, only a fragment's newest one is answered.
    """

    collector: PeerId
    address: str
    merge: Merge
    result: Merged


@dataclass(frozen=True, slots=True)
class Evaluate:
    """Measure the held-out loss of the current Theta; answered by `Evaluated` with the same `seq`."""

    seq: Seq


@dataclass(frozen=True, slots=True)
class HoldWeights:
    """Keep the current Theta for the snapshot archive while learners measure it."""

    request: EvaluationRequest


@dataclass(frozen=True, slots=True)
class KeepLearnerLoss:
    """Store who measured a loss. Learners do so too."""

    result: LearnerLoss


# ---- effects: learner --------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class StartTraining:
    """Start or continue the training loop after `resume_step`, on the given share of the corpus."""

    resume_step: int
    share: int
    num_shares: int
    cursor: int
    pass_number: int


@dataclass(frozen=True, slots=True)
class EvaluateRequest:
    """Have the training thread measure the adopted weights; answered by `RequestEvaluated`."""

    request: EvaluationRequest


@dataclass(frozen=True, slots=True)
class LimitTraining:
    """Wait after the step in which the cumulative tokens reach `tokens`, and report `LimitReached`. None lifts it."""

    tokens: int | None


@dataclass(frozen=True, slots=True)
class ReadShares:
    """Read only these leased shares, lowest number first; answered by `SharesRead`. Cursors never move back."""

    shares: tuple[ShareCursor, ...]
    connected: bool
    """Whether the learner is connected to a syncer that can grant more shares."""
    amendment: int = field(default=0, metadata=OPTIONAL, repr=False)
    """As in `ShareGrant`."""


@dataclass(frozen=True, slots=True)
class TakeSample:
    """Copy a fragment's delta at the next inner-step boundary, or in lockstep at the scheduled one."""

    fragment: FragmentId
    round: int


@dataclass(frozen=True, slots=True)
class Upload:
    """Upload a blob to the collector at `collect_at`, or else the syncer; answered by `UploadDone` or `UploadFailed`.

    The core requests the next upload to the same receiver only after one of those events, or after `UploadSent`. An
    earlier upload of the blob to a collector is cancelled.
    """

    blob: BlobRef
    collect_at: str
    collector: PeerId | None = field(default=None, metadata=OPTIONAL, repr=False)


@dataclass(frozen=True, slots=True)
class Adopt:
    """Load an applied version into the replica at the next step boundary, or in lockstep tau steps after sampling.

    `participant` is this learner's delta if the commit merged it. That delta is subtracted from the carry.
    """

    fragment: FragmentId
    version: Version
    participant: BlobRef | None
    rbar: float


@dataclass(frozen=True, slots=True)
class Reset:
    """Overwrite a replica's fragment with Theta's version.

    Its unmerged tokens are dropped with the reason `restarted`.
    """

    fragment: FragmentId
    version: Version


@dataclass(frozen=True, slots=True)
class DiscardWork:
    """Reset a fragment to its anchor at the next boundary; answered by WorkDiscarded."""

    fragment: FragmentId | None
    """The fragment to reset. None resets all fragments and the inner optimizer's state, as a rollback requires."""


@dataclass(frozen=True, slots=True)
class PersistAccounts:
    """Write these token accounts beside checkpoint `save`, and make that checkpoint the newest."""

    save: int
    step: int
    tokens: int
    resume_at: SnapshotLoaded
    """The event that a resuming process gives its core before `Resumed`.

    It names each fragment's adopted version.
    """
    accounts: tuple[FragmentAccount, ...]
    holds: Allotment | None = field(default=None, metadata=OPTIONAL, repr=False)
    shares: tuple[ShareCursor, ...] = field(default=(), metadata=OPTIONAL, repr=False)
    """The cursors of the leased shares. A run without data leases stores its position in `holds` instead."""


@dataclass(frozen=True, slots=True)
class TokensMerged:
    """Record on the tape how many of this learner's tokens a commit merged."""

    fragment: FragmentId
    version: Version
    tokens: int


@dataclass(frozen=True, slots=True)
class TokensDropped:
    """Record on the tape how many of this learner's tokens will never be merged, and why.

    A negative number corrects tokens that were counted as `crashed` but turned out to be merged.
    """

    fragment: FragmentId
    tokens: int
    reason: str


Effect = (
    Send
    | SendEntries
    | PersistVote
    | SeekSyncer
    | CloseConnection
    | FetchEntries
    | KeepEntry
    | UseCollectors
    | ApplyUpdate
    | FetchFragment
    | Prune
    | Note
    | RunFinished
    | ReadyToLeave
    | DialStandby
    | RefusedForGood
    | Seal
    | Announce
    | AcceptBlob
    | ForgetBlob
    | CheckContribution
    | FetchContribution
    | Merge
    | StageUpdate
    | Audit
    | Evaluate
    | HoldWeights
    | KeepLearnerLoss
    | EvaluateRequest
    | StartTraining
    | ReadShares
    | LimitTraining
    | TakeSample
    | DiscardWork
    | Upload
    | Adopt
    | Reset
    | PersistAccounts
    | TokensMerged
    | TokensDropped
)
