"""Bundle what a process's blob transfers share: the session, bandwidth limits, quota and progress reports.

Control messages use their own connections and bypass the limits.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from geo_diloco.runtime.net.client import ByteCounters, Session, make_session
from geo_diloco.runtime.net.sockets import congestion_granted
from geo_diloco.runtime.transfer.routes import STREAMS_MAX, Routes
from geo_diloco.runtime.transfer.throttle import Quota, Shaper

Direction = Literal["up", "down"]
SHOWN_MAX = 64
IDLE_S = 10.0
"""What others asked of us and did not go on with is over after that."""
_RATE_S = 2.0
_LOOK_S = 1.0
"""Idle ones are looked for that often at most: where a thousand peers ask there are thousands of them."""


@dataclass
class TransferProgress:
    """The progress of one transfer, timed by the registry's clock."""

    what: str
    direction: Direction
    total: int
    at: float
    whom: dict[str, None] = field(default_factory=dict)
    """Addresses, in the order in which they came in."""
    done: int = 0
    resumed: int = 0
    has_broken: bool = False
    """A request of another's broke off, and none has come since. Streams that break together are one interruption."""
    _moved: int = 0
    """Since `_since`."""
    _since: float = 0.0
    _rate: float = 0.0
    _began_at: float = 0.0

    def __post_init__(self) -> None:
        self._since = self._began_at = self.at

    def moved(self, size: int, whom: str, now: float) -> None:
        self.at = now
        self.whom[whom] = None
        self.done = min(self.total, self.done + size)
        self._moved += size
        if now - self._since >= _RATE_S:
            self._rate = self._moved / (now - self._since)
            self._moved, self._since = 0, now

    def to_json(self, now: float) -> dict[str, Any]:
        """`left_s` is None while nothing moves."""
        rate = self._rate or self.done / max(now - self._began_at, 1e-3)
        if now - self._since > 2 * _RATE_S:
            rate = self._moved / (now - self._since)
        left = self.total - self.done
        return {
            "what": self.what,
            "direction": self.direction,
            "with": list(self.whom),
            "bytes": self.done,
            "bytes_total": self.total,
            "bytes_per_s": round(rate),
            "left_s": round(left / rate, 1) if rate >= 1 else None,
            "resumed": self.resumed,
        }


class TransferRegistry:
    """Tracks active transfers for the status. Use it from the event loop's thread only.

    Incoming requests from one address for one blob count as one transfer, which expires when idle.
    """

    def __init__(self, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._started: list[TransferProgress] = []
        self._served: dict[tuple[Direction, str, str], TransferProgress] = {}
        self._looked_at = -math.inf

    def begin(self, what: str, direction: Direction, total: int, *, done: int = 0) -> TransferProgress:
        """A transfer of ours; `end` it. `done`: what an earlier one had moved."""
        progress = TransferProgress(what, direction, total, self._clock(), done=done, resumed=1 if done else 0)
        self._started.append(progress)
        return progress

    def end(self, progress: TransferProgress) -> None:
        self._started = [each for each in self._started if each is not progress]

    def moved(self, progress: TransferProgress, size: int, whom: str) -> None:
        progress.moved(size, whom, self._clock())

    def served(self, what: str, direction: Direction, total: int, whom: str) -> TransferProgress:
        """Return the progress of a transfer that `whom` requested."""
        if self._clock() - self._looked_at >= _LOOK_S:
            self._forget_idle()
        progress = self._served.get((direction, what, whom))
        if progress is None or progress.done >= progress.total:
            progress = self._served[direction, what, whom] = TransferProgress(
                what, direction, total, self._clock(), {whom: None}
            )
        progress.resumed += progress.has_broken
        progress.has_broken = False
        return progress

    def to_json(self) -> list[dict[str, Any]]:
        """Of those that are not over, the oldest first."""
        self._forget_idle()
        now = self._clock()
        active = [*self._started, *(progress for progress in self._served.values() if progress.done < progress.total)]
        return [progress.to_json(now) for progress in active[:SHOWN_MAX]]

    def _forget_idle(self) -> None:
        self._looked_at = self._clock()
        old_at = self._looked_at - IDLE_S
        if any(progress.at < old_at for progress in self._served.values()):
            self._served = {key: progress for key, progress in self._served.items() if progress.at >= old_at}


_RECEIVE_S = 0.02
"""Of the limit, for each of a transfer's streams: a limit on what comes in holds only if the kernels of both sides, and
aiohttp, together do not take in seconds of it beforehand."""
_RECEIVE_BYTES_USUAL = 64 << 10
"""Rather than less, and more streams."""
_RECEIVE_BYTES_MIN = 16 << 10
_SLOW_S = 0.125
"""Of a low limit, what comes in at once may be so much, down to the least."""
_AHEAD_S = 0.5
"""What all streams of a transfer together may have in kernels, in seconds of the limit."""
CONTROLS = {"auto": ("bbr",), "bbr": ("bbr",), "cubic": ("cubic",), "system": ()}
"""Congestion controls by what a person asks for. Where the kernel has none of them its own is used."""


@dataclass(frozen=True)
class BandwidthLimits:
    """Rate limits and the quota, shared by the transfers that this peer starts and those it serves."""

    up: Shaper = field(default_factory=Shaper)
    down: Shaper = field(default_factory=Shaper)
    quota: Quota = field(default_factory=lambda: Quota(None, 0))
    board: TransferRegistry = field(default_factory=TransferRegistry)
    congestion: str = "system"

    @property
    def controls(self) -> tuple[str, ...]:
        """To ask the kernel for."""
        return CONTROLS[self.congestion]

    @cached_property
    def granted_congestion(self) -> str:
        """The congestion control that this peer's sockets get; empty if unknown."""
        try:
            return congestion_granted(self.controls)
        except OSError:
            return ""

    @property
    def receive_bytes(self) -> int:
        """What the kernel, and aiohttp, may each hold of what came over a connection and we have not read yet; 0 leaves
        it to them, where nothing is limited."""
        if self.down.is_open:
            return 0
        rate = self.down.bytes_per_s
        usual = min(_RECEIVE_BYTES_USUAL, int(_SLOW_S * rate))
        return max(_RECEIVE_BYTES_MIN, usual, int(_RECEIVE_S * rate))

    @property
    def fetching_streams_max(self) -> int:
        """Of one transfer. A kernel grants twice what it is asked for."""
        if self.down.is_open:
            return STREAMS_MAX
        return max(1, min(STREAMS_MAX, int(_AHEAD_S * self.down.bytes_per_s / (2 * self.receive_bytes))))

    def status(self) -> dict[str, Any]:
        """For `status`: limits that are set, and every transfer under way."""
        limits: dict[str, Any] = {
            name: int(shaper.bytes_per_s) for name, shaper in (("max_up", self.up), ("max_down", self.down))
        }
        if self.quota.bytes_per_day:
            limits |= {"quota": self.quota.bytes_per_day, "quota_used": self.quota.used}
        return {"limits": {name: value for name, value in limits.items() if value}, "transfers": self.board.to_json()}


@dataclass(frozen=True)
class TransferContext:
    """The resources of the transfers that this peer starts."""

    session: Session
    counters: ByteCounters = field(default_factory=ByteCounters)
    lanes: BandwidthLimits = field(default_factory=BandwidthLimits)
    routes: Routes = field(default_factory=Routes)

    async def close(self) -> None:
        self.lanes.quota.save()
        await self.session.close()


def make_bulk(
    *, max_up: int = 0, max_down: int = 0, quota: int = 0, quota_path: Path | None = None, congestion: str = "auto"
) -> TransferContext:
    """Rates in bytes per second and the quota in bytes per day, 0 for no limit. To be made in the event loop."""
    spent = Quota(quota_path, quota)
    lanes = BandwidthLimits(
        up=Shaper(max_up, spend=spent.spend),
        down=Shaper(max_down, spend=spent.spend),
        quota=spent,
        congestion=congestion,
    )
    return TransferContext(make_session(congestion=lanes.controls, receive_bytes=lanes.receive_bytes), lanes=lanes)
