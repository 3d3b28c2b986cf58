"""Move the ledger and the outer state back when a reform abandons durable entries. Nothing else can abandon them."""

from __future__ import annotations

from geo_diloco.manifest import Seq
from geo_diloco.protocol.chain.durable import DurableState
from geo_diloco.protocol.chain.notices import Outcome
from geo_diloco.protocol.effects import Note
from geo_diloco.protocol.election.events import ChainMoved
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Why


def follow_reform(durable: DurableState, moved: ChainMoved) -> Outcome:
    """Roll back if the chain has moved to a reform that abandons durable entries."""
    election, ledger = durable.election, durable.ledger
    if moved.head.rank.lineage <= ledger.lineage:
        return []
    # A later term on the way to the reform may have moved the chain already.
    fork = min(moved.fork, durable.history.last_shared(election.digest_at))
    outcome = _rewind(durable, fork) if fork < ledger.seq else []
    if durable.head is not None and election.digest_at(durable.seq) != durable.head.digest:
        durable.head = election.head_at(ledger.seq)
    return outcome


def _rewind(durable: DurableState, to: Seq) -> Outcome:
    """Roll the ledger and the outer state back to entry `to`."""
    versions = [head.version for head in durable.ledger.heads]
    rewound, abandoned = durable.history.rewind(to)
    if durable.retention.rewind(to):
        durable.election.invalidate_snapshots()
    durable.ledger.copy_from(rewound)
    commits = sum(isinstance(entry, Commit) for entry, _ in abandoned)
    for entry, digest in abandoned:  # a later reform may build on one of these
        durable.tail.restore(digest, entry)
    note = Note("chain", Why.ENTRIES_ABANDONED(len(abandoned), to, commits), "warning")
    return [note, *durable.hooks.rewound(to), *durable.fold.rewind(versions, rewound.heads)]


def roll_back_abandoned_snapshot(durable: DurableState) -> Outcome:
    """Roll back after loading, if a later reform has abandoned the entry of the loaded snapshot."""
    election = durable.election
    if durable.head is None or election.digest_at(durable.seq) in (durable.head.digest, None):
        return []
    reforms = (each for digest, each in durable.tail.reforms() if election.digest_at(each.header.seq) == digest)
    parents = (each.header.seq - 1 for each in reforms)
    at = min((seq for seq in parents if seq < durable.seq), default=None)
    if at is None:
        return []
    durable.head = election.head_at(Seq(at))
    outcome = durable.advance()
    return [*outcome, *durable.fold.rewind(durable.fold.contained, durable.ledger.heads)]
