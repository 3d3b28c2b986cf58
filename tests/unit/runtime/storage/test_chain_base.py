"""Verify, store and reload chain bases, and compact the log."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from geo_diloco import system
from geo_diloco.errors import RemoteProtocolError, RunDirError
from geo_diloco.manifest import BranchId, Seq
from geo_diloco.protocol.chain.base import base_of
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import ChainBase
from geo_diloco.protocol.messages import Reform
from geo_diloco.runtime.storage.chain import ChainCopy, StoredBase, base_path, read_base, winning_chain
from geo_diloco.runtime.storage.store import ChainStore
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.proof import check_base
from geo_diloco.runtime.wire.signed import open_entry, seal_base
from tests.support.runtime.samples import RUN
from tests.support.runtime.signed_chain import FOUNDER, LIAR, SECOND, THIRD, handed_over, seat

ENTRIES = handed_over().record(2, SECOND).entries


def base_at(seq: int) -> ChainBase:
    ledger = Ledger()
    for signed in ENTRIES[: seq + 1]:
        ledger.apply(open_entry(signed), signed.digest)
    return base_of(ledger, staleness_max=1)


def checked(base: ChainBase, signer: Identity = SECOND) -> StoredBase:
    signed = seal_base(base, signer)
    return StoredBase(base, signed, check_base(signed, base, ENTRIES[:4], run=RUN, founder=FOUNDER.peer_id))


def test_a_base_needs_a_trusted_signer_and_must_match_the_proof() -> None:
    base = base_at(2)
    assert checked(base).proof == checked(base, THIRD).proof == tuple(ENTRIES[:3])
    with pytest.raises(RemoteProtocolError, match="neither the syncer"):
        checked(base, LIAR)
    for change in ({"roster": (seat(LIAR),)}, {"term": 9}, {"seq": 4}, {"num_elements": (2,)}, {"heads": ()}):
        with pytest.raises(RemoteProtocolError, match="not proven"):
            checked(replace(base, position=replace(base.position, **change)))


@pytest.mark.parametrize("syncs", range(5))
def test_a_failed_write_at_any_step_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, syncs: int) -> None:
    path, stored, left = tmp_path / "chain.jsonl", checked(base_at(2)), iter(range(syncs))

    def fsync(target: object) -> None:
        if next(left, None) is None:
            raise OSError("disk full")

    async def compact(chain: ChainCopy) -> None:
        for signed in ENTRIES[:-1]:
            await chain.append(signed, open_entry(signed))
        with monkeypatch.context() as patch, suppress(OSError):
            patch.setattr(system, "sync", fsync)
            patch.setattr(system, "sync_folder", fsync)
            await chain.write_base(stored)
            await chain.drop_before(Seq(2))
        await chain.append(ENTRIES[-1], open_entry(ENTRIES[-1]))

    with closing(ChainCopy(ChainStore(path), run=RUN)) as chain:
        asyncio.run(compact(chain))
    with closing(ChainCopy(ChainStore(path), run=RUN)) as chain:
        assert [signed for signed, _ in chain.load()] == ENTRIES[2 if syncs >= 3 else 0 :]
        assert chain.base == (stored if syncs else None)
    assert not list(tmp_path.glob(".*"))


def test_a_damaged_base_is_named(tmp_path: Path) -> None:
    base_path(tmp_path / "chain.jsonl").write_bytes(checked(base_at(2)).to_bytes().replace(b"machine", b"mashine"))
    with pytest.raises(RunDirError, match=r"chain-base\.jsonl is damaged"):
        read_base(tmp_path / "chain.jsonl", RUN)


@pytest.mark.parametrize("kept", [(4, 6), (0, 1, 2, 3, 6)])
def test_the_newest_branch_wins_across_a_gap_in_the_log(kept: tuple[int, ...]) -> None:
    chain = handed_over()
    chain.add(Reform(header=chain.header(1), lineage=1, roster=(seat(FOUNDER),)), FOUNDER)
    chain.branch = BranchId(chain.entries[-1].digest)
    log = [(each.digest, open_entry(each)) for each in chain.record(1, FOUNDER).record(1, FOUNDER).entries]
    assert winning_chain(log[seq] for seq in kept) == log[6:]
