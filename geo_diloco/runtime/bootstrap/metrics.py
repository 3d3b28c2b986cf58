"""A bootstrap's Prometheus metrics. All label values are fixed, so none can reveal a run, a peer or an address."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import get_args

from prometheus_client import CollectorRegistry, Counter, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric

from geo_diloco.runtime.bootstrap.limits import RECORDS_MAX
from geo_diloco.runtime.bootstrap.node import ServedDirectory
from geo_diloco.runtime.bootstrap.relay.server import RelayServer
from geo_diloco.runtime.wire.bootstrap import DialOutcome
from geo_diloco.runtime.wire.relay import RefusalCode
from geo_diloco.version import __version__

PREFIX = "geo_diloco_bootstrap"
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class BootstrapMetrics:
    """Counts HTTP requests, and reads the node's state at each scrape."""

    def __init__(self, node: ServedDirectory, routes: Iterable[str], relay: RelayServer | None = None) -> None:
        self._node = node
        self._relay = relay
        self._registry = registry = CollectorRegistry()
        self.requests = Counter(f"{PREFIX}_http_requests", "HTTP requests.", ("route", "code"), registry=registry)
        self.dials = Counter(f"{PREFIX}_reachability_checks", "Reachability checks.", ("outcome",), registry=registry)
        for route in routes:
            self.requests.labels(route, 200)
            self.requests.labels(route, 429)
        for outcome in get_args(DialOutcome):
            self.dials.labels(outcome)
        ProcessCollector(registry=registry)
        registry.register(self)

    def render(self) -> bytes:
        return generate_latest(self._registry)

    def collect(self) -> Iterator[Metric]:
        overlay, joins = self._node.overlay, self._node.joins
        yield InfoMetricFamily(PREFIX, "Software version.", {"version": __version__})
        for name, text, value in (
            ("dht_up", "Whether p2pd is running.", int(overlay.is_alive)),
            ("dht_peers", "Nodes in the routing table.", overlay.num_contacts),
            ("joins_configured", "Other bootstraps given with --join.", len(joins)),
            ("joins_connected", "Other bootstraps that answered their last ping.", sum(joins.values())),
            ("records", "Stored directory records.", len(overlay.records)),
            ("records_limit", "Maximum number of stored records.", RECORDS_MAX),
        ):
            yield GaugeMetricFamily(f"{PREFIX}_{name}", text, value)
        for name, text, label, counts in (
            ("records_rejected", "Records that exceeded a limit.", "reason", overlay.records.rejected),
            ("dht_requests", "Incoming DHT requests.", "outcome", overlay.requests),
        ):
            family = CounterMetricFamily(f"{PREFIX}_{name}", text, labels=[label])
            for key, count in counts.items():
                family.add_metric([key], count)
            yield family
        if self._relay is not None:
            yield from _relay_metrics(self._relay)


def _relay_metrics(relay: RelayServer) -> Iterator[Metric]:
    yield GaugeMetricFamily(f"{PREFIX}_relay_registrations", "Registered peers.", relay.num_registrations)
    yield GaugeMetricFamily(f"{PREFIX}_relay_circuits", "Relayed connections.", relay.num_circuits)
    yield CounterMetricFamily(f"{PREFIX}_relay_bytes", "Bytes that the relay passed on.", relay.bandwidth.num_bytes)
    yield GaugeMetricFamily(f"{PREFIX}_relay_cache_bytes", "Bytes in the relay's cache.", relay.cache.num_bytes)
    refusals = CounterMetricFamily(f"{PREFIX}_relay_refusals", "Refused connections.", labels=["reason"])
    for code in get_args(RefusalCode):
        refusals.add_metric([code], relay.refusals[code])
    yield refusals
