"""Run all checks in order. A check whose prerequisite failed is skipped, so that one fault gives one finding."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

from geo_diloco.config import PeerConfig, default_root, state_root
from geo_diloco.errors import DirectoryError, RunDirError
from geo_diloco.node.addresses.settings import bootstraps_of, read_ports, relays_of
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir, check_joinable_folder, serving_folder
from geo_diloco.runtime.discovery.availability import has_dht, require_dht_for_standby
from geo_diloco.runtime.net.client import Session, fetch_manifest, make_session
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.group import GroupInvite
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.urls import is_bootstrap_url
from geo_diloco.tools.doctor.bootstraps import bootstrap_results, probe_bootstrap
from geo_diloco.tools.doctor.group import check_group
from geo_diloco.tools.doctor.inbound import InboundCheck, check_relay_address
from geo_diloco.tools.doctor.link import check_link
from geo_diloco.tools.doctor.probes import ProbeFailure, ProbeLoop, Prober, endpoint_of
from geo_diloco.tools.doctor.report import CHECKS, CheckResult, Diagnosis, finding, finding_from, skipped
from geo_diloco.tools.doctor.syncer import SyncerSearch
from geo_diloco.tools.doctor.worker import WORKER_TIMEOUTS, check_machine


def diagnose(
    invite: Invite | GroupInvite | None,
    config: PeerConfig,
    *,
    trains: bool = True,
    timeout_s: float = 10.0,
    on_wait: Callable[[str], None] = lambda what: None,
) -> Diagnosis:
    """Check what `join` would need with these settings. `timeout_s` limits each network request."""
    group = invite if isinstance(invite, GroupInvite) else None
    invite = invite if isinstance(invite, Invite) else None
    prober = Prober(timeout_s, on_wait)
    folder = config.run_dir or (default_root(invite.run) / "peer-1" if invite else state_root())
    with asyncio.Runner(loop_factory=ProbeLoop) as runner:
        of_group = runner.run(check_group(prober, group)) if group else []
        results, manifest = runner.run(
            check_network(prober, invite, config, folder, trains=trains, is_group=bool(group))
        )
    results += of_group
    if problem := _folder_problem(folder, invite):
        results.append(problem)
        manifest = b""
    on_wait("torch to load and check this machine")
    results += check_machine(config, manifest, folder, trains=trains, timeout_s=WORKER_TIMEOUTS * timeout_s)
    for check in set(CHECKS) - {each.check for each in results}:
        lack = "needs a run of the group" if group else "needs an invite"
        why = lack if invite is None and check != "accelerator" else "depends on another check"
        is_off = not config.resource_check and check in ("model", "memory", "disk")
        results.append(skipped(check, "--no-resource-check" if is_off else why))
    return Diagnosis(sorted(results, key=lambda each: CHECKS.index(each.check)))


async def check_network(
    prober: Prober, invite: Invite | None, config: PeerConfig, folder: Path, *, trains: bool, is_group: bool = False
) -> tuple[list[CheckResult], bytes]:
    """Return the results, and the run's manifest if a peer served it."""
    results: list[CheckResult] = []
    named = dict.fromkeys((*(invite.all_bootstraps if invite else ()), *bootstraps_of(config)))
    addresses = [each for each in named if has_dht() or is_bootstrap_url(each)]
    run, manifest, is_reached, is_running = invite.run if invite else None, b"", False, False
    async with make_session() as plain, make_session() as signed:  # bootstraps never see the credential
        probes = await asyncio.gather(*(probe_bootstrap(prober, plain, each, run) for each in addresses))
        explained = []
        if invite is not None:
            principal = Principal.of_invite(invite, folder_principal(RunDir(folder), invite.run).identity)
            sign_requests(signed, principal)
            search = SyncerSearch(prober, signed, invite, probes)
            await search.run(config.contacts, RunDir(folder))
            results.append(search.invite_result(principal, trains=trains, serves=config.can_serve))
            results.append(search.syncer_result())
            if search.best is not None:
                prober.on_wait("a sample download")
                results.append(await check_link(prober, signed, search.best, config, trains=trains))
            manifest, is_reached = search.manifest_bytes, search.best is not None
            explained = [search.failed_issuer] if search.failed_issuer else []
            is_running = bool(config.announce) and await _is_running(prober, signed, invite, config.port, folder)
        results += bootstrap_results(probes, explained=explained, fatal=invite is None)
        if config.can_serve and not is_group and (problem := _standby_problem()):
            results.append(problem)
        elif config.announce:
            prober.on_wait("a connection to the announced address")
            urls = [each.address for each in probes if each.is_http and each.failure is None]
            results.append(await InboundCheck(prober, plain, config, urls, is_running=is_running).run())
            is_reached &= bool(await prober.resolve(endpoint_of(config.announce)[0]))
        elif relays := relays_of(config):
            results += [await check_relay_address(prober, each) for each in relays]
        else:
            results.append(skipped("inbound", "without --announce or --relay, a peer only dials out"))
    if not addresses and invite is None:
        prober.is_proxied("https://peer.invalid")  # parses the proxy variables and connects nowhere
    return [*results, *prober.results(fatal=not is_reached)], manifest


async def _is_running(prober: Prober, session: Session, invite: Invite, port: int, folder: Path) -> bool:
    """Whether the folder's own standby is listening on the port."""
    if port and (ports := read_ports(serving_folder(folder))).http == port:
        answer = await prober.bounded(fetch_manifest(session, ports.url, invite.run))
        return not isinstance(answer, ProbeFailure) or answer.kind == "denied"
    return False


def _standby_problem() -> CheckResult | None:
    try:
        require_dht_for_standby()
    except DirectoryError as exc:
        return finding_from("inbound-needs-dht", exc)
    return None


def _folder_problem(folder: Path, invite: Invite | None) -> CheckResult | None:
    existing = next(path for path in (folder, *folder.absolute().parents) if os.path.lexists(path))
    if not os.path.isdir(existing) or not os.access(existing, os.W_OK | os.X_OK):
        return finding("disk-unusable", f"{existing} is not a writable folder")
    try:
        if invite is not None:
            check_joinable_folder(RunDir(folder), invite.run)
    except RunDirError as exc:
        return finding_from("disk-unusable", exc)
    return None
