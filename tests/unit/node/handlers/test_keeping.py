"""Which weights may stand for a mark."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from geo_diloco.manifest import EvalSpec, RunManifest, StopSpec
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.handlers.keeping import KeepHandler, commits_since, reached_marks
from geo_diloco.protocol.amendments import Changes
from geo_diloco.protocol.events import Totals
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.storage.archive import ArchivedSnapshot, Shortfall, SnapshotArchive
from geo_diloco.runtime.wire.status import KeptInfo


def ledger_of(commits, *, first=1, amended_at=None):
    """Each commit merges 100 tokens, and has a seq of ten times its number."""
    totals = [Totals(10 * number, number, 100 * number, 0.0) for number in range(first, commits + 1)]
    amended = [SimpleNamespace(seq=amended_at, changes=Changes(keep_at=250))] if amended_at else []
    return SimpleNamespace(totals=totals, num_commits=commits, amended=amended)


def test_the_newest_multiple_and_a_reached_count_are_marks():
    spec = EvalSpec(keep_every=400, keep_at=500)
    assert [reached_marks(spec, tokens) for tokens in (399, 400, 900)] == [set(), {400}, {500, 800}]


@pytest.mark.parametrize(
    ("ledger", "expected"),
    [
        (ledger_of(3), 0),
        (ledger_of(9), 6),
        (ledger_of(9, amended_at=95), 0),
        (ledger_of(9, amended_at=55), 4),
        (ledger_of(9, amended_at=15), 6),
        (ledger_of(9, first=8), math.inf),
    ],
)
def test_a_mark_is_due_once_it_is_both_ordered_and_reached(ledger, expected):
    assert commits_since(250, EvalSpec(keep_at=250), ledger) == expected


def test_a_server_that_does_not_answer_is_not_taken_to_keep_nothing(tmp_path, closed_port):
    async def copy():
        async with make_session() as session:
            context = Mock(run_dir=RunDir(tmp_path))
            evaluation = Mock(**{"archiver.keep_limit.return_value": 0, "archiver.room.return_value": 0})
            handler = KeepHandler(context, Mock(), evaluation, Mock(), session)
            return await handler.copy_from(f"http://127.0.0.1:{closed_port}")

    assert asyncio.run(copy()) == Shortfall.SILENT


@pytest.mark.parametrize(
    ("every", "standby", "is_short"),
    [
        (100, KeptInfo(count=1, room=7), False),
        (100, KeptInfo(count=1, room=6), True),
        (100, KeptInfo(count=0, room=7, refused=300), True),
        (0, KeptInfo(count=1, room=0), False),
        (0, KeptInfo(count=0, room=0, refused=300), True),
        (100, KeptInfo(), False),
    ],
)
def test_the_syncer_names_a_standby_that_lacks_room(tmp_path, monkeypatch, every, standby, is_short):
    """It may have joined after the owner's request. The run is at 300 of 1,000 tokens, and the syncer keeps one."""
    context = Mock(run_dir=RunDir(tmp_path))
    record = ArchivedSnapshot(
        commit=3, loss=None, saved_at=0, periodic=False, layout_digest="d" * 64, num_elements=(4,), marks=(300,)
    )
    SnapshotArchive(context.run_dir.snapshots).keep(record, [torch.zeros(4)])
    driver = Mock(**{"core.ledger.tokens_total.return_value": 300})
    driver.core.rules = RunManifest(evaluation=EvalSpec(keep_every=every), stop=StopSpec(tokens=1000)).rules()
    driver.core.election.standbys.return_value = [Mock(here=True, **{"elector.peer": "ab" * 32})]
    evaluation = Mock(**{"archiver.keep_limit.return_value": 0, "archiver.room.return_value": 7})
    answer = AsyncMock(return_value={"kept": dict(standby)})
    monkeypatch.setattr("geo_diloco.node.handlers.keeping.fetch_status", answer)
    handler = KeepHandler(context, driver, evaluation, Mock(), Mock())
    handler._publish()
    asyncio.run(handler.find_short_servers())
    asyncio.run(handler.find_short_servers())
    assert handler.status().short_servers == ["ab" * 32] * is_short
    assert context.log.note.call_count == is_short


def test_a_restarted_server_lists_its_snapshots_although_it_knows_no_other(tmp_path):
    """The owner would otherwise take it to keep none."""
    context = Mock(run_dir=RunDir(tmp_path))
    record = ArchivedSnapshot(
        commit=3, loss=None, saved_at=0, periodic=False, layout_digest="d" * 64, num_elements=(4,), marks=(300,)
    )
    SnapshotArchive(context.run_dir.snapshots).keep(record, [torch.zeros(4)])
    switched_off = SimpleNamespace(changes=Changes(keep_every=0))
    ledger = SimpleNamespace(amended=[switched_off], roster=(), opened=None)
    driver = Mock(core=SimpleNamespace(rules=SimpleNamespace(evaluation=EvalSpec()), ledger=ledger))
    evaluation = Mock(**{"archiver.keep_limit.return_value": 0, "archiver.room.return_value": 0})
    handler = KeepHandler(context, driver, evaluation, Mock(**{"url_of.return_value": None}), Mock())
    asyncio.run(handler.settle())
    assert handler.status().count == 1
