"""Slow the rounds down while most learners cannot download the updates in time, and find the run's bottleneck.

A learner samples only once it has the version that a round asks for. Its `Sampled` message therefore shows whether its
downloads keep up. A round is *late* if more than half of the live learners miss it, so a minority cannot slow the run.

After a late round, rounds stay open until most learners have delivered. That alone would leave the links saturated, and
a learner that is further behind would never catch up. The schedule is therefore also stretched beyond the measured
time of a sweep, and then shortened again until it is back at H steps or rounds are late once more. If the
learners' downloads become much faster, it shrinks in proportion at once. A run with an adaptive interval is never
stretched: its plan gives it an interval that the links carry.

Uploads need no such search, because learners report their rates. If nearly all of them are equally slow, as behind one
narrow link at the servers, the schedule is stretched to what they carry. Otherwise slow uplinks skip rounds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import ceil
from statistics import median_low

from geo_diloco.manifest import FragmentId, MonoMs, PeerId, SyncSpec
from geo_diloco.protocol.messages import Commit
from geo_diloco.protocol.reasons import Why
from geo_diloco.protocol.status import Bottleneck, BottleneckKind
from geo_diloco.protocol.syncer.cadence import SLOW_FACTOR
from geo_diloco.protocol.syncer.membership import Membership, transfer_ms
from geo_diloco.protocol.syncer.quorum import QuorumDecision
from geo_diloco.protocol.syncer.rounds import Round

SAMPLE_MS = 1_000
"""The time that a learner gets to answer `RoundOpen`, in addition to the inner steps that it may have to finish."""
WATCHED_MAX = 256
SWEEP_COMMITS_MIN = 4
"""The pace is reviewed after one commit for each fragment, or after this many if there are fewer fragments."""
OVERRUN = 1.05
"""The factor by which two sweeps in a row must overrun their schedule to count as overloaded."""
MARGIN = 1.25
"""The stretched schedule, as a multiple of the measured time of a sweep. The spare time drains the download queues."""
STRETCH_MAX = 32.0
RATE_SPREAD = 2
"""Uploads count as equally slow if nine in ten learners are at most this many times as fast as the median."""
RECOVERY = 0.01
"""The fraction by which the first sweep without late rounds shortens the schedule. It doubles with each further one."""
RELIEF = 0.5
"""Congestion has passed if transfers take at most this fraction of the time that they took during it."""
CAREFUL_SWEEPS = 8
"""For how many sweeps after a late round the rounds still wait for most learners."""
ROUND_TRIPS = 2.5
"""The fewest round trips of a merge: one while its round is open, half for the commit and one for the update."""


@dataclass(slots=True)
class _Request:
    """The learners that have yet to sample for a round."""

    fragment: FragmentId
    until: MonoMs
    missing: set[PeerId]
    live: int


@dataclass(frozen=True, slots=True)
class _RoundCost:
    """The duration of a committed round's phases, and its traffic."""

    cycle_ms: int
    """The time since the fragment's previous commit."""
    sample_ms: int
    upload_ms: int
    merge_ms: int
    delta_bytes: int
    """The mean size of a contribution."""
    update_bytes: int


class Pacer:
    """Measures each sweep of one term, and decides by how much the schedule is stretched."""

    def __init__(self, membership: Membership, *, is_on: bool) -> None:
        self._is_planned = False
        self._congested_byte_ms = 0.0
        """The median learner's time to download a byte, at its highest while rounds were late."""
        self._byte_ms: deque[float] = deque(maxlen=2)
        """That time at each of the last commits."""
        self._stretch = 1.0
        self._upload_slowdowns = (0.0, 0.0)
        """The result of `_upload_slowdown` for the last two sweeps."""
        self._membership, self._is_on = membership, is_on
        self._requests: deque[_Request] = deque(maxlen=WATCHED_MAX)
        self._committed_at: dict[FragmentId, MonoMs] = {}
        self._costs: list[_RoundCost] = []
        self._num_late = 0
        self._late_peers: set[PeerId] = set()
        """The learners that missed one of this sweep's late rounds."""
        self._opened_at: dict[int, MonoMs] = {}
        """When the newest rounds opened, by number."""
        self._round_trips_ms: dict[PeerId, int] = {}
        """Each live learner's quickest answer to `RoundOpen`, less the inner step that it may have had to finish."""
        self._careful_sweeps = 0
        self._recovery = RECOVERY
        self._last_overrun: float | None = None
        """The previous sweep's duration as a multiple of H steps, if it overran its schedule."""
        self.bottleneck: Bottleneck | None = None
        self.num_servers: float = 1
        """The servers that receive uploads. Together they may carry that many times what a learner has measured."""

    @property
    def stretch(self) -> float:
        """The scheduled time of a sweep, as a multiple of H steps."""
        if self._is_planned:
            return 1.0
        return min(STRETCH_MAX, max(self._stretch, OVERRUN * min(self._upload_slowdowns)))

    def set_planned(self, is_planned: bool) -> None:
        """Leave the pace to the plan. Its first interval precedes any measurement, so the first rounds are careful."""
        if is_planned and not self._is_planned and self._is_on:
            self._careful_sweeps = CAREFUL_SWEEPS
        self._is_planned = is_planned

    def step_us(self) -> int | None:
        """Return the step time by which rounds are scheduled."""
        pace_us = self._membership.pace_us()
        return None if pace_us is None else round(pace_us * self.stretch)

    def interval_changed(self, old: int, new: int) -> None:
        """Keep the time between rounds if the new interval allows it, and measure anew."""
        self._stretch = max(1.0, self.stretch * old / new) if self.stretch > 1 else 1.0
        self._upload_slowdowns = (0.0, 0.0)
        self._committed_at, self._costs, self._last_overrun, self.bottleneck = {}, [], None, None

    # -- late rounds ----------------------------------------------------------------------------------------------

    def opened(self, round_: Round, is_idle: Callable[[PeerId], bool], now: MonoMs) -> None:
        """Watch who samples for a round. A learner with a slow uplink is excused unless that uplink `is_idle`."""
        if self._is_on and (pace_us := self._membership.pace_us()) is not None:
            self._count_late(now)
            until = MonoMs(now + SAMPLE_MS + (SLOW_FACTOR + 1) * pace_us // 1000)
            live = self._membership.num_live(now)
            missing = round_.tally.unsampled(is_idle)
            self._requests.append(_Request(round_.fragment, until, missing, live))
            self._opened_at[round_.number] = now
            if len(self._opened_at) > WATCHED_MAX:
                del self._opened_at[next(iter(self._opened_at))]
            known = self._round_trips_ms
            self._round_trips_ms = {peer: known[peer] for peer in self._membership.live_peers() if peer in known}

    def sampled(self, peer: PeerId, fragment: FragmentId, now: MonoMs) -> None:
        """Record a learner's sample, even if its round has closed."""
        self._count_late(now)
        for request in self._requests:
            if request.fragment == fragment or not self._membership[peer].keeps_up:
                request.missing.discard(peer)

    def _count_late(self, now: MonoMs) -> None:
        while self._requests and self._requests[0].until < now:
            request = self._requests.popleft()
            missing = {peer for peer in request.missing if self._membership.live_member(peer) is not None}
            if 2 * len(missing) > request.live:
                self._num_late, self._careful_sweeps = self._num_late + 1, CAREFUL_SWEEPS
                self._late_peers |= missing

    def hold(self, round_: Round, live: int, sync: SyncSpec, now: MonoMs) -> QuorumDecision | None:
        """Return why the round must stay open, or None if the quorum rule alone decides.

        After late rounds, a round waits for most learners, and then for the others by the fraction gamma of that time.
        """
        awaited = round_.tally.num_awaited(with_skipping=self.stretch > 1)
        if not (self._careful_sweeps or self.stretch > 1) or round_.tally.is_forced or not awaited:
            return None
        if 2 * awaited > live:
            return QuorumDecision(False, Why.PACED(awaited))
        if round_.majority_at is None:
            round_.majority_at = now
        until = MonoMs(
            round_.majority_at + int(sync.grace * sync.grace_gamma * (round_.majority_at - round_.opened_at))
        )
        return QuorumDecision(False, Why.PACED(awaited), until) if now < until else None

    # -- distance -------------------------------------------------------------------------------------------------

    def answered(self, peer: PeerId, round_number: int, now: MonoMs) -> None:
        """Time a learner's sample from the opening of its round, even if that has closed."""
        member = self._membership.live_member(peer)
        opened_at = self._opened_at.get(round_number)
        if member is not None and member.step_time_us > 0 and opened_at is not None:
            round_trip_ms = max(0, now - opened_at - member.step_time_us // 1000)
            self._round_trips_ms[peer] = min(round_trip_ms, self._round_trips_ms.get(peer, round_trip_ms))

    def round_trip_ms(self, peer: PeerId) -> int:
        """Return a lower estimate of a learner's round trip to the syncer; 0 if unknown."""
        return self._round_trips_ms.get(peer, 0)

    def is_distant(self, peer: PeerId, sync: SyncSpec) -> bool:
        """Return whether a learner's round trips alone take longer than the interval, however fast its links are."""
        interval_ms = sync.interval_steps * (self._membership.pace_us() or 0) / 1000
        return 0 < interval_ms < self._latency_ms(peer, sync)

    def _latency_ms(self, peer: PeerId, sync: SyncSpec) -> float:
        """Return the least time of a sweep with this learner. Only so many rounds can wait for it at once."""
        return self.round_trip_ms(peer) * max(ROUND_TRIPS, sync.num_fragments / sync.rounds_in_flight_max)

    def _distant_majority(self, sync: SyncSpec, interval_ms: float, slowdown: float, now: MonoMs) -> list[PeerId]:
        """Return the learners whose round trips fill the interval or half of the slowed sweep, if most do."""
        live = self._membership.live(now)
        limit_ms = interval_ms * min(1.0, slowdown / 2)
        distant = [each.peer for each in live if self._latency_ms(each.peer, sync) > limit_ms]
        return distant if 2 * len(distant) > len(live) else []

    # -- sweeps ---------------------------------------------------------------------------------------------------

    def committed(self, round_: Round, entry: Commit, sync: SyncSpec, now: MonoMs) -> None:
        before, self._committed_at[entry.fragment] = self._committed_at.get(entry.fragment), now
        closing, pace_us = round_.closing, self._membership.pace_us()
        if not self._is_on or before is None or closing is None or pace_us is None:
            return
        sample_ms = min(median_low(round_.sampled.values() or [0]), closing.at - round_.opened_at)
        cost = _RoundCost(
            cycle_ms=now - before,
            sample_ms=sample_ms,
            upload_ms=closing.at - round_.opened_at - sample_ms,
            merge_ms=(round_.merged_at or now) - closing.at,
            delta_bytes=sum(each.contribution.size for each in entry.participants) // len(entry.participants),
            update_bytes=entry.update.size,
        )
        self._costs.append(cost)
        if self._recover(sync, sync.interval_steps * pace_us / 1000, now):
            return
        if len(self._costs) >= max(SWEEP_COMMITS_MIN, sync.num_fragments):
            self._count_late(now)
            self._review(sync, sync.interval_steps * pace_us / 1000, now)
            self._costs, self._num_late, self._late_peers = [], 0, set()

    def _recover(self, sync: SyncSpec, interval_ms: float, now: MonoMs) -> bool:
        """Shrink the stretch as far as transfers have become faster. Return whether it shrank."""
        before = self.stretch
        self._byte_ms.append(transfer_ms(1, [each.download_bytes_per_s for each in self._membership.live(now)]))
        if self._num_late:
            self._congested_byte_ms = max(self._congested_byte_ms, min(self._byte_ms))
        if 0 < max(self._byte_ms) <= RELIEF * self._congested_byte_ms:
            ratio = max(self._byte_ms) / self._congested_byte_ms
            self._stretch = max(1.0, self._stretch * ratio)
            self._congested_byte_ms *= ratio
        if min(self._upload_slowdowns) > 0:
            slowdown = self._upload_slowdown(sync, interval_ms, now)
            if slowdown <= RELIEF * min(self._upload_slowdowns):
                self._upload_slowdowns = (slowdown, slowdown)
        if self.stretch == before:
            return False
        self._committed_at = {}
        self._costs = []
        self._last_overrun = None
        self._num_late = 0
        self._late_peers = set()
        if self.stretch == 1:
            self._careful_sweeps = 0
            self.bottleneck = None
        return True

    def _review(self, sync: SyncSpec, interval_ms: float, now: MonoMs) -> None:
        """Adjust the stretch after a sweep. One slow sweep may be a passing stall, so only two in a row count."""
        slowdown = median_low(each.cycle_ms for each in self._costs) / interval_ms
        is_late = 2 * self._num_late >= len(self._costs)
        before, self._last_overrun = self._last_overrun, slowdown if slowdown > OVERRUN * self.stretch else None
        if before is not None and self._last_overrun is not None:
            slowdown = min(before, slowdown)
            self.bottleneck = self._diagnose(sync, interval_ms, slowdown, now, is_late=is_late) or self.bottleneck
            if is_late and not self._is_planned:
                self._stretch, self._last_overrun = min(STRETCH_MAX, MARGIN * slowdown), None
        if is_late:
            self._recovery = RECOVERY
        elif self._stretch > 1:
            self._stretch = max(1.0, self._stretch * (1 - self._recovery))
            self._recovery = min(0.5, 2 * self._recovery)
        elif self._careful_sweeps:
            self._careful_sweeps -= 1
        self._upload_slowdowns = self._upload_slowdowns[1], self._upload_slowdown(sync, interval_ms, now)
        if self.stretch > self._stretch and self._last_overrun is None:
            slowdown = min(self._upload_slowdowns)
            kind: BottleneckKind = "latency" if self._distant_majority(sync, interval_ms, slowdown, now) else "ingress"
            self.bottleneck = self._describe(kind, sync, interval_ms, slowdown, now)
        elif self.stretch == 1 and not self._careful_sweeps and self._last_overrun is None:
            self.bottleneck = None

    def _upload_slowdown(self, sync: SyncSpec, interval_ms: float, now: MonoMs) -> float:
        """Return the time to upload a sweep as a multiple of H steps if uploads are equally slow, and otherwise 0."""
        live = self._membership.live(now)
        if len(live) < 2 or 2 * sum(not each.keeps_up for each in live) <= len(live):
            return 0.0
        rates = sorted(each.upload_bytes_per_s for each in live)
        median = rates[len(rates) // 2]
        if median <= 0 or rates[9 * len(rates) // 10] > RATE_SPREAD * median:
            return 0.0
        size = sum(each.delta_bytes for each in self._costs) * sync.num_fragments / len(self._costs)
        return 1000 * size / (median * self.num_servers) / interval_ms

    def _diagnose(
        self, sync: SyncSpec, interval_ms: float, slowdown: float, now: MonoMs, *, is_late: bool
    ) -> Bottleneck | None:
        """Name the longest phase of the sweep's rounds, or return None if no resource explains the delay.

        The syncer cannot see where a link is narrow. It suspects the servers' if several learners are all affected.
        """
        costs, live = self._costs, self._membership.live(now)
        sample_ms, upload_ms = sum(each.sample_ms for each in costs), sum(each.upload_ms for each in costs)
        slow_uplinks = sum(not each.keeps_up for each in live)
        kind: BottleneckKind
        if sum(each.merge_ms for each in costs) > max(sample_ms, upload_ms):
            kind = "merging"
        elif self._distant_majority(sync, interval_ms, slowdown, now):
            kind = "latency"
        elif is_late and (sample_ms >= upload_ms or 2 * slow_uplinks <= len(live)):
            kind = "egress" if len(self._late_peers) >= len(live) > 1 else "downlinks"
        elif 2 * slow_uplinks > len(live):
            are_equally_slow = slow_uplinks == len(live) > 1 or self._upload_slowdown(sync, interval_ms, now) > 0
            kind = "ingress" if are_equally_slow else "uplinks"
        else:
            return None
        return self._describe(kind, sync, interval_ms, slowdown, now)

    def _describe(
        self, kind: BottleneckKind, sync: SyncSpec, interval_ms: float, slowdown: float, now: MonoMs
    ) -> Bottleneck:
        costs, is_up = self._costs, kind in ("ingress", "uplinks")
        size = 0 if kind == "merging" else sum(each.delta_bytes if is_up else each.update_bytes for each in costs)
        live = self._membership.live(now)
        slow_learners = {
            "downlinks": [each.peer for each in live if each.peer in self._late_peers],
            "uplinks": [each.peer for each in live if not each.keeps_up],
            "latency": self._distant_majority(sync, interval_ms, slowdown, now),
        }
        return Bottleneck(
            kind=kind,
            since=now if self.bottleneck is None else self.bottleneck.since,
            slowdown=slowdown,
            learners=self._membership.num_live(now),
            needed_bytes_per_s=round(1000 * size * sync.num_fragments / len(costs) / interval_ms),
            interval_steps=ceil(MARGIN * slowdown * sync.interval_steps),
            slow_learners=tuple(slow_learners.get(kind, ())),
            round_trip_ms=median_low([self.round_trip_ms(each.peer) for each in live] or [0]),
        )
