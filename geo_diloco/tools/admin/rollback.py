"""Continue the run from one of a peer's archived snapshots."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from geo_diloco import system
from geo_diloco.common.observability import printable
from geo_diloco.errors import ConfigError, RefusedError, RunDirError, SlowError
from geo_diloco.manifest import PeerId, ScriptSpec
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir, is_held, read_manifest, serving_folder
from geo_diloco.protocol.metrics import selected_metric, signed
from geo_diloco.runtime.net.client import TransferRefused
from geo_diloco.runtime.storage.archive import CANCEL_ROLLBACK, ArchivedSnapshot, SnapshotArchive
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.admin.owner import (
    OwnedRun,
    VerifyingFinder,
    load_owned_run,
    open_finder,
    running_status,
    send_order,
    wait_syncer,
)
from geo_diloco.tools.admin.stopped import folder_archive

POLL_S = 0.5
ANSWER_S = 10.0
HANDOVER_S = 90.0
ORDER_ATTEMPTS = 3
"""How often to order a rollback, because a better snapshot may replace the best one before the syncer has read it."""


def rollback(
    run_dir: Path | str,
    snapshot: str | int = "best",
    *,
    key: Path | None = None,
    confirm: Callable[[str], bool] = lambda plan: True,
    cancel: bool = False,
) -> str:
    """Continue a run from an earlier snapshot, discarding all training since then.

    The peer that holds the snapshot becomes the syncer. The call returns once a majority of the electors has stored the
    restored weights. That peer first keeps the current weights as a snapshot, unless they are not finite.

    Args:
        run_dir: The folder of a running founder or standby.
        snapshot: `"best"` or a number from `list_snapshots`. `"best"` is looked up again after `confirm`.
        key: The owner's `key.pem`. Defaults to the one in the folder.
        confirm: Called with the text of the plan. The rollback is applied only if it returns True.
        cancel: Whether to end an interrupted rollback instead, and continue from the current weights.

    Returns:
        A message that describes the outcome.

    Raises:
        ConfigError: The snapshot does not exist, the key is not the owner's, or the run is finished.
        RunDirError: The folder has no snapshots, or its peer does not answer.
        DirectoryError: No syncer was found.
        SlowError: The folder's peer did not become the syncer in time.
        RefusedError: The syncer refused the rollback, has no room for the current weights, or was replaced before
            completing it.
    """
    folder = serving_folder(Path(run_dir))
    manifest = read_manifest(folder)
    if cancel and snapshot != "best":
        raise ConfigError("--cancel keeps the current weights, so it takes no --snapshot; give only one of them")
    try:
        record = None if cancel else folder_archive(folder).find(snapshot)
    except RunDirError as exc:
        raise RunDirError(f"{exc}. To end an interrupted rollback without a snapshot, add --cancel") from exc
    run = load_owned_run(str(run_dir), key)
    if run.identity.peer_id != manifest.founder:
        raise ConfigError(f"the key given is not that of the run's owner, {manifest.founder[:8]}")
    if record is None:
        if not confirm("Training continues from the current weights, of which only some fragments are rolled back."):
            return "the rollback is not cancelled"
        asyncio.run(_cancel(run))
        return "the rollback is cancelled, and the run continues from its current weights"
    peer = Identity.load_or_create(folder.key if folder.key.exists() else folder.identity_key).peer_id
    name = _describe(record, manifest.script)
    if not str(snapshot).strip().isdecimal():
        name += ", or to a better one that is saved before you answer"
    fate = "The current weights are first kept as a snapshot, if they are finite."
    pause = "Merging pauses while the standbys and learners download that model."
    status = _live_status(folder, run, record)
    plan = f"{_position(status)}The model goes back to {name}. {fate} {pause}"
    if not confirm(plan + _files_line(status)):
        return "nothing is rolled back"
    kept_before = _kept_numbers(folder)
    record = asyncio.run(_roll_back(run, peer, lambda: folder_archive(folder).find(snapshot)))
    outcome = f"the run continues from {_describe(record, manifest.script)}"
    if newly_kept := _kept_numbers(folder) - kept_before:
        outcome += f"; the weights that it had are kept as snapshot {max(newly_kept)}"
    return outcome


def _kept_numbers(folder: RunDir) -> set[int]:
    return {each.commit for each in SnapshotArchive(folder.snapshots).records() if each.marks}


def _describe(record: ArchivedSnapshot, script: ScriptSpec | None) -> str:
    if record.loss is None:
        return f"snapshot {record.commit}"
    return f"snapshot {record.commit} ({selected_metric(script) or 'held-out loss'} {signed(script, record.loss):.4f})"


def _live_status(folder: RunDir, run: OwnedRun, record: ArchivedSnapshot) -> RunStatus | None:
    """Return the status of the folder's peer, or None if it is slow to answer. A stopped peer's would be stale."""
    if is_held(folder.root):
        return running_status(folder, run.run)
    if ended_status(run.run, [folder]):
        raise _finished_error(folder.root, record.commit)
    raise RunDirError(
        f"the peer of {folder.root} is not running, and a rollback needs it",
        remedy="start it again and repeat the command, or use the folder of a running standby with --key. To get only "
        f"the weights, use `{_export_command(folder.root, record.commit)}`",
    )


def _export_command(folder: Path | None, commit: int) -> str:
    where = "RUN_DIR" if folder is None else system.quote(str(folder))
    return f"geo-diloco export {where} --snapshot {commit} --merge"


def _finished_error(folder: Path | None, commit: int) -> ConfigError:
    return ConfigError(f"the run is finished; use `{_export_command(folder, commit)}`")


def _files_line(status: RunStatus | None) -> str:
    return f"\n{printable(status.loss_files[:2000])}" if status is not None and status.loss_files else ""


def _position(status: RunStatus | None) -> str:
    """Say how far the run is and how old its newest loss is, because evaluation can lag far behind training."""
    if status is None or status.commits is None:
        return ""
    losses = [(commit, loss) for seq, commit, _, loss in status.curve if seq >= status.rollback]
    measured = f"; the held-out loss was {losses[-1][1]:.4f} at commit {losses[-1][0]}" if losses else ""
    return f"The run is at commit {status.commits}{measured}. "


async def _roll_back(run: OwnedRun, peer: PeerId, find: Callable[[], ArchivedSnapshot]) -> ArchivedSnapshot:
    """Make `peer` the syncer, and return the snapshot that it restored. `find` raises if that no longer exists."""
    commit = find().commit
    async with open_finder(run, uses_dht=False) as finder:  # the local peer knows the syncer
        if (await _status_of(finder, run, peer, ANSWER_S)).finished:
            raise _finished_error(run.folder, commit)
        syncer = await wait_syncer(finder)
        if syncer.status.peer != peer:
            await send_order(finder.session, syncer.url, run, "hand_over", to=peer)
        deadline = time.monotonic() + finder.scaled(HANDOVER_S)
        while syncer.status.peer != peer:
            if time.monotonic() > deadline:
                raise SlowError(
                    "this folder's peer did not become the syncer; let it catch up, or use the syncer's folder"
                )
            await asyncio.sleep(POLL_S)
            syncer = await wait_syncer(finder)
        return await _restore(finder, syncer, run, find)


async def _restore(
    finder: VerifyingFinder, syncer: LocatedPeer, run: OwnedRun, find: Callable[[], ArchivedSnapshot]
) -> ArchivedSnapshot:
    """Order the snapshot by its number, and again if a better one has replaced it meanwhile."""
    for _ in range(ORDER_ATTEMPTS):
        record = find()
        try:
            await _order_rollback(finder, syncer, run, str(record.commit))
            return record
        except TransferRefused, RefusedError:
            if find().commit == record.commit:
                raise
    raise RefusedError(
        f"nothing is rolled back, because a better snapshot replaced the best one {ORDER_ATTEMPTS} times",
        remedy="the model is still improving; to roll back anyway, give a number from `geo-diloco snapshots`",
    )


async def _cancel(run: OwnedRun) -> None:
    async with open_finder(run) as finder:
        syncer = await wait_syncer(finder)
        try:
            await _order_rollback(finder, syncer, run, CANCEL_ROLLBACK)
        except TransferRefused as exc:
            raise RefusedError(exc.problem, remedy=exc.remedy) from exc


async def _order_rollback(finder: VerifyingFinder, syncer: LocatedPeer, run: OwnedRun, target: str) -> None:
    """Send the order and wait until all of its commits are durable."""
    await send_order(finder.session, syncer.url, run, "rollback", signed=target)
    await asyncio.sleep(POLL_S)  # the status is cached briefly, and may still show an earlier failure
    while True:
        status = await _status_of(finder, run, PeerId(syncer.status.peer), HANDOVER_S)
        if status.rollback > syncer.status.seq:
            return
        if status.rollback_error or _elected_term(status) != _elected_term(syncer.status):
            raise RefusedError(status.rollback_error or "the syncer changed during the rollback; try again")
        await asyncio.sleep(POLL_S)


def _elected_term(status: RunStatus) -> int:
    """Return the election's term. `status.term` lags behind it until a new syncer's first entry is stored."""
    return status.election.term if status.election else status.term


async def _status_of(finder: VerifyingFinder, run: OwnedRun, peer: PeerId, limit_s: float) -> RunStatus:
    started = time.monotonic()
    while time.monotonic() - started < finder.scaled(limit_s) or finder.allow_slow_answers():
        for each in await finder.answers():
            if each.status.peer == peer:
                return each.status
        await asyncio.sleep(POLL_S)
    if run.folder is not None and is_held(run.folder):
        raise RunDirError(
            f"this folder's peer does not answer: {finder.why_not}",
            remedy="it may be starting or busy; repeat the command if `geo-diloco status` shows no rollback",
        )
    raise RunDirError("this folder's peer has stopped", remedy="start it again, and repeat the command")
