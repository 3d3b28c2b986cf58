"""Compute a syncer's lease and durable position from its electors' acknowledgements.

These are pure functions of the newest roster. An elector is identified by its enrolment, so a peer with a new disk does
not count. The syncer's own disk counts like any other, and acknowledges heartbeats immediately.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from geo_diloco.manifest import MonoMs, PeerId, Seq
from geo_diloco.protocol.ballots import Elector, Roster, majority
from geo_diloco.protocol.election.reachability import Reachability

LAG_LEASES = 4
"""The number of leases for which a slow answer is remembered."""


@dataclass(slots=True)
class Acker:
    """What the syncer knows about a peer that has sent it an `Offer` or `Ack` in this term."""

    elector: Elector
    first_heard: MonoMs
    heard_at: MonoMs
    sent_at: MonoMs | None = None
    """When the syncer sent the newest `Append` that this peer has acknowledged."""
    acked: Seq = Seq(-1)
    """The seq up to which this peer has stored the syncer's chain."""
    exits_at: MonoMs | None = None
    """When this peer will exit, if it is leaving."""
    reach: Reachability = field(default_factory=Reachability)
    lag_ms: int = 0
    """The longest that this peer has recently taken to answer a heartbeat."""
    lag_at: MonoMs = MonoMs(0)

    def record_lag(self, lag_ms: int, now: MonoMs, lease_ms: int) -> None:
        """Keep the longest recent lag, up to half a lease. A slow disk delays only the answers that follow a write."""
        lag_ms = min(lag_ms, lease_ms // 2)
        is_outdated = now - self.lag_at > LAG_LEASES * lease_ms
        if lag_ms >= self.lag_ms or is_outdated:
            self.lag_ms = lag_ms
            self.lag_at = now


def majority_value(values: list[int], num_electors: int) -> int | None:
    """Return the highest value that a majority of `num_electors` has reached, or None with too few values."""
    needed = majority(num_electors)
    return sorted(values, reverse=True)[needed - 1] if len(values) >= needed else None


def seated(roster: Roster, ackers: Mapping[PeerId, Acker], me: Elector) -> list[Acker | None]:
    """Return the `Acker` of each elector that has one. If the syncer is an elector, it is listed as None."""
    found: list[Acker | None] = []
    for elector in roster:
        acker = ackers.get(elector.peer)
        if elector.peer == me.peer:
            found += [None] if elector.enrolment == me.enrolment else []
        elif acker is not None and acker.elector.enrolment == elector.enrolment:
            found.append(acker)
    return found


def confirmed_at(roster: Roster, ackers: Mapping[PeerId, Acker], me: Elector, now: MonoMs) -> MonoMs | None:
    """Return when the newest heartbeat that a majority has acknowledged was sent."""
    times: list[int] = []
    for acker in seated(roster, ackers, me):
        if acker is None:
            times.append(now)
        elif acker.sent_at is not None:
            times.append(acker.sent_at)
    newest = majority_value(times, len(roster))
    return None if newest is None else MonoMs(newest)


def acked_by_majority(roster: Roster, ackers: Mapping[PeerId, Acker], me: Elector, own: Seq) -> Seq | None:
    """Return the seq up to which a majority has stored the chain. The syncer has stored it up to `own`."""
    reached = [own if acker is None else acker.acked for acker in seated(roster, ackers, me)]
    highest = majority_value([int(seq) for seq in reached], len(roster))
    return None if highest is None or highest < 0 else Seq(highest)


def durable(acked: Seq | None, opened_at: Seq, before: Seq) -> Seq:
    """Return the new durable seq. Older entries become durable only through one of the current term (rule 15)."""
    return acked if acked is not None and acked >= opened_at and acked > before else before
