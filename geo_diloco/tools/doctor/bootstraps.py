"""Check each bootstrap's HTTP and DHT ports."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.bootstrap.client import dht_address, fetch_info, fetch_records
from geo_diloco.runtime.discovery.availability import absence_text, has_dht
from geo_diloco.runtime.discovery.records import PeerRecord, rank_candidates
from geo_diloco.runtime.net.client import Session
from geo_diloco.runtime.wire.urls import host_port
from geo_diloco.tools.doctor.libp2p import fetch_identity
from geo_diloco.tools.doctor.probes import ProbeFailure, Prober, endpoint_of
from geo_diloco.tools.doctor.report import CheckResult, finding, passed, skipped


@dataclass
class BootstrapProbe:
    address: str
    failure: ProbeFailure | None = None
    identity: str = ""
    dht_problem: str = ""
    """The DHT's failure, if only the bootstrap's HTTP port answers."""
    records: list[PeerRecord] = field(default_factory=list)
    maddr: str = ""
    """The bootstrap's multiaddr, if its DHT port answers."""

    @property
    def is_http(self) -> bool:
        return not self.address.startswith("/")

    @property
    def host(self) -> str:
        return endpoint_of(self.address)[0]


async def probe_bootstrap(prober: Prober, session: Session, address: str, run: RunId | None) -> BootstrapProbe:
    if address.startswith("/"):
        identity = address.rpartition("/")[2]
        failure = await _probe_dht(prober, *endpoint_of(address), identity)
        return BootstrapProbe(address, failure, identity, maddr="" if failure else address)
    sent_at = time.time()
    info = await prober.request(address, fetch_info(session, address))
    if isinstance(info, ProbeFailure):
        return BootstrapProbe(address, info)
    prober.record_clock(info.time, sent_at)
    probe = BootstrapProbe(address, dht_problem="its DHT is not running")
    if info.dht_up and not has_dht():
        probe.dht_problem = ""
    elif info.dht_up:
        with suppress(RemoteProtocolError, TransferError):
            maddr = dht_address(address, info)
            probe.identity, port = maddr.rpartition("/")[2], endpoint_of(maddr)[1]
            failure = await _probe_dht(prober, probe.host, port, probe.identity)
            probe.maddr = "" if failure else maddr
            probe.dht_problem = f"DHT port {port} fails: {failure.detail}" if failure and not failure.is_local else ""
    if run is not None:
        records = await prober.bounded(fetch_records(session, address, run))
        probe.records = [] if isinstance(records, ProbeFailure) else rank_candidates(records)
    return probe


async def _probe_dht(prober: Prober, host: str, port: int, identity: str) -> ProbeFailure | None:
    if not host:
        return ProbeFailure("unexpected", "not a TCP address")
    if prober.is_proxied(host_port(host, port)):
        answers = [await prober.bounded(fetch_identity(host, port))]
        return None if answers == [identity] else ProbeFailure("proxy", "the DHT can't use a proxy")
    ips = sorted(await prober.resolve(host))
    answers = await asyncio.gather(*(prober.bounded(fetch_identity(ip, port)) for ip in ips))
    if identity in answers:
        return None
    if other := next((each for each in answers if isinstance(each, str)), None):
        return ProbeFailure("unexpected", f"its identity is {other}, not {identity}")
    unresolved = ProbeFailure("dns", "the name does not resolve")
    return next((each for each in answers if isinstance(each, ProbeFailure)), unresolved)


def bootstrap_results(
    probes: Sequence[BootstrapProbe], *, explained: Collection[str], fatal: bool
) -> list[CheckResult]:
    """Return the check results for the bootstraps, using each one's most successful address.

    An unreachable bootstrap whose identity is in `explained` is skipped, because the syncer check reports it.
    """
    best: dict[str, BootstrapProbe] = {}
    for probe in sorted(probes, key=lambda each: (each.failure is not None, not each.is_http)):
        best.setdefault(probe.identity or probe.address, probe)
    dead_hosts = {each.host for each in probes if each.is_http and each.failure}
    results = []
    for probe in best.values():
        name, failure = probe.address.partition("/p2p/")[0], probe.failure
        if probe.dht_problem:
            results.append(finding("bootstrap-dht-closed", f"{name} answers, but {probe.dht_problem}", fatal=fatal))
        elif failure is None:
            results.append(passed("bootstrap", f"{name} answers"))
        elif failure.is_local or failure.kind == "busy":
            results.append(skipped("bootstrap", f"{name}: {failure.problem}"))
        elif probe.identity in explained:
            results.append(skipped("bootstrap", f"{name} belongs to the invite's peer, which does not answer"))
        elif probe.is_http or probe.host not in dead_hosts:
            code = "bootstrap-mismatch" if failure.kind == "unexpected" else "bootstrap-down"
            results.append(finding(code, f"{name}: {failure.problem}", failure.remedy, fatal=fatal))
    if not has_dht():
        results.append(skipped("bootstrap", f"this machine uses no DHT addresses, because {absence_text()}"))
    return results or [skipped("bootstrap", "none given")]
