"""A snapshot is written down and handed out when its moment is durable, and never if that moment was not to be."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.manifest import BootId, BranchId, Digest, FragmentId, RunId, Seq, Term, Version
from geo_diloco.node.services import snapshots
from geo_diloco.node.services.snapshots import SnapshotKeeper
from geo_diloco.numerics.fragments import Layout, TensorSpec, fragment_digest
from geo_diloco.protocol.ballots import Opened
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import SnapshotKept, Tick
from geo_diloco.protocol.messages import FragmentHead
from geo_diloco.runtime.driver import Driver, Worker
from geo_diloco.runtime.outer_state import OuterState
from geo_diloco.runtime.storage.snapshots import SnapshotStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import open_snapshot
from tests.support.node.fake_core import RecordingCore

pytestmark = pytest.mark.usefixtures("virtual_time")

LAYOUT = Layout((TensorSpec("w", (2, 4), "float32", 0, 0, 8, False),))
ME = Identity.generate()


def digest_of(seq: int) -> Digest:
    return Digest(f"{seq:064x}")


class Core(RecordingCore):
    """A syncer whose outer state stands at `at`, of which everything up to `durable` is durable."""

    serves = True
    chain = SimpleNamespace(awaits_snapshot=lambda seq: False)

    def __init__(self, outer: OuterState) -> None:
        super().__init__()
        self.at: int | None = 5
        self.durable = 5
        self.fork: dict[int, Digest] = {}
        self.election = SimpleNamespace(
            role="syncer", first_missing=None, digest_at=lambda seq: self.fork.get(seq, digest_of(seq))
        )
        self._head = FragmentHead(
            version=Version(0),
            base=digest_of(0),
            state_digest=fragment_digest(outer.theta(FragmentId(0))),
            momentum_digest=fragment_digest(outer.momentum(FragmentId(0))),
        )

    def _ledger(self, seq: int) -> Ledger:
        ledger = Ledger(seq=Seq(seq), head_digest=digest_of(seq), branch=BranchId("b" * 64), term=Term(1))
        ledger.opened = Opened(ME.peer_id, BootId("1" * 16), "", ())
        ledger.heads, ledger.tokens, ledger.num_elements = [self._head], [0], (8,)
        ledger.layout_digest = LAYOUT.digest
        return ledger

    @property
    def ledger(self) -> Ledger:
        return self._ledger(self.durable)

    def state_ledger(self) -> Ledger | None:
        return None if self.at is None else self._ledger(self.at)


class Kept:
    """A keeper under test, and its core."""

    def __init__(self, root: Path) -> None:
        self.root = root
        outer = OuterState(LAYOUT, with_momentum=True, with_residual=False)
        outer.start_fragment(FragmentId(0), torch.ones(8))
        self.core = Core(outer)
        self.driver = Driver(self.core, log=EventLog())  # type: ignore[arg-type]
        self.worker = Worker("fold")
        (root / "state").mkdir()
        store = BlobStore(root / "blobs")
        self.shelf = SnapshotStore(root / "state", run=RunId("1" * 40), outer=outer, store=store, identity=ME)
        self.keeper = SnapshotKeeper(self.driver, self.worker, self.shelf, log=EventLog())

    def files(self) -> list[str]:
        return sorted(path.name for path in (self.root / "state").iterdir())

    def event(self) -> None:
        """Something happened: whoever waits looks again."""
        self.driver.feed(Tick())


def with_keeper(root: Path, talk: Callable[[Kept], Awaitable[None]]) -> None:
    async def scenario() -> None:
        it = Kept(root)
        async with asyncio.timeout(20):
            await talk(it)
        await it.driver.close()
        it.worker.close()
        assert it.driver.failure is None

    asyncio.run(scenario())


def test_a_snapshot_is_served_once_its_position_is_durable(tmp_path: Path) -> None:
    async def talk(it: Kept) -> None:
        it.core.durable = 3
        asking = asyncio.ensure_future(it.keeper.newest())
        await asyncio.sleep(0.1)
        it.event()
        await asyncio.sleep(0.05)
        assert not asking.done()
        it.core.durable = 5
        it.event()
        signed = await asking
        assert signed is not None and open_snapshot(signed).seq == 5
        assert await it.keeper.newest() == signed, "a young one will do"

    with_keeper(tmp_path, talk)


def test_a_snapshot_of_an_abandoned_fork_is_dropped(tmp_path: Path) -> None:
    async def talk(it: Kept) -> None:
        it.core.durable = 3
        asking = asyncio.ensure_future(it.keeper.newest())
        await asyncio.sleep(0.1)
        it.core.fork[5], it.core.durable = Digest("f" * 64), 6
        it.event()
        assert await asking is None
        it.core.at = None
        assert it.shelf.blobs() == set() and it.files() == []

    with_keeper(tmp_path, talk)


def test_a_snapshot_request_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "ASKED_S", 0.05)

    async def talk(it: Kept) -> None:
        it.core.durable = 3
        assert await it.keeper.newest() is None
        assert await it.keeper.newest() is None, "one that was not durable in time is not handed out for being young"
        it.core.at = None
        assert await it.keeper.newest() is None

    with_keeper(tmp_path, talk)


def test_a_due_snapshot_is_written_and_reported_to_the_core(tmp_path: Path) -> None:
    async def talk(it: Kept) -> None:
        it.core.at = None
        running = asyncio.ensure_future(it.keeper.run())
        await asyncio.sleep(0.05)
        assert it.files() == []
        it.core.at = 5
        it.event()
        await it.driver.wait_until(lambda: any(isinstance(event, SnapshotKept) for event in it.core.heard))
        assert SnapshotKept(Seq(5)) in it.core.heard and it.files() == ["snapshot-000000000005.json"]
        running.cancel()

    with_keeper(tmp_path, talk)


def test_only_a_durable_state_is_saved_at_shutdown(tmp_path: Path) -> None:
    async def talk(it: Kept) -> None:
        it.core.durable = 4
        await it.keeper.save_last()
        assert it.files() == []
        it.core.durable = 5
        await it.keeper.save_last()
        assert it.files() == ["snapshot-000000000005.json"]

    with_keeper(tmp_path, talk)
