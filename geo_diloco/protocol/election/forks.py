"""Keep all known entries as a tree. The chain is the path to the entry of highest rank.

A peer may learn of a better chain long before it has that chain's updates, and their only holder may never return. It
must therefore keep its complete chain meanwhile, and the tree has two ends. `head` is the highest-ranked entry known,
which learners follow. `best` is the highest-ranked entry that is *complete*: on disk with all earlier entries and
updates since a snapshot. Offers and election attempts use `best`. The tree never fetches or signs anything.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import pairwise

from geo_diloco.manifest import BranchId, Digest, PeerId, Seq, Term
from geo_diloco.protocol.ballots import NO_HEAD, EntryKind, EntrySummary, Head, Opened, Rank, Root, Roster
from geo_diloco.protocol.election.validity import ParentState, why_not_next
from geo_diloco.protocol.reasons import Reason, Why

SENT_MAX = 256
"""The most entries sent in answer to one `Need`."""
CHECKED_ENTRIES = 32


@dataclass(slots=True, eq=False)
class _Node:
    entry: EntrySummary
    parent: _Node | None
    head: Head
    branch: BranchId
    roster: Roster
    """The roster in force from this entry on."""
    roster_seq: Seq
    opened: Opened | None
    """The syncer of this entry's term. None between `found` or `reform` and the first `open`."""
    amendments: int = 0
    """The number of the newest amendment up to this entry."""
    children: list[_Node] = field(default_factory=list)
    stored: bool = False
    complete: bool = False
    refused: bool = False
    """Whether a conflicting entry has the same branch, term and seq. Neither is then acknowledged."""


@dataclass(frozen=True, slots=True)
class AddResult:
    """The result of `Forks.add_entries`."""

    new: tuple[EntrySummary, ...]
    fork: Seq | None
    """If the head changed, the last seq that the old and new chains share."""
    why_not: Reason | None
    """Why the first rejected entry was rejected."""
    gap: bool = False
    """Whether the first rejected entry's parent is unknown."""
    unconnected_reform: EntrySummary | None = None
    """The newest rejected reform that is later than the current branch and whose parent is unknown."""


class Forks:
    """The tree of known entries."""

    def __init__(self, owner: PeerId) -> None:
        self._owner = owner
        self._nodes: dict[Digest, _Node] = {}
        self._by_position: dict[tuple[BranchId, Term, Seq], _Node] = {}
        self._terms: dict[tuple[BranchId, Term], Opened] = {}
        self._chain: list[_Node] = []
        self._first_seq = Seq(0)
        """The seq of the first entry in `_chain`."""
        self._num_complete = 0
        """The length of the complete prefix of `_chain`, as last computed."""
        self._reforms: dict[int, EntrySummary] = {}
        """Reforms by number. They are never forgotten, because they prove to any peer which branch is current."""
        self._root_digest: Digest | None = None
        """The snapshot entry at which the tree started. This peer has its state, but cannot send the entry."""
        self._forgotten_digests: list[Digest] = []
        """The digests of the chain's entries before `_first_seq`, oldest first, to answer `Need` with."""
        self._best: _Node | None = None
        self._snapshots: set[Digest] = set()
        """The digests of the entries at which a snapshot is on disk."""

    # -- queries --------------------------------------------------------------------------------------------------

    @property
    def head(self) -> Head:
        return self._chain[-1].head if self._chain else NO_HEAD

    @property
    def best(self) -> Head:
        return self._best.head if self._best is not None else NO_HEAD

    @property
    def complete_head(self) -> Head:
        """The highest complete entry on the chain, which an elector may acknowledge. `best` may be on a fork."""
        chain, at = self._chain, self._num_complete
        if at == 0 or not chain[at - 1].complete:
            at = next((index + 1 for index in reversed(range(len(chain))) if chain[index].complete), 0)
        while at < len(chain) and chain[at].complete:
            at += 1
        self._num_complete = at
        return chain[at - 1].head if at else NO_HEAD

    @property
    def branch(self) -> BranchId:
        return self._chain[-1].branch if self._chain else BranchId("")

    @property
    def roster(self) -> Roster:
        """The roster in force at the head."""
        return self._chain[-1].roster if self._chain else ()

    @property
    def best_roster(self) -> Roster:
        return self._best.roster if self._best is not None else ()

    @property
    def roster_seq(self) -> Seq:
        """The seq of the chain's newest entry that sets a roster."""
        return self._chain[-1].roster_seq if self._chain else Seq(-1)

    def opened(self, branch: BranchId, term: Term) -> Opened | None:
        """Return the syncer of a term according to its verified `open` entry, or None if none is known."""
        return self._terms.get((branch, term))

    def knows(self, digest: Digest) -> bool:
        return digest in self._nodes

    def on_chain(self, head: Head) -> bool:
        return head.digest != "" and self.digest_at(head.rank.seq) == head.digest

    def digest_at(self, seq: Seq) -> Digest | None:
        """Return the digest of the chain's entry at `seq`, even if the entry itself is forgotten."""
        node = self._at(seq)
        if node is not None:
            return node.entry.digest
        index = seq - self._first_forgotten_seq
        return self._forgotten_digests[index] if 0 <= index < len(self._forgotten_digests) else None

    @property
    def _first_forgotten_seq(self) -> Seq:
        return Seq(self._first_seq - len(self._forgotten_digests))

    def head_at(self, seq: Seq) -> Head | None:
        """Return the rank and digest of the chain's entry at `seq`, or None if it is not in memory."""
        node = self._at(seq)
        return None if node is None else node.head

    def fork_point(self, digest: Digest) -> Seq | None:
        """Return the seq of the entry's newest ancestor on the chain, itself included. None if it is unknown."""
        node = self._nodes.get(digest)
        while node is not None and self._at(node.entry.seq) is not node:
            node = node.parent
        return None if node is None else node.entry.seq

    def rank_of(self, digest: Digest) -> Rank | None:
        """Return the rank of an entry on any fork, or None if it is unknown."""
        node = self._nodes.get(digest)
        return None if node is None else node.head.rank

    @property
    def is_finished(self) -> bool:
        """Whether the chain has ended. Only `open` or an extension may follow `finished`."""
        kinds = (node.entry.kind for node in reversed(self._chain))
        return next((kind for kind in kinds if kind != "open"), None) == "finished"

    def roster_at(self, seq: Seq) -> Roster:
        """Return the roster in force after that entry of the chain, or nothing if the entry is not in memory."""
        node = self._at(seq)
        return () if node is None else node.roster

    @property
    def first_missing(self) -> EntrySummary | None:
        """The entry whose missing data ends the complete part of the chain."""
        node = self._at(Seq(self.complete_head.rank.seq + 1))
        return None if node is None or node.stored else node.entry

    def last_syncer(self) -> PeerId | None:
        """Return the signer of the best complete entry."""
        return None if self._best is None else self._best.entry.signer

    def _at(self, seq: Seq) -> _Node | None:
        index = seq - self._first_seq
        return self._chain[index] if 0 <= index < len(self._chain) else None

    def start_at(self, root: Root) -> None:
        """Start the empty tree at a snapshot's entry instead of `found`."""
        assert not self._nodes, "the tree has begun"
        rank, opened = root.head.rank, root.opened
        first_kind: EntryKind = "reform" if rank.lineage else "found"
        entry = EntrySummary(
            kind="record" if opened is not None else first_kind,
            branch=root.branch,
            term=rank.term,
            seq=rank.seq,
            prev=Digest(""),
            digest=root.head.digest,
            signer=self._owner if opened is None else opened.syncer,
        )
        node = _Node(entry, None, root.head, root.branch, root.roster, root.roster_seq, opened, root.amendments)
        node.stored = node.complete = True
        self._nodes[entry.digest] = self._by_position[root.branch, rank.term, rank.seq] = node
        if opened is not None:
            self._terms[root.branch, rank.term] = opened
        self._chain, self._first_seq, self._best, self._root_digest = [node], rank.seq, node, entry.digest

    def restart_at(self, root: Root) -> None:
        """Drop the tree and begin again at a durable entry that ranks above all of it."""
        self._nodes, self._by_position, self._terms = {}, {}, {}
        self._forgotten_digests, self._num_complete = [], 0
        self.start_at(root)

    def compacted(self, below: Seq) -> None:
        """Drop the digests of forgotten entries before `below`, which can no longer be sent."""
        count = max(0, below - self._first_forgotten_seq)
        self._snapshots.difference_update(self._forgotten_digests[:count])
        del self._forgotten_digests[:count]

    # -- adding entries -------------------------------------------------------------------------------------------

    def add_entries(self, entries: tuple[EntrySummary, ...]) -> AddResult:
        """Add the valid entries. An invalid entry excludes only itself and its descendants."""
        new: list[EntrySummary] = []
        fork: Seq | None = None
        reason: Reason | None = None
        gap = False
        unconnected_reform: EntrySummary | None = None
        for entry in entries:
            if entry.digest in self._nodes:
                continue
            why_not = self.why_not(entry)
            if why_not is not None:
                gap = gap or (reason is None and entry.kind != "found" and entry.prev not in self._nodes)
                reason = reason or why_not
                unconnected_reform = (
                    entry if self._is_unconnected_reform(entry, unconnected_reform) else unconnected_reform
                )
                if self._why_not_ignoring_conflict(entry) is None:
                    self._refuse(self._conflicting_node(entry))
                continue
            moved = self._add(entry)
            new.append(entry)
            if moved is not None:
                fork = moved if fork is None else min(fork, moved)
        return AddResult(tuple(new), fork, reason, gap, unconnected_reform)

    def _is_unconnected_reform(self, entry: EntrySummary, before: EntrySummary | None) -> bool:
        signed = entry.kind == "reform" and entry.signer == self._owner and bool(entry.roster)
        later_than = max(self.head.rank.lineage, 0 if before is None else before.lineage)
        return signed and entry.prev not in self._nodes and entry.lineage > later_than

    def _refuse(self, conflicting: _Node | None) -> None:
        """Stop acknowledging an entry, because its signer has signed a different one at the same position.

        This does not apply if the chain has since reached a later term or branch.
        """
        if conflicting is None:
            return
        if conflicting.head.rank[:2] < self.head.rank[:2]:
            return
        conflicting.refused = True
        self._mark_incomplete(conflicting)

    def why_not(self, entry: EntrySummary) -> Reason | None:
        """Return why the entry cannot be added to the tree, or None."""
        why_not = self._why_not_ignoring_conflict(entry)
        if why_not is None and self._conflicting_node(entry) is not None:
            return Why.DUPLICATE_ENTRY(entry.term, entry.seq)
        return why_not

    def _why_not_ignoring_conflict(self, entry: EntrySummary) -> Reason | None:
        """Like `why_not`, but ignore any other entry with the same branch, term and seq."""
        parent = self._nodes.get(entry.prev)
        if entry.kind == "found":
            founds = not self._nodes and entry.seq == 0 and entry.signer == self._owner and bool(entry.roster)
            return None if founds else Why.FOUND_INVALID()
        if parent is None:
            return Why.PARENT_UNKNOWN(entry.seq)
        before = ParentState(
            parent.entry, parent.branch, parent.head.rank.lineage, parent.roster, parent.opened, parent.amendments
        )
        return why_not_next(entry, before, self._owner) or self._why_not_unique(entry)

    def _why_not_unique(self, entry: EntrySummary) -> Reason | None:
        """Return a reason to reject the entry if it opens a term that is already open, or reuses a reform's number."""
        opened = self._terms.get((entry.branch, entry.term))
        if entry.opened is not None and opened is not None:
            return Why.DUPLICATE_TERM(entry.term, opened.syncer)
        if entry.kind == "reform" and entry.lineage in self._reforms:
            return Why.DUPLICATE_REFORM(entry.lineage)
        return None

    def _conflicting_node(self, entry: EntrySummary) -> _Node | None:
        """Return the known entry with the same branch, term and seq, if there is one."""
        return self._by_position.get((entry.branch, entry.term, entry.seq))

    def _add(self, entry: EntrySummary) -> Seq | None:
        parent = self._nodes.get(entry.prev)
        begins_branch = entry.kind in ("found", "reform")
        branch = BranchId(entry.digest) if begins_branch else entry.branch
        inherited = 0 if parent is None else parent.head.rank.lineage
        lineage = entry.lineage if entry.kind == "reform" else inherited
        opened = entry.opened
        if opened is None and parent is not None and not begins_branch:
            opened = parent.opened
        if entry.roster is not None or parent is None:
            roster, roster_seq = entry.roster or (), entry.seq
        else:
            roster, roster_seq = parent.roster, parent.roster_seq
        head = Head(Rank(lineage, entry.term, entry.seq), entry.digest)
        amendments = 0 if parent is None else parent.amendments
        if entry.amendment is not None:
            amendments = entry.amendment.number
        node = _Node(entry, parent, head, branch, roster, roster_seq, opened, amendments)
        self._nodes[entry.digest] = node
        self._by_position[branch, entry.term, entry.seq] = node
        if entry.opened is not None:
            self._terms[branch, entry.term] = entry.opened
        if entry.kind == "reform":
            self._reforms[lineage] = entry
        if parent is not None:
            parent.children.append(node)
        moved = self._move_head(node) if head.rank > self.head.rank or not self._chain else None
        if entry.digest in self._snapshots:
            self._complete_from(node)
        return moved

    def _move_head(self, node: _Node) -> Seq:
        """Make the node the chain's head. Return the last seq that the old and new chains share."""
        path: list[_Node] = []
        at: _Node | None = node
        while at is not None and self._at(at.entry.seq) is not at:
            path.append(at)
            at = at.parent
        fork = Seq(self._first_seq - 1) if at is None else at.entry.seq
        keep = fork - self._first_seq + 1
        del self._chain[keep:]
        self._num_complete = min(self._num_complete, keep)
        self._chain += reversed(path)
        return fork

    # -- disk -----------------------------------------------------------------------------------------------------

    def mark_stored(self, digest: Digest) -> None:
        """Record that the entry and its update are on disk."""
        node = self._nodes.get(digest)
        if node is None or node.stored or node.refused:
            return
        node.stored = True
        self._complete_from(node)

    def add_snapshot(self, digest: Digest) -> None:
        """Record a snapshot at this entry, which makes the entry complete without its predecessors."""
        self._snapshots.add(digest)
        if (node := self._nodes.get(digest)) is not None:
            self._complete_from(node)

    def invalidate_snapshots(self) -> None:
        """Mark every entry as incomplete, because no snapshot on disk is on the chain any more."""
        for node in self._nodes.values():
            node.complete = False
        self._snapshots.clear()
        self._best, self._num_complete = None, 0

    def _complete_from(self, node: _Node) -> None:
        waiting = [node]
        while waiting:
            each = waiting.pop()
            follows = each.stored and (each.parent is None or each.parent.complete)
            has_snapshot = each.entry.digest in self._snapshots
            if has_snapshot and self._at(each.entry.seq) is each:
                self._num_complete = max(self._num_complete, each.entry.seq - self._first_seq + 1)
            if not each.complete and (follows or has_snapshot):
                each.complete = True
                if self._best is None or each.head.rank > self._best.head.rank:
                    self._best = each
                waiting += each.children

    def mark_lost(self, digest: Digest) -> None:
        """Mark an entry's update as gone. It and its successors are incomplete, up to the next snapshot."""
        node = self._nodes.get(digest)
        if node is not None:
            self._mark_incomplete(node)

    def _mark_incomplete(self, node: _Node) -> None:
        """Mark the node as not stored, and it and its descendants as incomplete."""
        node.stored = False
        waiting = [node]
        while waiting:
            each = waiting.pop()
            if each.entry.digest in self._snapshots:
                continue
            each.complete = False
            waiting += each.children
        complete = [each for each in self._nodes.values() if each.complete]
        self._best = max(complete, key=lambda each: each.head.rank) if complete else None
        self._num_complete = 0

    # -- answering other peers ------------------------------------------------------------------------------------

    def points(self, *, complete: bool = False) -> tuple[Head, ...]:
        """Return entries of the chain at exponentially growing distances, so that a peer can find a common ancestor.

        With `complete`, begin at the highest complete entry, so that the peer also sends the missing updates.
        """
        points = [self.best] if self._best is not None else []
        stride, index = 1, (self.complete_head.rank.seq - self._first_seq if complete else len(self._chain) - 1)
        while index >= 0:
            points.append(self._chain[index].head)
            index -= stride
            stride *= 2
        if self._chain and self._chain[0].complete:
            points.append(self._chain[0].head)
        return tuple(dict.fromkeys(points))

    def digests_after(self, points: tuple[Head, ...]) -> tuple[Digest, ...]:
        """Return the digests of the entries that a peer lacks if it knows `points`.

        The path to `best` comes before the path to `head`. If a path does not connect to any of the points, the reform
        that began its branch is sent first.
        """
        known = {point.digest for point in points}
        sent: dict[Digest, None] = {}
        for end in (self._best, self._chain[-1] if self._chain else None):
            path: list[Digest] = []
            at = end
            while at is not None and at.entry.digest not in known and at.entry.digest != self._root_digest:
                path.append(at.entry.digest)
                at = at.parent
            connects = at is not None and at.entry.digest in known
            if at is None and end is not None:
                older, connects = self._forgotten_after(points)
                path += reversed(older)
            if (points or self._root_digest is not None) and not connects and end is not None:
                path += [each.digest for each in self._reforms.values() if each.lineage == end.head.rank.lineage]
            sent.update(dict.fromkeys(reversed(path)))
        return tuple(sent)[:SENT_MAX]

    def _forgotten_after(self, points: tuple[Head, ...]) -> tuple[list[Digest], bool]:
        """Return the forgotten digests after the highest of `points`, and whether any point is a forgotten entry."""
        known = [point.rank.seq for point in points if point.rank.seq < self._first_seq and self.on_chain(point)]
        begin = max(known, default=self._first_forgotten_seq - 1) + 1 - self._first_forgotten_seq
        return self._forgotten_digests[begin : begin + SENT_MAX], bool(known)

    def forget(self, below: Seq) -> tuple[Digest, ...]:
        """Drop the entries before `below`, which must be durable, and the forks that branch off there.

        The digests of the chain's entries are kept. Return the digests of the dropped entries, except for reforms,
        which must stay on disk.
        """
        keep = self._at(below)
        if keep is None or not keep.complete or below <= self._first_seq:
            return ()
        kept: set[int] = set()
        waiting = [keep]
        while waiting:
            each = waiting.pop()
            kept.add(id(each))
            waiting += each.children
        dropped = [node for node in self._nodes.values() if id(node) not in kept]
        for node in dropped:
            del self._nodes[node.entry.digest]
            self._by_position.pop((node.branch, node.entry.term, node.entry.seq), None)
        forgotten = [each.entry.digest for each in self._chain[: below - self._first_seq]]
        self._forgotten_digests += [digest for digest in forgotten if digest != self._root_digest]
        self._chain = self._chain[below - self._first_seq :]
        self._first_seq, self._num_complete = below, 0
        keep.parent = None
        if self._best is None or id(self._best) not in kept:
            self._best = max((n for n in self._nodes.values() if n.complete), key=lambda n: n.head.rank)
        return tuple(node.entry.digest for node in dropped if node.entry.kind != "reform")

    def check_invariants(self) -> None:
        """Raise AssertionError if the newest entries of the chain are inconsistent."""
        newest = self._chain[-CHECKED_ENTRIES:]
        for before, node in pairwise(newest):
            assert node.parent is before and node.entry.seq == before.entry.seq + 1
            assert node.head.rank > before.head.rank, "rank must grow along a chain"
        assert self._best is None or self._best.complete
        assert self.best.rank <= self.head.rank or not self._chain
