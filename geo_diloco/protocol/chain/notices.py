"""What the chain tells the rest of its peer."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from geo_diloco.manifest import PeerId, Seq, Term
from geo_diloco.protocol.chain.fold import Step
from geo_diloco.protocol.effects import Effect
from geo_diloco.protocol.election.events import (
    DurableReached,
    SealFound,
    SealOpen,
    SealRoster,
    ServiceBegan,
    ServiceEnded,
)
from geo_diloco.protocol.messages import Entry


@dataclass(frozen=True, slots=True)
class SyncerChanged:
    """The chain has a new `open` entry, which names the syncer of a higher term."""

    term: Term
    peer: PeerId
    address: str


type ChainNotice = (
    Step | SyncerChanged | SealFound | SealOpen | SealRoster | ServiceBegan | ServiceEnded | DurableReached
)
type Outcome = list[Effect | ChainNotice]


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerHooks:
    """The calls that report each move of the ledger at once, before it moves again."""

    applied: Callable[[Entry], None]
    """Takes each entry that the ledger has applied, and each `gap_commit` that it is about to skip."""
    skipped: Callable[[], None]
    """Reports that the ledger has skipped ahead to a chain base."""
    rewound: Callable[[Seq], list[Effect]]
    """Takes the ledger's seq after a reform has rolled it back."""
