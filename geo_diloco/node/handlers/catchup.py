"""Fetches and verifies a chain base when this peer is too far behind to catch up entry by entry."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress

from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.node.context import NodeContext
from geo_diloco.protocol.events import BaseLoaded
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import fetch_base, fetch_proof
from geo_diloco.runtime.storage.chain import StoredBase
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, check_base
from geo_diloco.runtime.wire.signed import Signed, open_base, seal_base
from geo_diloco.runtime.wire.urls import address_from_url

STALLED_S = 10.0
PEERS_TRIED_MAX = 4


class CatchUpHandler:
    """Asks for a base when entries are refused, and when the chain stalls while no syncer has admitted this peer."""

    def __init__(
        self, ctx: NodeContext, driver: Driver, transfers: TransferContext, urls: Callable[[], Sequence[str]]
    ) -> None:
        self._ctx, self._driver, self._transfers, self._urls = ctx, driver, transfers, urls

    async def run(self, refused: asyncio.Event, is_admitted: Callable[[], bool]) -> None:
        core = self._driver.core
        while True:
            head = core.election.head
            with suppress(TimeoutError):
                async with asyncio.timeout(STALLED_S):
                    await refused.wait()
            is_stalled = core.seeks and not is_admitted() and core.election.head == head
            if refused.is_set() or is_stalled or core.chain.is_stranded:
                refused.clear()
                await self._ask_peers()

    async def _ask_peers(self) -> None:
        for url in self._urls()[:PEERS_TRIED_MAX]:
            try:
                if await self._load_from(url):
                    return
            except TransferError as exc:
                self._ctx.log.note("catch-up", f"no chain base: {exc}", level="debug")
            except (RemoteProtocolError, OSError) as exc:
                self._ctx.log.note(
                    "catch-up",
                    f"the chain base from {address_from_url(url)} can't be used: {exc}",
                    level="warning",
                    cause=exc,
                )

    async def _load_from(self, url: str) -> bool:
        ctx, core, session, counters = self._ctx, self._driver.core, self._transfers.session, self._transfers.counters
        state_seq = max(core.ledger.seq, 0 if ctx.loaded is None else ctx.loaded.seq)
        signed = await fetch_base(
            session, url, core.ledger.seq + 1, None if core.chain.is_stranded else state_seq, counters=counters
        )
        if signed is None:
            return False
        proof = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX, counters=counters)
        stored = await asyncio.to_thread(self._verify, signed, proof)
        if ctx.may_serve and core.chain.would_skip(stored.base):
            await ctx.chain.write_base(stored)  # before any entry after it is acknowledged
            ctx.snapshots.mark_due()
        self._driver.feed(BaseLoaded(stored.base))
        return core.ledger.seq >= stored.seq and not core.chain.is_stranded

    def _verify(self, signed: Signed, proof: Sequence[Signed]) -> StoredBase:
        """Verify a base, and sign it with this peer's key so that it can be served to other peers."""
        ctx = self._ctx
        base = open_base(signed, ctx.run)
        covered = check_base(signed, base, proof, run=ctx.run, founder=ctx.manifest.founder)
        return StoredBase(base, seal_base(base, ctx.identity), covered)
