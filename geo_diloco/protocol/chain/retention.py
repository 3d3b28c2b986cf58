"""Decide which update blobs and old entries can be dropped.

An update can go once two local snapshots or checkpoints contain it; the second guards against damage. An elector thus
keeps every update between a snapshot and what it acknowledges. A few more stay for peers that are slightly behind.

A reform can abandon durable entries, so `History` keeps a second, older ledger. A peer cannot roll back past it.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass

from geo_diloco.manifest import Digest, FragmentId, Seq
from geo_diloco.protocol.chain.ledger import Ledger, head_of
from geo_diloco.protocol.messages import BlobRef, Commit, Entry, FragmentHead

ENTRIES_KEPT = 16_384
"""For a way back; each participant of a commit counts for one."""


class History:
    """Keeps an older ledger and the entries since, for rollback."""

    def __init__(self, base: Ledger, *, entries_kept: int) -> None:
        self._base = base
        self._entries_kept = entries_kept
        self._size = 0
        self._folded: deque[tuple[Entry, Digest]] = deque()
        """After the base, oldest first."""
        self._made: dict[FragmentId, FragmentHead] = {}
        """By the newest commit that went into the base, where a snapshot was ahead of that."""

    @property
    def floor(self) -> Seq:
        """There is no way back behind this entry."""
        return self._base.seq

    @property
    def oldest(self) -> Ledger:
        """The ledger at `floor`."""
        return self._base

    def folded(self, entry: Entry, digest: Digest) -> None:
        """The ledger took that entry."""
        self._folded.append((entry, digest))
        self._size += _size(entry)

    def find(self, digest: Digest) -> Entry | None:
        return next((entry for entry, each in reversed(self._folded) if each == digest), None)

    def last_shared(self, digest_at: Callable[[Seq], Digest | None]) -> Seq:
        """Return the newest folded entry that is on the given chain, or else the floor."""
        shared = (entry.header.seq for entry, digest in reversed(self._folded) if digest_at(entry.header.seq) == digest)
        return next(shared, self.floor)

    def settle(self, floor: Seq) -> None:
        """Up to `floor` snapshots contain everything: what is too much may go."""
        while self._size > self._entries_kept and self._folded and self._folded[0][0].header.seq <= floor:
            entry, digest = self._folded.popleft()
            self._size -= _size(entry)
            self._base.apply(entry, digest)
            if isinstance(entry, Commit):
                self._made[entry.fragment] = head_of(entry, digest)

    def back(self, to: Seq) -> tuple[Ledger, list[tuple[Entry, Digest]]]:
        """The ledger as it was at entry `to`, not behind the floor, and what came after it, which is forgotten."""
        assert to >= self.floor, f"entry {to} lies behind {self.floor}"
        left: list[tuple[Entry, Digest]] = []
        while self._folded and self._folded[-1][0].header.seq > to:
            left.append(self._folded.pop())
            self._size -= _size(left[-1][0])
        again, made = self._base.copy(), dict(self._made)
        for entry, digest in self._folded:
            again.apply(entry, digest)
            if isinstance(entry, Commit):
                made[entry.fragment] = head_of(entry, digest)
        for p, head in made.items():
            # A snapshot that was ahead of its seq in some fragments may have been of what is abandoned now.
            if again.contained[p] > head.version:
                again.contained[p], again.heads[p] = head.version, head
        return again, left[::-1]


def _size(entry: Entry) -> int:
    return 1 + len(entry.participants) if isinstance(entry, Commit) else 1


SPARE_VERSIONS = 8
"""Updates of a fragment that are kept in any case, beyond S_max."""


@dataclass(frozen=True, slots=True)
class _Update:
    seq: Seq
    blob: BlobRef


class RetentionPolicy:
    """Decides which committed updates must stay on disk."""

    def __init__(self, *, versions_kept: int, bytes_kept: int | None) -> None:
        """Of each fragment the newest `versions_kept` stay, and more as long as all take no more than `bytes_kept`
        together; everything, if that is none."""
        self._versions_kept = versions_kept
        self._bytes_kept = bytes_kept
        self._updates: list[deque[_Update]] = []
        """Per fragment, oldest first."""
        self._num_named: Counter[Digest] = Counter()
        """Commits above that name a blob: two that change nothing have the same."""
        self._bytes = 0
        self._snapshots: tuple[Seq | None, Seq | None] = None, None
        """The newest two on this disk, the newest last."""

    @property
    def floor(self) -> Seq | None:
        """Up to there two snapshots on this disk contain everything; none while there are not two."""
        return self._snapshots[0]

    def has_snapshot_from(self, seq: Seq) -> bool:
        """Whether the newest snapshot on this disk contains that entry."""
        return self._snapshots[1] is not None and self._snapshots[1] >= seq

    def compacted(self, below: Seq) -> None:
        """The updates of the entries before `below` are deleted."""
        for updates in self._updates:
            while updates and updates[0].seq < below:
                self._forget(updates.popleft().blob)

    def start(self, num_fragments: int) -> None:
        self._updates = [deque() for _ in range(num_fragments)]

    def snapshot_kept(self, seq: Seq) -> None:
        """Another snapshot is on this disk; of older ones than the one before it nothing is expected any more."""
        self._snapshots = self._snapshots[1], seq

    def folded(self, commit: Commit) -> None:
        """A commit is on the ledger."""
        if self._bytes_kept is None:
            return
        self._updates[commit.fragment].append(_Update(commit.header.seq, commit.update))
        self._num_named[commit.update.digest] += 1
        self._bytes += commit.update.size

    def rewound(self, to: Seq) -> bool:
        """The owner's reform left behind what came after `to`, updates and snapshots; files of them stay. Whether the
        newest snapshot was one of these: a process that started now would begin there."""
        for updates in self._updates:
            while updates and updates[-1].seq > to:
                self._forget(updates.pop().blob)
        older, newest = self._snapshots
        if newest is None or newest <= to:
            return False
        self._snapshots = None, None if older is None or older > to else older
        return True

    def _forget(self, blob: BlobRef) -> bool:
        """Whether no commit left names it."""
        self._bytes -= blob.size
        self._num_named[blob.digest] -= 1
        if self._num_named[blob.digest]:
            return False
        del self._num_named[blob.digest]
        return True

    def due(self) -> tuple[BlobRef, ...]:
        """Updates that are not needed here any more, oldest first; told once."""
        gone: list[BlobRef] = []
        while self._bytes_kept is not None and self._bytes > self._bytes_kept:
            oldest = min(
                (each for each in self._updates if self._may_go(each)), key=lambda each: each[0].seq, default=None
            )
            if oldest is None:
                break
            blob = oldest.popleft().blob
            if self._forget(blob):
                gone.append(blob)
        return tuple(gone)

    def _may_go(self, updates: deque[_Update]) -> bool:
        """Of one fragment, the oldest."""
        return self.floor is not None and len(updates) > self._versions_kept and updates[0].seq <= self.floor
