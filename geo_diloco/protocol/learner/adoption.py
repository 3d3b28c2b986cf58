"""Track the versions that a learner adopts, and the entry that its checkpoint resumes from.

A commit is folded, then ordered from the training thread, then accounted for when that thread reports it. A reform can
revoke it at any of these stages.

The resume point lags behind the ledger, because a restarted process must see every commit that its replica lacks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geo_diloco.manifest import FragmentId, PeerId, Seq, Version
from geo_diloco.protocol.chain.fold import Step
from geo_diloco.protocol.chain.ledger import Ledger, head_of, id_of
from geo_diloco.protocol.effects import Adopt, DiscardWork, Effect, Reset, TokensDropped, TokensMerged
from geo_diloco.protocol.events import Adopted, SnapshotLoaded
from geo_diloco.protocol.learner.accounts import Account
from geo_diloco.protocol.messages import (
    Commit,
    Contribution,
    ContributionId,
    Entry,
    FragmentHead,
    Participant,
    is_partly_restored,
)


@dataclass(frozen=True, slots=True)
class _Position:
    """The chain after one entry."""

    snapshot: SnapshotLoaded
    commit: tuple[FragmentId, Version] | None
    """What has to be adopted before a checkpoint may resume there."""


class ResumePoint:
    """Tracks the newest entry up to which every commit is adopted, and the entries after it."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._floor = self._here(None)
        self._ahead: deque[_Position] = deque()
        """Entries not known to be adopted yet, oldest first."""

    def start(self) -> None:
        """The ledger is loaded, and all it holds is adopted."""
        self._floor = self._here(None)

    def folded(self, entry: Entry) -> None:
        """The ledger took that entry. No checkpoint resumes beyond the last commit of a run: that it is finished is
        for whoever resumes to hear from the chain."""
        if self._ledger.finished is not None:
            return
        self._ahead.append(self._here((entry.fragment, entry.version) if isinstance(entry, Commit) else None))

    def adopted(self, heads: Sequence[FragmentHead]) -> None:
        """Up to the newest entry with no unadopted commit before it."""
        while self._ahead:
            commit = self._ahead[0].commit
            if commit is not None and heads[commit[0]].version < commit[1]:
                break
            self._floor = self._ahead.popleft()

    def rewound(self, to: Seq) -> None:
        """The owner's reform left behind what came after `to`, and the ledger is back there."""
        self._ahead = deque(each for each in self._ahead if each.snapshot.seq <= to)
        if self._floor.snapshot.seq > to:
            self._floor = self._here(None)

    def snapshot(self, heads: Sequence[FragmentHead]) -> SnapshotLoaded:
        """For a checkpoint taken now. Commits after it that are adopted already are in its heads: the ledger passes
        over them."""
        self.adopted(heads)
        return replace(self._floor.snapshot, heads=tuple(heads))

    def _here(self, commit: tuple[FragmentId, Version] | None) -> _Position:
        return _Position(self._ledger.snapshot(), commit)


MERGED_REMEMBERED = 4096
"""Commits with work of ours that could be taken back."""
CARRY_ALL = 1e30
"""As length of the others' deltas: nothing of the carry is cut."""


@dataclass(slots=True)
class Adoption:
    """An adoption ordered from the training thread: what it will mean for the books."""

    step: Step
    taken: tuple[Participant, ...]
    """Our participations in its commits, oldest first."""
    remembered: bool
    """Whether all we took part with is the contribution in our books."""
    head: FragmentHead
    """What is adopted then."""
    back_to: Seq | None = None
    """The owner's reform left behind what came after that entry before the training thread got there."""

    @property
    def abandoned(self) -> bool:
        return self.back_to is not None

    def left_behind(self, peer: PeerId) -> int:
        """Tokens of that peer in the commits that do not go on; over several commits some may."""
        after = [
            commit for commit in self.step.commits if self.back_to is not None and commit.header.seq > self.back_to
        ]
        return sum(each.tokens_unmerged for commit in after for each in commit.participants if each.peer == peer)


class Adoptions:
    """Tracks each fragment's adopted version, pending orders and this learner's merged work."""

    def __init__(self, peer: PeerId, ledger: Ledger) -> None:
        self._peer = peer
        self._ledger = ledger
        self.heads: list[FragmentHead] = []
        """What is adopted."""
        self._back_at: list[FragmentHead] = []
        """Where the newest reform set the ledger back to: a version that is reached without a commit."""
        self._ordered: list[deque[Adoption]] = []
        """Oldest first."""
        self._taken: list[dict[ContributionId, Version]] = []
        """Own work that commits on our ledger took, and the version they made, until that is adopted."""
        self._merged: deque[tuple[Seq, FragmentId, int]] = deque(maxlen=MERGED_REMEMBERED)
        """Tokens of ours that commits took, by their seq: if they are abandoned, so is that work."""

    def start(self) -> None:
        """The ledger is loaded, and all it holds is adopted."""
        self.heads, self._back_at = list(self._ledger.heads), list(self._ledger.heads)
        self._ordered = [deque() for _ in self.heads]
        self._taken = [{} for _ in self.heads]

    def folded(self, commit: Commit) -> None:
        """The ledger took that commit."""
        for each in commit.participants:
            if each.peer == self._peer:
                self._taken[commit.fragment][id_of(each, commit.fragment)] = commit.version

    def has_taken(self, claim: ContributionId) -> bool:
        """Whether a commit on our chain took it, and is not adopted yet. The ledger's own memory does not reach as far
        back as one who was away for long may need."""
        return claim in self._taken[claim.fragment]

    def is_ordered(self, fragment: FragmentId) -> bool:
        """Whether an adoption is under way. A rollback is one adoption of all fragments."""
        return bool(self._ordered[fragment]) or is_partly_restored(self.heads)

    def carried_to(self, fragment: FragmentId) -> FragmentHead:
        """The newest ordered version, if the orders only carry the replica's work along; else the adopted one."""
        ordered = self._ordered[fragment]
        if not ordered or any(each.taken or each.abandoned for each in ordered):
            return self.heads[fragment]
        return ordered[-1].head if ordered[-1].head.rollback == self.heads[fragment].rollback else self.heads[fragment]

    def reached(self, step: Step, contribution: Contribution | None) -> list[Effect]:
        """The outer state reached a version: order its adoption. `contribution`: the one in our books."""
        fragment = step.fragment
        mine = tuple(taken for commit in step.commits for taken in commit.participants if taken.peer == self._peer)
        known = None if contribution is None else contribution.id
        remembered = all(id_of(taken, fragment) == known for taken in mine)
        head = head_of(step.commits[-1], step.base) if step.commits else self._back_at[fragment]
        ordered = self._ordered[fragment]
        previous = ordered[-1].head if ordered else self.heads[fragment]
        discard: list[Effect] = [DiscardWork(None)] if head.rollback != previous.rollback else []
        ordered.append(Adoption(step, mine, remembered, head))
        if not remembered:
            return [Reset(fragment, step.version), *discard]
        if not step.commits:
            return [Adopt(fragment, step.version, None, CARRY_ALL), *discard]
        blob = contribution.blob if mine and contribution is not None else None
        return [Adopt(fragment, step.version, blob, step.commits[-1].rbar), *discard]

    def done(self, fragment: FragmentId, version: Version) -> Adoption | None:
        """The training thread adopted that version; none if it was not the next one ordered."""
        ordered = self._ordered[fragment]
        if not ordered or ordered[0].step.version != version:
            return None
        adoption = ordered.popleft()
        if not adoption.abandoned:
            self.heads[fragment] = adoption.head
            taken = self._taken[fragment]
            self._taken[fragment] = {claim: made for claim, made in taken.items() if made > version}
        return adoption

    def book(self, adoption: Adoption, account: Account, event: Adopted) -> list[Effect]:
        """Into the books with it, as it was ordered. What was abandoned meanwhile is to be taken back then."""
        taken = adoption.taken
        for commit in adoption.step.commits:
            mine = sum(each.tokens_unmerged for each in commit.participants if each.peer == self._peer)
            if mine and (adoption.back_to is None or commit.header.seq <= adoption.back_to):
                self._merged.append((commit.header.seq, account.fragment, mine))
        if not taken:
            return list(account.adopt(event.version, event.step, event.tokens, event.scale_ppm))
        credited = sum(each.tokens_unmerged for each in taken)
        if adoption.remembered:
            merged, dropped = account.merge(event.version, event.step, event.tokens, event.scale_ppm, credited)
            return [TokensMerged(account.fragment, event.version, merged), *dropped]
        corrections = account.restart(
            event.version, event.step, event.tokens, merged=credited, last_step=taken[-1].last_step
        )
        return [TokensMerged(account.fragment, event.version, credited), *corrections]

    def take_back(self, adoption: Adoption, account: Account) -> list[Effect]:
        """It was adopted after all, on the way back to what goes on: what its abandoned commits took of ours is in
        nobody's Theta."""
        account.adopted_version = self.heads[account.fragment].version
        return self._abandon(account, adoption.left_behind(self._peer))

    def rewound(self, to: Seq, accounts: Sequence[Account]) -> list[Effect]:
        """The owner's reform left behind what came after `to`, and the ledger is back there. Fragments that differ are
        on their way and what the replica carries stays; work that the abandoned commits took is lost with them.
        A negative `to` abandons all that this learner has adopted."""
        effects: list[Effect] = []
        self._back_at = list(self._ledger.heads)
        for account, head in zip(accounts, self._ledger.heads, strict=True):
            p = account.fragment
            for adoption in self._ordered[p]:
                if adoption.step.version > head.version or adoption.abandoned or to < 0:
                    adoption.back_to = to if adoption.back_to is None else min(adoption.back_to, to)
            if account.adopted_version > head.version or to < 0:
                self.heads[p], account.adopted_version = head, head.version
            self._taken[p] = {claim: made for claim, made in self._taken[p].items() if made <= head.version and to >= 0}
            effects += self._abandon(account, sum(n for seq, q, n in self._merged if q == p and seq > to))
        self._forget_merged(to)
        return effects

    def _abandon(self, account: Account, merged: int) -> list[Effect]:
        if not merged:
            return []
        account.merged -= merged
        fragment = account.fragment
        return [TokensMerged(fragment, account.adopted_version, -merged), TokensDropped(fragment, merged, "abandoned")]

    def _forget_merged(self, after: Seq) -> None:
        self._merged = deque((each for each in self._merged if each[0] <= after), maxlen=MERGED_REMEMBERED)
