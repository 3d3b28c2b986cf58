"""Track the versions that a learner adopts, and the entry that its checkpoint resumes from.

A commit is first applied to the ledger. Its adoption is then requested from the training thread, and is entered in the
accounts when that thread reports it. A reform can abandon the commit at any of these stages.

The resume point lags behind the ledger, because a restarted process must see every commit that its replica lacks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from math import inf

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
    awaited: Mapping[int, Version]
    """For some fragments, the version that must be adopted before a checkpoint may resume here."""


class ResumePoint:
    """Tracks the newest entry up to which every commit is adopted, and the entries after it."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._position = self._current_position({})
        self._unadopted: deque[_Position] = deque()
        """Entries not known to be adopted yet, oldest first."""

    def start(self) -> None:
        """Start at the loaded ledger's head, up to which everything counts as adopted."""
        self._position = self._current_position({})

    def folded(self, entry: Entry) -> None:
        """Track an entry that was applied to the ledger."""
        self._track({entry.fragment: entry.version} if isinstance(entry, Commit) else {})

    def skipped(self) -> None:
        """Track the chain base that the ledger has skipped to. It counts as adopted once all of its heads are."""
        self._track({p: head.version for p, head in enumerate(self._ledger.heads)})

    def _track(self, awaited: Mapping[int, Version]) -> None:
        """Queue the ledger's position, unless the run has ended: a resuming process learns that from the chain."""
        if self._ledger.finished is None:
            self._unadopted.append(self._current_position(awaited))

    def adopted(self, heads: Sequence[FragmentHead]) -> None:
        """Advance to the newest entry up to which every commit is adopted."""
        while self._unadopted:
            if any(heads[p].version < version for p, version in self._unadopted[0].awaited.items()):
                break
            self._position = self._unadopted.popleft()

    def rewound(self, to: Seq) -> None:
        """Forget the entries after `to`, which a reform has abandoned. The ledger is already rewound."""
        self._unadopted = deque(each for each in self._unadopted if each.snapshot.seq <= to)
        if self._position.snapshot.seq > to:
            self._position = self._current_position({})

    def snapshot(self, heads: Sequence[FragmentHead]) -> SnapshotLoaded:
        """Return the position from which a checkpoint taken now resumes.

        Its heads include later commits that are already adopted, so a resuming ledger skips those.
        """
        self.adopted(heads)
        return replace(self._position.snapshot, heads=tuple(heads))

    def _current_position(self, awaited: Mapping[int, Version]) -> _Position:
        return _Position(self._ledger.snapshot(), awaited)


MERGED_HISTORY_MAX = 4096
"""How many commits with this learner's work are remembered, in case a reform abandons them."""
CARRY_ALL = 1e30
"""A value for `Commit.rbar`, the norm that limits the carry, so large that the limit never applies."""


@dataclass(slots=True)
class Adoption:
    """An adoption that was requested from the training thread and is not yet entered in the accounts."""

    step: Step
    participations: tuple[Participant, ...]
    """This learner's contributions in the adopted commits, oldest first."""
    is_known: bool
    """Whether this process knows all of `participations`. If not, an earlier process submitted some."""
    head: FragmentHead
    """The fragment's head after the adoption."""
    rewound_to: Seq | None = None
    """The seq after which a reform abandoned the chain while this adoption was pending, if one did."""

    @property
    def abandoned(self) -> bool:
        return self.rewound_to is not None

    def abandoned_tokens(self, peer: PeerId) -> int:
        """Return the peer's tokens in those of this adoption's commits that a reform has abandoned."""
        after = [
            commit
            for commit in self.step.commits
            if self.rewound_to is not None and commit.header.seq > self.rewound_to
        ]
        return sum(each.tokens_unmerged for commit in after for each in commit.participants if each.peer == peer)


class Adoptions:
    """Tracks each fragment's adopted version, its pending adoptions and this learner's merged work."""

    def __init__(self, peer: PeerId, ledger: Ledger) -> None:
        self._peer = peer
        self._ledger = ledger
        self.heads: list[FragmentHead] = []
        """The adopted head of each fragment."""
        self._rewound_heads: list[FragmentHead] = []
        """The heads to which the last reform rewound the ledger. They are adopted without a commit."""
        self._pending: list[deque[Adoption]] = []
        """The pending adoptions of each fragment, oldest first."""
        self._committed: list[dict[ContributionId, Version]] = []
        """For each fragment, this learner's committed contributions and the versions containing them, until adopted."""
        self._merged: deque[tuple[Seq, FragmentId, int]] = deque(maxlen=MERGED_HISTORY_MAX)
        """The seq, fragment and tokens of this learner's merged work, which a reform may abandon."""

    def start(self) -> None:
        """Start at the loaded ledger's heads, which count as adopted."""
        self.heads, self._rewound_heads = list(self._ledger.heads), list(self._ledger.heads)
        self._pending = [deque() for _ in self.heads]
        self._committed = [{} for _ in self.heads]

    def folded(self, commit: Commit) -> None:
        """Record this learner's contributions in a commit that was applied to the ledger."""
        for each in commit.participants:
            if each.peer == self._peer:
                self._committed[commit.fragment][id_of(each, commit.fragment)] = commit.version

    def is_committed(self, claim: ContributionId) -> bool:
        """Return whether a contribution is in a commit that is not adopted yet.

        The ledger cannot answer this, because it may have forgotten the contribution during a long absence.
        """
        return claim in self._committed[claim.fragment]

    def is_merging(self, fragment: FragmentId) -> bool:
        """Return whether a pending adoption takes the work in flight out of the replica, even if it is abandoned."""
        return any(each.participations and each.is_known for each in self._pending[fragment])

    def is_pending(self, fragment: FragmentId) -> bool:
        """Return whether an adoption of the fragment is pending. A rollback counts as one adoption of all fragments."""
        return bool(self._pending[fragment]) or is_partly_restored(self.heads)

    def rebase_target(self, fragment: FragmentId) -> FragmentHead:
        """Return the fragment's head after its pending adoptions, if none of them affects this learner's submitted
        work.

        If one merges such work, was abandoned or is a rollback, return the head that is already adopted.
        """
        pending = self._pending[fragment]
        if not pending or any(each.participations or each.abandoned for each in pending):
            return self.heads[fragment]
        return pending[-1].head if pending[-1].head.rollback == self.heads[fragment].rollback else self.heads[fragment]

    def reached(self, step: Step, contribution: Contribution | None, carry_factor: float = 1.0) -> list[Effect]:
        """Request the adoption of a version that the outer state has reached.

        `contribution` is this learner's contribution to the fragment that is in flight, if any. `carry_factor` widens
        the limit on the carry.
        """
        fragment = step.fragment
        own = tuple(each for commit in step.commits for each in commit.participants if each.peer == self._peer)
        known = None if contribution is None else contribution.id
        is_known = all(id_of(each, fragment) == known for each in own)
        head = head_of(step.commits[-1], step.base) if step.commits else self._rewound_heads[fragment]
        pending = self._pending[fragment]
        previous = pending[-1].head if pending else self.heads[fragment]
        discard: list[Effect] = [DiscardWork(None)] if head.rollback != previous.rollback else []
        pending.append(Adoption(step, own, is_known, head))
        if not is_known:
            return [Reset(fragment, step.version), *discard]
        if not step.commits:
            return [Adopt(fragment, step.version, None, CARRY_ALL), *discard]
        blob = contribution.blob if own and contribution is not None else None
        rbar = CARRY_ALL if carry_factor == inf else step.commits[-1].rbar * carry_factor
        return [Adopt(fragment, step.version, blob, rbar), *discard]

    def done(self, fragment: FragmentId, version: Version) -> Adoption | None:
        """Complete and return the next pending adoption. Return None if it is not for this version."""
        pending = self._pending[fragment]
        if not pending or pending[0].step.version != version:
            return None
        adoption = pending.popleft()
        if not adoption.abandoned:
            self.heads[fragment] = adoption.head
            committed = self._committed[fragment]
            self._committed[fragment] = {claim: produced for claim, produced in committed.items() if produced > version}
        return adoption

    def record(self, adoption: Adoption, account: Account, event: Adopted) -> list[Effect]:
        """Update the token account for a completed adoption.

        If a reform has abandoned it meanwhile, call `revert` next.
        """
        participations = adoption.participations
        for commit in adoption.step.commits:
            own = sum(each.tokens_unmerged for each in commit.participants if each.peer == self._peer)
            if own and (adoption.rewound_to is None or commit.header.seq <= adoption.rewound_to):
                self._merged.append((commit.header.seq, account.fragment, own))
        if not participations:
            return list(account.adopt(event.version, event.step, event.tokens, event.scale_ppm))
        credited = sum(each.tokens_unmerged for each in participations)
        if adoption.is_known:
            merged, dropped = account.merge(event.version, event.step, event.tokens, event.scale_ppm, credited)
            return [TokensMerged(account.fragment, event.version, merged), *dropped]
        corrections = account.restart(
            event.version, event.step, event.tokens, merged=credited, last_step=participations[-1].last_step
        )
        return [TokensMerged(account.fragment, event.version, credited), *corrections]

    def revert(self, adoption: Adoption, account: Account) -> list[Effect]:
        """Undo the accounting of an abandoned adoption: the tokens in its abandoned commits count as dropped."""
        account.adopted_version = self.heads[account.fragment].version
        return self._abandon(account, adoption.abandoned_tokens(self._peer))

    def rewound(self, to: Seq, accounts: Sequence[Account]) -> list[Effect]:
        """Follow a reform that abandoned the entries after `to`. The ledger is already rewound.

        The replica keeps its carry, but tokens in the abandoned commits are dropped. A negative `to` abandons
        everything that this learner has adopted.
        """
        effects: list[Effect] = []
        self._rewound_heads = list(self._ledger.heads)
        for account, head in zip(accounts, self._ledger.heads, strict=True):
            p = account.fragment
            for adoption in self._pending[p]:
                if adoption.step.version > head.version or adoption.abandoned or to < 0:
                    adoption.rewound_to = to if adoption.rewound_to is None else min(adoption.rewound_to, to)
            if account.adopted_version > head.version or to < 0:
                self.heads[p], account.adopted_version = head, head.version
            self._committed[p] = {
                claim: produced
                for claim, produced in self._committed[p].items()
                if produced <= head.version and to >= 0
            }
            effects += self._abandon(account, sum(n for seq, q, n in self._merged if q == p and seq > to))
        self._merged = deque((each for each in self._merged if each[0] <= to), maxlen=MERGED_HISTORY_MAX)
        return effects

    def _abandon(self, account: Account, merged: int) -> list[Effect]:
        if not merged:
            return []
        account.merged -= merged
        fragment = account.fragment
        return [TokensMerged(fragment, account.adopted_version, -merged), TokensDropped(fragment, merged, "abandoned")]
