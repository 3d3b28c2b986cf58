"""Move the ledger to a chain base, which replaces the entries before it."""

from __future__ import annotations

from collections.abc import Sequence

from geo_diloco.manifest import FragmentId, MonoMs
from geo_diloco.protocol.amendments import newest_number
from geo_diloco.protocol.ballots import Head, Rank, Root
from geo_diloco.protocol.chain.base import OwnWork, gap_commit, ledger_from
from geo_diloco.protocol.chain.durable import DurableState
from geo_diloco.protocol.chain.ledger import NO_SEQ, Ledger
from geo_diloco.protocol.chain.notices import Outcome
from geo_diloco.protocol.effects import Note
from geo_diloco.protocol.events import ChainBase, SnapshotLoaded
from geo_diloco.protocol.reasons import Why


def root_of(at: SnapshotLoaded) -> Root:
    return Root(
        head=Head(Rank(at.lineage, at.term, at.seq), at.head_digest),
        branch=at.branch,
        roster=at.roster,
        roster_seq=at.roster_seq,
        opened=at.opened,
        amendments=newest_number(at.amended),
    )


def is_ahead(durable: DurableState, at: SnapshotLoaded) -> bool:
    """Return whether a base's position is ahead of all known entries, so that loading it undoes no commit."""
    ledger, election = durable.ledger, durable.election
    if election.role == "syncer" or at.lineage < election.record.lineage:
        return False
    if at.seq <= ledger.seq or root_of(at).head.rank <= election.head.rank:
        return False
    pairs = zip(at.heads, ledger.heads, strict=False)
    return all(new.version > old.version or new.base == old.base for new, old in pairs)


def advance_to_base(durable: DurableState, at: SnapshotLoaded) -> Outcome:
    """Apply the entries up to a base that is on the known chain, and request the later ones."""
    head = root_of(at).head
    if durable.seq <= at.seq:
        durable.head = head
    outcome = durable.advance_to(head)
    durable.fold.awaits_ledger = durable.seq > durable.ledger.seq
    return [*outcome, durable.fetch_missing()]


def skip_to_base(durable: DurableState, base: ChainBase, own: Sequence[OwnWork], now: MonoMs) -> Outcome:
    """Move the ledger forward to a base, and download the fragments that changed in between."""
    at, root = base.position, root_of(base.position)
    has_state = durable.retention.has_snapshot_from(at.seq)
    after = _ledger_at(durable, base)
    outcome = _skip_commits(durable, after, own)
    _replace_ledger(durable, after)
    durable.hooks.skipped()
    outcome += durable.revert_fold()
    if durable.seq <= at.seq:
        durable.head = root.head
    durable.fold.awaits_ledger = durable.seq > at.seq
    durable.election.skip_to(root, now, has_state=has_state)
    return outcome if has_state else [*outcome, Note("chain", Why.SKIPPING_AHEAD(at.seq))]


def switch_to_base(durable: DurableState, base: ChainBase, now: MonoMs) -> Outcome:
    """Replace the ledger with one that shares no known history with it, and download every fragment again."""
    root = root_of(base.position)
    after = _ledger_at(durable, base)
    versions = [head.version for head in durable.ledger.heads]
    durable.retention.rewind(NO_SEQ)
    _replace_ledger(durable, after)
    replaced = durable.fold.rewind(versions, after.heads, unrelated=True)
    rewound = durable.hooks.rewound(NO_SEQ)
    durable.head = root.head
    durable.fold.awaits_ledger = False
    durable.election.skip_to(root, now, has_state=False)
    return [Note("chain", Why.CANNOT_ROLL_BACK(after.seq), "warning"), *rewound, *replaced]


def _skip_commits(durable: DurableState, after: Ledger, own: Sequence[OwnWork]) -> Outcome:
    """Pass one `gap_commit` for each changed fragment to the learner and the fold."""
    ledger = durable.ledger
    outcome: Outcome = []
    for p, head in enumerate(after.heads):
        commit = gap_commit(ledger, after, FragmentId(p), own[p] if own else None)
        is_new = not ledger.heads or head.version > ledger.heads[p].version
        if is_new and not durable.fold.contains(commit):
            durable.hooks.applied(commit)
            outcome += durable.fold.skip(commit, head.base)
    return outcome


def _ledger_at(durable: DurableState, base: ChainBase) -> Ledger:
    return ledger_from(base, gain_max=durable.ledger.gain_max, only=durable.ledger.only)


def _replace_ledger(durable: DurableState, after: Ledger) -> None:
    durable.ledger.copy_from(after)
    durable.tail.clear()
    durable.restart_history()
