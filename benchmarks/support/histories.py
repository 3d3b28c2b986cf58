"""Extend a stopped founder's run by signed commits, through the real core, stores and compaction.

The weights do not change, and each update is 1 kB of random bytes that the last snapshot makes unnecessary. By
default, a commit has four participants, of which one changes every 30 commits. Every tenth commit is followed by a
held-out record.
"""

from __future__ import annotations

import asyncio
import os
import typing
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from geo_diloco.config import PeerConfig
from geo_diloco.manifest import BootId, ElectionSpec, FragmentId, ModelSpec, PeerId, Seq, StopSpec, SyncSpec, Version
from geo_diloco.node import Founder
from geo_diloco.node.context import NodeContext
from geo_diloco.node.roles import base
from geo_diloco.node.services.compaction import Compactor
from geo_diloco.node.services.credit import CreditService
from geo_diloco.node.services.snapshots import SnapshotKeeper
from geo_diloco.node.startup.found import resume_founder
from geo_diloco.numerics.fragments import bytes_from_vector
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import Effect, Note, Prune
from geo_diloco.protocol.events import Applied, BaseLoaded, ChainLoaded, EntryArrived, EntryStored, StopRequested
from geo_diloco.protocol.identity import HelloInfo, LocalPeer
from geo_diloco.protocol.messages import BlobRef, Commit, Entry, EntryHeader, Participant, Record
from geo_diloco.protocol.reasons import Why
from geo_diloco.runtime.driver import Driver
from geo_diloco.runtime.wire.signed import seal_entry
from geo_diloco.sim.protocol.disk import fake_digest
from geo_diloco.tape import Boot, TapeWriter

Fleet = Callable[[Ledger, CreditService], dict[PeerId, int]]
"""Returns the tokens of each participant of the ledger's next commit. It may claim machines at the service."""


def four_learners(ledger: Ledger, credit: CreditService) -> dict[PeerId, int]:
    return {PeerId(fake_digest("volunteer", ledger.num_commits // 30 + index)): 100 for index in range(4)}


def found_run(root: Path, model: ModelSpec) -> None:
    """Found an open run of a byte-level model, with no stop rule, and stop its founder."""
    demo = demo_manifest()
    manifest = replace(
        demo,
        admission="open",
        model=model,
        data=replace(demo.data, sequence_length=32, batch_size=2),
        inner=replace(demo.inner, schedule="constant"),
        sync=SyncSpec(interval_steps=4, num_fragments=2, overlap_steps=1),
        stop=StopSpec(),
        election=ElectionSpec(lease_seconds=4.0, electors=3, one_machine=True),
        evaluation=replace(demo.evaluation, sequences=4),
    )
    Founder(manifest, PeerConfig(run_dir=root, port=0)).close()


def extend_history(root: Path, commits: int, *, with_tape: bool = False, fleet: Fleet = four_learners) -> None:
    """Append commits. `with_tape` fills the tape and log at about a real founder's rate; that tape cannot replay."""
    ctx = resume_founder(root, PeerConfig(run_dir=root), quiet=True)

    async def extend() -> None:
        writer = HistoryWriter(ctx, fleet)
        try:
            with closing(TapeWriter(ctx.run_dir.tape, writer.boot)) as tape:
                await writer.extend(commits, tape if with_tape else None)
        finally:
            await writer.driver.close()
            await ctx.close()

    try:
        asyncio.run(extend())
    finally:
        ctx.log.close()
        ctx.run_dir.release()


class HistoryWriter:
    def __init__(self, ctx: NodeContext, fleet: Fleet = four_learners) -> None:
        assert ctx.loaded is not None
        self.ctx = ctx
        self._fleet = fleet
        self._credit = CreditService(ctx, lambda: self.ledger)
        self.boot = Boot(
            peer=ctx.identity.peer_id,
            boot=BootId("0" * 16),
            role="follower",
            run=ctx.run,
            layout_digest=ctx.layout.digest,
            hello=HelloInfo(),
            seat=LocalPeer(may_serve=True, entries_kept=base.ENTRIES_KEPT, updates_bytes_kept=base.UPDATES_BYTES_KEPT),
            rules=ctx.manifest.rules(),
        )
        self.driver = driver = Driver(self.boot.fresh_core(), log=ctx.log)
        ignored = dict.fromkeys(set(typing.get_args(Effect)) - {Note}, lambda effect: None)
        driver.interpret({**ignored, Prune: lambda effect: ctx.chain.evict(effect.entries, ())})
        stored = [] if ctx.chain.base is None else [BaseLoaded(ctx.chain.base.base)]
        for event in (ctx.loaded, *stored, *base.entries_on_disk(ctx.chain, ctx.store, ctx.loaded), ChainLoaded()):
            driver.feed(event)
        self.ledger = driver.core.ledger
        assert self.ledger.head_digest == driver.core.election.head.digest, "the founder must have stopped cleanly"

    async def extend(self, commits: int, tape: TapeWriter | None) -> None:
        ctx, ledger = self.ctx, self.ledger
        keeper = SnapshotKeeper(self.driver, ctx.worker, ctx.snapshots, log=ctx.log)
        compactor = Compactor(ctx, self.driver)
        for count in range(commits):
            commit = self._commit()
            await self._append(commit)
            self.driver.feed(Applied(commit.fragment, commit.version, commit.state_digest))
            await self._credit.save()
            if count % 10 == 9:
                await self._append(Record(header=self._header(), measured_seq=ledger.seq, heldout_loss=5.0))
            if tape is not None:
                tape.event(StopRequested("x" * 5000), self.driver.now())
            if ctx.snapshots.is_due(ledger.num_commits):
                ctx.log.note("run", f"{ledger.num_commits} commits")
                compactor.proof.collect()
                self._set_versions()
                await keeper.save()
            if compactor.is_due():
                await compactor.compact()
        self._set_versions()
        await keeper.save_last()

    def _header(self) -> EntryHeader:
        at = self.ledger
        return EntryHeader(run=self.ctx.run, branch=at.branch, term=at.term, seq=Seq(at.seq + 1), prev=at.head_digest)

    def _commit(self) -> Commit:
        ctx, count = self.ctx, self.ledger.num_commits
        p = FragmentId(count % ctx.layout.num_fragments)
        head = self.ledger.heads[p]
        peers = self._fleet(self.ledger, self._credit)
        participants = tuple(
            Participant(
                peer=peer,
                base=head.base,
                base_version=head.version,
                first_step=count,
                last_step=count + 1,
                steps=1,
                tokens=tokens,
                tokens_unmerged=tokens,
                contribution=BlobRef(fake_digest("contribution", peer, count), 50),
                weight=1.0,
                norm=1.0,
            )
            for peer, tokens in sorted(peers.items())
        )
        return Commit(
            header=self._header(),
            fragment=p,
            version=Version(head.version + 1),
            update=ctx.store.put(os.urandom(1000)),
            state_digest=head.state_digest,
            momentum_digest=head.momentum_digest,
            eta=0.5,
            mu=0.0,
            participants=participants,
            round=head.version + 1,
            attempt=1,
            left_out=(),
            quorum_wait_ms=1,
            grace_ms=1,
            close_reason=Why.ALL_DELIVERED(len(peers)),
            rbar=1.0,
            rho=None,
            tokens_total=self.ledger.tokens_total(p, sum(peers.values())),
            progress=0.0,
        )

    def _set_versions(self) -> None:
        outer = self.ctx.outer
        for index, head in enumerate(self.ledger.heads):
            p = FragmentId(index)
            outer.load_fragment(
                p,
                head.version,
                theta=bytes_from_vector(outer.theta(p)),
                momentum=bytes_from_vector(outer.momentum(p)),
                state_digest=head.state_digest,
                momentum_digest=head.momentum_digest,
            )

    async def _append(self, entry: Entry) -> None:
        signed = seal_entry(entry, self.ctx.identity)
        await self.ctx.chain.append(signed, entry)
        event = EntryArrived(entry, signed.digest, signed.signer)
        self.driver.feed(event)
        self.driver.feed(EntryStored(event.digest))
        self.driver.core.chain.durable(entry.header.seq, event.digest)
        assert self.ledger.head_digest == event.digest
