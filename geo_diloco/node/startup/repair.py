"""Open a peer's chain in spite of damage, and reconnect it to the peer's snapshot.

Every entry is signed, so the intact lines of a damaged log can be trusted. Other peers supply the rest. Entries before
the snapshot are not needed if the spare base, a summary of the chain that is saved with each snapshot, can replace
them.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from pathlib import Path

from geo_diloco.common.observability import EventLog
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import Digest, RunId
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.storage.chain import REPAIR, ChainCopy, LaterFormatError, base_path, read_base
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.storage.store import ChainStore
from geo_diloco.runtime.wire.signed import LINE_BYTES_MAX, Signed, UnknownContent, open_entry


def damaged_path(path: Path) -> Path:
    """Return where the last damaged version of a file or folder is kept."""
    return path.with_name(f"{path.name}.damaged")


def spare_base_path(run_dir: RunDir) -> Path:
    return base_path(run_dir.state / run_dir.chain.name)


def open_chain(run_dir: RunDir, run: RunId, log: EventLog) -> ChainCopy:
    """Load and verify the chain, without its damaged parts.

    Raises OSError or RunDirError if the disk fails, and LaterFormatError.
    """
    try:
        read_base(run_dir.chain, run)
    except LaterFormatError:
        raise
    except RunDirError:
        base = base_path(run_dir.chain)
        kept = base.replace(damaged_path(base))
        log.note("damage", f"{base} was damaged and is moved to {kept.name}", level="warning")
    with suppress(RunDirError):
        return _load(run_dir.chain, run)
    dropped = _drop_damaged_lines(run_dir.chain, run)
    text = f"{run_dir.chain} had {dropped} damaged line(s); the original is in {damaged_path(run_dir.chain).name}"
    log.note("damage", text, level="warning")
    return _load(run_dir.chain, run)


def _load(path: Path, run: RunId) -> ChainCopy:
    chain = ChainCopy(ChainStore(path, repair=REPAIR), run=run)
    try:
        chain.load()
    except BaseException:
        chain.close()
        raise
    return chain


def _drop_damaged_lines(path: Path, run: RunId) -> int:
    intact, dropped = [], 0
    with path.open("rb") as file:
        while line := file.readline(LINE_BYTES_MAX + 1):
            line = line.rstrip(b"\n")
            try:
                is_intact = open_entry(Signed.from_line(line)).header.run == run
            except UnknownContent as exc:
                raise LaterFormatError(path, exc) from exc
            except RemoteProtocolError:
                is_intact = False
            if is_intact:
                intact.append(line + b"\n")
            else:
                dropped += 1
    if dropped > 1 and not intact:
        raise RunDirError(
            f"{path} has no entry of this run; if the folder's manifest.json is the right one, remove the chain"
        )
    shutil.copyfile(path, damaged_path(path))
    atomic_write(path, b"".join(intact))
    return dropped


def reconnect_chain(ctx: NodeContext) -> None:
    """If the log does not lead to the loaded snapshot, start the chain at the base saved with that snapshot."""
    assert ctx.loaded is not None
    base, snapshot = ctx.chain.base, ctx.loaded
    parents = {signed.digest: Digest(entry.header.prev) for signed, entry in ctx.chain.entries()}
    path = [snapshot.head_digest]
    while path[-1] in parents:
        path.append(parents[path[-1]])
    if path[-1] == "" if base is None else base.seq > snapshot.seq or base.base.position.head_digest in path:
        return
    try:
        spare = read_base(ctx.run_dir.state / ctx.run_dir.chain.name, ctx.run)
    except RunDirError:
        return
    if spare is not None and spare.base.position.head_digest in path:
        atomic_write(base_path(ctx.run_dir.chain), spare.to_bytes())
        ctx.chain.base = spare
        text = f"{ctx.run_dir.chain} lacks entries; continuing from the snapshot of entry {spare.seq}"
        ctx.log.note("damage", f"{text}. Earlier entries are lost, but not their work", level="warning")
