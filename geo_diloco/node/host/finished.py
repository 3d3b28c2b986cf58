"""Read the status of a finished run from local folders, since no peer may be left to ask."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable
from contextlib import suppress

from geo_diloco.config import default_root
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import RunId
from geo_diloco.node.host.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit, Finished, Found, Record
from geo_diloco.runtime.storage.chain import counting_chain, read_base, read_log
from geo_diloco.runtime.wire.status import LossRow, RunStatus


def folders_of(run: RunId) -> list[RunDir]:
    """Those among this user's state: the founder's, and those of peers that joined, with the standby of each."""
    root = default_root(run)
    peers = sorted(root.glob("peer-*"))
    found = [root, *peers, *(peer / "standby" for peer in peers)]
    return [RunDir(each) for each in found if each.is_dir()]


def ended_status(run: RunId, folders: Iterable[RunDir]) -> RunStatus | None:
    """Return the status from the best folder that recorded the end of the run, or None.

    Unless `end_is_durable` is set, the peer may have been cut off, and a reform may have abandoned that end.
    """
    found: list[RunStatus] = []
    for folder in folders:
        with suppress(RunDirError, OSError):  # skip a folder that is damaged or belongs to another user
            if status := _of_folder(run, folder):
                found.append(status)
    return max(found, key=lambda each: (each.end_is_durable, each.holds_model), default=None)


def finished_message(run: RunId, folders: Iterable[RunDir]) -> str:
    """Explain that the run can no longer be joined. Empty unless a folder holds its durable end."""
    status = ended_status(run, folders)
    if status is None or not status.end_is_durable:
        return ""
    return f"the run is finished ({status.finish_reason}), and nobody serves it any more; {model_text(status)}"


def model_text(status: RunStatus) -> str:
    """Return the command that exports the model."""
    return f"the model: geo-diloco export {shlex.quote(status.from_folder)} --to my-model"


def _of_folder(run: RunId, folder: RunDir) -> RunStatus | None:
    if not folder.chain.exists():
        return None
    manifest = read_manifest(folder)
    entries = [entry for _, entry in counting_chain(read_log(folder.chain))]
    finished = next((each for each in reversed(entries) if isinstance(each, Finished)), None)
    if manifest.run_id() != run or finished is None:
        return None
    heldout: list[LossRow] = []
    commits = 0 if isinstance(entries[0], Found) else None
    if stored := read_base(folder.chain, run):
        entries = [each for each in entries if each.header.seq > stored.seq]
        heldout = [(seq, loss, 0.0) for seq, loss in stored.base.heldout]
        commits = sum(head.version for head in stored.base.position.heads)
    heldout += [(each.measured_seq, each.heldout_loss, 0.0) for each in entries if isinstance(each, Record)]
    return RunStatus(
        run=run,
        name=manifest.name,
        role="",
        term=finished.header.term,
        seq=finished.header.seq,
        finished=True,
        finish_reason=finished.reason,
        heldout=heldout,
        tokens_total=finished.tokens_total,
        commits=None if commits is None else commits + sum(isinstance(each, Commit) for each in entries),
        progress=1.0,
        served_by=None,
        learners=[],
        rounds=[],
        waiting=[],
        from_folder=str(folder.root),
        end_is_durable=left_at_the_end(folder),
        holds_model=folder.key.exists() or folder.state.is_dir(),
    )


def left_at_the_end(folder: RunDir) -> bool:
    """By the last word of that peer's process."""
    try:
        return json.loads(folder.summary.read_bytes()).get("finished") is True
    except (OSError, ValueError, AttributeError, RecursionError):
        return False
