"""A learner waits while it is far behind, unless waiting cannot help."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest

from geo_diloco.common.observability import EventLog
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.services import backlog
from geo_diloco.node.services.backlog import PAUSE_SWEEPS, BacklogGate
from geo_diloco.protocol.events import Tick
from geo_diloco.runtime.driver import Driver
from tests.support.node.fake_core import RecordingCore

pytestmark = pytest.mark.usefixtures("virtual_time")

NUM_FRAGMENTS = 3
FAR = PAUSE_SWEEPS + 1
GRACE_S = 0.02
TRIAL_S = 0.1


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "GRACE_S", GRACE_S)
    monkeypatch.setattr(backlog, "TRIAL_S", TRIAL_S)
    monkeypatch.setattr(backlog, "POLL_S", GRACE_S / 4)


class Learner:
    def __init__(self) -> None:
        self.core = RecordingCore()
        self.core.ledger = SimpleNamespace(heads=[None] * NUM_FRAGMENTS)
        self.core.is_losing_ground = False
        self.driver = Driver(self.core, log=EventLog())
        self.follower = SimpleNamespace(
            is_fetching_entries=False, is_replacing=False, num_updates_behind=0, bytes_behind=0
        )
        self.control = TrainingControl()
        self.is_connected = True
        self.gate = BacklogGate(self.driver, self.follower, self.control, EventLog(), lambda: self.is_connected)

    async def is_paused_after(self, seconds: float, *, sweeps_behind: int) -> bool:
        self.follower.num_updates_behind = sweeps_behind * NUM_FRAGMENTS
        self.driver.feed(Tick())
        await asyncio.sleep(seconds)
        return bool(self.control.pause_reasons)


def with_learner(talk: Callable[[Learner], Awaitable[None]]) -> None:
    async def scenario() -> None:
        learner = Learner()
        running = asyncio.ensure_future(learner.gate.run())
        await talk(learner)
        assert running.cancel()

    asyncio.run(scenario())


def test_a_learner_pauses_from_far_behind_until_it_is_current() -> None:
    async def talk(it: Learner) -> None:
        assert not await it.is_paused_after(2 * GRACE_S, sweeps_behind=PAUSE_SWEEPS)
        assert not await it.is_paused_after(GRACE_S / 2, sweeps_behind=FAR)
        assert not await it.is_paused_after(2 * GRACE_S, sweeps_behind=0)
        assert await it.is_paused_after(2 * GRACE_S, sweeps_behind=FAR)
        assert await it.is_paused_after(GRACE_S, sweeps_behind=2)
        assert not await it.is_paused_after(GRACE_S, sweeps_behind=1)

    with_learner(talk)


def test_a_learner_waits_until_the_core_has_a_downloaded_fragment() -> None:
    async def talk(it: Learner) -> None:
        assert await it.is_paused_after(2 * GRACE_S, sweeps_behind=FAR)
        it.follower.is_replacing = True
        assert await it.is_paused_after(GRACE_S, sweeps_behind=0)
        it.follower.is_replacing = False
        assert not await it.is_paused_after(GRACE_S, sweeps_behind=0)

    with_learner(talk)


def test_a_learner_that_is_cut_off_trains_on() -> None:
    async def talk(it: Learner) -> None:
        assert await it.is_paused_after(2 * GRACE_S, sweeps_behind=FAR)
        it.is_connected = False
        assert not await it.is_paused_after(3 * GRACE_S, sweeps_behind=FAR)

    with_learner(talk)


def test_a_learner_on_too_slow_a_link_trains_for_one_trial() -> None:
    async def talk(it: Learner) -> None:
        assert await it.is_paused_after(2 * GRACE_S, sweeps_behind=FAR)
        it.core.is_losing_ground = True
        assert not await it.is_paused_after(TRIAL_S / 2, sweeps_behind=FAR)
        assert await it.is_paused_after(TRIAL_S, sweeps_behind=FAR)
        assert await it.is_paused_after(TRIAL_S, sweeps_behind=FAR)
        it.core.is_losing_ground = False
        assert not await it.is_paused_after(GRACE_S, sweeps_behind=0)

    with_learner(talk)
