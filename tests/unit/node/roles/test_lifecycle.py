"""What each kind of node holds, and the order in which it shuts down."""

from __future__ import annotations

import asyncio
import gc
import json
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.errors import LayoutError
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.manifest import RunManifest, SyncSpec
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.roles import base, outbound
from geo_diloco.node.roles.listening import ListeningLauncher, ListeningNode
from geo_diloco.node.roles.outbound import OutboundLauncher, OutboundNode
from geo_diloco.numerics.fragments import fragment_digest, layout_from_module
from geo_diloco.runtime.wire.identity import Identity
from tests.support.node.contexts import node_context

MANIFEST = RunManifest(sync=SyncSpec(num_fragments=1))
LAYOUT = layout_from_module(torch.nn.ParameterList([torch.zeros(8)]), num_fragments=1)


@pytest.mark.parametrize(
    ("kind", "momentum", "residual"), [("learner", False, False), ("follower", True, False), ("syncer", True, True)]
)
def test_each_kind_holds_only_the_tensors_it_needs(tmp_path: Path, kind: str, momentum: bool, residual: bool) -> None:
    ctx = node_context(kind, tmp_path, MANIFEST, LAYOUT)
    assert (ctx.outer.with_momentum, ctx.outer.with_residual) == (momentum, residual)
    assert ctx.snapshots.newest_for(0, 0) is None, "a resync asks even a learner, which has no snapshot folder"
    asyncio.run(ctx.close())


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("follower", ["directory", "driver", "summary", "transfers", "storage"]),
        ("syncer", ["directory", "snapshot", "server", "driver", "evaluation", "transfers", "summary", "storage"]),
    ],
)
def test_shutdown_order(tmp_path: Path, kind: str, expected: list[str]) -> None:
    steps: list[str] = []

    def step(name: str, turns: int = 0, then: Any = None) -> Any:
        async def run() -> None:
            for _ in range(turns):
                await asyncio.sleep(0)
            steps.append(name)
            if then is not None:
                await then()

        return run

    async def leave() -> None:
        ctx = node_context(kind, tmp_path, MANIFEST, LAYOUT)
        ctx.outer.start_fragment(0, torch.ones(8))
        directory = SimpleNamespace(close=step("directory"))
        if ctx.may_serve:
            parts = ListeningLauncher(ctx)
            node = ListeningNode(
                ctx, parts._transfers, parts._book, directory, parts._endpoints, parts._data, parts._evaluation
            )
        else:
            session = SimpleNamespace(connector=SimpleNamespace(relays=SimpleNamespace()))
            transfers = SimpleNamespace(session=session, close=None)
            join = SimpleNamespace(transfers=transfers, book=None, directory=directory)
            node = OutboundNode(ctx, join, TrainingControl(), None, credit=None)
        node._ready_to_leave.set()
        node.transfers = SimpleNamespace(close=step("transfers", then=node.transfers.close))
        node.driver.close = step("driver", 20, node.driver.close)
        node.keeper.save_last = step("snapshot")
        node.status = lambda: steps.append("summary") or {}
        node._endpoints = SimpleNamespace(stop=step("server", 40), has_begun=True, credit=AsyncMock())
        node._evaluation = SimpleNamespace(close=lambda: steps.append("evaluation"))
        ctx.close = step("storage", then=ctx.close)
        await node.leave()

    asyncio.run(leave())
    assert steps == expected
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary == {"versions": [0], "state_digests": [fragment_digest(torch.ones(8))]}


def test_a_start_that_fails_before_the_node_exists_closes_everything(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_and_leave() -> None:
        ctx = node_context("syncer", tmp_path, MANIFEST, LAYOUT, host="127.0.0.1", port=0)
        ctx.close = AsyncMock(wraps=ctx.close)
        directory = SimpleNamespace(visible_maddrs=(), close=AsyncMock())
        launcher = ListeningLauncher(ctx, directory=directory)
        launcher._evaluation = Mock(prepare=AsyncMock())
        with pytest.raises(OSError, match="no space"):
            await launcher.start()
        await launcher.leave(is_notice_short=lambda: False)
        assert launcher.node is None and launcher._transfers.session.closed
        assert directory.close.await_count == ctx.close.await_count == launcher._evaluation.close.call_count == 1
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", read_ports(ctx.run_dir).http)

    monkeypatch.setattr(base, "TapeWriter", Mock(side_effect=OSError("no space")))
    asyncio.run(fail_and_leave())


def test_a_failed_start_keeps_no_tensors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    states = []

    async def catch_up(join: object, ctx: Any) -> None:
        states.append(weakref.ref(ctx.outer))
        raise LayoutError("another model")

    monkeypatch.setattr(outbound, "catch_up", catch_up)
    join = SimpleNamespace(
        invite=SimpleNamespace(run=MANIFEST.run_id(), grant=None),
        log=EventLog(),
        run_dir=RunDir(tmp_path),
        identity=Identity.generate(),
        open_node=lambda kind, layout, *_: node_context(kind, tmp_path, MANIFEST, layout),
    )
    launcher = OutboundLauncher(join, PeerConfig(), TrainingControl())
    with pytest.raises(LayoutError):
        asyncio.run(launcher.start(LAYOUT, trains=True))
    gc.collect()
    assert [state() for state in states] == [None]
