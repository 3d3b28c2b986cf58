"""The syncer's hands: what a contribution may name, cost and contain, and what a full disk does to a run."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch

from geo_diloco.common.observability import Counters, EventLog
from geo_diloco.errors import RunDirError
from geo_diloco.manifest import BootId, CodecSpec, Digest, PeerId, RunManifest, Seq, SyncSpec, Term, Version
from geo_diloco.node.handlers import syncer as syncer_module
from geo_diloco.node.handlers.syncer import CHECKED_AT_ONCE, CHECKED_BYTES, SyncerHandler
from geo_diloco.numerics.codecs import frame as codec
from geo_diloco.numerics.fragments import Layout, TensorSpec, fragment_digest
from geo_diloco.numerics.gate import length_max
from geo_diloco.protocol.ballots import Elector, Opened
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.effects import AcceptBlob, CheckContribution, ForgetBlob, Merge, MergeInput, Seal
from geo_diloco.protocol.events import BlobArrived, ContributionChecked, Merged, MergeFailed, Sealed
from geo_diloco.protocol.messages import BlobRef, Commit, ContributionId, EntryHeader, Found, Participant
from geo_diloco.runtime.driver import JOBS_MAX, Driver, Worker
from geo_diloco.runtime.storage.snapshots import ChainPosition, position_of
from tests.support.node.contexts import node_context
from tests.support.node.fake_core import ANN, P0, UP, RecordingCore
from tests.support.runtime.snapshots import make_snapshot

N = 96
LAYOUT = Layout((TensorSpec("w", (8, 12), "float32", 0, 0, N, False),))
MANIFEST = RunManifest(sync=SyncSpec(num_fragments=1), codec_up=UP)
RUN = MANIFEST.run_id()


class NoLinks:
    def broadcast(self, text: str) -> None:
        """Nobody is connected."""


class Syncer:
    """A syncer's hands on a folder, with a remembering core."""

    def __init__(self, root: Path, *, keep_contributions: bool = False) -> None:
        self.core = RecordingCore()
        self.driver = Driver(self.core, log=EventLog())  # type: ignore[arg-type]
        self.ctx = ctx = node_context("syncer", root, MANIFEST, LAYOUT, keep_contributions=keep_contributions)
        self.worker, self.outer, self.store, self.chain = ctx.worker, ctx.outer, ctx.store, ctx.chain
        self.shelf = ctx.snapshots
        self.outer.start_fragment(P0, torch.arange(N, dtype=torch.float32) / N)
        self.handler = SyncerHandler(self.ctx, self.driver, NoLinks(), Counters(), lambda entry: None, None)
        self._do = self.handler.interpreters()

    def do(self, effect: Any) -> None:
        self._do[type(effect)](effect)

    async def wait_jobs(self) -> None:
        await asyncio.gather(*self.driver._jobs)

    async def found(self) -> None:
        theta, momentum = self.outer.theta(P0), self.outer.momentum(P0)
        header = EntryHeader(run=RUN, branch="", term=Term(1), seq=Seq(0), prev="")  # type: ignore[arg-type]
        self.do(
            Seal(
                Found(
                    header=header,
                    boot=BootId("b" * 16),
                    state_digests=(fragment_digest(theta),),
                    momentum_digests=(fragment_digest(momentum),),
                    layout_digest=LAYOUT.digest,
                    num_elements=LAYOUT.num_elements,
                    roster=(Elector(self.ctx.identity.peer_id, "ab", "machine"),),
                )
            )
        )
        await self.core.wait_for(Sealed)
        await self.worker.call(lambda: None)

    async def commit(self, merged: Merged, blob: BlobRef) -> None:
        """The commit of that merge, of that contribution alone."""
        participant = Participant(
            peer=ANN,
            base=Digest("c" * 64),
            base_version=Version(0),
            first_step=0,
            last_step=8,
            steps=8,
            tokens=8,
            tokens_unmerged=8,
            contribution=blob,
            weight=1.0,
            norm=1.0,
        )
        header = EntryHeader(run=RUN, branch="", term=Term(1), seq=Seq(1), prev="")  # type: ignore[arg-type]
        commit = Commit(
            header=header,
            fragment=P0,
            version=Version(1),
            round=1,
            attempt=1,
            update=merged.update,
            state_digest=merged.state_digest,
            momentum_digest=merged.momentum_digest,
            eta=0.7,
            mu=0.5,
            participants=(participant,),
            left_out=(),
            quorum_wait_ms=0,
            grace_ms=0,
            close_reason="",
            rbar=1.0,
            rho=None,
            tokens_total=8,
            progress=0.0,
        )
        self.do(Seal(commit))
        await self.core.wait_for(Sealed, 2)

    async def check(self, frame: bytes) -> ContributionChecked:
        blob = self.store.put(frame)
        number = len([each for each in self.core.heard if isinstance(each, ContributionChecked)]) + 1
        self.do(CheckContribution(ContributionId(ANN, P0, Digest("c" * 64), 8), blob))
        checked = (await self.core.wait_for(ContributionChecked, number))[-1]
        assert isinstance(checked, ContributionChecked)
        return checked

    async def merge(self, blob: BlobRef) -> Merged:
        self.do(Merge(P0, 1, 1, Version(1), (MergeInput(ANN, blob, Version(0), 1.0),), 0.7, 0.5, CodecSpec()))
        (merged,) = await self.core.wait_for(Merged)
        assert isinstance(merged, Merged)
        return merged


def standing_of_theta_0(it: Syncer) -> ChainPosition:
    signed, found = it.chain.entries()[0]
    assert isinstance(found, Found)
    ledger = Ledger()
    ledger.apply(found, signed.digest)
    ledger.opened = Opened(it.ctx.identity.peer_id, BootId("b" * 16), "", ())
    standing = position_of(ledger, lambda seq: None)
    assert standing is not None
    return standing


def frame_of(delta: torch.Tensor, spec: CodecSpec = UP) -> bytes:
    return codec.encode(delta, spec, layout_digest=LAYOUT.digest, fragment=0)


def with_syncer(root: Path, talk: Callable[[Syncer], Awaitable[None]], *, keep_contributions: bool = False) -> None:
    async def run() -> None:
        it = Syncer(root, keep_contributions=keep_contributions)
        try:
            await talk(it)
            assert it.driver.failure is None
        finally:
            await it.driver.close()
            it.worker.close()
            it.chain.close()

    asyncio.run(run())


def test_a_contribution_with_a_disallowed_codec_is_refused(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        assert (await it.check(frame_of(torch.ones(N) / N))).ok
        for spec in (CodecSpec(name="none"), CodecSpec(name="int8", block=256), CodecSpec(name="int4", block=64)):
            checked = await it.check(frame_of(torch.ones(N) / N, spec))
            assert not checked.ok and "but this run expects" in checked.reason

    with_syncer(tmp_path, talk)


@pytest.mark.parametrize("value", [1e3, 1e30, 3e38])
def test_a_delta_far_larger_than_theta_is_refused(tmp_path: Path, value: float) -> None:
    async def talk(it: Syncer) -> None:
        checked = await it.check(frame_of(torch.full((N,), value)))
        assert not checked.ok and checked.reason.startswith("implausible")

    with_syncer(tmp_path, talk)


def test_a_zero_initialized_fragment_accepts_typical_deltas() -> None:
    assert length_max(torch.zeros(10_000)) == pytest.approx(100.0)


def test_an_outer_step_that_is_not_finite_is_blamed_on_the_longest_delta(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        inputs = [
            MergeInput(PeerId(name * 64), it.store.put(frame_of(torch.full((N,), value))), Version(0), 1.0)
            for name, value in (("a", 1e-3), ("b", 3e38))
        ]
        it.do(Merge(P0, 1, 1, Version(1), tuple(inputs), 0.7, 0.5, CodecSpec()))
        (failed,) = await it.core.wait_for(MergeFailed)
        assert failed.culprit == "b" * 64 and "not finite" in failed.reason

    with_syncer(tmp_path, talk)


def test_a_deltas_scale_is_applied_in_the_merge(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        blob = it.store.put(frame_of(torch.full((N,), 1.0)))
        it.do(Merge(P0, 1, 1, Version(1), (MergeInput(ANN, blob, Version(0), 1.0, 0.25),), 0.7, 0.5, CodecSpec()))
        (merged,) = await it.core.wait_for(Merged)
        assert merged.rbar == pytest.approx(0.25 * N**0.5, rel=0.02)

    with_syncer(tmp_path, talk)


def test_deleting_a_contribution_keeps_an_update_with_the_same_digest(tmp_path: Path) -> None:
    """Digests of updates and snapshots are public: anyone may announce them as his contribution."""

    async def talk(it: Syncer) -> None:
        await it.found()
        kept = make_snapshot(it.shelf, standing_of_theta_0(it))
        update = (await it.merge(it.store.put(frame_of(torch.ones(N) / N)))).update
        for blob in [update, *kept.snapshot.theta, *kept.snapshot.momentum]:
            for named in (blob, BlobRef(blob.digest, blob.size + 1)):
                it.do(AcceptBlob(ANN, named))
                it.do(ForgetBlob(named))
                await it.wait_jobs()
                assert it.store.has(blob)

    with_syncer(tmp_path, talk)


@pytest.mark.parametrize("keep", [True, False])
def test_keep_contributions_keeps_only_merged_contributions(tmp_path: Path, keep: bool) -> None:
    async def talk(it: Syncer) -> None:
        await it.found()
        blob, refused = it.store.put(frame_of(torch.ones(N) / N)), it.store.put(frame_of(torch.ones(N)))
        await it.commit(await it.merge(blob), blob)
        for each in (blob, refused):
            it.do(AcceptBlob(ANN, each))
            it.do(ForgetBlob(each))
        await it.wait_jobs()
        assert (it.store.has(blob), it.store.has(refused)) == (keep, False)
        restarted = SyncerHandler(it.ctx, it.driver, NoLinks(), Counters(), lambda entry: None, None)
        restarted.interpreters()[ForgetBlob](ForgetBlob(blob))
        await it.wait_jobs()
        assert it.store.has(blob) == keep, "a learner that announces it again does not take it along"

    with_syncer(tmp_path, talk, keep_contributions=keep)


def test_a_blob_announced_during_its_deletion_is_accepted_afterwards(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        kept, gone = (it.store.put(frame_of(torch.full((N,), value))) for value in (1.0, 2.0))
        for blob in (kept, gone):
            it.do(AcceptBlob(ANN, blob))
            it.do(ForgetBlob(blob))
            assert it.handler.accepts(blob.digest) is None
        it.do(AcceptBlob(ANN, kept))
        assert it.handler.accepts(kept.digest) is None, "not yet"
        await it.wait_jobs()
        assert it.handler.accepts(kept.digest) == kept and it.handler.accepts(gone.digest) is None
        assert (it.store.has(kept), it.store.has(gone)) == (True, False)
        arrived = await it.core.wait_for(BlobArrived, 3)
        assert [event.blob for event in arrived] == [kept, gone, kept]

    with_syncer(tmp_path, talk)


def test_a_contribution_identical_to_an_update_still_arrives(tmp_path: Path) -> None:
    """Of a learner whose model did not move, for one."""

    async def talk(it: Syncer) -> None:
        update = (await it.merge(it.store.put(frame_of(torch.zeros(N))))).update
        it.do(AcceptBlob(ANN, update))
        assert await it.core.wait_for(BlobArrived) == [BlobArrived(update)]

    with_syncer(tmp_path, talk)


@contextmanager
def busy(worker: Worker) -> Iterator[None]:
    """Its thread is at something that takes as long as the block does."""
    is_over = threading.Event()
    worker.begin(lambda: is_over.wait(120))
    try:
        yield
    finally:
        is_over.set()


def test_a_contribution_is_checked_while_the_worker_thread_merges(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        with busy(it.worker):
            assert (await it.check(frame_of(torch.ones(N) / N))).ok
            refused = await it.check(frame_of(torch.ones(N) / N)[:-1])
            assert not refused.ok and refused.reason.startswith("GD-302")

    with_syncer(tmp_path, talk)


def test_an_entry_sealed_during_a_merge_is_applied_before_later_worker_calls(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        await it.found()
        blob = it.store.put(frame_of(torch.ones(N) / N))
        merged = await it.merge(blob)
        with busy(it.worker):
            await it.commit(merged, blob)
            assert it.outer.version(P0) == 0
            seen = it.worker.begin(lambda: (it.outer.version(P0), fragment_digest(it.outer.theta(P0))))
        assert await seen == (1, merged.state_digest)

    with_syncer(tmp_path, talk)


def test_a_commit_that_is_sealed_when_the_driver_closes_is_still_made_visible(tmp_path: Path) -> None:
    """The core has heard of it: a last snapshot is of a state that has it."""

    async def talk(it: Syncer) -> None:
        await it.found()
        blob = it.store.put(frame_of(torch.ones(N) / N))
        merged = await it.merge(blob)
        with busy(it.worker):
            await it.commit(merged, blob)
            await it.driver.close()
        assert await it.worker.call(it.outer.version, P0) == 1

    with_syncer(tmp_path, talk)


def test_closing_the_driver_does_not_wait_for_checks(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        blob, reading, may_go = it.store.put(frame_of(torch.ones(N) / N)), threading.Event(), threading.Event()
        honest = it.store.get
        it.store.get = lambda ref: (reading.set(), may_go.wait(120), honest(ref))[-1]  # type: ignore[method-assign]
        try:
            for step in range(3 * CHECKED_AT_ONCE):
                it.do(CheckContribution(ContributionId(PeerId(str(step)), P0, Digest("c" * 64), 8), blob))
            await asyncio.to_thread(reading.wait, 20)
            async with asyncio.timeout(120):
                await it.driver.close()
        finally:
            may_go.set()
        assert not it.core.heard

    with_syncer(tmp_path, talk)


def test_a_bug_in_a_check_ends_the_driver(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        def check(*of: Any) -> ContributionChecked:
            raise ZeroDivisionError

        it.outer.check = check  # type: ignore[method-assign]
        it.do(CheckContribution(ContributionId(ANN, P0, Digest("c" * 64), 8), it.store.put(frame_of(torch.ones(N)))))
        with pytest.raises(ZeroDivisionError):
            async with asyncio.timeout(120):
                await it.driver.wait_closed()
        it.driver._failure = None  # it was looked at

    with_syncer(tmp_path, talk)


def test_large_contributions_are_checked_in_parallel_and_small_ones_in_batches(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        def next_of(size: int) -> int:
            it.handler._to_check.clear()
            for step in range(40):
                blob = BlobRef(Digest("d" * 64), size)
                claim = ContributionId(PeerId(str(step)), P0, Digest("c" * 64), 8)
                it.handler._to_check[claim.peer, P0] = CheckContribution(claim, blob)
            return len(it.handler._next_to_check())

        assert next_of(1 << 30) == 1
        assert next_of(CHECKED_BYTES // 4) == 4
        assert next_of(100) == CHECKED_AT_ONCE

    with_syncer(tmp_path, talk)


@pytest.mark.parametrize("are_large", [False, True])
def test_every_contribution_of_a_burst_is_checked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, are_large: bool
) -> None:
    if are_large:
        monkeypatch.setattr(syncer_module, "CHECKED_BYTES", 0)

    async def talk(it: Syncer) -> None:
        it.worker.num_readonly_threads = 3
        blob = it.store.put(frame_of(torch.ones(N) / N))
        number = JOBS_MAX // 256 + 300
        for step in range(number):
            it.do(CheckContribution(ContributionId(PeerId(str(step)), P0, Digest("c" * 64), 8), blob))
        assert len(it.driver._jobs) == (3 if are_large else 1)
        assert len(await it.core.wait_for(ContributionChecked, number)) == number

    with_syncer(tmp_path, talk)


def test_a_reused_id_gets_the_result_of_its_newest_bytes_only(tmp_path: Path) -> None:
    async def talk(it: Syncer) -> None:
        claim = ContributionId(ANN, P0, Digest("c" * 64), 8)
        valid, invalid = it.store.put(frame_of(torch.ones(N) / N)), it.store.put(b"not a frame")
        it.do(CheckContribution(claim, valid))
        await asyncio.sleep(0)  # the first check starts
        for _ in range(100):
            it.do(CheckContribution(claim, invalid))
        await it.wait_jobs()
        assert [each.ok for each in await it.core.wait_for(ContributionChecked)] == [False]

    with_syncer(tmp_path, talk)


def test_a_full_disk_pauses_the_chain_without_ending_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(syncer_module, "DISK_RETRY_S", 0.01)

    async def talk(it: Syncer) -> None:
        honest, tries = it.chain.append, 0

        async def append(signed: Any, entry: Any) -> None:
            nonlocal tries
            tries += 1
            if tries < 4:
                raise RunDirError("chain: No space left on device")
            await honest(signed, entry)

        monkeypatch.setattr(it.chain, "append", append)
        await it.found()
        assert tries == 4 and it.chain.num_entries == 1

    with_syncer(tmp_path, talk)
