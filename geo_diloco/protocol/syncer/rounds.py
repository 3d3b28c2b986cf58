"""Hold the state of a round that the quorum rule and the commit need."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from geo_diloco.manifest import Digest, FragmentId, MonoMs, OuterSpec, PeerId, SyncSpec, Version
from geo_diloco.protocol.chain.plausibility import Counted
from geo_diloco.protocol.effects import MergeInput
from geo_diloco.protocol.events import Merged
from geo_diloco.protocol.messages import Commit, EntryHeader, LeftOut, Participant
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.syncer.inbox import InboxItem
from geo_diloco.protocol.syncer.membership import Member
from geo_diloco.protocol.syncer.quorum import QuorumInputs
from geo_diloco.protocol.syncer.tally import RunConditions, Tally

LEFT_OUT_MAX = 128
"""The most left-out learners that a commit lists. The limit keeps the chain small, because every peer stores it."""


@dataclass(frozen=True, slots=True)
class ClosedRound:
    """The contents of a round at the moment when it closed, from which its commit is built."""

    at: MonoMs
    taken: tuple[InboxItem, ...]
    """The contributions to merge, sorted by peer id."""
    left_out: tuple[LeftOut, ...]
    quorum_wait_ms: int
    grace_ms: int
    reason: Text
    live: int
    outer: OuterSpec
    """The outer optimizer's settings at closing. An amendment affects only rounds that close later."""
    counted: tuple[Counted, ...] = ()
    """The capped tokens, weight and norm of each contribution in `taken`."""
    portion: float = 1.0
    """The participants' share of the weight of all training learners (`syncer/weights.py`)."""
    rbar_min: float = 0.0
    """The weighted mean of the deltas' norms, which is a lower bound for `Commit.rbar`.

    It keeps the small deltas of slow learners from lowering the limit on a fast learner's carry.
    """


@dataclass(slots=True)
class Round:
    """An open round of one fragment."""

    number: int
    fragment: FragmentId
    version: Version
    """The fragment's current version, on which a fresh contribution is based."""
    base: Digest
    opened_at: MonoMs
    due_again: int
    """Reading of the inner clock, in micro-steps, at which the fragment is due again."""
    attempt: int = 1
    is_last: bool = False
    """Whether it served as a closing round, whose timing says nothing about the run's load."""
    sampled: dict[PeerId, int] = field(default_factory=dict)
    """For each learner that sent `Sampled`, the milliseconds from opening the round to that message."""
    quorum_at: MonoMs | None = None
    was_due: bool = False
    """Whether a slow uplink delayed the quorum so long that the fragment's next round was already due."""
    majority_at: MonoMs | None = None
    """In a paced run, when at most half of the learners were still missing."""
    merged_at: MonoMs | None = None
    closing: ClosedRound | None = None
    """The round's frozen contents, set while it is being merged or sealed."""
    retry_at: MonoMs | None = None
    """The earliest time to merge again, after a failure that no contribution caused."""
    recheck_at: MonoMs | None = None
    """When the quorum decision can change without an event."""
    reason: Text = field(default_factory=Why.ROUND_OPENED)

    is_dirty: bool = True
    """Whether the round has changed since its last quorum decision."""
    tally: Tally = field(default_factory=Tally)

    def quorum_inputs(
        self, now: MonoMs, conditions: RunConditions, due_again_ms: int | None, sync: SyncSpec
    ) -> QuorumInputs:
        """Return the inputs of `quorum.decide`, and record when the quorum was reached."""
        if self.tally.fresh < sync.quorum:
            self.quorum_at, self.was_due = None, False
        elif self.quorum_at is None:
            self.quorum_at, self.was_due = now, due_again_ms == 0 and self.tally.num_slow > 0
        return self.tally.quorum_inputs(
            now,
            conditions,
            opened_at=self.opened_at,
            quorum_at=self.quorum_at,
            due_again_at=None if due_again_ms is None else MonoMs(now + due_again_ms),
            was_due=self.was_due,
            sync=sync,
        )


def close_round(
    round_: Round,
    held: dict[PeerId, InboxItem],
    live: list[Member],
    *,
    now: MonoMs,
    reason: Text,
    outer: OuterSpec,
) -> ClosedRound:
    """Select the contributions to merge, and list the live learners that are left out."""
    taken = tuple(held[peer] for peer in sorted(held) if held[peer].ready)
    taken_peers = {item.contribution.id.peer for item in taken}
    left_out = tuple(
        LeftOut(peer=member.peer, reason=_why_left_out(member.peer, round_, held))
        for member in live
        if member.peer not in taken_peers
    )[:LEFT_OUT_MAX]
    quorum_at = now if round_.quorum_at is None else round_.quorum_at
    return ClosedRound(
        at=now,
        taken=taken,
        left_out=left_out,
        quorum_wait_ms=quorum_at - round_.opened_at,
        grace_ms=now - quorum_at,
        reason=reason,
        live=len(live),
        outer=outer,
    )


def also_left_out(
    closing: ClosedRound, peers: list[PeerId], round_: Round, held: dict[PeerId, InboxItem]
) -> ClosedRound:
    """Add learners that are not live to those that a closed round lacks."""
    more = tuple(LeftOut(peer=peer, reason=_why_left_out(peer, round_, held)) for peer in peers)
    return replace(closing, left_out=(closing.left_out + more)[:LEFT_OUT_MAX], live=closing.live + len(more))


def _why_left_out(peer: PeerId, round_: Round, held: dict[PeerId, InboxItem]) -> Reason:
    if peer in held:
        return Why.NOT_UPLOADED()
    return Why.NOT_ENCODED() if peer in round_.sampled else Why.NOT_SAMPLED()


def merge_inputs(closing: ClosedRound) -> tuple[MergeInput, ...]:
    return tuple(
        MergeInput(
            peer=item.contribution.id.peer,
            blob=item.contribution.blob,
            base_version=item.contribution.base_version,
            weight=counted.weight,
            scale=counted.scale,
        )
        for item, counted in zip(closing.taken, closing.counted, strict=True)
    )


def participants(closing: ClosedRound) -> tuple[Participant, ...]:
    """Return the participants as the commit lists them. Their weights sum to the merge's portion."""
    total = sum(counted.weight for counted in closing.counted)
    return tuple(
        Participant(
            peer=item.contribution.id.peer,
            base=item.contribution.id.base,
            base_version=item.contribution.base_version,
            first_step=item.contribution.first_step,
            last_step=item.contribution.id.last_step,
            steps=item.contribution.steps,
            tokens=counted.tokens,
            tokens_unmerged=counted.tokens_unmerged,
            contribution=item.contribution.blob,
            weight=counted.weight / total * closing.portion,
            norm=counted.norm,
        )
        for item, counted in zip(closing.taken, closing.counted, strict=True)
    )


def commit_of(round_: Round, merged: Merged, header: EntryHeader, *, tokens_total: int, progress: float) -> Commit:
    """Return the commit entry of a merged round."""
    closing = round_.closing
    assert closing is not None
    return Commit(
        header=header,
        fragment=round_.fragment,
        version=Version(round_.version + 1),
        round=round_.number,
        attempt=round_.attempt,
        update=merged.update,
        state_digest=merged.state_digest,
        momentum_digest=merged.momentum_digest,
        eta=closing.outer.eta,
        mu=closing.outer.mu,
        participants=participants(closing),
        left_out=closing.left_out,
        quorum_wait_ms=closing.quorum_wait_ms,
        grace_ms=closing.grace_ms,
        close_reason=closing.reason,
        rbar=max(merged.rbar, closing.rbar_min),
        rho=merged.rho,
        tokens_total=tokens_total,
        progress=progress,
    )
