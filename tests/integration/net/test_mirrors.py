"""The syncer's upload traffic per update, with real servers. Mirrors get the update and serve it to the learners."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from geo_diloco.manifest import PeerId
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.storage.pieces import PIECE_BYTES
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits, TransferContext
from geo_diloco.runtime.transfer.sources import HEAD_START_S, SourcePool
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.wire.urls import address_from_url
from tests.support.runtime.samples import RememberingPort, Served, bytes_of, served
from tests.support.tiers import weekly

pytestmark = pytest.mark.usefixtures("virtual_time")

UPLINK = 12_000_000
"""Each server's upload rate in bytes per second, low enough that a blob of several pieces takes a while."""
SHARE = 0.2
"""The fraction of the learners' downloads that the syncer may serve itself."""
MIRRORS = 2
LIMIT_S = 60.0
"""The timeout for distributing one update."""


@dataclass
class Costs:
    """The bytes that each server sent, in multiples of the updates' total size."""

    syncer: float
    mirrors: list[float]
    took_s: list[float]
    """The seconds until all peers had each update."""


def name(number: int) -> PeerId:
    return PeerId(f"{number:064x}")


async def spread(tmp_path: Path, num_learners: int, size: int, *, updates: int, no_mirror: str = "") -> Costs:
    """Publish several updates in turn, and have all peers fetch each one immediately."""
    async with AsyncExitStack() as stack:

        async def serve(label: str, port: RememberingPort) -> Served:
            bandwidth = BandwidthLimits(up=Shaper(UPLINK))
            return await stack.enter_async_context(served(BlobStore(tmp_path / label), port, bandwidth=bandwidth))

        async def join(store: BlobStore, own: PeerId, *, is_mirror: bool) -> SourcePool:
            session = await stack.enter_async_context(make_session())
            pool = SourcePool(TransferContext(session), store, own=own, is_mirror=is_mirror)
            pool.set_presumed_syncer(syncer.url)
            pool.roster_addresses = lambda: [(it.identity.peer_id, address_from_url(it.url)) for it in servers]
            return pool

        syncer = await serve("syncer", RememberingPort())
        mirrors = [await serve(f"mirror{n}", RememberingPort(no_mirror=no_mirror)) for n in range(MIRRORS)]
        servers = [syncer, *mirrors]
        peers = [await join(mirror.store, mirror.identity.peer_id, is_mirror=True) for mirror in mirrors]
        peers += [
            await join(BlobStore(tmp_path / f"learner{n}"), name(n), is_mirror=False) for n in range(num_learners)
        ]
        took_s = []
        clock = asyncio.get_running_loop().time
        for number in range(updates):
            began_at = clock()
            ref: BlobRef = syncer.store.put(bytes_of(size, number))
            for mirror in mirrors:
                mirror.port.announce(ref)
            async with asyncio.timeout(LIMIT_S):
                await asyncio.gather(*(peer.blob(ref) for peer in peers))
            took_s.append(clock() - began_at)
        total = size * updates
        sent = [each.server.counters.blob_out / total for each in (syncer, *mirrors)]
        return Costs(sent[0], sent[1:], took_s)


@pytest.mark.parametrize(
    ("num_learners", "size"),
    [
        pytest.param(3, 2 * PIECE_BYTES + 1000, marks=pytest.mark.slow),
        (3, 300_000),
        (9, 300_000),
        *weekly((9, 2 * PIECE_BYTES + 1000)),
    ],
)
def test_the_syncers_uplink_does_not_grow_with_the_learners(tmp_path: Path, num_learners: int, size: int) -> None:
    costs = asyncio.run(spread(tmp_path, num_learners, size, updates=3))
    assert costs.syncer <= MIRRORS + SHARE * num_learners + 0.1
    assert costs.syncer + sum(costs.mirrors) <= MIRRORS + num_learners + 0.1, "and nothing is sent twice"
    if num_learners > 3:
        assert all(each > 0.5 for each in costs.mirrors), "both of them carry some"


@pytest.mark.slow
def test_without_mirrors_peers_fetch_from_the_syncer_and_soon_stop_waiting(tmp_path: Path) -> None:
    costs = asyncio.run(spread(tmp_path, 2, 300_000, updates=12, no_mirror="used up"))
    assert costs.syncer == pytest.approx(MIRRORS + 2, rel=0.01) and sum(costs.mirrors) == 0
    assert costs.took_s[0] >= HEAD_START_S, "mirrors get a head start"
    assert min(costs.took_s[-6:]) < HEAD_START_S, "but not for ever"
