"""Decides which evaluated weights go into the snapshot archive, within budgets for disk space and write rate."""

from __future__ import annotations

import math
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from geo_diloco.config import PeerConfig
from geo_diloco.errors import BlobError, DiskShortageError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.context import NodeContext
from geo_diloco.node.resources.estimates import estimate
from geo_diloco.numerics.fragments import Layout
from geo_diloco.runtime.storage.archive import KEPT_MAX, ArchivedSnapshot, SnapshotArchive, lowest_loss, marks_ahead
from geo_diloco.runtime.storage.chain import winning_chain
from geo_diloco.runtime.storage.disk import disk_space
from geo_diloco.runtime.storage.rollbacks import Rollback

WRITE_BYTES_PER_S = 1_000_000
"""The archive's average write rate limit: one snapshot in 67 minutes at 1B parameters."""
PERIOD_S = 600.0
RESERVE_COPIES = 3
"""The disk space that the archive leaves free for the run, in copies of the weights.

A model that is about to be replaced may use one of them.
"""


def archive_slots(manifest: RunManifest, layout: Layout, config: PeerConfig) -> int:
    """Return how many rollback snapshots to keep: 3 to 8, aiming at 16 GiB, or as many as `max_disk` has room for."""
    size = 4 * sum(layout.num_elements)
    slots = min(8, max(3, (16 << 30) // size))
    if config.max_disk:  # an eighth is for history, and one more snapshot exists while it is written
        spare = config.max_disk * 7 // 8 - estimate(manifest, layout, "syncer", config).disk_bytes
        slots = min(slots, max(0, spare // size - 1))
    return slots


def kept_bytes_max(space: int, size: int) -> int:
    """Return what kept snapshots of this size may take of a server's space: half of what the run leaves."""
    return max(0, min((space - RESERVE_COPIES * size) // 2, KEPT_MAX * size))


def kept_count_max(manifest: RunManifest, layout: Layout, config: PeerConfig, folder: Path) -> int:
    """Return how many snapshots a founder can keep in all, without starting it."""
    size = 4 * sum(layout.num_elements)
    space = min(disk_space(folder), config.max_disk or math.inf)
    space -= estimate(manifest, layout, "syncer", config).disk_bytes
    return kept_bytes_max(int(space), size) // size


def check_kept_room(manifest: RunManifest, layout: Layout, config: PeerConfig, folder: Path) -> None:
    """Raise DiskShortageError if the founder of a new run can't keep the snapshots that its manifest asks for."""
    spec = manifest.evaluation
    wanted = marks_ahead(0, manifest.stop.tokens, spec.keep_every, spec.keep_at)
    if not (wanted and config.resource_check):
        return
    room = kept_count_max(manifest, layout, config, folder)
    if room < wanted:
        raise DiskShortageError(
            f"the manifest asks to keep {wanted:,} snapshots, and this machine has room for {room:,}",
            remedy="ask for fewer with evaluation.keep_every and evaluation.keep_at"
            + ", or free some disk space and raise any --max-disk" * (wanted <= KEPT_MAX),
        )


class HeldWeights:
    """A Theta that waits for its loss in a temporary file, so that it takes no memory. All methods block."""

    def __init__(self, commit: int, thetas: list[Tensor], folder: Path) -> None:
        """Empties `thetas`. Raises OSError."""
        self.commit = commit
        self._sizes = [theta.numel() for theta in thetas]
        self._file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - `close` closes it
        try:
            while thetas:
                self._file.write(thetas.pop(0).numpy().data)
            self._file.flush()
        except OSError:
            self.close()
            raise

    def fragments(self) -> Iterator[Tensor]:
        self._file.seek(0)
        for size in self._sizes:
            theta = torch.empty(size, dtype=torch.float32)
            self._file.readinto(theta.numpy().data)
            yield theta

    def close(self) -> None:
        self._file.close()


class Archiver:
    """Saves the best weights, periodic ones and kept ones to the snapshot archive.

    `offer` and `keep` block. They and `wants` are thread-safe.
    """

    def __init__(self, ctx: NodeContext, clock: Callable[[], float] = time.time) -> None:
        self._ctx, self._clock = ctx, clock
        self._archive = SnapshotArchive(ctx.run_dir.snapshots)
        self._size = 4 * sum(ctx.layout.num_elements)
        self._slots = archive_slots(ctx.manifest, ctx.layout, ctx.config)
        self._kept = self._archive.records()
        self.in_use: int | None = None
        """The number of the snapshot that a rollback is restoring, which must not be thinned out meanwhile."""
        self._writing = threading.Lock()
        self._tried_at = max((each.saved_at for each in self._kept), default=-math.inf)
        self._periodic_at = max((each.saved_at for each in self._kept if each.periodic), default=-math.inf)

    def rolled_back(self, seq: int, num_commits: int) -> None:
        """Record the run's last rollback, which began at entry `seq`. Call it on the event loop.

        If this peer missed its entries, no weights up to the current `num_commits` can be the best any more.
        """
        archive, ctx = self._archive, self._ctx
        if any(each.seq == seq for each in archive.rollbacks):
            return
        chain = winning_chain((signed.digest, entry) for signed, entry in ctx.chain.entries())
        archive.learn_rollbacks([entry for _, entry in chain], ctx.layout.num_fragments)
        if all(each.seq != seq for each in archive.rollbacks):
            missed = Rollback(seq=seq, last_commit=num_commits)
            archive.rollbacks = sorted([*archive.rollbacks, missed], key=lambda each: each.seq)
        self._kept = archive.records()
        try:
            archive.save_rollbacks()
        except OSError as exc:
            ctx.log.note("snapshots", f"the list of rollbacks was not saved: {exc}", level="warning", cause=exc)

    def wants(self, commit: int, loss: float | None, *, is_final: bool = False, sequences: int = 0) -> bool:
        """Whether weights with this loss would be saved now. The final ones are exempt from the write rate.

        `sequences` is as in `ArchivedSnapshot`.
        """
        if any(each.commit == commit for each in self._kept):
            return False
        if not is_final and 0 <= self._clock() - self._tried_at < self._size / WRITE_BYTES_PER_S:
            return False
        best = lowest_loss(self._kept)
        to_beat = best.loss if best is not None and best.sequences == sequences else None
        is_best = loss is not None and (to_beat is None or loss < to_beat or (is_final and loss == to_beat))
        return is_best or (self._is_period_over() and not is_final and (self._slots > 1 or best is None))

    def can_hold(self, commit: int, *, is_final: bool) -> bool:
        """Whether weights whose loss is not known yet might be saved, and the disk has room for a second copy."""
        is_full = self._ctx.store.why_full((2 + RESERVE_COPIES) * self._size)
        return self._slots > 0 and not is_full and self.wants(commit, -math.inf, is_final=is_final)

    def _is_period_over(self) -> bool:
        return not 0 <= self._clock() - self._periodic_at < PERIOD_S

    def offer(
        self,
        commit: int,
        loss: float | None,
        fragments: Iterable[Tensor],
        *,
        is_final: bool = False,
        sequences: int = 0,
    ) -> None:
        """Save the weights if `wants` accepts them. `fragments` is read only in that case. A failure is logged."""
        with self._writing:
            self._offer(commit, loss, fragments, is_final=is_final, sequences=sequences)

    def keep_limit(self, marked_bytes: int | None = None) -> int:
        """Return the bytes that kept snapshots may take. It blocks, unless it is told what they take now."""
        if marked_bytes is None:
            marked_bytes = self._marked_bytes()
        try:
            return kept_bytes_max(marked_bytes + self._ctx.store.free_bytes(), self._size)
        except BlobError:  # the disk can't be used
            return 0

    def room(self, marked_bytes: int) -> int:
        """Return how many more snapshots can be kept beside these bytes."""
        return max(0, self.keep_limit(marked_bytes) - marked_bytes) // self._size

    def can_keep(self) -> bool:
        return self.room(self._marked_bytes()) > 0

    def _marked_bytes(self) -> int:
        return sum(each.size for each in self._archive.records() if each.marks)

    def keep(self, record: ArchivedSnapshot, fragments: Iterable[Tensor]) -> None:
        """Save weights that have marks, as `SnapshotArchive.keep` does. Raises OSError."""
        with self._writing:
            self._archive.keep(record, fragments)
            self._prune(max(1, self._slots))

    def _offer(
        self, commit: int, loss: float | None, fragments: Iterable[Tensor], *, is_final: bool, sequences: int
    ) -> None:
        is_kept = any(each.commit == commit and each.marks for each in self._kept)
        if loss is not None and (is_final or is_kept):
            self._correct_loss(commit, loss, sequences)
            if is_final and self._ctx.manifest.script is not None:
                # The last sweep only merges finished work, so an estimate within it must not beat the final model.
                for partly_merged in range(commit - self._ctx.layout.num_fragments + 1, commit):
                    self._correct_loss(partly_merged, None, sequences)
        if not self.wants(commit, loss, is_final=is_final, sequences=sequences):
            return
        ctx, self._tried_at = self._ctx, self._clock()
        record = ArchivedSnapshot(
            commit=commit,
            loss=loss,
            saved_at=self._tried_at,
            periodic=self._is_period_over(),
            layout_digest=ctx.layout.digest,
            num_elements=ctx.layout.num_elements,
            sequences=sequences,
        )
        if record.periodic:
            self._periodic_at = self._tried_at
        try:
            if self._make_room():
                self._archive.add(record, fragments)
                may_be_corrected = is_final and ctx.manifest.script is not None
                if may_be_corrected:  # the snapshot that it has beaten may then be the best again
                    self._kept = self._archive.records()
                else:
                    self._prune(self._slots)
            else:
                text = "no room for a rollback snapshot; free some disk space or raise --max-disk"
                ctx.log.note("snapshots", text, level="warning", cause="disk_full")
        except OSError as exc:
            ctx.log.note("snapshots", f"a rollback snapshot was not saved: {exc}", level="warning", cause=exc)

    def _correct_loss(self, commit: int, loss: float | None, sequences: int) -> None:
        """Give weights that are already saved the loss of a later measurement, or none."""
        for record in self._kept:
            if record.commit == commit and record.loss != loss:
                with suppress(OSError):
                    self._archive.write_record(replace(record, loss=loss, sequences=sequences))
                self._kept = self._archive.records()

    def _make_room(self) -> bool:
        """Delete periodic snapshots until one more fits, and return whether it does. The best one is never deleted."""
        self._prune(max(1, self._slots))
        needed = (1 + RESERVE_COPIES) * self._size
        for count in range(self._unmarked - 1, 0, -1):
            if self._ctx.store.why_full(needed):
                self._prune(count)
        is_full = self._ctx.store.why_full(needed)
        return self._slots > 0 and not is_full

    @property
    def _unmarked(self) -> int:
        return sum(not each.marks for each in self._kept)

    def _prune(self, count: int) -> None:
        self._kept = self._archive.prune(count, self.in_use)
        if self._ctx.store.quota is not None:
            self._ctx.store.quota.refresh()
