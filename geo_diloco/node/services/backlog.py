"""Keeps a learner from training while its weights are far behind the run's, and tells its user how much is missing.

Rounds ask only for work on the newest weights, and each adoption shrinks the work that is carried. Steps that are taken
several sweeps behind are therefore lost. A learner without a syncer is never held, since it cannot catch up.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from geo_diloco.common.observability import EventLog, duration_text, size_text
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.handlers.follower import FollowerHandler
from geo_diloco.runtime.driver import Driver

PAUSE_REASON = "catching up with the run"
PAUSE_SWEEPS = 4
"""A learner pauses if it is more than this many sweeps behind, and goes on once it is one sweep behind at most."""
GRACE_S = 1.0
"""A backlog that is gone within this time is worth neither a pause nor a message."""
TRIAL_S = 60.0
"""How long a learner trains although it is losing ground. The plan allows only for the links of those that train."""
POLL_S = 0.05
NOTE_EVERY_S = 10.0


class BacklogGate:
    """Delays a learner's first step, and pauses it later on. Runs on the event loop."""

    def __init__(
        self,
        driver: Driver,
        follower: FollowerHandler,
        control: TrainingControl,
        log: EventLog,
        can_catch_up: Callable[[], bool],
    ) -> None:
        """`can_catch_up` returns whether the learner is connected and still takes part in the run."""
        self._driver = driver
        self._follower = follower
        self._control = control
        self._log = log
        self._can_catch_up = can_catch_up
        self._has_had_trial = False
        """Whether the learner has trained while losing ground since it was last current."""

    async def run(self) -> None:
        """Pause the learner whenever it is far behind. Call it once training has begun."""
        while True:
            if self._driver.core.is_losing_ground and not self._has_had_trial:
                await asyncio.sleep(TRIAL_S)
                self._has_had_trial = self._sweeps_behind() > 1
            await self._driver.wait_until(self._is_far_behind)
            await asyncio.sleep(GRACE_S)
            if self._is_far_behind():
                self._control.pause(PAUSE_REASON)
                await self.wait_until_current()
                self._control.resume(PAUSE_REASON)

    async def wait_until_current(self, trial_after_s: float = 0.0) -> None:
        """Wait until the learner has caught up, has no syncer to catch up with, or is due for its trial.

        After a rest, the link seems to lose ground until it has been measured again, which `trial_after_s` allows for.
        """
        now = asyncio.get_running_loop().time
        began = now()
        noted_at = -math.inf
        first_bytes = 0
        while self._follower.is_fetching_entries or self._follower.is_replacing or self._sweeps_behind() > 1:
            is_losing_ground = self._driver.core.is_losing_ground and now() - began >= trial_after_s
            is_trial_due = is_losing_ground and not self._has_had_trial
            if is_trial_due or not self._can_catch_up():
                return
            is_known = self._sweeps_behind() > 1
            if is_known and now() - began >= GRACE_S and now() - noted_at >= NOTE_EVERY_S:
                noted_at = now()
                first_bytes = max(first_bytes, self._follower.bytes_behind)
                rate = (first_bytes - self._follower.bytes_behind) / (now() - began)
                self._log.note("catching up", self._backlog_text(rate, is_losing_ground=is_losing_ground))
            await asyncio.sleep(POLL_S)
        self._has_had_trial = False
        if noted_at > began:
            self._log.note("catching up", f"done after {now() - began:.0f} s")

    def _sweeps_behind(self) -> float:
        return self._follower.num_updates_behind / len(self._driver.core.ledger.heads)

    def _is_far_behind(self) -> bool:
        return self._sweeps_behind() > PAUSE_SWEEPS and self._can_catch_up()

    def _backlog_text(self, bytes_per_s: float, *, is_losing_ground: bool) -> str:
        """`bytes_per_s` is the rate at which the backlog has shrunk."""
        follower = self._follower
        text = f"{follower.num_updates_behind} merges behind the run, {size_text(follower.bytes_behind)} to fetch"
        if is_losing_ground:
            return f"{text}; the run's updates come faster than this learner downloads them, so training waits"
        left = f", about {duration_text(max(1.0, follower.bytes_behind / bytes_per_s))} more" if bytes_per_s else ""
        return f"{text}; training waits for that{left}"
