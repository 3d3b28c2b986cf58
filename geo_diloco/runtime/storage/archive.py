"""Store the weights with the best held-out loss, a thinned series of periodic ones, and those that the owner keeps.

Each snapshot is a folder named after its number of commits, with one raw float32 file per fragment. Its record is
written last and deleted first. Nothing here refers to the chain or the blob store, so compaction cannot affect it.
For the same reason the archive keeps its own list of the run's rollbacks.
"""

from __future__ import annotations

import shutil
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import TypeAdapter

from geo_diloco import system
from geo_diloco.errors import ConfigError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import Digest, RunRules
from geo_diloco.protocol.messages import BlobRef, Entry
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.pieces import blob_ref
from geo_diloco.runtime.storage.rollbacks import Rollback, find_rollbacks, is_discarded

if TYPE_CHECKING:
    from torch import Tensor

RECORD_FILE = "snapshot.json"
ROLLBACKS_FILE = "rollbacks.json"
DELETED_FOLDER = "deleted"
"""Has an empty file for each mark whose snapshot the user has deleted, so that it is not copied again."""
KEPT_MAX = 1000
LIST_BYTES_MAX = 64 << 20
CANCEL_ROLLBACK = "cancel"
"""In a rollback order, stands for the current weights instead of a snapshot's number."""


@dataclass(frozen=True, kw_only=True)
class ArchivedSnapshot:
    """The weights after `commit` commits, which is also the snapshot's number."""

    commit: int
    loss: float | None
    """Held-out loss of exactly these weights, or the cost of a script run's metric; None if they were not measured."""
    saved_at: float
    """Unix time."""
    periodic: bool
    layout_digest: Digest
    num_elements: tuple[int, ...]
    digests: tuple[Digest, ...] = ()
    sequences: int = 0
    """The number of sequences that `loss` was measured on, if an amendment has changed it; otherwise 0."""
    marks: tuple[int, ...] = ()
    """The token counts for which the owner keeps it. Each server has its own snapshot for a mark."""
    tokens: int | None = None
    """The tokens that were merged by then, if it is kept."""
    blobs: tuple[BlobRef, ...] = ()
    """The names under which other servers download its files, if it is kept."""
    is_discarded: bool = False
    """Whether a rollback has discarded these weights. The archive derives this when it reads the record."""

    @property
    def size(self) -> int:
        return 4 * sum(self.num_elements)


class Shortfall(Enum):
    """Why a server may lack a snapshot that another one keeps."""

    SILENT = auto()
    DOWNLOAD_FAILED = auto()
    NO_ROOM = auto()


_RECORD = TypeAdapter(ArchivedSnapshot)
_LIST = TypeAdapter(list[ArchivedSnapshot])
_ROLLBACKS = TypeAdapter(list[Rollback])


def list_to_json(snapshots: list[ArchivedSnapshot]) -> bytes:
    return _LIST.dump_json(snapshots)


def list_from_json(data: bytes) -> list[ArchivedSnapshot]:
    """Parse another server's list of kept snapshots. Raises RemoteProtocolError."""
    try:
        return _LIST.validate_json(data)
    except ValueError as exc:
        raise RemoteProtocolError("its list of kept snapshots is malformed") from exc


def new_mark(tokens: int, used: Collection[int]) -> int:
    """Return a mark for weights with so many tokens. After a rollback or a refusal, the same tokens need another."""
    tokens = max(1, tokens)
    return next((mark for mark in range(tokens, 0, -1) if mark not in used), tokens)


def marks_ahead(tokens: int, end: int, keep_every: int, keep_at: int) -> int:
    """Count the snapshots that a run at `tokens` keeps until `end`. If that is 0, only the next multiple counts."""
    if not keep_every:
        return int(keep_at > 0)
    multiples = max(0, end // keep_every - tokens // keep_every) if end else 1
    is_a_multiple = keep_at > tokens and keep_at % keep_every == 0 and keep_at <= end
    return multiples + int(keep_at > 0 and not is_a_multiple)


def marks_to_come(rules: RunRules, tokens: int) -> int:
    """Count the snapshots that these rules still ask for, in a run at `tokens`."""
    spec = rules.evaluation
    return marks_ahead(tokens, rules.stop.tokens, spec.keep_every, spec.keep_at if spec.keep_at > tokens else 0)


def room_remedy(*, deleting_helps: bool) -> str:
    """Say how a server gets room for one more snapshot. Nobody should delete a snapshot for nothing."""
    remedy = "free some disk space on the server, or restart it with a higher --max-disk if it has one"
    deleting = ", or delete kept snapshots with `geo-diloco snapshots RUN --delete N`"
    return remedy + deleting * deleting_helps


def _comparable(snapshots: Sequence[ArchivedSnapshot]) -> list[ArchivedSnapshot]:
    """Return the snapshots that no rollback has discarded, and that were measured like the newest of them."""
    measured = [each for each in snapshots if each.loss is not None and not each.is_discarded]
    return [each for each in measured if each.sequences == measured[-1].sequences]


def lowest_loss(snapshots: Sequence[ArchivedSnapshot]) -> ArchivedSnapshot | None:
    """Return the newest snapshot with the lowest comparable loss. `snapshots` are oldest first."""
    return min(reversed(_comparable(snapshots)), key=lambda each: each.loss or 0.0, default=None)


def best_snapshot(snapshots: Sequence[ArchivedSnapshot]) -> ArchivedSnapshot | None:
    """Return what users call `best`: the snapshot with the lowest loss, unless that has the initial weights.

    A rollback brings those back under a later number.
    """
    lowest = lowest_loss(snapshots)
    is_untrained = lowest is not None and any(each.commit == 0 and each.digests == lowest.digests for each in snapshots)
    return None if is_untrained else lowest


def thinned(snapshots: Sequence[ArchivedSnapshot], count: int) -> list[ArchivedSnapshot]:
    """Choose at most `count` of the snapshots without marks.

    The one with the best loss has priority, then the newest periodic one, then others at gaps that grow with age.
    """
    best = lowest_loss(snapshots)
    beaten = [each for each in _comparable(snapshots) if each is not best]
    unmarked = [each for each in snapshots if not each.marks]
    kept = [each for each in unmarked if each.periodic or (each.loss is not None and each not in beaten)]

    def worth(i: int) -> tuple[bool, bool, float]:
        if i == len(kept) - 1:
            return kept[i] is best, True, 0.0
        gap = kept[i + 1].commit - (kept[i - 1].commit if i else 0)
        return kept[i] is best, False, gap / (kept[-1].commit - kept[i].commit)

    while len(kept) > count:
        del kept[min(range(len(kept)), key=worth)]
    return kept


class SnapshotArchive:
    """The `snapshots` folder of a founder or standby. Only that peer adds to it; any process may read it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.rollbacks: list[Rollback] = []
        """The run's rollbacks as far as they are known, oldest first."""
        with suppress(OSError, ValueError):
            self.rollbacks = _ROLLBACKS.validate_json((root / ROLLBACKS_FILE).read_bytes())

    def learn_rollbacks(self, entries: Sequence[Entry], num_fragments: int) -> None:
        """Add the rollbacks in these entries of the run's chain."""
        archived = {each.commit: each.digests for each in self.records()}
        self.rollbacks = find_rollbacks(entries, num_fragments, self.rollbacks, archived)

    def save_rollbacks(self) -> None:
        """Store the rollbacks, because compaction will delete their entries. Raises OSError."""
        self.root.mkdir(exist_ok=True)
        atomic_write(self.root / ROLLBACKS_FILE, _ROLLBACKS.dump_json(self.rollbacks))

    def records(self) -> list[ArchivedSnapshot]:
        """Return the complete snapshots, oldest first."""
        found = []
        for path in self.root.glob(f"*/{RECORD_FILE}"):
            with suppress(OSError, ValueError):
                record = _RECORD.validate_json(path.read_bytes())
                if str(record.commit) == path.parent.name and len(record.digests) == len(record.num_elements):
                    found.append(replace(record, is_discarded=is_discarded(record.commit, self.rollbacks)))
        return sorted(found, key=lambda each: each.commit)

    def find(self, name: str | int) -> ArchivedSnapshot:
        """Look up "best" or a number. Raises ConfigError, or RunDirError if the archive is empty."""
        records = self.records()
        if not records:
            raise RunDirError(
                f"{self.root.parent} has no snapshots; founders and standbys keep one after each evaluation"
            )
        best = best_snapshot(records)
        names = ({"best": best} if best else {}) | {str(each.commit): each for each in records}
        wanted = str(name).strip().lower()
        if wanted in names:
            return names[wanted]
        if wanted != "best":
            raise ConfigError(f"{self.root.parent} has no snapshot {str(name)[:40]!r}; choose from {', '.join(names)}")
        why = "the initial weights have the lowest loss" if lowest_loss(records) else "none has a loss"
        raise ConfigError(
            f"{self.root.parent} has no best snapshot: of those that no rollback has discarded, {why}",
            remedy=f"give --snapshot one of the numbers {', '.join(names)}",
        )

    def kept_for(self, mark: int) -> ArchivedSnapshot | None:
        """Return the snapshot that is kept for a value of `keep_at`, or a multiple of `keep_every`."""
        return next((each for each in self.records() if mark in each.marks), None)

    def deleted_marks(self) -> set[int]:
        return {int(each.name) for each in self.root.glob(f"{DELETED_FOLDER}/*") if each.name.isdecimal()}

    def used_marks(self) -> set[int]:
        """Return the marks whose snapshots are here, or that the user has deleted."""
        return self.deleted_marks().union(*(each.marks for each in self.records()))

    def delete(self, record: ArchivedSnapshot) -> None:
        """Delete a snapshot for good. Raises OSError."""
        (self.root / DELETED_FOLDER).mkdir(exist_ok=True)
        for mark in record.marks:
            (self.root / DELETED_FOLDER / str(mark)).touch()
        system.remove(self.root / str(record.commit) / RECORD_FILE)
        shutil.rmtree(self.root / str(record.commit), ignore_errors=True)

    def path(self, record: ArchivedSnapshot, fragment: int) -> Path:
        return self.root / str(record.commit) / f"{fragment}.f32"

    def read(self, record: ArchivedSnapshot, fragment: int) -> Tensor:
        """Return a verified fragment. Raises RunDirError."""
        from geo_diloco.numerics.buffers import zero_vector
        from geo_diloco.numerics.fragments import fragment_digest

        path = self.path(record, fragment)
        with suppress(OSError), path.open("rb") as file:
            if path.stat().st_size == 4 * record.num_elements[fragment]:
                theta = zero_vector(record.num_elements[fragment])
                file.readinto(theta.numpy().data.cast("B"))
                if fragment_digest(theta) == record.digests[fragment]:
                    return theta
        raise RunDirError(f"{path} is damaged or was just deleted; choose again from `geo-diloco snapshots`")

    def add(self, record: ArchivedSnapshot, fragments: Iterable[Tensor]) -> None:
        """Write a snapshot, one fragment at a time. Raises OSError, and then leaves only what was there."""
        from geo_diloco.numerics.fragments import fragment_digest

        folder, digests = self.root / str(record.commit), []
        blobs = []
        is_new = not (folder / RECORD_FILE).exists()
        folder.mkdir(parents=True, exist_ok=True)
        try:
            for p, theta in enumerate(fragments):
                digests.append(fragment_digest(theta))
                data = theta.numpy().data.cast("B")
                atomic_write(self.path(record, p), data)
                if record.marks:
                    blobs.append(blob_ref(data))
            self.write_record(replace(record, digests=tuple(digests), blobs=tuple(blobs)))
            system.sync_folder(self.root)
        except BaseException:
            if is_new:
                shutil.rmtree(folder, ignore_errors=True)
            raise

    def keep(self, record: ArchivedSnapshot, fragments: Iterable[Tensor]) -> None:
        """Save weights that have marks. They take over the marks and the loss of a snapshot of the same commit.

        Raises OSError.
        """
        saved = next((each for each in self.records() if each.commit == record.commit), record)
        record = replace(saved, marks=tuple(sorted({*saved.marks, *record.marks})), tokens=record.tokens)
        if record.blobs:
            self.write_record(record)
        else:
            self.add(record, fragments)

    def write_record(self, record: ArchivedSnapshot) -> None:
        """Store the record of weights that are in the archive. Raises OSError."""
        stored = _RECORD.dump_json(record, exclude={"is_discarded"})
        atomic_write(self.root / str(record.commit) / RECORD_FILE, stored)

    def prune(self, count: int, in_use: int | None = None) -> list[ArchivedSnapshot]:
        """Delete unfinished snapshots, and all but `count` of those without marks. Return the rest. Raises OSError.

        The snapshot with the number `in_use` stays too.
        """
        records = self.records()
        chosen = thinned(records, count)
        kept = [each for each in records if each.marks or each in chosen or each.commit == in_use]
        for record in records:
            if record not in kept:
                system.remove(self.root / str(record.commit) / RECORD_FILE)
        for folder in self.root.glob("*"):
            if folder.name.isdecimal() and not (folder / RECORD_FILE).exists():
                shutil.rmtree(folder, ignore_errors=True)
        return kept
