"""Move a peer's stored state aside if a reform or restore has discarded the history that it belongs to.

A resumed peer's history begins at its checkpoint or snapshot, so it cannot roll back to an earlier entry.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence

from geo_diloco import system
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import Seq
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.join import JoinContext
from geo_diloco.protocol.messages import Reform
from geo_diloco.runtime.net.client import fetch_proof
from geo_diloco.runtime.storage.chain import base_path
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, read_proof
from geo_diloco.runtime.wire.signed import Signed, open_entry

ABANDONED_FOLDER = "abandoned"
PROOF_WAIT_S = 20.0


async def set_aside_if_abandoned(join: JoinContext, lineage: int, seq: Seq) -> bool:
    """Move the stored state aside if the run no longer contains its entry. Keep it if that can't be checked."""
    if not join.url:
        return False
    try:
        async with asyncio.timeout(PROOF_WAIT_S), join.until_refused():
            proof = await fetch_proof(join.session, join.url, entries_max=PROOF_ENTRIES_MAX, counters=join.counters)
        if not await asyncio.to_thread(_is_abandoned, join, proof, lineage, seq):
            return False
    except (TransferError, RemoteProtocolError, TimeoutError) as exc:
        join.log.note("resume", f"can't check whether the run was reformed: {exc}", level="debug")
        return False
    await asyncio.to_thread(_set_aside, join.run_dir)
    folder = join.run_dir.root / ABANDONED_FOLDER
    text = "the run was restored or reformed from before this peer's saved state; joining with the run's weights"
    join.log.note("resume", f"{text}. The old state is in {folder}, which you may delete", level="warning")
    return True


def _is_abandoned(join: JoinContext, proof: Sequence[Signed], lineage: int, seq: Seq) -> bool:
    if read_proof(proof, run=join.invite.run, founder=join.manifest.founder).lineage <= lineage:
        return False
    entries = map(open_entry, proof)
    return any(isinstance(each, Reform) and each.lineage > lineage and each.header.seq <= seq for each in entries)


def _set_aside(run_dir: RunDir) -> None:
    """Replace any state set aside earlier. The saved weights move last, so an interrupted move is repeated."""
    folder = run_dir.root / ABANDONED_FOLDER
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(exist_ok=True)
    for path in (run_dir.chain, base_path(run_dir.chain), run_dir.joined, run_dir.state, run_dir.checkpoint):
        if path.exists():
            system.rename(path, folder / path.name)
