"""Find the syncer through the contacts and the directory, and check that it accepts the invite."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime

from geo_diloco.config import default_root, is_loopback, manifest_from_bytes
from geo_diloco.errors import ManifestError, RefusedError
from geo_diloco.monitoring.health import Problem, assess
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.finished import ended_status, folders_of
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.node.search import all_answers, directory_candidates, known_contacts, no_directory_error
from geo_diloco.runtime.discovery.addresses import DEFAULT_HTTP_PORT
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.access import DENIAL_PARTS, AccessControl
from geo_diloco.runtime.net.client import (
    Session,
    StalledPathError,
    explain_timeout,
    fetch_manifest,
    fetch_status,
    raise_for_status,
    translate_http_errors,
)
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import (
    address_from_url,
    host_port,
    is_address,
    is_private,
    is_relayed,
    pinned,
    url_from_address,
)
from geo_diloco.tools.admin.locate import LocatedPeer, syncer_rank
from geo_diloco.tools.doctor.bootstraps import BootstrapProbe, probe_bootstrap
from geo_diloco.tools.doctor.lookup import find_in_dht
from geo_diloco.tools.doctor.probes import ProbeFailure, Prober, endpoint_of
from geo_diloco.tools.doctor.report import CheckResult, finding, finding_from, passed, skipped

REFERRALS_MAX = 8
_RUN_FAULTS = (
    "data_damaged",
    "state_lost",
    "vote_lost",
    "history_lost",
    "not_durable",
    "commits_blocked",
    "disk_full",
    "rollback_interrupted",
)


def _stalls_a_newcomer(problem: Problem) -> bool:
    """Return whether the problem would also keep a new learner's work from being merged."""
    return problem.code in _RUN_FAULTS and problem.severity in ("stalled", "degraded")


class SyncerSearch:
    """Searches for the syncer and keeps each address's failure, to explain why none answers."""

    def __init__(self, prober: Prober, session: Session, invite: Invite, bootstraps: Sequence[BootstrapProbe]) -> None:
        self._prober, self._session, self._invite, self._bootstraps = prober, session, invite, bootstraps
        self._peers: dict[str, LocatedPeer] = {}
        self._failures: dict[str, ProbeFailure] = {}
        self._listed: dict[str, str] = {}
        """Peer ids by address, from the directory's signed records."""
        self._dht_problem = ""
        self._has_contacts = False
        self._local_addresses: set[str] = set()
        """The last addresses of this run's peers on this machine."""
        self.manifest_bytes = b""

    async def run(self, contacts: Sequence[str], folder: RunDir) -> None:
        """Try the given contacts, the HTTP directory, saved contacts and the DHT, in that order."""
        named, run = [*self._invite.contacts, *contacts], self._invite.run
        self._has_contacts = bool(named)
        self._local_addresses = {address_from_url(read_ports(each).url) for each in (folder, *folders_of(run))}
        if not named:  # older invites have no contacts
            named = [host_port(each.host, DEFAULT_HTTP_PORT) for each in self._bootstraps if each.host]
        await self._ask_all(named)
        listed = directory_candidates(record for each in self._bootstraps for record in each.records)
        await self._follow(listed)
        if self._has_syncer:
            return
        saved = known_contacts(run, (), folder)
        local = address_from_url(read_ports(RunDir(default_root(run))).url)
        await self._ask_all(filter(None, (*saved.addresses, local)))
        await self._follow(())
        if has_dht() and not (self._has_syncer or listed or self._denial()):
            await self._search_dht(saved)

    @property
    def _has_syncer(self) -> bool:
        return self.best is not None and self.best.status.role == "syncer"

    async def _search_dht(self, saved: Contacts) -> None:
        """Query the peers listed in the DHT, but only if a DHT peer answers: a client takes seconds to start."""
        self._prober.on_wait("the run's records from the DHT")
        probes = self._bootstraps
        if not any(each.maddr for each in probes):
            asked = (probe_bootstrap(self._prober, self._session, maddr, None) for maddr in saved.maddrs)
            probes = await asyncio.gather(*asked)
        if maddrs := [each.maddr for each in probes if each.maddr]:
            found = await find_in_dht(self._invite.run, maddrs, self._prober.timeout_s)
            if isinstance(found, ProbeFailure):
                self._dht_problem = f"; the DHT could not be searched: {found.detail}"
            else:
                await self._follow(found)

    async def _follow(self, listed: Iterable[tuple[str, str]]) -> None:
        for peer, address in listed:
            self._listed.setdefault(address, peer)
        for _ in range(2):  # a listed standby may name a syncer that is not listed yet
            await self._ask_all(self._referrals())

    async def _ask_all(self, addresses: Iterable[str]) -> None:
        new = [each for each in dict.fromkeys(addresses) if each not in self._peers and each not in self._failures]
        if new:
            self._prober.on_wait(f"an answer from {', '.join(new)}")
        answers: dict[str, LocatedPeer | ProbeFailure] = await all_answers(new, self._probe)
        for address, answer in answers.items():
            if isinstance(answer, ProbeFailure):
                self._failures[address] = answer
            else:
                self._peers[address] = answer

    async def _probe(self, address: str) -> LocatedPeer | ProbeFailure:
        answer = await self._prober.request(address, self._ask(address))
        if isinstance(answer, ProbeFailure) and answer.kind == "silent":
            reason = await self._prober.bounded(explain_timeout(self._session, url_from_address(address)))
            if isinstance(reason, StalledPathError):
                return ProbeFailure("stalled", reason.detail)
        return answer

    async def _ask(self, address: str) -> LocatedPeer:
        url, session = url_from_address(address, peer=self._listed.get(address)), self._session
        self.manifest_bytes = await fetch_manifest(session, url, self._invite.run)
        sent_at = time.time()
        # An open run serves its manifest and status to anyone. This route always checks the credential.
        async with translate_http_errors(url), session.get(f"{url}/v1/order") as response:
            await raise_for_status(response)
            with suppress(ValueError):
                self._prober.record_clock(parsedate_to_datetime(response.headers.get("Date", "")).timestamp(), sent_at)
        status = RunStatus.parse(await fetch_status(session, url))
        return LocatedPeer(url=pinned(url, status.peer), status=status)

    def _referrals(self) -> list[str]:
        """The syncer's address according to the peers, then the directory's addresses."""
        found = [each.status.served_by.address for each in self._peers.values() if each.status.served_by]
        # A syncer that answers may have been replaced, so always ask the directory's best claim.
        found += list(self._listed)[: 1 if self._has_syncer else None]
        return list(dict.fromkeys(filter(is_address, found)))[:REFERRALS_MAX]

    @property
    def best(self) -> LocatedPeer | None:
        """The syncer of the latest term, or else a standby."""
        return max(self._peers.values(), key=lambda peer: syncer_rank(peer.status), default=None)

    @property
    def failed_issuer(self) -> str:
        """The DHT identity of the peer that wrote the invite, if its HTTP address fails.

        That peer lists itself as the first contact and the last bootstrap.
        """
        invite = self._invite
        failure = self._failures.get(invite.contacts[0]) if invite.contacts and invite.bootstraps else None
        return invite.bootstraps[-1].rpartition("/")[2] if failure and failure.kind != "denied" else ""

    def _denial(self) -> str:
        if self._has_syncer:
            return ""
        return next((each.problem for each in self._failures.values() if each.kind == "denied"), "")

    def invite_result(self, principal: Principal, *, trains: bool, serves: bool) -> CheckResult:
        if reason := self._denial():
            return finding(f"invite-{reason if reason in ('revoked', 'expired') else 'invalid'}", *DENIAL_PARTS[reason])
        try:
            self._invite.check_role(trains=trains, serves=serves)
            if serves and principal.credential is None and self.best is not None:
                with suppress(ManifestError):
                    manifest = manifest_from_bytes(self.manifest_bytes)
                    AccessControl(manifest, PolicyStore(manifest), principal).check_own("standby")
        except RefusedError as exc:
            return finding_from("invite-role", exc)
        return passed("invite", "accepted") if self._peers else skipped("invite", "no peer answered")

    def syncer_result(self) -> CheckResult:
        if self._denial():
            return skipped("syncer", "a peer answers, but refuses the invite")
        if (peer := self.best) is None:
            ended = ended_status(self._invite.run, folders_of(self._invite.run))
            if ended is not None and ended.end_is_durable:
                detail = f"the run is finished ({ended.finish_reason}), and nobody serves it any more"
                return finding("syncer-finished", detail, fatal=False)
            return self._unreachable(list(self._failures))
        try:
            manifest_from_bytes(self.manifest_bytes)
        except ManifestError as exc:
            return finding("syncer-incompatible", str(exc))
        status, address = peer.status, address_from_url(peer.url)
        announced = status.served_by.address if status.served_by else ""
        failure = self._failures.get(announced)
        if status.finished:
            return finding("syncer-finished", f"the run is finished ({status.finish_reason})", fatal=False)
        if stall := next((each for each in assess(status).problems if _stalls_a_newcomer(each)), None):
            code = "syncer-stalled" if status.role == "syncer" else "syncer-missing"
            return finding(code, stall.cause, stall.remedy.removesuffix("."), fatal=status.role != "syncer")
        if status.role != "syncer":
            missing = finding("syncer-missing", f"{address} answers, but knows no syncer")
            return self._unreachable([announced]) if failure else missing
        if failure and not failure.is_local:
            detail = f"it answers at {address}, but announces {announced}, which fails from here: {failure.detail}"
            return finding("syncer-address-wrong", detail, fatal=False)
        return passed("syncer", f"{address} serves {status.name}")

    def _unreachable(self, addresses: list[str]) -> CheckResult:
        if not (addresses or self._bootstraps or has_dht()):
            return finding_from("syncer-down", no_directory_error())
        is_guessed = not self._has_contacts and not self._referrals()
        if not addresses or (is_guessed and any(each.failure is None for each in self._bootstraps)):
            return finding("syncer-down", f"found no address of the syncer{self._dht_problem}")
        address = next((each for each in self._referrals() if each in addresses), addresses[0])
        failure, host = self._failures[address], endpoint_of(address)[0]
        detail = f"{address}: {failure.detail}"
        if failure.is_local:
            return skipped("syncer", f"{address}: see the {failure.kind} check")
        if failure.kind == "stalled":
            return finding("syncer-path-stalled", detail)
        if failure.kind == "unregistered":
            return finding("syncer-down", detail, "ask the owner to resume the run, and to check its log for the relay")
        if failure.kind == "relay" or (failure.kind == "silent" and is_relayed(address)):
            return finding("syncer-relay-down", detail)
        if failure.kind == "unexpected":
            return finding("syncer-address-wrong", f"{address} does not answer as this run's peer: {failure.detail}")
        issuer = self.failed_issuer if address in self._invite.contacts[:1] else ""
        alive = {each.host for each in self._bootstraps if issuer and each.identity == issuer and not each.failure}
        if host in alive:
            return finding("syncer-port-closed", f"{detail}, although the peer is running and its DHT port answers")
        own = [each.host for each in self._bootstraps if issuer and each.identity == issuer]
        if own and all(map(is_loopback, own)) and not is_loopback(address) and "://" not in address:
            fix = "ask the owner to start it with --host 0.0.0.0"
            return finding("syncer-port-closed", f"{detail}; the invite suggests that it listens on {own[0]} only", fix)
        if alive:
            return finding("syncer-address-wrong", f"{detail}, although the peer's DHT port answers at {min(alive)}")
        local = self._loopback_note(address)
        if local and not all(is_loopback(each.host) for each in self._bootstraps):
            return finding("syncer-address-wrong", detail + local)
        if not self._peers and address in self._referrals():
            detail += "; the directory still lists it, so it has just stopped or can't be reached at that address"
        detail += self._dht_problem
        if failure.kind == "refused":
            return finding("syncer-down", detail + local)
        private = "; a private address works only inside its own network or VPN" if is_private(address) else ""
        return finding("syncer-unreachable", detail + private)

    def _loopback_note(self, address: str) -> str:
        """Warn about a loopback address, unless a folder or a bootstrap shows that the run is on this machine."""
        has_local_bootstrap = any(is_loopback(each.host) and not each.failure for each in self._bootstraps)
        if not is_loopback(address) or address in self._local_addresses or has_local_bootstrap:
            return ""
        return "; if the syncer is on another machine, this loopback address cannot reach it"
