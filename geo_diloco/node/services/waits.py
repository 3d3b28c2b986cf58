"""Carry out a running learner's waits for a place and its rests, and give the reason and length of each wait."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from geo_diloco.common.observability import duration_text
from geo_diloco.learner.lifecycle.control import DISK_REASON, TrainingControl
from geo_diloco.node.context import NodeContext
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.node.handlers.reconnect import Reconnector
from geo_diloco.node.services.backlog import BacklogGate
from geo_diloco.node.startup.waiting_list import END_CHECK_S, RETRY_S, PlaceSeeker
from geo_diloco.protocol.learner.downlink import WINDOW_MS
from geo_diloco.runtime.driver import Driver

REST_REASON = "this learner would not bring the end of the run nearer"
PLACE_REASON = "the run is full"
POLL_S = 0.5
REMIND_S = 300.0
MOVED_S = 10.0
MEASURE_S = 10.0
"""How long the run's progress is watched before its end is estimated."""
HELD_COMMITS_MAX = 1024
"""A resting learner keeps the commits that it has not applied in memory, so it catches up once it has this many."""
SYNCERLESS_S = 5.0
DISK_FULL_S = 10.0
"""A disk that is full for less than this, as during a checkpoint, causes no pause."""
QUICK_S = 30.0
"""A first merge that comes sooner than this needs no explanation."""


class Waits:
    """Runs on a learner's event loop."""

    def __init__(
        self,
        ctx: NodeContext,
        driver: Driver,
        control: TrainingControl,
        follower: FollowerHandler,
        reconnector: Reconnector,
        backlog: BacklogGate,
    ) -> None:
        self._ctx = ctx
        self._driver = driver
        self._control = control
        self._follower = follower
        self._reconnector = reconnector
        self._backlog = backlog
        self._must_catch_up = False
        self.is_turned_away = asyncio.Event()
        """Set from the syncer's word that the run is full until this learner has a place."""

    async def wait_for_places(self, seeker: PlaceSeeker) -> None:
        """Wait in line whenever the syncer turns this learner away."""
        while True:
            await self.is_turned_away.wait()
            self._control.pause(PLACE_REASON)
            self._follower.hold(PLACE_REASON)
            self._reconnector.may_search.clear()
            await asyncio.sleep(RETRY_S)
            await seeker.wait()
            self.is_turned_away.clear()
            self._reconnector.may_search.set()
            self._follower.release(PLACE_REASON)
            self._control.resume(PLACE_REASON)

    async def pause_while_disk_is_full(self) -> None:
        """Work that can't be stored can't be sent. The pause also lets a waiting machine have the place."""
        full_s = 0.0
        while True:
            await asyncio.sleep(POLL_S)
            full_s = full_s + POLL_S if self._ctx.disk.is_full else 0.0
            if full_s >= DISK_FULL_S:
                self._control.pause(DISK_REASON)
            else:
                self._control.resume(DISK_REASON)

    async def watch_published_end(self, check: Callable[[], Awaitable[None]]) -> None:
        """Call `check` while there is no syncer. A machine that slept through the end finds nobody else to tell it."""
        was_connected = True
        while True:
            await asyncio.sleep(END_CHECK_S)
            is_connected = bool(self._reconnector.connection)
            if not (is_connected or was_connected) and self._driver.core.ledger.finished is None:
                await check()
            was_connected = is_connected

    # ---- resting

    def _line(self) -> tuple[int, int] | None:
        """Return this learner's position among those that rest, and their number. None if it should train."""
        core = self._driver.core
        line = () if core.ledger.plan is None else core.ledger.plan.resting_in_order
        return (line.index(core.peer) + 1, len(line)) if core.peer in line else None

    async def rest_when_planned(self, end_without_weights: Callable[[], None]) -> None:
        """Pause while the plan says so. If the run ends meanwhile, a volunteer does without its final weights."""
        core = self._driver.core
        while True:
            await self._driver.wait_until(lambda: self._line() is not None)
            self._control.pause(REST_REASON)
            await self._rest()
            if core.ledger.finished is not None and self._ctx.config.volunteer and self._follower.is_held:
                return end_without_weights()
            self._follower.release(REST_REASON)
            if core.ledger.finished is not None:
                await self._driver.wait_until(lambda: core.ledger.finished is None)
            elif self._line() is None:
                self._ctx.log.note("rest", "the run needs this learner again")
                await self._backlog.wait_until_current(trial_after_s=3 * WINDOW_MS / 1000)
            self._control.resume(REST_REASON)

    async def _rest(self) -> None:
        core = self._driver.core
        now = asyncio.get_running_loop().time
        began = now(), core.ledger.progress
        noted_at = now() - REMIND_S
        noted = None
        while (line := self._line()) is not None and core.ledger.finished is None:
            self._hold_updates()
            left_s = _seconds_left(began, (now(), core.ledger.progress))
            state = line[0], left_s is None
            if now() - noted_at >= (REMIND_S if state == noted else MOVED_S):
                noted_at = now()
                noted = state
                self._ctx.log.forget("rest")
                self._ctx.log.note("rest", resting_text(*line, left_s))
            await asyncio.sleep(POLL_S)

    def _hold_updates(self) -> None:
        """Stop the downloads once the learner's last work is merged. An elector must go on storing updates."""
        core = self._driver.core
        is_elector = any(each.peer == core.peer for each in core.election.roster)
        is_current = core.num_pending_updates <= len(core.ledger.heads)
        self._must_catch_up = core.num_pending_updates >= HELD_COMMITS_MAX or (self._must_catch_up and not is_current)
        if is_elector or self._must_catch_up or core.undecided() or not self._ctx.may_skip_updates:
            self._follower.release(REST_REASON)
        else:
            self._follower.hold(REST_REASON)

    # ---- waits that only need an explanation

    async def explain_first_merge(self) -> None:
        """Say when the first work will be merged, once the length of a step is known."""
        core = self._driver.core
        now = asyncio.get_running_loop().time
        first_step = await self._next_step()
        began = now()
        await asyncio.sleep(POLL_S)
        step = await self._next_step()
        step_s = (now() - began) / max(1, step - first_step)
        interval_steps = core.rules.sync.interval_steps
        warmup_steps = 0 if core.rules.script is not None else core.rules.inner.warmup_steps - step
        if step_s * max(interval_steps, warmup_steps) < QUICK_S:
            return
        within = duration_text(step_s * interval_steps)
        text = f"work is sent every {interval_steps} steps, so this learner's first is merged within about {within}"
        if warmup_steps > 0:
            text += f"; it warms up for another {duration_text(step_s * warmup_steps)}, and that work counts too"
        self._ctx.log.note("first merge", text)

    async def _next_step(self) -> int:
        before = self._control.work.steps
        while self._control.work.steps == before:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S / 5)
        return self._control.work.steps

    async def explain_missing_syncer(self) -> None:
        core = self._driver.core
        syncerless_s = 0.0
        while True:
            await asyncio.sleep(1.0)
            is_expected = self.is_turned_away.is_set() or core.ledger.finished is not None or not core.seeks
            if self._reconnector.connection or is_expected:
                syncerless_s = 0.0
                self._ctx.log.forget("link wait")
                continue
            syncerless_s += 1
            if syncerless_s >= SYNCERLESS_S:
                has_standby = sum(bool(each.address) for each in core.election.roster) > 1
                text = syncerless_text(syncerless_s, core.rules.election.lease_seconds, has_standby=has_standby)
                self._ctx.log.note("link wait", text)


def _seconds_left(first: tuple[float, float], last: tuple[float, float]) -> float | None:
    """Estimate the time until the run's end from two pairs of a time and the progress."""
    seconds = last[0] - first[0]
    gained = last[1] - first[1]
    return seconds * (1 - last[1]) / gained if seconds >= MEASURE_S and gained > 0 else None


def resting_text(position: int, num_resting: int, left_s: float | None) -> str:
    end = "" if left_s is None else f", which ends in about {duration_text(max(1.0, left_s))}"
    return (
        f"this learner rests, as number {position} of {num_resting} in line, and downloads no updates. It starts again "
        f"by itself when enough others leave the run{end}. Stay if the machine is idle anyway; leaving loses nothing"
    )


def syncerless_text(seconds: float, lease_s: float, *, has_standby: bool) -> str:
    if has_standby and seconds <= 4 * lease_s:
        outlook = f"a standby should take over within about {duration_text(2 * lease_s)}"
    elif has_standby:
        outlook = "no standby has taken over, so this lasts until the servers or this machine's network are back"
    else:
        outlook = "the run has no standby, so this lasts until its server or this machine's network is back"
    return f"waiting for a syncer: {outlook}. This learner keeps its work, and reconnects by itself"
