"""Divide the fragments among the servers, and reduce the share of a server that fails or lags.

Only trials (`trials.py`), failures, lag and changes in the set of servers move fragments, because a move discards the
fragment's residual.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import isqrt
from statistics import median_low

from geo_diloco.manifest import MonoMs, PeerId

type ServerId = PeerId | None
"""A collector's peer id, or None for the syncer."""

SERVERS_MAX = 8
"""The most servers that share the merge, including the syncer."""
RECORDS_MAX = 64
FULL_SHARE = 1024
ROUNDS_JUDGED = 7
"""The number of a server's recent rounds by which it is judged."""
LAG_FACTOR = 6
"""A server lags if its rounds outlast the sync interval and take this many times as long as another server's.

Queueing alone makes equal servers with saturated links differ by a factor of up to 4.
"""
PENALTY_MS_MIN, PENALTY_MS_MAX = 30_000, 3_600_000
PENALTY_INTERVALS = 4
"""The length of a first penalty in sync intervals. It doubles with each further penalty that follows closely."""


@dataclass(slots=True)
class _ServerRecord:
    share: int = FULL_SHARE
    penalty_ms: int = 0
    penalty_until: int = 0
    round_ms: deque[int] = field(default_factory=lambda: deque(maxlen=ROUNDS_JUDGED))
    bypassed: int = 0
    """The number of consecutive rounds in which most contributions were uploaded to the syncer instead."""


class Assignment:
    """Keeps each server's share of the merge and the measurements that change it."""

    def __init__(self) -> None:
        self._records: dict[ServerId, _ServerRecord] = {}

    def _record(self, server: ServerId) -> _ServerRecord:
        self._records[server] = record = self._records.pop(server, None) or _ServerRecord()
        if len(self._records) > RECORDS_MAX:
            del self._records[next(iter(self._records))]
        return record

    def _share(self, server: ServerId, now: MonoMs) -> int:
        record = self._records.get(server)
        return FULL_SHARE if record is None or now >= record.penalty_until else record.share

    def plan(
        self, sizes: Sequence[int], standbys: Sequence[PeerId], limits: Mapping[ServerId, int], now: MonoMs
    ) -> list[ServerId]:
        """Return each fragment's server. Neighbours get different servers, since their rounds follow each other.

        A collector with an entry in `limits` gets at most that many fragments. They are among those of its even share,
        so a higher limit takes none of them away.
        """
        shares = {each: share for each in (None, *standbys) if (share := self._share(each, now)) > 0}
        servers = list(shares)
        if len(servers) > SERVERS_MAX:
            servers = [each for each in servers if limits.get(each) != 0][:SERVERS_MAX]
        loads = dict.fromkeys(servers, 0)

        def least_loaded(candidates: Sequence[ServerId], size: int) -> ServerId:
            server = min(candidates, key=lambda each: (loads[each] + size) * FULL_SHARE // shares[each])
            loads[server] += size
            return server

        plan = [least_loaded(servers, size) for size in sizes]
        surplus: list[int] = []
        for server, limit in limits.items():
            fragments = [fragment for fragment, each in enumerate(plan) if each == server]
            surplus += _spread(fragments)[limit:]
        for fragment in surplus:
            loads[plan[fragment]] -= sizes[fragment]
        for fragment in sorted(surplus):
            with_room = [each for each in servers if each not in limits or plan.count(each) < limits[each]]
            plan[fragment] = least_loaded(with_room, sizes[fragment])
        return plan

    def penalize(self, server: ServerId, share: int, now: MonoMs, interval_ms: int) -> None:
        """Lower a server's share for a while, and discard all measurements, which the new plan makes obsolete."""
        record = self._record(server)
        is_repeated = record.penalty_ms > 0 and now < record.penalty_until + PENALTY_MS_MAX
        first_ms = max(PENALTY_MS_MIN, PENALTY_INTERVALS * interval_ms)
        record.penalty_ms = min(PENALTY_MS_MAX, 2 * record.penalty_ms if is_repeated else first_ms)
        record.share, record.penalty_until = share, now + record.penalty_ms
        for each in self._records.values():
            each.round_ms.clear()
            each.bypassed = 0

    def is_bypassed(self, collector: PeerId, *, in_this_round: bool) -> bool:
        """Record whether most learners bypassed the collector in a round, and return whether they keep doing so."""
        record = self._record(collector)
        record.bypassed = record.bypassed + 1 if in_this_round else 0
        return record.bypassed >= ROUNDS_JUDGED

    def observe_round(self, server: ServerId, round_ms: int) -> None:
        """Record the duration of a round, without judging its server."""
        self._record(server).round_ms.append(round_ms)

    def record_round(
        self, server: ServerId, round_ms: int, others: Sequence[ServerId], now: MonoMs, interval_ms: int
    ) -> tuple[int, int] | None:
        """Record the duration of a round. If its server lags, lower its share and return its time and the best one."""
        self.observe_round(server, round_ms)
        own = self._record(server).round_ms
        measured = [times for each in others if len(times := self._record(each).round_ms) == ROUNDS_JUDGED]
        if len(own) < ROUNDS_JUDGED or not measured:
            return None
        own_ms, best_ms = median_low(own), min(map(median_low, measured))
        if own_ms <= max(interval_ms, LAG_FACTOR * best_ms):
            return None
        # Queueing exaggerates the difference in speed, so the share falls only by the square root of the ratio.
        share = self._share(server, now)
        self.penalize(server, max(1, share // 4, isqrt(share * share * best_ms // own_ms)), now, interval_ms)
        return own_ms, best_ms


def _spread(fragments: list[int]) -> list[int]:
    """Order fragments so that the first few, however many, are far apart in the schedule: 0, 4, 2, 6, 1, 5, 3, 7."""
    if len(fragments) <= 2:
        return fragments
    return _spread(fragments[::2]) + _spread(fragments[1::2])
