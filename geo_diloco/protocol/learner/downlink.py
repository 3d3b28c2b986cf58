"""Detect that a learner's download rate cannot keep up with the run's updates.

Such a learner falls further behind with every commit. It keeps training, but rounds ask for versions that it has not
reached, so it contributes nothing, and its step times do not show why. Rates are measured only while updates are
continuously waiting, because only then does the link run at its full speed.

Updates also wait for mirrors and for other downloads, so their own pace understates the link. A real peer therefore
measures its link over all downloads, and that rate takes precedence. The protocol simulator and older tapes lack it.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from geo_diloco.manifest import CodecSpec, Digest, FragmentId, MonoMs, Version
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.protocol.events import EntryStored
from geo_diloco.protocol.messages import Commit, Entry
from geo_diloco.protocol.reasons import Reason, Text, Why
from geo_diloco.protocol.schedule import POOLED_DOWNLOADS

WINDOW_MS = 30_000
"""Rates are averaged over one to two of these windows."""
MARGIN = 1.1
"""The factor by which the needed rate must exceed the download rate before the link is reported as too slow.

It allows for imprecision, since both rates count only whole updates.
"""
SMALL_FACTOR = 4
"""The update of a fragment that is this many times smaller than the mean measures the latency, not the rate."""
WAITING_MAX = 4096
"""The most pending updates that are tracked. Beyond that, the oldest are forgotten."""


@dataclass(frozen=True, slots=True)
class _ByteCounts:
    at: MonoMs
    announced: int
    received: int


class Downlink:
    """Measures the download rate for the syncer's pacing, status reports and a warning."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._downloads: deque[tuple[int, int]] = deque(maxlen=POOLED_DOWNLOADS)
        """The bytes and milliseconds of the last downloads."""
        self._waiting: dict[Digest, Commit] = {}
        """The commits whose updates are not downloaded yet, by entry digest."""
        self._announced_bytes = 0
        self._received_bytes = 0
        self._since: MonoMs | None = None
        """Since when updates have been waiting, or None. The first window is ignored, since it may be a backlog after
        an absence.
        """
        self._windows: tuple[_ByteCounts, ...] = ()
        """The byte counts at the start of the current window and of the previous one."""
        self._now = MonoMs(0)
        self._has_warned = False
        self._received_at = MonoMs(0)
        self._updates_bytes_per_s = 0
        """The rate of the last downloads, each from when it was announced or the previous one ended; 0 if unknown.

        The updates of small fragments are left out.
        """
        self._link_bytes_per_s = 0
        self._is_at_limit = False

    @property
    def latest_bytes_per_s(self) -> int:
        """The download rate to report to the syncer; 0 if unknown."""
        return self._link_bytes_per_s or self._updates_bytes_per_s

    def announced(self, entry: Entry, digest: Digest, now: MonoMs) -> None:
        """Count a commit whose update must be downloaded. Other entries are ignored."""
        if not isinstance(entry, Commit) or digest in self._waiting:
            return
        self.advance(now)
        if len(self._waiting) >= WAITING_MAX:
            del self._waiting[next(iter(self._waiting))]
        self._waiting[digest] = entry
        self._announced_bytes += entry.update.size
        if len(self._waiting) == 1:
            self._received_at = now

    def stored(self, event: EntryStored, now: MonoMs) -> None:
        if event.link_bytes_per_s:
            self._link_bytes_per_s = event.link_bytes_per_s
            self._is_at_limit = event.is_at_limit
        self.received(event.digest, now)

    def received(self, digest: Digest, now: MonoMs, *, lost: bool = False) -> None:
        """Stop waiting for an update that has arrived or, with `lost`, is unavailable."""
        commit = self._waiting.pop(digest, None)
        if commit is not None:
            self._received_bytes += 0 if lost else commit.update.size
        if commit is not None and not self._is_small(commit.fragment):
            if not lost:
                self._downloads.append((commit.update.size, max(1, now - self._received_at)))
                sizes, times_ms = zip(*self._downloads, strict=True)
                self._updates_bytes_per_s = max(1, 1000 * sum(sizes) // sum(times_ms))
            self._received_at = now
        self.advance(now)

    def _is_small(self, fragment: FragmentId) -> bool:
        sizes = self._ledger.num_elements
        return fragment < len(sizes) and SMALL_FACTOR * sizes[fragment] * len(sizes) < sum(sizes)

    def replaced(self, fragment: FragmentId, version: Version, num_bytes: int, now: MonoMs) -> None:
        """Count the download of a whole fragment, and stop waiting for the updates that it replaces."""
        self._received_bytes += num_bytes
        for digest, commit in list(self._waiting.items()):
            if commit.fragment == fragment and commit.version <= version:
                del self._waiting[digest]
        self.advance(now)

    def advance(self, now: MonoMs) -> None:
        """Start a new window if one is due, or reset the measurement if no update is waiting."""
        self._now = now
        if not self._waiting:
            self._since, self._windows = None, ()
            self._has_warned = False
            return
        self._since = now if self._since is None else self._since
        last = self._windows[0].at if self._windows else self._since
        if now - last >= WINDOW_MS:
            self._windows = (_ByteCounts(now, self._announced_bytes, self._received_bytes), *self._windows[:1])

    def rates(self) -> tuple[float, float] | None:
        """Return the download rate and the needed rate in Mbit/s, or None unless the link has been busy throughout."""
        if len(self._windows) < 2 or self._now - self._windows[-1].at < WINDOW_MS:
            return None
        since = self._windows[-1]
        per_ms = 8e-3 / (self._now - since.at)
        received_mbit = (self._received_bytes - since.received) * per_ms
        needed_mbit = (self._announced_bytes - since.announced) * per_ms
        return received_mbit, needed_mbit

    def _blamed_rates(self) -> tuple[float, float] | None:
        """Return the `rates`, with the link's in place of the updates' if it is measured, or None if it suffices."""
        rates = self.rates()
        if rates is None or not self._link_bytes_per_s:
            return rates
        if self.are_most_behind and not self._is_at_limit:
            return rates
        link_mbit = 8e-6 * self._link_bytes_per_s
        received_mbit, needed_mbit = rates
        is_too_slow = needed_mbit > MARGIN * max(link_mbit, received_mbit)
        return (link_mbit, needed_mbit) if is_too_slow else None

    def take_warning(self, num_fragments: int) -> tuple[float, float] | None:
        """Return the `rates` if the learner is over a sweep behind and losing ground, once until it has caught up."""
        if self._has_warned or len(self._waiting) <= num_fragments:
            return None
        rates = self._blamed_rates()
        if rates is None or rates[1] <= rates[0]:
            return None
        self._has_warned = True
        return rates

    def warning(self, rates: tuple[float, float]) -> Reason:
        """Explain the result of `take_warning` to the learner's user."""
        if self._is_at_limit:
            return Why.DOWNLOAD_LIMIT_WASTES_WORK(*rates)
        return (Why.UPDATES_LATE_FOR_MOST if self.are_most_behind else Why.DOWNLINK_WASTES_WORK)(*rates)

    @property
    def are_most_behind(self) -> bool:
        """Whether the waiting commits left out most learners, and not only this one."""
        left_out = sum(len(commit.left_out) for commit in self._waiting.values())
        merged = sum(len(commit.participants) for commit in self._waiting.values())
        return left_out > max(merged, len(self._waiting))

    def describe(self, codec_down: CodecSpec) -> Text:
        """Explain that the link cannot keep up. Empty if it can."""
        rates = self._blamed_rates()
        if rates is None or rates[1] <= MARGIN * rates[0]:
            return ""
        if self._is_at_limit:
            return Why.DOWNLOAD_LIMIT_LOW(*rates)
        if self.are_most_behind:
            return Why.UPDATES_LATE_FOR_MOST(*rates)
        return (Why.DOWNLINK_SLOW if codec_down.name == "int4" else Why.DOWNLINK_SLOW_FOR_CODEC)(*rates)
