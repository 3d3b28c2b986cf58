"""Fetches and verifies a chain base when this peer cannot catch up entry by entry, or that would take longer."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from geo_diloco.common.retry import at_most
from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.follower import SKIPPED_VERSIONS_MIN
from geo_diloco.protocol.ballots import Append
from geo_diloco.protocol.events import BaseLoaded, ChainBase
from geo_diloco.protocol.messages import Commit, Envelope
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.net.client import fetch_base, fetch_proof
from geo_diloco.runtime.storage.chain import StoredBase
from geo_diloco.runtime.transfer.context import TransferContext
from geo_diloco.runtime.transfer.sources import SourcePool
from geo_diloco.runtime.wire.proof import PROOF_ENTRIES_MAX, check_base
from geo_diloco.runtime.wire.signed import Signed, open_base
from geo_diloco.runtime.wire.urls import address_from_url

STALLED_S = 10.0
PEERS_TRIED_MAX = 4
BASE_BYTES = 128 << 10
"""What is allowed for a chain base and its proof, whose size is not known before they are downloaded."""
SAMPLED_ENTRIES_MIN = 8
"""The fewest entries from which their mean size is estimated. Some are no commits, and fragments differ in size."""


class CatchUpHandler:
    """Asks for a base when entries are refused, and when the chain stalls while no syncer has admitted this peer."""

    def __init__(self, ctx: NodeContext, driver: Driver, transfers: TransferContext, sources: SourcePool) -> None:
        self._ctx, self._driver, self._transfers, self._sources = ctx, driver, transfers, sources
        self.on_loaded: Callable[[ChainBase], None] = lambda base: None

    async def run(self, refused: asyncio.Event, is_admitted: Callable[[], bool]) -> None:
        core = self._driver.core
        while True:
            head = core.election.head
            async with at_most(STALLED_S):
                await refused.wait()
            is_stalled = core.seeks and not is_admitted() and core.election.head == head
            if refused.is_set() or is_stalled or core.chain.is_stranded:
                refused.clear()
                await self._ask_peers(self._load_from, PEERS_TRIED_MAX)

    async def skip_if_smaller(self) -> bool:
        """Load the syncer's current base if that and the state are smaller than what this peer has missed.

        Return whether it was loaded. Raises TransferError or RemoteProtocolError if no entries can be fetched.
        """
        if not self._ctx.may_skip_updates or not await self._is_state_smaller():
            return False
        return await self._ask_peers(self._skip_to_current, 1)

    def is_premature(self, envelope: Envelope) -> bool:
        """Return whether this is a heartbeat from so far ahead that the state may be smaller than the entries.

        A learner that can vote would answer it by requesting them all. Its search for the syncer fetches what it needs.
        """
        if not (self._ctx.may_skip_updates and isinstance(envelope.message, Append)):
            return False
        chain = self._driver.core.chain
        num_missed = envelope.message.head.rank.seq - chain.election.head.rank.seq
        return envelope.branch == chain.branch and num_missed > self._entries_near_max + SAMPLED_ENTRIES_MIN

    @property
    def _entries_near_max(self) -> int:
        """The most missed entries that are fetched without weighing them."""
        return (SKIPPED_VERSIONS_MIN - 1) * self._ctx.layout.num_fragments

    async def _is_state_smaller(self) -> bool:
        """Weigh a few of the missed entries, and ask if the chain goes on until such entries outweigh the state.

        This needs no `Welcome`, which a peer that has missed an election gets only once it has caught up.
        """
        sizes = self._ctx.layout.num_elements
        head = self._driver.core.election.head.rank.seq
        count = max(SAMPLED_ENTRIES_MIN, len(sizes))
        sample = await self._sources.entries(head + self._entries_near_max + 1, count)
        if len(sample) < count:
            return False
        num_entries = (4 * sum(sizes) + BASE_BYTES) * count // sum(map(self._bytes_with_update, sample))
        return bool(await self._sources.entries(head + 1 + num_entries, 1))

    def _bytes_with_update(self, signed: Signed) -> int:
        entry = self._ctx.chain.verify(signed)
        return len(signed.to_line()) + (entry.update.size if isinstance(entry, Commit) else 0)

    async def _ask_peers(self, load_from: Callable[[str], Awaitable[bool]], num_peers: int) -> bool:
        for url in self._sources.urls()[:num_peers]:
            try:
                if await load_from(url):
                    return True
            except TransferError as exc:
                self._ctx.log.note("catch-up", f"no chain base: {exc}", level="debug")
            except (RemoteProtocolError, OSError) as exc:
                self._ctx.log.note(
                    "catch-up",
                    f"the chain base from {address_from_url(url)} can't be used: {exc}",
                    level="warning",
                    cause=exc,
                )
        return False

    async def _load_from(self, url: str) -> bool:
        ctx, core = self._ctx, self._driver.core
        state_seq = max(core.ledger.seq, 0 if ctx.loaded is None else ctx.loaded.seq)
        stored = await self._fetch(url, None if core.chain.is_stranded else state_seq)
        if stored is None:
            return False
        if ctx.may_serve and core.chain.would_skip(stored.base):
            await ctx.chain.write_base(stored)  # before any entry after it is acknowledged
            ctx.snapshots.mark_due()
        self._load(stored.base)
        return core.ledger.seq >= stored.seq and not core.chain.is_stranded

    async def _skip_to_current(self, url: str) -> bool:
        """The run may be waiting for an elector to store the entries, and only the entries tell what a reform undid."""
        core = self._driver.core
        stored = await self._fetch(url, None)
        if stored is None:
            return False
        position = stored.base.position
        is_elector = any(elector.peer == core.peer for elector in position.roster)
        is_reformed = position.lineage != core.ledger.lineage
        if is_elector or is_reformed or not core.chain.would_skip(stored.base):
            return False
        self._load(stored.base)
        return True

    def _load(self, base: ChainBase) -> None:
        self._driver.feed(BaseLoaded(base))
        self.on_loaded(base)

    async def _fetch(self, url: str, state_seq: int | None) -> StoredBase | None:
        session, counters = self._transfers.session, self._transfers.counters
        next_seq = self._driver.core.ledger.seq + 1
        lines = await fetch_base(session, url, next_seq, state_seq, with_former=self._ctx.may_serve, counters=counters)
        if not lines:
            return None
        proof = await fetch_proof(session, url, entries_max=PROOF_ENTRIES_MAX, counters=counters)
        return await asyncio.to_thread(self._verify, lines[0], proof, lines[1:])

    def _verify(self, signed: Signed, proof: Sequence[Signed], former: Sequence[Signed] = ()) -> StoredBase:
        """Verify a base, and sign it with this peer's key so that it can be served to other peers."""
        ctx = self._ctx
        base = open_base(signed, ctx.run, former)
        covered = check_base(signed, base, proof, run=ctx.run, founder=ctx.manifest.founder)
        return StoredBase.sealed(base, ctx.identity, covered)
