"""Bound the records that a bootstrap stores and the requests that it serves (docs/reference/limits.md)."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import NamedTuple

from geo_diloco.runtime.discovery.records import FUTURE_S
from geo_diloco.runtime.net.limits import ClientTable, RateLimit
from geo_diloco.runtime.wire.bootstrap import RECORDS_PER_RUN_MAX, SignedRecord

RECORDS_MAX = 16_384
SWEEP_S = 1.0


class RequestRate(NamedTuple):
    """A sustained rate. `burst_s` seconds' worth may be used at once."""

    requests_per_s: float
    bytes_per_s: float = math.inf
    burst_s: float = 10.0


# Per client, then for all clients together.
HTTP_RATES = RequestRate(20, 1e6), RequestRate(500, 10e6)
DHT_RATES = RequestRate(20, 1e6), RequestRate(1000, 10e6)
CACHE_RATES = RequestRate(200), RequestRate(math.inf)
DIAL_RATES = RequestRate(0.2, burst_s=50), RequestRate(5)


class RequestLimiter:
    """Token buckets for the most recent clients and for their total."""

    def __init__(
        self, per_client: RequestRate, total: RequestRate, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._per_client, self._clock = per_client, clock
        self._total = self._rate_limit(total)
        self._clients = ClientTable[str, RateLimit]()

    def admit(self, client: str) -> float:
        """Count a request and return 0, or return the seconds until one is allowed. Refusals are not counted."""
        if wait_s := self.charge(client, requests=1):
            self.charge(client, requests=-1)
        return wait_s

    def charge(self, client: str, *, requests: int = 0, size: int = 0) -> float:
        """Count work that is already admitted. Return the seconds until the client is within its limits again."""
        own = self._clients.get(client, lambda: self._rate_limit(self._per_client))
        return max(limit.wait_s(size, messages=requests) for limit in (own, self._total))

    def _rate_limit(self, rate: RequestRate) -> RateLimit:
        return RateLimit(
            messages_per_s=rate.requests_per_s, bytes_per_s=rate.bytes_per_s, burst_s=rate.burst_s, clock=self._clock
        )


class RecordStore:
    """Holds verified records by DHT key. When full, it accepts only renewals, so a flood can't evict a live run."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._runs: dict[bytes, dict[str, SignedRecord]] = {}
        self._count = 0
        self._swept_at = -math.inf
        self.rejected = {"lifetime": 0, "run_full": 0, "full": 0}

    def __len__(self) -> int:
        self._sweep()
        return self._count

    def get(self, key: bytes) -> list[SignedRecord]:
        now = self._clock()
        return [each for each in self._runs.get(key, {}).values() if each.expiration > now]

    def put(self, key: bytes, record: SignedRecord) -> bool:
        """Store a record if the limits allow. Return whether the store now holds it or a newer one of the same peer."""
        self._sweep()
        run = self._runs.get(key, {})
        previous = run.get(record.peer)
        if not 0 < record.expiration - self._clock() < FUTURE_S:
            return self._reject("lifetime")
        if previous is None:
            if len(run) >= RECORDS_PER_RUN_MAX:
                return self._reject("run_full")
            if self._count >= RECORDS_MAX:
                return self._reject("full")
            self._count += 1
        if previous is None or previous.expiration < record.expiration:
            self._runs.setdefault(key, run)[record.peer] = record
        return True

    def _reject(self, reason: str) -> bool:
        self.rejected[reason] += 1
        return False

    def _sweep(self) -> None:
        if (now := self._clock()) - self._swept_at >= SWEEP_S:
            self._swept_at = now
            self._runs = {key: {each.peer: each for each in live} for key in self._runs if (live := self.get(key))}
            self._count = sum(map(len, self._runs.values()))
