"""Save and load signed snapshots of the outer state, one raw float32 blob per fragment.

For consistency, the `ChainPosition` is read and the capture is queued on the worker thread in the same step of the
event loop. Unchanged fragments reuse their blob. A snapshot is neither written nor served before its position is
durable. A restart loads the newest snapshot and applies the later entries. Blobs of older snapshots are deleted once no
peer can still be fetching them.
"""

from __future__ import annotations

import math
import re
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from torch import Tensor

from geo_diloco import system
from geo_diloco.errors import BlobError, DigestMismatch, LocalProtocolError, RemoteProtocolError
from geo_diloco.manifest import BranchId, Digest, FragmentId, RunId, Seq, Term, Version
from geo_diloco.protocol.amendments import Amended
from geo_diloco.protocol.ballots import Elector, Opened
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import SnapshotLoaded
from geo_diloco.protocol.messages import BlobRef, FragmentHead, Snapshot
from geo_diloco.protocol.plan import FleetPlan
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.disk import StoreFullError, atomic_write
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed, open_snapshot, seal_snapshot

SAVE_EVERY_COMMITS = 64
KEPT_S = 600.0
"""How long to keep a served snapshot after its last use, unless too many others are kept for downloads."""
KEPT_MIN = 2
DOWNLOAD_IDLE_S = 60.0
"""A download that has read nothing for this long no longer counts as in progress."""
SLOTS_MIN, SLOTS_MAX, SLOTS_BYTES = 2, 16, 1 << 30
"""The bounds on the number of snapshots kept for downloads. Between them, as many are kept as fit in SLOTS_BYTES."""
_NAME = re.compile(r"snapshot-(\d{12})\.json")


@dataclass(frozen=True, kw_only=True, slots=True)
class ChainPosition:
    """The ledger's state at the entry that the outer state has reached."""

    branch: BranchId
    term: Term
    seq: Seq
    head_digest: Digest
    heads: tuple[FragmentHead, ...]
    tokens_per_fragment: tuple[int, ...]
    num_elements: tuple[int, ...]
    layout_digest: Digest
    progress: float
    roster: tuple[Elector, ...]
    roster_seq: Seq
    opened: Opened
    amended: tuple[Amended, ...]
    lineage: int
    num_commits: int
    plan: FleetPlan | None = None


def position_of(ledger: Ledger, digest_at: Callable[[Seq], Digest | None]) -> ChainPosition | None:
    """Return the ledger's position for a snapshot, or None before the first term opens.

    A snapshot never includes a run's `finished` entry, so a peer that loads it learns of the end from the chain.
    """
    if ledger.opened is None or not ledger.heads:
        return None
    position = ChainPosition(
        branch=ledger.branch,
        term=ledger.term,
        seq=ledger.seq,
        head_digest=ledger.head_digest,
        heads=tuple(ledger.heads),
        tokens_per_fragment=tuple(ledger.tokens),
        num_elements=ledger.num_elements,
        layout_digest=ledger.layout_digest,
        progress=ledger.progress,
        roster=ledger.roster,
        roster_seq=ledger.roster_seq,
        opened=ledger.opened,
        amended=ledger.amended,
        lineage=ledger.lineage,
        num_commits=ledger.num_commits,
        plan=ledger.plan,
    )
    if ledger.finished is None:
        return position
    before = digest_at(Seq(ledger.seq - 1))
    return None if before is None else replace(position, seq=Seq(ledger.seq - 1), head_digest=before)


@dataclass(eq=False)
class StoredSnapshot:
    """A snapshot whose blobs are in the store."""

    snapshot: Snapshot
    signed: Signed
    at: float
    """When the snapshot was last served or read; -inf if never."""
    made_at: float
    read_at: float = -math.inf

    @property
    def blobs(self) -> tuple[BlobRef, ...]:
        return (*self.snapshot.theta, *self.snapshot.momentum)


@dataclass
class Capture:
    """References to the outer state's tensors at one moment. Each fragment is released once it is stored."""

    position: ChainPosition
    pending: dict[FragmentId, tuple[Tensor, Tensor | None]]
    is_cancelled: bool = False


class SnapshotStore:
    """Makes, keeps and finds the snapshots of one peer.

    `capture` and `restore` run on the worker thread; `store`, `write`, `drop` and `prune` on the writer thread.
    """

    def __init__(
        self,
        folder: Path,
        *,
        run: RunId,
        outer: OuterState,
        store: BlobStore,
        identity: Identity,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folder = folder
        self._run = run
        self._outer = outer
        self._store = store
        self._identity = identity
        self._clock = clock
        self._fragment_blobs: dict[FragmentId, tuple[Digest, BlobRef, BlobRef]] = {}
        """The base entry and blobs last stored for each fragment. A version number would be ambiguous after a fork."""
        self._kept: list[StoredSnapshot] = []
        self._commits_written = -1
        """The number of commits in the newest snapshot on disk; -1 if there is none."""
        self.named: set[Digest] = set()
        """The blob digests of the kept snapshots and of the one being stored."""
        self.num_stored = 0
        """The number of blobs stored so far, which shows progress."""
        self._borrowed: set[Digest] = set()
        """Blobs of the snapshot that this peer downloaded to join. They are kept until the peer writes a snapshot."""
        self._lock = threading.Lock()
        self._slots = min(SLOTS_MAX, max(SLOTS_MIN, SLOTS_BYTES // (8 * sum(outer.layout.num_elements))))
        store.on_read = self._renew

    def is_due(self, num_commits: int) -> bool:
        """Return whether enough commits have passed for a new snapshot, or a reform has undone the newest one."""
        since = num_commits - self._commits_written
        return self._commits_written < 0 or not 0 <= since < SAVE_EVERY_COMMITS

    def mark_due(self) -> None:
        """Make a snapshot due now, because data that a restart would need is lost. Thread-safe."""
        self._commits_written = -1

    def recent(self, position: ChainPosition, *, age_s_max: float) -> StoredSnapshot | None:
        """Return the newest snapshot if it is intact, of this branch and term, and either recent or at `position`."""
        newest = self._kept[-1] if self._kept else None
        if newest is None or not self._is_intact(newest.snapshot):
            return None
        snapshot = newest.snapshot
        same_chain = (snapshot.branch, snapshot.term) == (position.branch, position.term)
        is_recent = self._clock() - newest.made_at < age_s_max
        if not same_chain or not (is_recent or snapshot.head_digest == position.head_digest):
            return None
        return newest

    def hand_out(self, is_usable: Callable[[Snapshot], bool]) -> StoredSnapshot | None:
        """Reserve and return the newest usable snapshot for a download, or None if there is none.

        If the maximum number of snapshots is already being downloaded, return the newest of those instead.
        """
        with self._lock:
            usable = [each for each in self._kept if is_usable(each.snapshot) and self._is_intact(each.snapshot)]
            busy = [each for each in usable if self._is_downloading(each)]
            if not usable:
                return None
            chosen = busy[-1] if len(busy) >= self._slots else usable[-1]
            chosen.at = self._clock()
            return chosen

    def _is_downloading(self, kept: StoredSnapshot) -> bool:
        return self._clock() - kept.read_at < DOWNLOAD_IDLE_S

    def _renew(self, blob: BlobRef) -> None:
        if blob.digest not in self.named:
            return
        holders = [each for each in self._kept if each.at > -math.inf and blob in each.blobs]
        # A blob that several snapshots share must not revive the idle ones.
        for each in [each for each in holders if self._clock() - each.at < DOWNLOAD_IDLE_S] or holders:
            each.at = each.read_at = self._clock()

    def capture(self, position: ChainPosition) -> Capture:
        """Take references to the outer state, which must be at `position`. Copies nothing."""
        for p, head in enumerate(position.heads):
            if (version := self._outer.version(FragmentId(p))) != head.version:
                raise LocalProtocolError(
                    f"the snapshot needs fragment {p} at version {head.version}, but the state is at {version}"
                )
        return Capture(position, {p: self._outer.share(p) for p in map(FragmentId, range(len(position.heads)))})

    def store(self, capture: Capture) -> StoredSnapshot:
        """Store a capture's blobs and sign it, or reuse the newest snapshot if it is current. Raises BlobError."""
        position, pending = capture.position, capture.pending
        young = self.recent(position, age_s_max=0.0)
        if young is not None:
            return young
        try:
            while pending:
                if capture.is_cancelled:
                    raise BlobError("the snapshot was cancelled")
                # Fragments that a commit has replaced go first: only they take extra memory.
                p = min(pending, key=lambda p: self._outer.version(p) == position.heads[p].version)
                self._store_fragment(p, position.heads[p], *pending.pop(p))
            kept = self._sign(position)
            self._kept = [*self._kept, kept]
        finally:
            self.prune()  # after a failure this frees the disk again
        return kept

    def _sign(self, position: ChainPosition) -> StoredSnapshot:
        blobs = [self._fragment_blobs[FragmentId(p)][1:] for p in range(len(position.heads))]
        snapshot = Snapshot(
            run=self._run,
            branch=position.branch,
            term=position.term,
            seq=position.seq,
            head_digest=position.head_digest,
            heads=position.heads,
            theta=tuple(theta for theta, _ in blobs),
            momentum=tuple(momentum for _, momentum in blobs),
            tokens_per_fragment=position.tokens_per_fragment,
            num_elements=position.num_elements,
            layout_digest=position.layout_digest,
            progress=position.progress,
            roster=position.roster,
            roster_seq=position.roster_seq,
            opened=position.opened,
            amended=position.amended,
            lineage=position.lineage,
            plan=position.plan,
        )
        return StoredSnapshot(snapshot, seal_snapshot(snapshot, self._identity), -math.inf, self._clock())

    def _is_intact(self, snapshot: Snapshot) -> bool:
        """Return whether all blobs of a snapshot are stored. The blob store drops those that it finds damaged."""
        return all(self._store.has(blob) for blob in (*snapshot.theta, *snapshot.momentum))

    def drop(self, kept: StoredSnapshot) -> None:
        """Discard a snapshot whose position turned out to be on an abandoned fork."""
        self._kept = [each for each in self._kept if each is not kept]
        self.prune()

    def write(self, kept: StoredSnapshot) -> None:
        """Write a durable snapshot as the newest, and delete any with a higher seq, which a reform has abandoned."""
        seq = kept.snapshot.seq
        for path in self._files():
            if path > self._path(seq):
                system.remove(path)
        atomic_write(self._path(seq), kept.signed.to_line().encode())
        self._commits_written = sum(head.version for head in kept.snapshot.heads)
        for path in self._files()[:-KEPT_MIN]:
            system.remove(path)
        self.prune()

    def write_last(self, kept: StoredSnapshot) -> None:
        """Write the final snapshot at shutdown.

        If the previous snapshot shares blobs with it, replace that one and keep the older one as the fallback, because
        one damaged blob would ruin both snapshots that share it.
        """
        files = self._files()
        previous = next((each for each in self._kept if files and files[-1] == self._path(each.snapshot.seq)), None)
        if previous is not None and len(files) >= KEPT_MIN and set(previous.blobs) & set(kept.blobs):
            atomic_write(self._path(kept.snapshot.seq), kept.signed.to_line().encode())
            if previous.snapshot.seq != kept.snapshot.seq:
                system.remove(files[-1])
        self.write(kept)

    def _path(self, seq: Seq) -> Path:
        return self._folder / f"snapshot-{seq:012d}.json"

    def _store_fragment(self, fragment: FragmentId, head: FragmentHead, theta: Tensor, momentum: Tensor | None) -> None:
        previous = self._fragment_blobs.get(fragment)
        if previous is None or previous[0] != head.base or not all(map(self._holds, previous[1:])):
            self._fragment_blobs[fragment] = (head.base, self._put(theta), self._put(momentum))

    def _holds(self, blob: BlobRef) -> bool:
        return blob.digest in self.named and self._store.has(blob)

    def _put(self, vector: Tensor | None) -> BlobRef:
        data = b"" if vector is None else vector.contiguous().numpy().astype("<f4", copy=False).data.cast("B")
        blob = self._store.put(data, claim=self._claim)
        self.num_stored += 1
        return blob

    def _claim(self, blob: BlobRef) -> None:
        if blob.digest not in self.named and self._store.has(blob):
            self._borrowed.add(blob.digest)
        self.named.add(blob.digest)

    def _files(self) -> list[Path]:
        """Return the snapshot files, oldest first."""
        return sorted(path for path in self._folder.glob("snapshot-*.json") if _NAME.fullmatch(path.name))

    def prune(self) -> None:
        """Delete the blobs of unneeded snapshots. Keep the two on disk, the newest one, and those recently served."""
        on_disk = {int(match[1]) for path in self._files()[-KEPT_MIN:] if (match := _NAME.fullmatch(path.name))}
        with self._lock:
            spare = [each for each in self._kept[:-1] if each.snapshot.seq not in on_disk]
            used = [each for each in spare if self._clock() - each.at < KEPT_S]
            used.sort(key=lambda each: (self._is_downloading(each), each.at))
            self._kept = [each for each in self._kept if each not in spare or each in used[-self._slots :]]
        if on_disk:
            self._borrowed.clear()
        named = self.blobs()
        for digest in self.named - named - self._borrowed:
            self._store.delete(BlobRef(digest, 0))
        self.named = named

    def blobs(self) -> set[Digest]:
        """Return the digests of all blobs of the kept snapshots."""
        return {blob.digest for each in self._kept for blob in (*each.snapshot.theta, *each.snapshot.momentum)}

    # ---- finding

    def restore(self, on_damaged: Callable[[Path, Exception], None] = lambda path, error: None) -> Snapshot | None:
        """Load the newest usable snapshot on disk into the outer state and return it, or None if there is none.

        An intact older snapshot is kept as a fallback in case the newest turns out to be damaged. Raises StoreFullError
        if the state is kept in files and they do not fit.
        """
        newest: StoredSnapshot | None = None
        for path in reversed(self._files()):
            try:
                signed = Signed.from_line(path.read_bytes())
                snapshot = open_snapshot(signed)
                if signed.signer != self._identity.peer_id or snapshot.run != self._run:
                    continue
                if newest is None:
                    load_snapshot(snapshot, self._outer, self._store.get)
            except StoreFullError:
                raise
            except (OSError, RemoteProtocolError, BlobError, DigestMismatch) as exc:
                on_damaged(path, exc)
                continue
            kept = StoredSnapshot(snapshot, signed, self._clock(), -math.inf)
            if newest is None:
                newest = kept
            if snapshot.branch == newest.snapshot.branch and self._is_intact(snapshot):
                self._kept.insert(0, kept)
        if newest is None:
            return None
        self._commits_written = sum(head.version for head in newest.snapshot.heads)
        for p, head in enumerate(newest.snapshot.heads):
            self._fragment_blobs[FragmentId(p)] = (head.base, newest.snapshot.theta[p], newest.snapshot.momentum[p])
        self.named = self.blobs()
        return newest.snapshot

    def newest_for(self, fragment: FragmentId, max_version: Version) -> Snapshot | None:
        """Return the newest snapshot on disk whose version of `fragment` is at most `max_version`, or None."""
        on_disk = {path.name for path in self._files()}
        fitting = [
            each.snapshot
            for each in self._kept
            if f"snapshot-{each.snapshot.seq:012d}.json" in on_disk
            and each.snapshot.heads[fragment].version <= max_version
        ]
        return fitting[-1] if fitting else None


def snapshots_in(folder: Path) -> list[Snapshot]:
    """Return the readable snapshots in a peer's folder, oldest first, without checking that their blobs exist."""
    found: list[Snapshot] = []
    for path in sorted(path for path in folder.glob("snapshot-*.json") if _NAME.fullmatch(path.name)):
        with suppress(OSError, RemoteProtocolError):
            found.append(open_snapshot(Signed.from_line(path.read_bytes())))
    return found


def snapshot_loaded_event(snapshot: Snapshot, *, whole_chain: bool) -> SnapshotLoaded:
    """Build the event that tells the core that the outer state was loaded from `snapshot`."""
    return SnapshotLoaded(
        branch=snapshot.branch,
        term=snapshot.term,
        seq=snapshot.seq,
        head_digest=snapshot.head_digest,
        heads=snapshot.heads,
        num_elements=snapshot.num_elements,
        layout_digest=snapshot.layout_digest,
        tokens_per_fragment=snapshot.tokens_per_fragment,
        progress=snapshot.progress,
        roster=snapshot.roster,
        roster_seq=snapshot.roster_seq,
        opened=snapshot.opened,
        whole_chain=whole_chain,
        amended=snapshot.amended,
        lineage=snapshot.lineage,
        plan=snapshot.plan,
    )


def load_snapshot(
    snapshot: Snapshot, outer: OuterState, read: Callable[[BlobRef], bytes], *, only: FragmentId | None = None
) -> None:
    """Load a snapshot's fragments, or just `only`, into the outer state. Raises BlobError or DigestMismatch."""
    for p, head in enumerate(snapshot.heads):
        if only is not None and p != only:
            continue
        outer.load_fragment(
            FragmentId(p),
            head.version,
            theta=read(snapshot.theta[p]),
            momentum=read(snapshot.momentum[p]) if outer.with_momentum else None,
            state_digest=head.state_digest,
            momentum_digest=head.momentum_digest,
        )
