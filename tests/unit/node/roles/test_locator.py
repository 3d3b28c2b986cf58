"""A peer that finds its own identity at work elsewhere ends, and what only looks so does not end it."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from geo_diloco.errors import RunDirError, TransferError
from geo_diloco.manifest import WIRE_VERSION, BootId, PeerId, RunId, Seq, Term
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.roles import base
from geo_diloco.node.roles.base import PeerLocator
from geo_diloco.runtime.discovery.records import PeerRecord

ME, OTHER = PeerId("ab" * 32), PeerId("cd" * 32)
BOOT = BootId("1" * 16)
OURS = PeerRecord(
    run=RunId("0f" * 20),
    peer=ME,
    roles=("syncer",),
    address="192.0.2.1:31340",
    term=Term(1),
    boot=BOOT,
    head_seq=Seq(3),
    wire_version=WIRE_VERSION,
)
DOUBLE = replace(OURS, boot=BootId("2" * 16), address="192.0.2.9:31340")


def look(records: list[PeerRecord], said: dict[str, Any] | None, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fetch_status(session: object, url: str) -> dict[str, Any]:
        assert url == "http://192.0.2.9:31340"
        if said is None:
            raise TransferError("connection refused")
        return said

    monkeypatch.setattr(base, "fetch_status", fetch_status)
    ctx = SimpleNamespace(identity=SimpleNamespace(peer_id=ME), run_dir=RunDir(Path("runs/mine")))
    node = SimpleNamespace(
        ctx=ctx, bulk=SimpleNamespace(session=None), driver=None, core=None, directory=None, book=None
    )
    locator = PeerLocator(node, BOOT, OURS.address)
    locator._records = records
    asyncio.run(locator._end_if_doubled())


def test_a_double_that_answers_elsewhere_ends_this_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(
        RunDirError, match=r"this peer's identity, at 192\.0\.2\.9:31340: its folder or runs/mine is a copy"
    ):
        look([OURS, DOUBLE], {"peer": ME}, monkeypatch)


@pytest.mark.parametrize(
    ("record", "said"),
    [
        (DOUBLE, None),  # the process before us
        (DOUBLE, {"peer": OTHER}),  # somebody else has its port by now
        (replace(DOUBLE, address=OURS.address), {"peer": ME}),  # the process before us, at our own port
        (replace(DOUBLE, address=""), {"peer": ME}),
        (replace(DOUBLE, peer=OTHER), {"peer": ME}),  # a liar, who names an address of ours as its own
    ],
)
def test_what_is_no_double_does_not(
    record: PeerRecord, said: dict[str, Any] | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    look([OURS, record], said, monkeypatch)
