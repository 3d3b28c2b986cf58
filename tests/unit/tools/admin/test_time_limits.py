"""The owner's commands wait as long as the run's lease needs, and give slow peers another try."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from geo_diloco.errors import DirectoryError
from geo_diloco.manifest import Digest, ElectionSpec, Seq, Term
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.ballots import Rank
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.admin import locate, owner
from geo_diloco.tools.admin import reform as reforming
from geo_diloco.tools.admin.locate import PeerFinder
from geo_diloco.tools.admin.owner import OwnedRun, VerifyingFinder, wait_syncer
from tests.support import virtual_time as virtual
from tests.support.stored_runs import FIXTURES, stored_status

SYNCER, STANDBY = stored_status("release015"), stored_status("release015", "standby")
MakeFinder = Callable[[float, Callable[[], Awaitable[dict[str, Any]]]], VerifyingFinder]


@pytest.fixture(autouse=True)
def _skip_idle_time(virtual_time: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """No socket is open, so the clock can jump to the next timer."""

    def select(selector: object, timeout: float) -> list[Any]:
        virtual.now += timeout + virtual.TICK_S
        return []

    monkeypatch.setattr(virtual.IdleSelector, "select", select)


@pytest.fixture
def make_finder(monkeypatch: pytest.MonkeyPatch) -> MakeFinder:
    """Return a function that builds a finder for a run with this lease, whose only peer sends this status."""

    def make(lease_s: float, status: Callable[[], Awaitable[dict[str, Any]]]) -> VerifyingFinder:
        stored = read_manifest(RunDir(FIXTURES / "release015/founder"))
        manifest = replace(stored, election=ElectionSpec(lease_seconds=lease_s))
        monkeypatch.setattr(locate, "fetch_manifest", AsyncMock(return_value=manifest.canonical_bytes()))
        monkeypatch.setattr(locate, "fetch_status", lambda session, url: status())
        monkeypatch.setattr(owner, "check_syncer", AsyncMock())
        monkeypatch.setattr(VerifyingFinder, "may_serve", AsyncMock(return_value=True))
        monkeypatch.setattr(PeerFinder, "learn", lambda *unused: None)
        invite = Invite(run=manifest.run_id(), bootstraps=("/ip4/127.0.0.1/tcp/1/p2p/Qm1",))
        return VerifyingFinder(OwnedRun(invite=invite, identity=Identity.generate(), local_url="https://a:1"), Mock())

    return make


def elected_after(seconds: float) -> Callable[[], Awaitable[dict[str, Any]]]:
    elected_at = time.monotonic() + seconds

    async def status() -> dict[str, Any]:
        return SYNCER if time.monotonic() >= elected_at else STANDBY

    return status


def test_the_search_outlasts_an_election_with_a_long_lease(make_finder: MakeFinder) -> None:
    assert asyncio.run(wait_syncer(make_finder(60.0, elected_after(100.0)))).status.role == "syncer"
    with pytest.raises(DirectoryError, match="searched for 30 s"):
        asyncio.run(wait_syncer(make_finder(15.0, elected_after(100.0))))
    with pytest.raises(DirectoryError, match="searched for 10 s"):
        asyncio.run(wait_syncer(make_finder(60.0, elected_after(100.0)), limit_s=10.0))


def test_a_slow_syncer_is_found_but_a_silent_one_ends_the_search(make_finder: MakeFinder) -> None:
    slow = make_finder(15.0, lambda: asyncio.sleep(16.0, SYNCER))
    assert asyncio.run(wait_syncer(slow)).status.role == "syncer"
    silent = make_finder(15.0, lambda: asyncio.sleep(1e6, SYNCER))
    with pytest.raises(DirectoryError, match="did not answer within 30 s"):
        asyncio.run(wait_syncer(silent))


def test_a_reform_surveys_for_longer_with_a_long_lease(make_finder: MakeFinder) -> None:
    [report] = asyncio.run(reforming._survey(make_finder(60.0, elected_after(40.0)), {})).values()
    assert report.status.role == "syncer"


def test_a_reform_waits_while_the_servers_catch_up(make_finder: MakeFinder, monkeypatch: pytest.MonkeyPatch) -> None:
    """An entry arrives every 20 s, and giving up would discard the others."""
    started = time.monotonic()

    def plan(*unused: object, one_machine: bool) -> SimpleNamespace:
        fetched = Rank(0, Term(1), Seq(int(time.monotonic() - started) // 20))
        return SimpleNamespace(parent=(fetched, Digest("")), roster=[Mock(held=Rank(0, Term(1), Seq(5)))])

    monkeypatch.setattr(reforming, "_make_plan", plan)
    monkeypatch.setattr(reforming, "_verified_reports", AsyncMock(return_value={}))
    finder = make_finder(15.0, elected_after(1e6))
    asyncio.run(finder.answers())
    assert asyncio.run(reforming._plan_when_caught_up(finder, Mock(), [], {})).parent[0].seq == 5
