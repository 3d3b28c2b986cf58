"""Bundle what a process's blob transfers share: the session, bandwidth limits, quota and progress reports.

Control messages use their own connections and bypass the limits.
"""

from __future__ import annotations

import math
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, cast

from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.net.client import ByteCounters, Deadline, Response, Session, make_session
from geo_diloco.runtime.net.connector import PeerConnector
from geo_diloco.runtime.net.sockets import congestion_granted
from geo_diloco.runtime.net.web import WebClient
from geo_diloco.runtime.transfer.meter import DownloadMeter
from geo_diloco.runtime.transfer.routes import STREAMS_FIRST, STREAMS_MAX, Routes, StreamTuner, TunedStreams
from geo_diloco.runtime.transfer.throttle import AHEAD_S, PORTION_BYTES, Quota, Shaper

Direction = Literal["up", "down"]
CACHED_PIECES_MAX = 32
"""The most pieces that a peer downloads from relays' caches at once. A relay's link is faster than a peer's."""
_CACHE_TUNER = StreamTuner(streams_min=STREAMS_FIRST, streams_max=CACHED_PIECES_MAX)
SHOWN_MAX = 64
IDLE_S = 10.0
"""A transfer that another peer requested is considered over after this long without progress."""
_RATE_S = 2.0
_SCAN_EVERY_S = 1.0
"""Minimum time between scans for idle transfers, of which a large run has thousands."""


def blob_name(ref: BlobRef) -> str:
    """Return the name of a blob's transfer, unless its caller has a better one."""
    return f"blob {ref.digest[:12]}"


@dataclass
class TransferProgress:
    """The progress of one transfer, timed by the registry's clock."""

    what: str
    direction: Direction
    total: int
    at: float
    whom: dict[str, None] = field(default_factory=dict)
    """The addresses of the other ends, in order of first use."""
    done: int = 0
    resumed: int = 0
    was_interrupted: bool = False
    """Whether an incoming request was interrupted and none has followed. Simultaneous interruptions count once."""
    _moved: int = 0
    """Bytes transferred since `_since`."""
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
        """Return the transfer's row in the status. `left_s` is None while the transfer is stalled."""
        rate = self._rate or self.done / max(now - self._began_at, 1e-3)
        if now - self._since > 2 * _RATE_S:
            rate = self._moved / (now - self._since)
        remaining = self.total - self.done
        return {
            "what": self.what,
            "direction": self.direction,
            "with": list(self.whom),
            "bytes": self.done,
            "bytes_total": self.total,
            "bytes_per_s": round(rate),
            "left_s": round(remaining / rate, 1) if rate >= 1 else None,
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
        self._scanned_at = -math.inf

    def begin(self, what: str, direction: Direction, total: int, *, done: int = 0) -> TransferProgress:
        """Register a transfer that this peer starts, until `end`. `done` is the bytes from an earlier attempt."""
        progress = TransferProgress(what, direction, total, self._clock(), done=done, resumed=1 if done else 0)
        self._started.append(progress)
        return progress

    def end(self, progress: TransferProgress) -> None:
        self._started = [each for each in self._started if each is not progress]

    def moved(self, progress: TransferProgress, size: int, whom: str) -> None:
        progress.moved(size, whom, self._clock())

    def bytes_done(self, what: str) -> int:
        """Return the progress of this peer's own transfers with that name."""
        return sum(each.done for each in self._started if each.what == what)

    def served(self, what: str, direction: Direction, total: int, whom: str) -> TransferProgress:
        """Return the progress of a transfer that `whom` requested."""
        if self._clock() - self._scanned_at >= _SCAN_EVERY_S:
            self._forget_idle()
        progress = self._served.get((direction, what, whom))
        if progress is None or progress.done >= progress.total:
            progress = self._served[direction, what, whom] = TransferProgress(
                what, direction, total, self._clock(), {whom: None}
            )
        progress.resumed += progress.was_interrupted
        progress.was_interrupted = False
        return progress

    def to_json(self) -> list[dict[str, Any]]:
        """Return the status rows of the active transfers, oldest first."""
        self._forget_idle()
        now = self._clock()
        active = [*self._started, *(progress for progress in self._served.values() if progress.done < progress.total)]
        return [progress.to_json(now) for progress in active[:SHOWN_MAX]]

    def _forget_idle(self) -> None:
        self._scanned_at = self._clock()
        cutoff = self._scanned_at - IDLE_S
        if any(progress.at < cutoff for progress in self._served.values()):
            self._served = {key: progress for key, progress in self._served.items() if progress.at >= cutoff}


_RECEIVE_S = 0.02
"""The size of each stream's receive buffer, as seconds of data at the download limit.

Larger buffers would let bursts exceed the limit.
"""
_RECEIVE_BYTES_USUAL = 64 << 10
"""The preferred lower bound of a receive buffer. Fewer streams are better than smaller buffers."""
_RECEIVE_BYTES_MIN = 16 << 10
_SLOW_S = 0.125
"""At a low download limit, a receive buffer holds only this many seconds of data, but never less than the minimum."""
CONTROLS = {"auto": ("bbr",), "bbr": ("bbr",), "cubic": ("cubic",), "system": ()}
"""The congestion control algorithms to request for each setting. If none is available, the default is used."""


@dataclass(frozen=True)
class BandwidthLimits:
    """Rate limits and the quota, shared by the transfers that this peer starts and those it serves."""

    up: Shaper = field(default_factory=Shaper)
    down: Shaper = field(default_factory=Shaper)
    quota: Quota = field(default_factory=lambda: Quota(None, 0))
    registry: TransferRegistry = field(default_factory=TransferRegistry)
    congestion: str = "system"

    @property
    def controls(self) -> tuple[str, ...]:
        """The congestion control algorithms to request from the kernel."""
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
        """The receive buffer size per connection, for the kernel and aiohttp each. 0 keeps their defaults."""
        if self.down.is_open:
            return 0
        rate = self.down.bytes_per_s
        usual = min(_RECEIVE_BYTES_USUAL, int(_SLOW_S * rate))
        return max(_RECEIVE_BYTES_MIN, usual, int(_RECEIVE_S * rate))

    @property
    def download_streams_max(self) -> int:
        """The maximum parallel streams of one download. The kernel doubles each requested buffer size."""
        if self.down.is_open:
            return STREAMS_MAX
        return max(1, min(STREAMS_MAX, int(AHEAD_S * self.down.bytes_per_s / (2 * self.receive_bytes))))

    async def wait_for_turn(self, size: int) -> None:
        """Wait until the download limit has room for a request. With two streams, it never idles for a round trip."""
        await self.down.wait_for_turn(size, streams=max(2, self.download_streams_max))

    def chunks_of(self, response: Response) -> AsyncIterator[bytes]:
        """Return a response's body in chunks. Under a download limit they are small, so that all streams advance."""
        if self.down.is_open:
            return response.content.iter_any()
        size = max(self.down.portion(PORTION_BYTES), int(_RECEIVE_S * self.down.bytes_per_s))
        return response.content.iter_chunked(size)

    def status(self) -> dict[str, Any]:
        """Return the configured limits and the active transfers, for `status`."""
        limits: dict[str, Any] = {
            name: int(shaper.bytes_per_s) for name, shaper in (("max_up", self.up), ("max_down", self.down))
        }
        if self.quota.bytes_per_day:
            limits |= {"quota": self.quota.bytes_per_day, "quota_used": self.quota.used}
        return {
            "limits": {name: value for name, value in limits.items() if value},
            "transfers": self.registry.to_json(),
        }


@dataclass
class PublishedSource:
    """What a peer's downloads from the run's public location share."""

    web: WebClient = field(default_factory=WebClient)
    received: int = 0
    compare_at: float = 0.0
    """The time from which the location's rate may be compared with a server's again."""
    on_change: Callable[[str], None] = lambda problem: None
    """Called with the reason for a failed download, and with "" after a successful one."""


@dataclass(frozen=True)
class TransferContext:
    """The resources of the transfers that this peer starts."""

    session: Session
    counters: ByteCounters = field(default_factory=ByteCounters)
    bandwidth: BandwidthLimits = field(default_factory=BandwidthLimits)
    routes: Routes = field(default_factory=Routes)
    cache_streams: TunedStreams = field(default_factory=lambda: TunedStreams(_CACHE_TUNER))
    meter: DownloadMeter = field(default_factory=DownloadMeter)
    published: PublishedSource = field(default_factory=PublishedSource)

    @property
    def download_bytes_per_s(self) -> int:
        """The rate that the link and the download limit allow, or 0 if it is unknown."""
        return self.bandwidth.down.capped(self.meter.bytes_per_s)

    async def receive(self, size: int, deadline: Deadline) -> None:
        """Wait until the download limit lets a chunk of a blob pass, and count it."""
        deadline.touch()
        await self.bandwidth.down.take(size, touch=deadline.touch)
        self.counters.blob_in += size
        self.meter.received(size)

    def streams_allowed(self, url: str) -> int:
        """Return how many blob requests the server at `url` lets this peer have open."""
        connector = cast(PeerConnector | None, self.session.connector)
        return 1 if connector is None else connector.streams_allowed(url)  # a closed session has no connector

    async def close(self) -> None:
        self.bandwidth.quota.save()
        await self.session.close()
        await self.published.web.close()


def make_transfer_context(
    *,
    max_up: int = 0,
    max_down: int = 0,
    quota: int = 0,
    quota_path: Path | None = None,
    congestion: str = "auto",
    allow_private_urls: bool = False,
) -> TransferContext:
    """Create a TransferContext. Call it from the event loop.

    Rates are in bytes per second, and the quota is in bytes per day. 0 means unlimited.
    """
    daily_quota = Quota(quota_path, quota)
    bandwidth = BandwidthLimits(
        up=Shaper(max_up, spend=daily_quota.spend),
        down=Shaper(max_down, spend=daily_quota.spend),
        quota=daily_quota,
        congestion=congestion,
    )
    session = make_session(congestion=bandwidth.controls, receive_bytes=bandwidth.receive_bytes)
    web = WebClient(receive_bytes=bandwidth.receive_bytes, allows_private=allow_private_urls)
    return TransferContext(session, bandwidth=bandwidth, published=PublishedSource(web))
