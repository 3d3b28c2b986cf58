"""End a run by amending its budget: to the work that is already merged, or to the end of a cooldown."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from geo_diloco.errors import ConfigError, ResourceError, SlowError, TransferError
from geo_diloco.manifest import RunManifest
from geo_diloco.node.search import POLL_S
from geo_diloco.protocol.amendments import Changes
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.amend import DURABLE_S, Proposal, Propose, recorded_end, send_amendment
from geo_diloco.tools.admin.owner import OwnedRun, load_owned_run, open_finder
from geo_diloco.tools.admin.snapshots import unused_mark, wait_kept_anywhere


class _AlreadyFinished(Exception):
    pass


class _AlreadyCooling(Exception):
    pass


def finish(
    where: str,
    *,
    key: Path | None = None,
    contacts: Sequence[str] = (),
    wait: bool = False,
    cooldown: int = 0,
) -> str:
    """End a run with its closing round, and describe the outcome. The arguments and errors are those of `amend`.

    First, the learning rate falls to zero over `cooldown` tokens, or over the rest of the run's if those are fewer.
    That begins only once a server has kept the current weights, and raises ResourceError if none has room.
    With `wait`, return only once the run is finished.
    """
    run = load_owned_run(where, key, contacts)
    try:
        if recorded_end(run):
            raise _AlreadyFinished
        send = partial(send_amendment, run, wait=True, limit_s=None)
        mark = _keep_before_cooldown(run, send) if cooldown else 0
        done = send(partial(_propose_end, cooldown, mark))
    except _AlreadyFinished:
        return "the run is already finished"
    if wait:
        status = asyncio.run(_wait_finished(run))
        return f"the run is finished, with {status.tokens_total:,} {status.unit} merged"
    if not cooldown:
        return "the run ends once the learners' last work is merged: see `geo-diloco status`"
    return (
        f"the learning rate now falls to zero, and the run ends after {done['rules']['tokens']['value']:,} tokens. "
        "`geo-diloco extend` can go on from the snapshot from before the cooldown"
    )


def _keep_before_cooldown(run: OwnedRun, send: Callable[[Propose], object]) -> int:
    """Have the servers keep the current weights, and return the mark of that snapshot. It is 0 during a cooldown."""
    mark = 0
    has_merged = False

    def propose(status: RunStatus, manifest: RunManifest) -> Proposal:
        nonlocal mark, has_merged
        _check_can_end(status)
        _check_can_cool(status, manifest)
        if status.rules["cooldown_from"].value:
            raise _AlreadyCooling
        mark = unused_mark(run, status)
        has_merged = status.tokens_total > 0
        return Proposal(Changes(keep_at=mark))

    try:
        send(propose)
    except _AlreadyCooling:
        return 0
    if has_merged:  # otherwise there is nothing to lose yet
        try:
            asyncio.run(wait_kept_anywhere(run, mark))
        except (ResourceError, SlowError) as error:
            raise type(error)(f"the cooldown has not begun, because {error.problem}", remedy=error.remedy) from error
    return mark


def _propose_end(cooldown: int, mark: int, status: RunStatus, manifest: RunManifest) -> Proposal:
    _check_can_end(status)
    if not cooldown:
        return Proposal(Changes(tokens=max(1, status.tokens_total)))
    _check_can_cool(status, manifest)
    end = _tokens_trained(status) + cooldown
    if status.rules["cooldown_from"].value:  # it goes on from the current rate, and its snapshot stays
        return Proposal(Changes(tokens=end))
    end = min(end, _token_limit(status) or end)
    in_force = status.rules["learning_rate"]
    is_held = in_force.amended_at is not None or manifest.rules().plans_for_usual_fleet  # that plan holds it itself
    rate = None if is_held else float(in_force.value)  # no plan may change it any more
    return Proposal(Changes(tokens=end, minutes=0.0, commits=0, learning_rate=rate, cooldown_from=mark))


def _tokens_trained(status: RunStatus) -> int:
    return status.tokens_total + sum(each.tokens_unmerged for each in status.learners)


def _token_limit(status: RunStatus) -> int:
    """Return the limit that a cooldown must keep to, or 0. An earlier cooldown's end is none."""
    return 0 if status.rules["cooldown_from"].value else int(status.rules["tokens"].value)


def _check_can_end(status: RunStatus) -> None:
    if status.finished:
        raise _AlreadyFinished
    if not status.tokens_total and not any(each.connected for each in status.learners):
        raise ConfigError(
            "the run has no learners and has merged no work, so there is nothing to finish",
            remedy="stop its founder with `geo-diloco leave RUN_DIR`",
        )


def _check_can_cool(status: RunStatus, manifest: RunManifest) -> None:
    if manifest.script is not None or manifest.sync.lockstep:
        raise ConfigError(
            "--cooldown: in lockstep or in a script run, the learning rate can't be cooled down",
            remedy="leave it out to end the run now",
        )
    if status.progress >= 1 or 0 < _token_limit(status) <= _tokens_trained(status):
        raise ConfigError(
            "--cooldown: the run has reached its limit, and is ending",
            remedy="once it has finished, reopen it with `geo-diloco extend`, and repeat the command",
        )


async def _wait_finished(run: OwnedRun) -> RunStatus:
    """Wait for as long as a syncer answers, since it limits the closing round's time itself."""
    async with open_finder(run, is_lazy=True) as finder:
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
