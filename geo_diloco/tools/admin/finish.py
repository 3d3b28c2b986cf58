"""End a run by amending its budget: to the work that is already merged, or to the end of a cooldown."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from geo_diloco.errors import ConfigError, TransferError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.amendments import AMENDABLE, Changes
from geo_diloco.runtime.storage.archive import SnapshotArchive
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.amend import DURABLE_S, Proposal, recorded_end, send_amendment
from geo_diloco.tools.admin.owner import OwnedRun, load_owned_run, open_finder
from geo_diloco.tools.admin.snapshots import unused_mark


class _AlreadyFinished(Exception):
    pass


def finish(
    where: str,
    *,
    key: Path | None = None,
    contacts: Sequence[str] = (),
    wait: bool = False,
    cooldown: int = 0,
    confirm: Callable[[str], bool] = lambda warning: True,
) -> str:
    """End a run with its closing round, and describe the outcome. The arguments and errors are those of `amend`.

    First, the learning rate falls to zero over `cooldown` tokens. With `wait`, return only once the run is finished.
    """
    run = load_owned_run(where, key, contacts)
    try:
        if recorded_end(run):
            raise _AlreadyFinished
        done = send_amendment(run, partial(_propose_end, run, cooldown), wait=True, limit_s=None, confirm=confirm)
    except _AlreadyFinished:
        return "the run is already finished"
    if wait:
        status = asyncio.run(_wait_finished(run))
        return f"the run is finished, with {status.tokens_total:,} {status.unit} merged"
    if not cooldown:
        return "the run ends once the learners' last work is merged: see `geo-diloco status`"
    return (
        f"the learning rate now falls to zero, and the run ends after {done['rules']['tokens']['value']:,} tokens. The "
        "servers keep a snapshot from before the cooldown, from which `geo-diloco extend` can go on"
    )


def _propose_end(run: OwnedRun, cooldown: int, status: RunStatus, manifest: RunManifest) -> Proposal:
    if status.finished:
        raise _AlreadyFinished
    if not status.tokens_total and not any(each.connected for each in status.learners):
        raise ConfigError(
            "the run has no learners and has merged no work, so there is nothing to finish",
            remedy="stop its founder with `geo-diloco leave RUN_DIR`",
        )
    if not cooldown:
        return Proposal(Changes(tokens=max(1, status.tokens_total)))
    _check_can_cool(status, manifest)
    end = status.tokens_total + cooldown
    if status.rules["cooldown_from"].value:  # it goes on from the current rate, and its snapshot stays
        return Proposal(Changes(tokens=end))
    mark = max(1, status.tokens_total)
    if run.folder is not None:
        mark = unused_mark(SnapshotArchive(RunDir(run.folder).snapshots), status)
    rate = float(status.rules["learning_rate"].value)  # no plan may change it any more
    return Proposal(Changes(tokens=end, minutes=0.0, commits=0, learning_rate=rate, keep_at=mark, cooldown_from=mark))


def _check_can_cool(status: RunStatus, manifest: RunManifest) -> None:
    if manifest.script is not None or manifest.sync.lockstep:
        raise ConfigError(
            "--cooldown: in lockstep or in a script run, the learning rate can't be cooled down",
            remedy="leave it out to end the run now",
        )
    if "cooldown_from" not in status.rules:
        raise ConfigError(
            "--cooldown: the run's syncer has a release without cooldowns",
            remedy=f"the syncer must upgrade to {AMENDABLE['cooldown_from'].since} or newer; then repeat the command",
        )
    if status.progress >= 1:
        raise ConfigError(
            "--cooldown: the run has reached its limit, and is ending",
            remedy="once it has finished, reopen it with `geo-diloco extend`, and repeat the command",
        )


async def _wait_finished(run: OwnedRun) -> RunStatus:
    """Wait for as long as a syncer answers, since it limits the closing round's time itself."""
    async with open_finder(run) as finder:
        answered_at = time.monotonic()
        while time.monotonic() - answered_at < finder.scaled(DURABLE_S):
            if syncer := await finder.syncer():
                answered_at = time.monotonic()
                if syncer.status.finished:
                    return syncer.status
            elif ended := recorded_end(run):
                return ended
            await asyncio.sleep(POLL_S)
    raise TransferError("the order to finish is in force, but no syncer confirms the end; see `geo-diloco status`")
