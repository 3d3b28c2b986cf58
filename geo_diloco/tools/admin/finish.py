"""End a run now, by amending its budget to the work that is already merged."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

from geo_diloco.errors import ConfigError, TransferError
from geo_diloco.node.folder.finished import ended_status
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import POLL_S
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.amend import DURABLE_S, amend_owned
from geo_diloco.tools.admin.owner import OwnedRun, load_owned_run, open_finder, wait_syncer


def finish(where: str, *, key: Path | None = None, contacts: Sequence[str] = (), wait: bool = False) -> str:
    """End a run with its closing round, and describe the outcome. The arguments and errors are those of `amend`.

    With `wait`, return only once the run is finished.
    """
    return asyncio.run(_finish(load_owned_run(where, key, contacts), wait=wait))


async def _finish(run: OwnedRun, *, wait: bool) -> str:
    status = _recorded_end(run)
    if status is None:
        async with open_finder(run) as finder:
            status = (await wait_syncer(finder)).status
            finder.check_owner(run.identity)
    if status.finished:
        return "the run is already finished"
    if not status.tokens_total and not any(each.connected for each in status.learners):
        raise ConfigError(
            "the run has no learners and has merged no work, so there is nothing to finish",
            remedy="stop its founder with `geo-diloco leave RUN_DIR`",
        )
    await amend_owned(run, [f"tokens={max(1, status.tokens_total)}"], wait=True, limit_s=None, may_eject=True)
    if not wait:
        return "the run ends once the learners' last work is merged: see `geo-diloco status`"
    status = await _wait_finished(run)
    return f"the run is finished, with {status.tokens_total:,} {status.unit} merged"


def _recorded_end(run: OwnedRun) -> RunStatus | None:
    status = None if run.folder is None else ended_status(run.run, [RunDir(run.folder)])
    return status if status is not None and status.end_is_durable else None


async def _wait_finished(run: OwnedRun) -> RunStatus:
    """Wait for as long as a syncer answers, since it limits the closing round's time itself."""
    async with open_finder(run) as finder:
        answered_at = time.monotonic()
        while time.monotonic() - answered_at < finder.scaled(DURABLE_S):
            if syncer := await finder.syncer():
                answered_at = time.monotonic()
                if syncer.status.finished:
                    return syncer.status
            elif ended := _recorded_end(run):
                return ended
            await asyncio.sleep(POLL_S)
    raise TransferError("the order to finish is in force, but no syncer confirms the end; see `geo-diloco status`")
