"""Keep a finished run's model as a snapshot, before an extension trains on from it or restores an earlier one."""

from __future__ import annotations

import time

from geo_diloco import system
from geo_diloco.common.observability import size_text
from geo_diloco.config import PeerConfig
from geo_diloco.errors import DiskShortageError, RunDirError
from geo_diloco.manifest import RunRules
from geo_diloco.models.builder import run_layout
from geo_diloco.node.addresses.settings import stored_max_disk
from geo_diloco.node.folder.registry import exported_commit
from geo_diloco.node.folder.rundir import RunDir, export_command, read_manifest
from geo_diloco.node.handlers.archive import RESERVE_COPIES, kept_count_max
from geo_diloco.numerics.fragments import gather, layout_for_run
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.runtime.storage.archive import (
    KEPT_MAX,
    ArchivedSnapshot,
    SnapshotArchive,
    marks_to_come,
    new_mark,
    room_remedy,
)
from geo_diloco.runtime.storage.disk import free_bytes
from geo_diloco.runtime.storage.store import DISK_RESERVE_BYTES
from geo_diloco.tools.admin.export import final_model


def secure_final_model(folder: RunDir, ledger: Ledger) -> None:
    """Keep the model in the founder's folder, which the caller holds. If that fails, an earlier export will do.

    Raises DiskShortageError or RunDirError.
    """
    archive = SnapshotArchive(folder.snapshots)
    digests = tuple(head.state_digest for head in ledger.heads)
    is_kept = any(each.marks and each.digests == digests for each in archive.records())
    if is_kept or not ledger.num_commits:
        return
    try:
        _keep(folder, archive, ledger)
    except (DiskShortageError, RunDirError):
        is_exported = exported_commit(read_manifest(folder).run_id()) >= ledger.num_commits
        if not is_exported:
            raise


def check_room_ahead(folder: RunDir, ledger: Ledger, rules: RunRules) -> None:
    """Raise DiskShortageError if the founder can't keep the snapshots that the extended run's rules ask for."""
    wanted = marks_to_come(rules, ledger.tokens_total())
    if not wanted:
        return
    manifest = read_manifest(folder)
    config = PeerConfig(max_disk=stored_max_disk(folder))
    count_max = kept_count_max(manifest, run_layout(manifest, folder.assets), config, folder.root)
    earlier = [each for each in SnapshotArchive(folder.snapshots).records() if each.commit != ledger.num_commits]
    room = max(0, count_max - sum(bool(each.marks) for each in earlier) - 1)  # one is the finished model
    if room < wanted:
        remedy = "ask for fewer with --set keep_every=N or --set keep_at=N, where 0 asks for none"
        raise DiskShortageError(
            f"nothing was changed: this machine has room for {room:,} more kept snapshots, and needs {wanted:,}",
            remedy=remedy + f", or {room_remedy(deleting_helps=wanted < count_max)}" * (wanted < KEPT_MAX),
        )


def _keep(folder: RunDir, archive: SnapshotArchive, ledger: Ledger) -> None:
    with final_model(folder) as model:
        layout = layout_for_run(model, read_manifest(folder))
        tensors = layout.tensors_of(model)
        record = ArchivedSnapshot(
            commit=ledger.num_commits,
            loss=None,
            saved_at=time.time(),
            periodic=False,
            layout_digest=layout.digest,
            num_elements=layout.num_elements,
            marks=(new_mark(ledger.tokens_total(), archive.used_marks()),),
            tokens=ledger.tokens_total(),
        )
        _check_room(folder, RESERVE_COPIES * record.size)
        try:
            archive.keep(record, (gather(tensors, layout, p) for p in range(layout.num_fragments)))
        except OSError as exc:
            raise _shortage(folder, f"it could not be written: {exc.strerror or exc}", "free some disk space") from exc


def _check_room(folder: RunDir, needed: int) -> None:
    lacking = needed + DISK_RESERVE_BYTES - free_bytes(folder.root)
    if lacking > 0:
        raise _shortage(folder, "the disk has no room for it", f"free {size_text(lacking)} of disk space")
    limit = stored_max_disk(folder)
    total = needed + folder.num_bytes()
    if 0 < limit < total:
        cause = f"the folder would need {size_text(total)}, which is more than the --max-disk that it remembers"
        start = f"geo-diloco start {system.quote(str(folder.root))} --max-disk SIZE"
        raise _shortage(folder, cause, f"raise the limit by running `{start}` once")


def _shortage(folder: RunDir, cause: str, remedy: str) -> DiskShortageError:
    export = export_command(folder.root, has_adapter=read_manifest(folder).model.lora is not None)
    return DiskShortageError(
        f"nothing was changed: the finished model must be kept as a snapshot first, and {cause}",
        remedy=f"{remedy}, or save the model with `{export}`, after which no snapshot is needed",
    )
