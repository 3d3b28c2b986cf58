"""Check that others can reach the announced address: listen on the port and have a bootstrap dial back."""

from __future__ import annotations

import asyncio
import ipaddress
import os
from collections.abc import Sequence

import psutil

from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.config import PeerConfig, is_loopback
from geo_diloco.node.addresses.settings import http_address
from geo_diloco.runtime.bootstrap.client import check_reachability
from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS, wildcard_socket
from geo_diloco.runtime.net.client import Session, read_small
from geo_diloco.runtime.server.relayed import try_relay
from geo_diloco.runtime.wire.bootstrap import ReachabilityResult
from geo_diloco.runtime.wire.urls import host_port, url_from_address
from geo_diloco.tools.doctor.probes import ProbeFailure, Prober, endpoint_of
from geo_diloco.tools.doctor.report import CheckResult, finding, passed, skipped

BOOTSTRAPS_ASKED = 3
DIAL_S = 5.0
"""How long a bootstrap waits for a port that drops packets."""
ARRIVAL_S = 2.0
"""How long to wait for the local listener to accept a connection that the dialer has already reported."""


class InboundCheck:
    """Checks the announced address with the HTTP bootstraps in `urls`. With `is_running`, a local peer has the port."""

    def __init__(
        self, prober: Prober, session: Session, config: PeerConfig, urls: Sequence[str], *, is_running: bool
    ) -> None:
        self._prober, self._session, self._config, self._is_running = prober, session, config, is_running
        self._urls = [url for url in urls if not prober.is_proxied(url)][:BOOTSTRAPS_ASKED]
        self._accepted = asyncio.Event()

    async def run(self) -> CheckResult:
        config = self._config
        if self._is_running:
            return await self._check(http_address(config, config.port))
        try:
            async with asyncio.timeout(self._prober.timeout_s):
                if config.host in WILDCARD_HOSTS:
                    server = await asyncio.start_server(self._accept, sock=wildcard_socket(config.port))
                else:
                    server = await asyncio.start_server(self._accept, config.host, config.port)
        except (OSError, ValueError) as exc:
            number = getattr(exc, "errno", 0) or 0
            why = os.strerror(number).lower() if number > 0 else "not an address of this machine"
            return finding("inbound-listen-failed", f"can't listen on {host_port(config.host, config.port)}: {why}")
        async with server:
            return await self._check(http_address(config, server.sockets[0].getsockname()[1]))

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._accepted.set()
        writer.close()

    async def _check(self, address: str) -> CheckResult:
        host, port = endpoint_of(address)
        if not (ips := await self._prober.resolve(host)):
            return skipped("inbound", f"{address}: see the dns check")
        if address.startswith("https://"):
            if await self._leads_here(address):
                return passed("inbound", f"{address} forwards to this machine's port")
            fix = "point the reverse proxy at --host and --port, and check its certificate"
            return finding("inbound-address-wrong", f"a request to {address} did not arrive here", fix)
        asked = (
            self._prober.bounded(check_reachability(self._session, url, port), extra_s=DIAL_S) for url in self._urls
        )
        answers = [each for each in await asyncio.gather(*asked) if not isinstance(each, ProbeFailure)]
        outcomes = {each.outcome for each in answers if each.source in ips}
        if "open" in outcomes:
            if self._is_running or await self._has_accepted():
                return passed("inbound", f"a bootstrap reached this machine at {address}")
            return finding("inbound-address-wrong", f"{address} is open, but leads to another program or machine")
        leads_here = await self._leads_here(address)
        if is_loopback(self._config.host) and not is_loopback(host) and not leads_here:
            return finding("inbound-loopback", f"{address} is announced, but only {self._config.host} is listened on")
        if outcomes:
            return finding("inbound-port-closed", f"a bootstrap could not connect to {address} ({min(outcomes)})")
        if mismatch := _mismatch(address, ips, answers, leads_here=leads_here):
            return mismatch
        why = "no bootstrap could dial it" if self._urls else "that needs --bootstrap http://HOST:PORT and no proxy"
        here = "answers" if leads_here else "does not answer"
        return skipped("inbound", f"{address} {here} from this machine and was not tested from outside: {why}")

    async def _has_accepted(self) -> bool:
        return await self._prober.bounded(asyncio.wait_for(self._accepted.wait(), ARRIVAL_S)) is True

    async def _leads_here(self, address: str) -> bool:
        """Dial the announced address, and return whether it reaches this machine.

        Failure alone proves nothing, as many routers do not loop connections back.
        """
        self._accepted.clear()
        answer = await self._prober.bounded(read_small(self._session, f"{url_from_address(address)}/v1/run"))
        if self._is_running:  # a private run answers this unsigned request with 401
            return not isinstance(answer, ProbeFailure) or answer.status == 401
        return self._accepted.is_set()


async def check_relay_address(prober: Prober, relay: RelayAddress) -> CheckResult:
    """Check that the relay accepts its address's secret."""
    failure = await prober.request(relay.endpoint, try_relay(relay))
    if failure is None:
        return passed("inbound", f"the relay at {relay.endpoint} accepts this machine")
    if isinstance(failure, ProbeFailure) and failure.is_local:
        return skipped("inbound", f"{relay.endpoint}: see the {failure.kind} check")
    return finding("inbound-relay-failed", f"{relay.endpoint}: {failure.problem}", failure.remedy)


def _mismatch(
    address: str, ips: set[str], answers: Sequence[ReachabilityResult], *, leads_here: bool
) -> CheckResult | None:
    """Compare the announced addresses with the one that the bootstraps see."""
    own = {each.address for addresses in psutil.net_if_addrs().values() for each in addresses}
    for answer in answers:
        try:
            source = ipaddress.ip_address(answer.source)
        except ValueError:
            continue
        announced = [ip for ip in map(ipaddress.ip_address, ips) if ip.version == source.version]
        if not announced or (scope := max(map(_scope, announced))) > _scope(source):
            continue  # a bootstrap on the LAN says nothing about a public address
        is_behind_nat = answer.source not in own and not announced[0].is_global
        is_unusable = not leads_here or scope == 0 < _scope(source)
        if is_unusable or is_behind_nat:  # the latter may be a VPN's address
            detail = f"{address} is announced, but a bootstrap sees this machine as {source}"
            fix = f"pass --announce {host_port(answer.source, answer.port)}"
            fix += "" if answer.outcome == "open" else " and open or forward that port"
            return finding("inbound-address-wrong", detail, fix, fatal=is_unusable)
    return None


def _scope(ip: ipaddress.IPv4Address | ipaddress.IPv6Address) -> int:
    return 0 if ip.is_loopback else 2 if ip.is_global else 1
