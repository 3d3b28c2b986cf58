"""Convert between a ledger and a `ChainBase`, and describe the commits that a peer skips by loading one."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from geo_diloco.manifest import FragmentId, PeerId, RunId, Version
from geo_diloco.protocol.chain.former import ExactWork, FormerContributors
from geo_diloco.protocol.chain.ledger import BASES_KEPT, Ledger
from geo_diloco.protocol.chain.plausibility import LENGTHS_KEPT
from geo_diloco.protocol.chain.standings import StandingTable
from geo_diloco.protocol.events import ChainBase, HeldoutLoss
from geo_diloco.protocol.messages import BlobRef, Commit, Contribution, EntryHeader, Lease, Participant


def base_of(ledger: Ledger, *, staleness_max: int) -> ChainBase:
    """Convert a founder's or standby's ledger into a chain base.

    Records of work on versions older than `staleness_max` are left out, except for each learner's last merged work.
    """
    peers: dict[PeerId, int] = {}
    merged = tuple((peers.setdefault(peer, len(peers)), p, step) for (peer, p), step in ledger.merged_until.items())
    consumed = tuple(
        (peers.setdefault(peer, len(peers)), p, index, step)
        for p in map(FragmentId, range(len(ledger.heads)))
        for index, (digest, version) in enumerate(ledger.bases[p].items())
        for peer, step in ledger.consumed.get((p, digest), {}).items()
        if ledger.heads[p].version - version <= staleness_max or ledger.merged_until.get((peer, p)) == step
    )
    return ChainBase(
        position=ledger.snapshot(),
        bases=tuple(map(tuple, ledger.bases)),
        peers=tuple(peers),
        merged=merged,
        consumed=consumed,
        lengths=tuple(tuple(ledger.lengths.get(FragmentId(p), ())) for p in range(len(ledger.heads))),
        lease_frontier=ledger.leases.frontier,
        leases=tuple(Lease(holder, ledger.leases.held_by(holder)) for holder in ledger.leases.by_holder),
        heldout=tuple(HeldoutLoss(*row) for row in ledger.heldout),
        totals=tuple(ledger.totals),
        contributors=tuple(ledger.contributors.values()),
        standings=tuple(ledger.standings),
        former=ledger.former.to_text(ledger.exact.values()),
    )


def is_well_formed(base: ChainBase) -> bool:
    """Return whether the base's tables have matching sizes and valid indices. Parsing rules out negative numbers."""
    at, count = base.position, len(base.position.num_elements)
    return (
        all(len(part) == count for part in (at.heads, at.tokens_per_fragment, base.bases, base.lengths))
        and all(
            len(digests) <= BASES_KEPT and digests[-1:] == (head.base,)
            for digests, head in zip(base.bases, at.heads, strict=True)
        )
        and all(peer < len(base.peers) and p < count for peer, p, *_ in (*base.merged, *base.consumed))
        and all(index < len(base.bases[p]) for _, p, index, _ in base.consumed)
    )


def ledger_from(base: ChainBase, *, gain_max: float, only: PeerId | None) -> Ledger:
    ledger = Ledger(gain_max=gain_max, only=only, heldout=list(base.heldout), totals=list(base.totals))
    ledger.load(base.position)
    for p, (digests, head) in enumerate(zip(base.bases, ledger.heads, strict=True)):
        ledger.bases[p] = {digest: Version(v) for v, digest in enumerate(digests, head.version - len(digests) + 1)}
        ledger.lengths[FragmentId(p)] = deque(base.lengths[p], maxlen=LENGTHS_KEPT)
    for peer, p, step in base.merged:
        if only in (None, base.peers[peer]):
            ledger.merged_until[base.peers[peer], FragmentId(p)] = step
    for peer, p, index, step in base.consumed:
        if only in (None, base.peers[peer]):
            ledger.consumed.setdefault((FragmentId(p), base.bases[p][index]), {})[base.peers[peer]] = step
    if only is None:
        ledger.leases.frontier = base.lease_frontier
        ledger.leases.apply(base.leases)
        ledger.contributors = {each.peer: each for each in base.contributors}
        ledger.former = FormerContributors.from_text(base.former)
        size = max(1, sum(ledger.num_elements))
        for row in base.contributors:  # a stored base may have only these rounded totals
            ledger.exact[row.peer] = ledger.former.pop(row.peer) or ExactWork(row.peer, row.tokens * size, row.rounds)
        ledger.standings = StandingTable(base.standings)
    return ledger


class OwnWork(NamedTuple):
    """What a learner knows of its work on one fragment."""

    peer: PeerId
    first_step: int
    """The inner step at which the replica's unmerged work on the fragment begins."""
    undecided: Contribution | None


def gap_commit(before: Ledger, after: Ledger, fragment: FragmentId, own: OwnWork | None) -> Commit:
    """Return one synthetic commit that stands for all commits of a fragment that loading a chain base skips.

    The commit has no update. It lets the `Fold` and the learner's token accounts move from `before` to `after`.
    """
    head, lengths = after.heads[fragment], after.lengths[fragment]
    return Commit(
        header=EntryHeader(run=RunId(""), branch=after.branch, term=after.term, seq=after.seq, prev=""),
        fragment=fragment,
        version=head.version,
        round=0,
        attempt=0,
        update=BlobRef(head.base, 0),
        state_digest=head.state_digest,
        momentum_digest=head.momentum_digest,
        eta=0.0,
        mu=head.mu or 0.0,
        participants=() if own is None else _merged_in_gap(before, after, fragment, own),
        left_out=(),
        quorum_wait_ms=0,
        grace_ms=0,
        close_reason="",
        rbar=sum(lengths) / max(1, len(lengths)),
        rho=head.rho,
        rollback=head.rollback,
        tokens_total=after.tokens_total(),
        progress=after.progress,
    )


def _merged_in_gap(before: Ledger, after: Ledger, fragment: FragmentId, own: OwnWork) -> tuple[Participant, ...]:
    """Return this learner as a participant if the skipped commits merged any of its work.

    Only the last merged step is known. Unless that step ends the undecided contribution, the learner resets the
    fragment.
    """
    first, last = (each.merged_until.get((own.peer, fragment), 0) for each in (before, after))
    sent = own.undecided if own.undecided is not None and first < own.undecided.id.last_step <= last else None
    if sent is None and last <= max(first, own.first_step):
        return ()
    base = before.heads[fragment].base if sent is None else sent.id.base
    participant = Participant(
        peer=own.peer,
        base=base,
        base_version=before.heads[fragment].version,
        first_step=first,
        last_step=last,
        steps=last - first,
        tokens=0,
        tokens_unmerged=0 if sent is None else sent.tokens_unmerged,
        contribution=BlobRef(base, 0),
        weight=0.0,
        norm=0.0,
    )
    return (participant,)
