"""Check from outside that a founder which has just started can be reached, for `geo-diloco start`."""

from __future__ import annotations

import asyncio

from geo_diloco.config import PeerConfig, is_loopback
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.startup.found import FounderInfo
from geo_diloco.runtime.net.client import make_session
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.urls import is_relayed
from geo_diloco.tools.doctor.inbound import InboundCheck
from geo_diloco.tools.doctor.probes import ProbeLoop, Prober
from geo_diloco.tools.doctor.report import CheckResult

TIMEOUT_S = 5.0


def unreachable_finding(info: FounderInfo) -> CheckResult | None:
    """Return why nobody outside can reach the founder. None means that they can, or that no bootstrap can tell."""
    urls = Invite.parse(info.invite).bootstrap_urls
    if not urls or is_loopback(info.http) or is_relayed(info.http):
        return None
    ports = read_ports(RunDir(info.run_dir))
    config = PeerConfig(host=ports.host, port=ports.http, announce=info.http)

    async def check() -> CheckResult:
        async with make_session() as session:
            return await InboundCheck(Prober(TIMEOUT_S), session, config, urls, is_running=True).run()

    with asyncio.Runner(loop_factory=ProbeLoop) as runner:
        result = runner.run(check())
    return result if result.code else None
