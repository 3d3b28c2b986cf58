"""Compacts a node's chain log, and gives chain bases to peers that are behind it (docs/design/protocol.md)."""

from __future__ import annotations

import asyncio
import math
import shutil
import time

from geo_diloco import system
from geo_diloco.errors import BlobError, LocalProtocolError, RemoteProtocolError
from geo_diloco.node.context import NodeContext
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.services.proof import ProofCache
from geo_diloco.node.startup.repair import spare_base_path
from geo_diloco.protocol.chain.base import base_of
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.chain.tail import TAIL_MAX
from geo_diloco.protocol.events import ChainCompacted
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.storage.chain import StoredBase
from geo_diloco.runtime.storage.disk import atomic_write, draft_path
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import Signed
from geo_diloco.tape.record import predates_rotation

COMPACT_FROM = 8192
COMPACT_FROM_BYTES = 32 << 20
"""A chain is compacted once it has `COMPACT_FROM` entries or a log of this size."""
RETRY_S = 30.0
BASE_AGE_S = 5.0
"""Requests within this time share one export of the current ledger."""


def archive_inherited_chain(run_dir: RunDir) -> None:
    """Copy the chain of a folder whose tape does not rotate, once, because its owner expects every entry to stay."""
    archive = run_dir.chain.with_stem("chain-archive")
    if archive.exists() or not predates_rotation(run_dir.tape):
        return
    draft = draft_path(archive)
    try:
        system.sync_file(shutil.copyfile(run_dir.chain, draft))
        system.replace(draft, archive)
    finally:
        draft.unlink(missing_ok=True)


def export_base(ledger: Ledger, staleness_max: int, identity: Identity, proof: tuple[Signed, ...] = ()) -> StoredBase:
    """Convert a ledger to a signed chain base. Raises LocalProtocolError if it cannot be made to fit.

    The records of work on recent versions outgrow a base in a large run, and are then reduced to each learner's last
    merged work. Repeated work is still refused, by its steps.
    """
    try:
        return StoredBase.sealed(base_of(ledger, staleness_max=staleness_max), identity, proof)
    except LocalProtocolError:
        return StoredBase.sealed(base_of(ledger, staleness_max=-1), identity, proof)


class Compactor:
    """Deletes the entries that the state machine no longer needs. Exports, signs and writes on other threads."""

    def __init__(self, ctx: NodeContext, driver: Driver) -> None:
        self._ctx, self._driver, self._core = ctx, driver, driver.core
        self.proof = ProofCache(driver.core, ctx.chain)
        self._current: tuple[float, tuple[Signed, ...]] = -math.inf, ()
        self._exporting = asyncio.Lock()

    async def run(self) -> None:
        while not (self._ctx.config.keep_history or self._ctx.config.keep_contributions):
            await self._driver.wait_until(self.is_due)
            try:
                if self.is_due():
                    await self.compact()
            except (OSError, BlobError, LocalProtocolError, RemoteProtocolError) as exc:
                self._ctx.log.note("compaction", f"old entries could not be deleted: {exc}", level="warning", cause=exc)
                await asyncio.sleep(RETRY_S)

    def is_due(self) -> bool:
        """Whether more than a fifth of the log can be deleted. The threshold limits how often an entry is copied."""
        oldest, head = self._core.chain.oldest_needed, self._core.ledger.seq
        if oldest is None or oldest.seq <= self._ctx.chain.first_seq:
            return False
        if head >= COMPACT_FROM and 4 * (oldest.seq - self._ctx.chain.first_seq) > head - oldest.seq:
            return True
        deleted, kept = self._ctx.chain.bytes_around(oldest.head_digest)
        return deleted + kept >= COMPACT_FROM_BYTES and 4 * deleted > kept

    async def compact(self) -> None:
        """Write the base, replace the log, then delete the updates. A crash at any point only leaves extra data."""
        ctx, oldest = self._ctx, self._core.chain.oldest_needed
        assert oldest is not None
        ledger = oldest.copy()
        if ctx.may_serve:
            proof = self.proof.up_to(ledger.seq)
            await ctx.chain.write_base(await asyncio.to_thread(self._export, ledger, proof))
        await asyncio.to_thread(archive_inherited_chain, ctx.run_dir)
        updates = await ctx.chain.drop_before(ledger.seq)
        self._driver.feed(ChainCompacted(ledger.seq))

        def delete() -> None:
            for digest in updates:
                if digest not in ctx.chain.updates:
                    ctx.store.delete(BlobRef(digest, 0))

        await asyncio.to_thread(delete)
        ctx.log.note("compaction", f"deleted the entries before {ledger.seq}", level="debug")

    async def save_spare_base(self, ledger: Ledger) -> None:
        """Save a snapshot's ledger and proof, from which a restart continues if the log before it is damaged."""
        try:
            proof = self.proof.up_to(ledger.seq)
            stored = await asyncio.to_thread(self._export, ledger, proof)
            await asyncio.to_thread(lambda: atomic_write(spare_base_path(self._ctx.run_dir), stored.to_bytes()))
        except (OSError, LocalProtocolError) as exc:
            self._ctx.log.note(
                "snapshot", f"the snapshot's ledger could not be saved: {exc}", level="warning", cause=exc
            )

    async def base_for(self, next_seq: int, state_seq: int | None) -> tuple[Signed, ...]:
        """Return a chain base and the pages of its former contributors for a peer that is behind, if it needs one.

        A peer with recent weights gets the stored base. A peer with old weights gets one made from the current ledger.
        """
        stored, ledger = self._ctx.chain.base, self._core.ledger
        first = -1 if stored is None else stored.seq
        if state_seq is not None and state_seq >= max(first, ledger.seq - TAIL_MAX):
            return (stored.signed, *stored.former) if stored is not None and next_seq <= first else ()
        async with self._exporting:
            if ledger.heads and time.monotonic() - self._current[0] > BASE_AGE_S:
                current = await asyncio.to_thread(self._export, (ledger.before_finish or ledger).copy())
                self._current = time.monotonic(), (current.signed, *current.former)
        return self._current[1]

    def _export(self, ledger: Ledger, proof: tuple[Signed, ...] = ()) -> StoredBase:
        return export_base(ledger, self._ctx.manifest.sync.staleness_max, self._ctx.identity, proof)
