"""How often a peer asks the directory, and how it detects a second process with its identity."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from geo_diloco.errors import RunDirError, TransferError
from geo_diloco.manifest import BootId
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.services import locator as module
from geo_diloco.node.services.locator import PeerLocator
from geo_diloco.protocol.schedule import progress_every_ms
from geo_diloco.runtime.discovery.records import PeerRecord
from tests.support.node.locator_records import BOOT, ME, OTHER, OURS

DUPLICATE = replace(OURS, boot=BootId("2" * 16), address="192.0.2.9:31340")


def check_identity(records: list[PeerRecord], status: dict[str, Any] | None, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_status(session: object, url: str) -> dict[str, Any]:
        assert url == f"https://{ME}@192.0.2.9:31340"
        if status is None:
            raise TransferError("connection refused")
        return status

    monkeypatch.setattr(module, "fetch_status", fetch_status)
    ctx = SimpleNamespace(access=None, identity=SimpleNamespace(peer_id=ME), run_dir=RunDir(Path("runs/mine")))
    driver = SimpleNamespace(core=SimpleNamespace(boot=BOOT))
    locator = PeerLocator(ctx, driver, None, None, SimpleNamespace(session=None), OURS.address)
    locator._records = records
    asyncio.run(locator._check_unique_identity())


def test_second_process_with_this_identity_stops_the_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(
        RunDirError, match=r"this peer's identity, at 192\.0\.2\.9:31340: its folder or runs/mine is a copy"
    ):
        check_identity([OURS, DUPLICATE], {"peer": ME}, monkeypatch)


@pytest.mark.parametrize(
    ("record", "status"),
    [
        (DUPLICATE, None),  # an earlier process
        (DUPLICATE, {"peer": OTHER}),  # another peer now has its port
        (replace(DUPLICATE, address=OURS.address), {"peer": ME}),  # an earlier process on the same port
        (replace(DUPLICATE, address=""), {"peer": ME}),
        (replace(DUPLICATE, peer=OTHER), {"peer": ME}),  # another peer that claims this peer's address
    ],
)
def test_stale_or_foreign_record_does_not_stop_the_peer(
    record: PeerRecord, status: dict[str, Any] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_identity([OURS, record], status, monkeypatch)


def lookups_per_hour(monkeypatch, *, learners=2, is_elector=False, connected=True):
    elapsed_s = 0

    async def sleep(seconds):
        nonlocal elapsed_s
        elapsed_s += seconds
        if elapsed_s >= 10 * 3600:
            raise TimeoutError

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(module, "random", random.Random(0))
    chain = SimpleNamespace(opened=None, roster=[SimpleNamespace(peer=ME if is_elector else OTHER, address="")])
    ctx = SimpleNamespace(
        access=None, identity=SimpleNamespace(peer_id=ME), run=OURS.run, may_serve=False, may_elect=True
    )
    driver = SimpleNamespace(core=SimpleNamespace(boot=BOOT, election=chain, ledger=chain))
    directory = SimpleNamespace(find=AsyncMock(return_value=[]), ping_if_due=AsyncMock())
    locator = PeerLocator(ctx, driver, directory, None, None, "")
    locator.report_interval_s = progress_every_ms(learners=learners) / 1000
    with pytest.raises(TimeoutError):
        asyncio.run(locator.keep_records_current(lambda: connected))
    return directory.find.await_count / 10


@pytest.mark.parametrize("learners", [200, 1000, 2000])
def test_all_learners_together_make_under_two_lookups_a_second(learners, monkeypatch):
    assert 1 < learners * lookups_per_hour(monkeypatch, learners=learners) / 3600 < 2


def test_electors_and_disconnected_learners_query_the_directory_often(monkeypatch):
    assert lookups_per_hour(monkeypatch, learners=1000, is_elector=True) == 720
    assert lookups_per_hour(monkeypatch, learners=1000, connected=False) == 180
