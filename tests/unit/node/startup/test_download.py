"""A joining peer downloads a snapshot from real servers in parallel, and skips what it already has."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import Tensor, nn

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import TransferError
from geo_diloco.manifest import Digest, PeerId, Seq, Term, Version
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.contacts import ContactBook
from geo_diloco.node.startup.download import should_resume
from geo_diloco.node.startup.join import JoinContext, _catch_up_from, joined_blobs, reusable_blobs
from geo_diloco.numerics.fragments import bytes_from_vector, fragment_digest, layout_from_module
from geo_diloco.planning.recipes.presets import demo_manifest
from geo_diloco.protocol.ballots import Elector
from geo_diloco.protocol.messages import BlobRef, Found, FragmentHead, Open, Snapshot
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.storage.pieces import PIECE_BYTES
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits, TransferContext
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.proof import Authority, read_proof
from geo_diloco.runtime.wire.signed import seal_snapshot
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.node.directories import UnreachableDirectory
from tests.support.runtime.samples import RUN, Served, served
from tests.support.runtime.signed_chain import BOOTS, FOUNDER, SECOND, THIRD, Chain

pytestmark = pytest.mark.usefixtures("virtual_time")

ELEMENTS = 12 * PIECE_BYTES // 4
"""The size of each of the two fragments, which spans several pieces."""
LAYOUT = layout_from_module(nn.ParameterList([torch.zeros(ELEMENTS), torch.zeros(ELEMENTS)]), num_fragments=2)
UPLINK = 8_000_000
DUPLICATE_SHARE = 0.3
"""The share of a blob that may be sent twice when faster sources take over a slow source's pieces."""
PEERS = FOUNDER, SECOND, THIRD


def state(number: int) -> Tensor:
    """Return a fragment's weights at the given version."""
    return torch.arange(number, number + ELEMENTS, dtype=torch.float32)


STATES = {number: state(number) for number in range(4)}
MOMENTUM = torch.zeros(ELEMENTS)


@dataclass
class Run:
    """A founder that is the syncer, two standbys, and a joining peer's folder."""

    folder: Path
    servers: list[Served]
    authority: Authority
    roster: tuple[Elector, ...]
    joiner: JoinContext
    store: BlobStore

    def snapshot(self, seq: int, *states: int) -> Snapshot:
        def blob(vector: Tensor) -> BlobRef:
            return BlobStore(self.folder / "all").put(bytes_from_vector(vector))

        heads = tuple(
            FragmentHead(
                version=Version(number),
                base=Digest(f"{number:064x}"),
                state_digest=fragment_digest(STATES[number]),
                momentum_digest=fragment_digest(MOMENTUM),
            )
            for number in states
        )
        return Snapshot(
            run=RUN,
            branch=self.authority.branch,
            term=Term(1),
            seq=Seq(seq),
            head_digest=Digest("11" * 32),
            heads=heads,
            theta=tuple(blob(STATES[number]) for number in states),
            momentum=(blob(MOMENTUM),) * 2,
            tokens_per_fragment=(0, 0),
            num_elements=LAYOUT.num_elements,
            layout_digest=LAYOUT.digest,
            progress=0.0,
            roster=self.roster,
            roster_seq=Seq(0),
            opened=self.authority.opened[Term(1)],
        )

    def offer(self, index: int, snapshot: Snapshot, *, lacking: Sequence[BlobRef] = ()) -> None:
        """Make peer number `index` sign and serve the snapshot."""
        it = self.servers[index]
        for blob in (*snapshot.theta, *snapshot.momentum):
            if blob not in lacking:
                it.store.put(BlobStore(self.folder / "all").get(blob))
        it.port.newest_snapshot = seal_snapshot(snapshot, PEERS[index])

    async def join(self, *, with_momentum: bool = False) -> SimpleNamespace:
        ctx = self.joiner.open_node("follower" if with_momentum else "learner", LAYOUT, PeerConfig())
        try:
            place = await _catch_up_from(self.joiner, self.servers[0].url, ctx)
        finally:
            await ctx.close()
        return SimpleNamespace(outer=ctx.outer, snapshot=ctx.loaded, place=place)

    def sent(self) -> list[float]:
        """Return what each peer has sent since the last call, in units of one fragment."""
        sent = [it.server.counters.blob_out / (4 * ELEMENTS) for it in self.servers]
        for it in self.servers:
            it.server.counters.blob_out = 0
        return sent

    def restart(self) -> None:
        """Delete the blobs that the joining peer would not keep across a restart."""
        run_dir = self.joiner.run_dir
        self.store = BlobStore(run_dir.blobs)
        self.store.sweep(joined_blobs(run_dir) | reusable_blobs(run_dir))


def with_run(folder: Path, go: Callable[[Run], Awaitable[None]], *, uplink: int = 0) -> None:
    async def scenario() -> None:
        async with AsyncExitStack() as stack:
            servers = [
                await stack.enter_async_context(
                    served(
                        BlobStore(folder / f"peer-{n}"), bandwidth=BandwidthLimits(up=Shaper(uplink)), identity=PEERS[n]
                    )
                )
                for n in range(len(PEERS))
            ]
            addresses = [address_from_url(it.url) for it in servers]
            chain, roster = chain_at(addresses)
            for it in servers:
                it.port.entries = chain.entries
            authority = read_proof(chain.entries, run=RUN, founder=FOUNDER.peer_id)
            session = await stack.enter_async_context(make_session())
            joiner = joiner_at(folder / "joiner", TransferContext(session))
            run = Run(folder, servers, authority, roster, joiner, BlobStore(joiner.run_dir.blobs))
            async with asyncio.timeout(60):
                await go(run)

    asyncio.run(scenario())


def chain_at(addresses: Sequence[str]) -> tuple[Chain, tuple[Elector, ...]]:
    """Return a chain in which all three peers are electors and the founder is the syncer, and its roster."""
    roster = tuple(
        Elector(peer.peer_id, "ab", f"machine {peer.peer_id[:4]}", at)
        for peer, at in zip(PEERS, addresses, strict=True)
    )
    chain = Chain()
    digests = tuple(fragment_digest(STATES[0]) for _ in range(2))
    found = Found(
        header=chain.header(1),
        boot=BOOTS[FOUNDER.peer_id],
        state_digests=digests,
        momentum_digests=digests,
        layout_digest=LAYOUT.digest,
        num_elements=LAYOUT.num_elements,
        roster=roster,
    )
    chain.add(found, FOUNDER)
    head = chain.entries[-1].digest
    votes = tuple(chain.vote(1, FOUNDER, head, voter) for voter in (FOUNDER, SECOND))
    opened = Open(
        header=chain.header(1),
        syncer=FOUNDER.peer_id,
        boot=BOOTS[FOUNDER.peer_id],
        address=addresses[0],
        votes=votes,
    )
    return chain.add(opened, FOUNDER), roster


def joiner_at(folder: Path, transfers: TransferContext) -> JoinContext:
    folder.mkdir(exist_ok=True)
    run_dir = RunDir(folder)
    log = EventLog(run_dir.log)
    invite = Invite(run=RUN, bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
    manifest = replace(demo_manifest(), admission="open", founder=FOUNDER.peer_id)
    book = ContactBook(RUN, log, own=run_dir.contacts, given=())
    directory = UnreachableDirectory()
    return JoinContext(invite, run_dir, Identity.generate(), log, directory, transfers, book, manifest)  # type: ignore[arg-type]


@pytest.mark.slow
def test_snapshot_is_downloaded_from_all_holders_in_parallel(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        for index in range(3):
            run.offer(index, run.snapshot(10, 1, 2))
        position = await run.join(with_momentum=True)
        assert [position.outer.version(p) for p in range(2)] == [1, 2]  # type: ignore[arg-type]
        sent = run.sent()
        assert 3.0 <= sum(sent) < 3.0 + DUPLICATE_SHARE, "two of theta, one of momentum, which both fragments share"
        assert all(each > 0.3 for each in sent), "one each, more or less"
        assert "fetching the run's state (" in run.joiner.run_dir.log.read_text(), "it may take long"

    with_run(tmp_path, go, uplink=UPLINK)


@pytest.mark.slow
def test_mirror_with_another_snapshot_supplies_the_unchanged_fragments(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        run.offer(0, run.snapshot(10, 1, 2))
        run.offer(1, run.snapshot(11, 1, 3))
        run.servers[2].port.no_mirror = "mirroring is turned off"
        run.offer(2, run.snapshot(10, 1, 2))
        position = await run.join()
        assert position.snapshot.seq == 10 and position.place == (FOUNDER.peer_id, run.servers[0].url)
        sent = run.sent()
        assert sent[0] > 1.0 and 0.2 < sent[1] < 1.0 + DUPLICATE_SHARE and sent[2] == 0.0
        assert 2.0 <= sum(sent) < 2.0 + DUPLICATE_SHARE

    with_run(tmp_path, go, uplink=UPLINK)


def test_unavailable_mirrors_do_not_block_the_download(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        run.offer(0, run.snapshot(10, 1, 2))
        run.offer(1, run.snapshot(10, 1, 2), lacking=run.snapshot(10, 1, 2).theta)
        await run.servers[2].server.stop()
        assert (await run.join()).snapshot.seq == 10

    with_run(tmp_path, go)


def test_returning_peer_fetches_only_changed_fragments(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        run.offer(0, run.snapshot(10, 1, 2))
        await run.join()
        run.sent()
        run.restart()
        run.offer(0, run.snapshot(20, 1, 3))
        position = await run.join()
        assert position.snapshot.seq == 20 and sum(run.sent()) == pytest.approx(1.0, rel=0.01)
        run.restart()
        await run.join()
        assert sum(run.sent()) == 0.0, "nothing has changed"

    with_run(tmp_path, go)


def test_interrupted_join_resumes_its_snapshot(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        interrupted = run.snapshot(10, 1, 2)
        run.offer(0, interrupted, lacking=interrupted.theta[1:])
        with pytest.raises(TransferError):
            await run.join()
        assert run.sent()[0] == pytest.approx(1.0, rel=0.01)
        run.restart()
        run.offer(0, run.snapshot(20, 0, 3))
        run.offer(1, interrupted)
        position = await run.join()
        assert position.snapshot.seq == 10 and sum(run.sent()) == pytest.approx(1.0, rel=0.01)
        assert position.place == (FOUNDER.peer_id, run.servers[0].url), "the syncer's current address is returned"
        assert not run.joiner.run_dir.joining.exists()

    with_run(tmp_path, go)


def test_interrupted_snapshot_is_dropped_if_no_peer_has_it(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        interrupted = run.snapshot(10, 1, 2)
        run.offer(0, interrupted, lacking=interrupted.theta[1:])
        with pytest.raises(TransferError):
            await run.join()
        run.sent()
        run.restart()
        run.offer(0, run.snapshot(20, 0, 3))
        position = await run.join()
        assert position.snapshot.seq == 20 and sum(run.sent()) == pytest.approx(2.0, rel=0.01)

    with_run(tmp_path, go)


def test_an_old_download_continues_only_on_the_same_branch(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        interrupted, newest = run.snapshot(10, 1, 2), run.snapshot(11, 0, 3)
        run.store.put(bytes_from_vector(STATES[1]))
        for seq, wanted in ((11, True), (100_000, True), (10, False), (9, False)):
            assert should_resume(interrupted, replace(newest, seq=Seq(seq)), run.store, with_momentum=False) is wanted
        assert not should_resume(replace(interrupted, lineage=1), newest, run.store, with_momentum=False)
        run.store.put(bytes_from_vector(STATES[0]))
        assert not should_resume(interrupted, newest, run.store, with_momentum=False), (
            "the newest is as little to fetch"
        )

    with_run(tmp_path, go)


def test_joining_peer_does_not_download_from_itself(tmp_path: Path) -> None:
    async def go(run: Run) -> None:
        run.joiner.identity = SECOND
        for index in range(3):
            run.offer(index, run.snapshot(10, 1, 2))
        await run.join()
        assert run.sent()[1] == 0.0
        assert PeerId(SECOND.peer_id) in {elector.peer for elector in run.roster}

    with_run(tmp_path, go)
