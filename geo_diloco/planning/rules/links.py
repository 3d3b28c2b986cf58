"""Model the links between a run's servers and its learners. Each learner has its own, and all share the servers'."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from statistics import median_low
from typing import NamedTuple

EQUAL_SPREAD = 2
"""Learners count as equally slow if nine in ten are at most this many times as fast as the median."""


class TransferTime(NamedTuple):
    seconds: float
    is_at_servers: bool
    """Whether the servers' link takes that long, instead of the learners' own."""


@dataclass(frozen=True, kw_only=True)
class FleetLinks:
    """Rates in bytes per second: those of the median learner, and those of all servers together."""

    learners: int
    learner_up: float = inf
    learner_down: float = inf
    server_up: float = inf
    server_down: float = inf
    has_cache: bool = False
    """Whether a relay's cache lets an update leave the servers once."""
    round_trip_s: float = 0.0

    @classmethod
    def measured(cls, uploads: Sequence[float], downloads: Sequence[float], round_trip_s: float = 0.0) -> FleetLinks:
        """Infer the links from the rate that each learner gets while all transfer at once. An unknown rate is `inf`.

        Independent links are rarely equally slow, so equal rates are taken for shares of the servers' link.
        """
        learner_up, server_down = _split(uploads)
        learner_down, server_up = _split(downloads)
        return cls(
            learners=len(uploads),
            learner_up=learner_up,
            learner_down=learner_down,
            server_up=server_up,
            server_down=server_down,
            round_trip_s=round_trip_s,
        )

    def upload(self, num_bytes: float) -> TransferTime:
        """Return the time in which every learner sends this many bytes."""
        own = TransferTime(num_bytes / self.learner_up, False)
        shared = TransferTime(self.learners * num_bytes / self.server_down, True)
        return shared if shared.seconds > own.seconds else own

    def download(self, num_bytes: float) -> TransferTime:
        """Return the time in which every learner receives the same bytes."""
        copies = 1 if self.has_cache else self.learners
        own = TransferTime(num_bytes / self.learner_down, False)
        shared = TransferTime(copies * num_bytes / self.server_up, True)
        return shared if shared.seconds > own.seconds else own


def _split(rates: Sequence[float]) -> tuple[float, float]:
    """Return the rate of a learner's link and of the servers'. The one that does not limit the transfers is `inf`."""
    median = median_low(rates)
    if 2 * sum(rate < inf for rate in rates) < len(rates):
        return inf, inf  # a minority must not decide
    known = sorted(rate for rate in rates if rate < inf)
    is_shared = len(known) > 1 and known[9 * len(known) // 10] <= EQUAL_SPREAD * median
    return (inf, len(rates) * median) if is_shared else (median, inf)
