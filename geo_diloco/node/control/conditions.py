"""Pause a learner for `--hours`, `--pause-on-battery` and `--when-idle`."""

from __future__ import annotations

import math
import time

from geo_diloco.common.observability import EventLog
from geo_diloco.config import PeerConfig
from geo_diloco.config.hours import Hours
from geo_diloco.learner.lifecycle.control import TrainingControl
from geo_diloco.node.control.sensors import MachineUse, UseSensor, on_battery

BUSY_LOAD = 0.25
BUSY_S = 10.0
QUIET_LOAD = 0.15
QUIET_S = 60.0


class IdleDetector:
    """Decides whether the machine is in use. Separate thresholds and delays keep the answer from flapping."""

    def __init__(self) -> None:
        self._busy = ""
        self._changing_since: float | None = None
        self._played_at = -math.inf

    def update(self, use: MachineUse, now: float) -> str:
        """Return the reason to pause, or an empty string."""
        limit = QUIET_LOAD if self._busy else BUSY_LOAD
        busy = "GPU" if (use.gpu or 0.0) > limit else "CPU" if use.cpu > limit else ""
        if bool(busy) == bool(self._busy):
            self._changing_since = None
        elif self._changing_since is None:
            self._changing_since = now
        elif now - self._changing_since >= (BUSY_S if busy else QUIET_S):
            self._busy, self._changing_since = busy, None
        if use.is_playing:
            self._played_at = now
        if now - self._played_at < QUIET_S:
            return f"a game or a full-screen program is in use (until {QUIET_S:.0f} s after it ends)"
        if use.input_age_s is not None and use.input_age_s < QUIET_S:
            return f"someone is using this machine (until {QUIET_S:.0f} s after the last input)"
        return self._busy and f"other programs are using the {self._busy} (until it is quiet for {QUIET_S:.0f} s)"


class PauseConditions:
    """Pauses and resumes a learner as conditions change. Pauses that have other causes are left alone."""

    def __init__(self, config: PeerConfig, control: TrainingControl, log: EventLog, *, cuda: bool) -> None:
        self._config, self._control, self._log = config, control, log
        self._hours = Hours.parse(config.hours) if config.hours else None
        self._sensor = UseSensor(cuda=cuda) if config.when_idle else None
        self._idle = IdleDetector()
        self._reasons: list[str] = []
        if config.pause_on_battery and not config.volunteer and on_battery() is None:
            log.note("battery", "--pause-on-battery has no effect now: no battery was found")

    def check(self, timestamp: float) -> None:
        reasons = []
        if self._hours is not None and timestamp not in self._hours:
            start = time.strftime("%H:%M %Z", time.localtime(self._hours.next_start(timestamp)))
            reasons.append(f"outside --hours {self._config.hours} (until {start})")
        if self._config.pause_on_battery and on_battery():
            reasons.append("on battery power (until plugged in)")
        if self._sensor is not None:
            use = self._sensor.sample()
            values = {"CPU load": use.cpu, "GPU load": use.gpu, "user input": use.input_age_s, "games": use.is_playing}
            readable = ", ".join(name for name, value in values.items() if value is not None)
            self._log.note("idle", f"--when-idle can read: {readable}")
            if reason := self._idle.update(use, time.monotonic()):
                reasons.append(reason)
        for reason in reasons:  # first, so that no step runs between two reasons
            self._control.pause(reason)
        for reason in set(self._reasons) - set(reasons):
            self._control.resume(reason)
        self._reasons = reasons
