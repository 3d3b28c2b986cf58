"""List a server's archived snapshots, keep the current weights for good, and delete a snapshot."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

from geo_diloco.common.observability import size_text
from geo_diloco.errors import ConfigError, ResourceError, SlowError
from geo_diloco.manifest import RunManifest, ScriptSpec
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir, disk_failures, is_held, read_manifest, serving_folder
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.metrics import selected_metric, signed
from geo_diloco.runtime.net.client import fetch_kept
from geo_diloco.runtime.storage.archive import SnapshotArchive, best_snapshot, new_mark, room_remedy
from geo_diloco.runtime.wire.status import KeptInfo, RunStatus
from geo_diloco.tools.admin.amend import Proposal, parse_proposal, send_amendment
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.admin.owner import OwnedRun, load_owned_run, open_finder, running_status, wait_syncer
from geo_diloco.tools.admin.room import server_name, servers_by_room
from geo_diloco.tools.admin.stopped import folder_archive

KEEP_S = 600.0
"""How long to wait for a server to write the snapshot."""
AFTER_REFUSAL_S = 30.0
"""How long to wait for the other servers, once one has had no room for it."""


def list_snapshots(run_dir: Path | str) -> list[dict[str, Any]]:
    """List the snapshots that `rollback` and `export` can use.

    Args:
        run_dir: The folder of a founder or standby.

    Returns:
        One dict for each snapshot, oldest first, with its commit number (`snapshot`), its `heldout_loss` (None if not
        measured), the time `saved_at`, and whether it is the `best`. Weights that a rollback has discarded are never
        the best, nor are those measured on other sequences than the newest snapshot. None is the best while the initial
        weights have the lowest loss. In a script run, `reported` maps the selected metric to the value that the
        learners reported. `kept_tokens` is None unless the snapshot is kept for good, and then the tokens that were
        merged into it. Once the run has ended, its final model is listed too.

    Raises:
        RunDirError: The folder has no readable manifest.
    """
    folder = serving_folder(Path(run_dir))
    manifest = read_manifest(folder)
    script = manifest.script
    records = folder_archive(folder).records()
    best = best_snapshot(records)
    rows = [
        {
            "snapshot": each.commit,
            **_measures(each.loss, script),
            "saved_at": each.saved_at,
            "best": each is best,
            "kept_tokens": each.tokens,
        }
        for each in records
    ]
    has_ended = bool(rows) and ended_status(manifest.run_id(), [folder]) is not None
    return _with_final_model(rows, folder, script) if has_ended else rows


def _with_final_model(rows: list[dict[str, Any]], folder: RunDir, script: ScriptSpec | None) -> list[dict[str, Any]]:
    from geo_diloco.tools.admin.export import unarchived_final  # imports torch

    if (final := unarchived_final(folder)) is None:
        return rows
    commit = final.weights.commit
    unsaved = {"snapshot": commit, "saved_at": folder.chain.stat().st_mtime, "kept_tokens": None}
    own = next((each for each in rows if each["snapshot"] == commit), unsaved)
    others = [each | {"best": each["best"] and not final.is_best} for each in rows if each is not own]
    return [*others, own | _measures(final.cost, script) | {"best": final.is_best}]


def _measures(cost: float | None, script: ScriptSpec | None) -> dict[str, Any]:
    if script is None:
        return {"heldout_loss": cost}
    return {"heldout_loss": None, "reported": {} if cost is None else {selected_metric(script): signed(script, cost)}}


def kept_usage(run_dir: Path) -> KeptInfo | None:
    """Return the disk that the folder's peer gives to kept snapshots, if it runs."""
    folder = serving_folder(run_dir)
    status = running_status(folder, read_manifest(folder).run_id())
    return None if status is None else status.kept


def keep_snapshot(run_dir: Path, *, key: Path | None) -> str:
    """Make every server keep the current weights, and describe the outcome. The errors are those of `amend`.

    The weights are about to change, so one full server does not stop the others from keeping them.
    """
    folder = serving_folder(run_dir)
    run = load_owned_run(str(run_dir), key)
    status = ended_status(run.run, [folder]) or asyncio.run(_syncers_status(run))
    if status.finished:
        raise ConfigError(
            "the run is finished, so its snapshots stay as they are",
            remedy="to copy one, use `geo-diloco export RUN --snapshot N --to FOLDER`",
        )
    if not status.tokens_total:
        raise ConfigError("nothing is merged yet", remedy="repeat the command once `geo-diloco status` shows a merge")
    planned = status.rules.get("keep_at")
    if planned is not None and int(planned.value) > status.tokens_total:
        raise ConfigError(
            f"this would cancel the snapshot that is planned with keep_at={planned.value}",
            remedy="use `geo-diloco amend RUN --set keep_at=0`, keep this one, and then set keep_at again",
        )
    archive = SnapshotArchive(folder.snapshots)
    mark = unused_mark(run, status)
    full = asyncio.run(_full_servers(run))

    def propose(status: RunStatus, manifest: RunManifest) -> Proposal:
        return parse_proposal([f"keep_at={mark}"], status.rules, manifest, run.folder)._replace(needs_room=False)

    send_amendment(run, propose, wait=True, limit_s=None)
    outcome = _wait_kept(run, folder, archive, mark)
    return f"{outcome}; there is no room for it on {', '.join(full)}" if full else outcome


async def _full_servers(run: OwnedRun) -> list[str]:
    async with open_finder(run, is_lazy=True) as finder:
        await wait_syncer(finder)
        return [server_name(server) for room, server in await servers_by_room(finder) if not room]


async def _syncers_status(run: OwnedRun) -> RunStatus:
    async with open_finder(run, is_lazy=True) as finder:
        return (await wait_syncer(finder)).status


def unused_mark(run: OwnedRun, status: RunStatus) -> int:
    """Return a `keep_at` that is due now."""
    used = set() if run.folder is None else SnapshotArchive(RunDir(run.folder).snapshots).used_marks()
    if in_force := status.rules.get("keep_at"):
        used.add(int(in_force.value))
    return new_mark(status.tokens_total, used)


async def wait_kept_anywhere(run: OwnedRun, mark: int) -> None:
    """Return as soon as a server has the snapshot of this mark. Raises ResourceError or SlowError."""
    servers: dict[str, KeptInfo] = {}

    async def has_snapshot(found: LocatedPeer) -> bool | None:
        if not await finder.may_serve(found):
            return None
        servers[found.status.peer] = found.status.kept or KeptInfo()
        records = await fetch_kept(finder.session, found.url, found.status.kept)
        return any(mark in each.marks for each in records) or None

    deadline = time.monotonic() + KEEP_S
    async with open_finder(run, is_lazy=True) as finder:
        while not await finder.first(has_snapshot):
            if not servers:
                finder.needs_directory.set()
            refusals = [each for each in servers.values() if each.refused == mark]
            is_late = time.monotonic() > deadline
            if refusals and (is_late or len(refusals) == len(servers)):
                raise _refusal("no server kept a snapshot of the current weights", refusals[0])
            if is_late:
                raise SlowError("no server has written a snapshot of the current weights yet", remedy="try again later")
            if refusals:
                deadline = min(deadline, time.monotonic() + AFTER_REFUSAL_S)
            await asyncio.sleep(POLL_S)


def _refusal(problem: str, usage: KeptInfo) -> ResourceError:
    has_room_for_one = usage.count > 0 and usage.limit >= usage.size // usage.count
    return ResourceError(
        f"{problem}: kept ones take {size_text(usage.size)} of the {size_text(usage.limit)} that they may",
        remedy=room_remedy(deleting_helps=has_room_for_one),
    )


def _wait_kept(run: OwnedRun, folder: RunDir, archive: SnapshotArchive, mark: int) -> str:
    deadline = time.monotonic() + KEEP_S
    while (record := archive.kept_for(mark)) is None:
        if not is_held(folder.root):
            asyncio.run(wait_kept_anywhere(run, mark))
            return "the running servers keep a snapshot; this folder's peer copies it when it runs again"
        usage = kept_usage(folder.root)
        if usage is not None and usage.refused == mark:
            raise _refusal("this server did not keep the snapshot", usage)
        if time.monotonic() > deadline:
            raise SlowError("this folder's peer has not written the snapshot yet; see `geo-diloco snapshots` later")
        time.sleep(POLL_S)
    return f"snapshot {record.commit} is kept, with {record.tokens:,} tokens"


def delete_snapshot(run_dir: Path, number: int) -> str:
    """Delete a kept snapshot from this folder. Raises ConfigError or RunDirError."""
    folder = serving_folder(run_dir)
    archive = SnapshotArchive(folder.snapshots)
    record = archive.find(number)
    if not record.marks:
        raise ConfigError(f"snapshot {number} is not a kept one, so the run deletes it by itself; choose a kept one")
    with disk_failures(folder.root):
        archive.delete(record)
    return f"snapshot {number} is deleted from {folder.root}; other servers have their own"
