"""Find what only some members hold, so that no command gives it up without asking."""

from __future__ import annotations

import time
from collections.abc import Collection
from contextlib import suppress

from geo_diloco.errors import GeoDilocoError
from geo_diloco.groups.folder import GroupFolder, GroupRecord, MemberSighting
from geo_diloco.manifest import RunId
from geo_diloco.monitoring.outlook import duration_text
from geo_diloco.node.folder.finished import local_folders
from geo_diloco.node.folder.rundir import RunDir, is_held
from geo_diloco.runtime.wire.invite import Invite

MUCH_WORK_S = 3600.0
"""Only the user may give up the work of this long."""


def founder_folders(run: str) -> list[RunDir]:
    return [each for each in local_folders(RunId(run)) if each.key.exists()]


def missed_seconds(folder: RunDir) -> float:
    """Return for how long the run may have gone on since this machine last heard of it."""
    return time.time() - folder.chain.stat().st_mtime


def losses_without(folder: GroupFolder, keys: Collection[str]) -> list[str]:
    """Describe what the owner could no longer collect if these members were not trusted."""
    record = folder.read()
    known = folder.sightings()
    sightings = {key: known.get(key, MemberSighting()) for key in record.members}
    losses = {run: _loss(record, run, keys, sightings) for run in record.awaited}
    return [f"{loss} of run {run[:8]}" for run, loss in losses.items() if loss]


def _loss(record: GroupRecord, run: str, keys: Collection[str], sightings: dict[str, MemberSighting]) -> str:
    holders = record.holders(run)
    going = {key: each.copies[run] for key, each in holders.items() if key in keys}
    staying = {key: each.copies[run] for key, each in holders.items() if key not in keys}
    if any(each.is_finished for each in staying.values()):
        return ""
    if any(each.is_finished for each in going.values()):
        return "the finished model"
    has_successor = any(sightings[key].stands_by(run) for key in staying)
    founders = [each for each in founder_folders(run) if each.chain.exists()]
    if has_successor or not founders or not any(each.may_be_ahead for each in going.values()):
        return ""
    founder = founders[0]
    is_training = _is_training(founder, record.standby_addresses(run))
    if is_training and is_held(founder.root):  # this machine follows the run
        return ""
    if (missed_s := missed_seconds(founder)) >= MUCH_WORK_S:
        return f"up to {duration_text(missed_s)} of the merged work"
    may_be_finished = not is_training and any(_may_have_finished(sightings[key], run) for key in going)
    return "the newest work, or even the finished model," if may_be_finished else ""


def _may_have_finished(seen: MemberSighting, run: str) -> bool:
    """A copy counts as finished only with its report, and a member may not have said so yet."""
    return not seen.is_online or seen.run != run or seen.has_seen_end


def _is_training(founder: RunDir, standbys: list[str]) -> bool:
    from geo_diloco.tools.admin.status import is_under_way

    with suppress(OSError, GeoDilocoError):
        return is_under_way(Invite.parse(founder.invite.read_text("utf-8")), standbys)
    return False
