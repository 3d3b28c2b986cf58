"""Define the election's internal events and effects, which are neither recorded on tapes nor sent.

The election holds back the effects that other peers can observe (`SendBallot`, `SendEntries` and the `Seal...` effects)
until `VotePersisted` confirms that the state they depend on is on disk.
"""

from __future__ import annotations

from dataclasses import dataclass

from geo_diloco.manifest import BootId, BranchId, Digest, PeerId, Seq, Term
from geo_diloco.protocol.ballots import Ballot, EntrySummary, Head, Root, Roster, SignedVote
from geo_diloco.protocol.effects import DialStandby, Note, PersistVote, SendEntries
from geo_diloco.protocol.events import (
    Disconnected,
    EntryLost,
    EntryStored,
    HandoverAsked,
    RelayMissed,
    SeatsWithdrawn,
    Sighted,
    StandbyDialled,
    SyncerGone,
    Tick,
    VotePersisted,
)
from geo_diloco.protocol.reasons import Text

# ---- events ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Started:
    """The first event of a process: its stored entries in write order, and the digests of those with all their data."""

    entries: tuple[EntrySummary, ...]
    stored: tuple[Digest, ...]
    root: Root | None = None
    """The snapshot position that precedes the first entry, if the log does not begin with `found`."""


@dataclass(frozen=True, slots=True)
class FoundingAsked:
    """A request to found the run, given only on the founder's first start."""


@dataclass(frozen=True, slots=True)
class BallotReceived:
    """A ballot has arrived, and a handler has verified its signature."""

    sender: PeerId
    branch: BranchId
    term: Term
    boot: BootId
    ballot: Ballot
    evidence: str = ""
    """The signed message, if the ballot is a vote."""
    may_serve: bool = True
    """Whether the sender's role allows it to serve."""


@dataclass(frozen=True, slots=True)
class EntriesArrived:
    """Entries have arrived in seq order, from a peer or from a reform file. Duplicates are ignored."""

    sender: PeerId
    entries: tuple[EntrySummary, ...]


@dataclass(frozen=True, slots=True)
class EntrySealed:
    """An entry that this peer created is signed and synced to disk, and so is its update."""

    entry: EntrySummary


@dataclass(frozen=True, slots=True)
class LeaveAsked:
    """This process will exit within `within_ms`, and should first give up its seat on the roster."""

    within_ms: int


@dataclass(frozen=True, slots=True)
class MissingDataAsked:
    """Ask a connected peer for the entries and updates that follow the complete part of this chain."""

    peer: PeerId


ElectionEvent = (
    Tick
    | Started
    | FoundingAsked
    | BallotReceived
    | EntriesArrived
    | EntryStored
    | EntryLost
    | EntrySealed
    | VotePersisted
    | Sighted
    | HandoverAsked
    | StandbyDialled
    | SeatsWithdrawn
    | RelayMissed
    | SyncerGone
    | Disconnected
    | LeaveAsked
    | MissingDataAsked
)

# ---- effects -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class SendBallot:
    """Send a ballot, dialling the peer if necessary and possible. The election repeats ballots that get lost."""

    to: PeerId
    branch: BranchId
    term: Term
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class StoreEntries:
    """Append these new entries to the log and fetch their updates. `EntryStored` confirms each one.

    Entries of other forks stay in the log.
    """

    entries: tuple[EntrySummary, ...]


@dataclass(frozen=True, slots=True)
class ChainMoved:
    """The chain has a new head. Any earlier entries after seq `fork` are no longer on the chain."""

    fork: Seq
    head: Head


@dataclass(frozen=True, slots=True)
class SealFound:
    """Sign and store the `found` entry with this roster."""

    term: Term
    roster: Roster


@dataclass(frozen=True, slots=True)
class SealOpen:
    """Sign and store an `open` entry directly after `head`, dropping any other entry sealed or queued meanwhile."""

    term: Term
    head: Head
    votes: tuple[SignedVote, ...]


@dataclass(frozen=True, slots=True)
class SealRoster:
    """Sign and store a `roster` entry as the next entry, if `begin_append` still allows it."""

    term: Term
    roster: Roster


@dataclass(frozen=True, slots=True)
class ServiceBegan:
    """The term's `open` entry is durable, so the syncer may open rounds."""

    term: Term


@dataclass(frozen=True, slots=True)
class ServiceEnded:
    """This peer is no longer the syncer: it must abandon its open rounds and append nothing more in this term."""

    term: Term
    reason: Text


@dataclass(frozen=True, slots=True)
class DurableReached:
    """The chain is durable up to this entry, so every later syncer will have it."""

    seq: Seq
    digest: Digest


ElectionEffect = (
    Note
    | PersistVote
    | SendBallot
    | DialStandby
    | SendEntries
    | StoreEntries
    | ChainMoved
    | SealFound
    | SealOpen
    | SealRoster
    | ServiceBegan
    | ServiceEnded
    | DurableReached
)
