"""Find the syncer among the named hosts, and check that it accepts the invite."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime

from geo_diloco.config import default_root, is_loopback, manifest_from_bytes
from geo_diloco.errors import ManifestError, RefusedError
from geo_diloco.node.admin.locate import LocatedPeer
from geo_diloco.node.doctor.bootstraps import BootstrapProbe
from geo_diloco.node.doctor.probes import ProbeFailure, Prober, endpoint_of
from geo_diloco.node.doctor.report import CheckResult, finding, finding_from, passed, skipped
from geo_diloco.node.host.finished import finished_message, folders_of
from geo_diloco.node.host.rundir import RunDir
from geo_diloco.node.host.settings import read_ports
from geo_diloco.runtime.discovery.addresses import DEFAULT_HTTP_PORT
from geo_diloco.runtime.net.access import DENIALS, AccessControl
from geo_diloco.runtime.net.client import Session, asking, fetch_manifest, fetch_status, raise_for_status
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, host_port, is_address, is_private, pinned, url_from_address

REFERRALS_MAX = 8


class SyncerSearch:
    """Unlike `PeerFinder`, keeps every address's failure and follows no referral to a host that was not named."""

    def __init__(self, prober: Prober, session: Session, invite: Invite, bootstraps: Sequence[BootstrapProbe]) -> None:
        self._prober, self._session, self._invite, self._bootstraps = prober, session, invite, bootstraps
        self._peers: dict[str, LocatedPeer] = {}
        self._failures: dict[str, ProbeFailure] = {}
        self._has_contacts = False
        self.manifest_bytes = b""

    async def run(self, contacts: Sequence[str]) -> None:
        named = [*self._invite.contacts, *contacts]
        hosts = {each.host for each in self._bootstraps} | {endpoint_of(each)[0] for each in named}
        self._has_contacts = bool(named)
        if not named:  # older invites have no contacts
            named = [host_port(host, DEFAULT_HTTP_PORT) for host in sorted(hosts) if host]
        await self._ask_all(named)
        local = address_from_url(read_ports(RunDir(default_root(self._invite.run))).url)
        referred = [each for each in self._referrals() if endpoint_of(each)[0] in hosts]
        await self._ask_all([*referred, *([local] if local and not self._peers else [])])

    async def _ask_all(self, addresses: Iterable[str]) -> None:
        new = [each for each in dict.fromkeys(addresses) if each not in self._peers and each not in self._failures]
        answers = await asyncio.gather(*(self._prober.request(each, self._ask(each)) for each in new))
        for address, answer in zip(new, answers, strict=True):
            if isinstance(answer, ProbeFailure):
                self._failures[address] = answer
            else:
                self._peers[address] = answer

    async def _ask(self, address: str) -> LocatedPeer:
        url, session = url_from_address(address), self._session
        self.manifest_bytes = await fetch_manifest(session, url, self._invite.run)
        sent_at = time.time()
        # An open run serves its manifest and status to anyone. This route always checks the credential.
        async with asking(url), session.get(f"{url}/v1/order") as response:
            await raise_for_status(response)
            with suppress(ValueError):
                self._prober.record_clock(parsedate_to_datetime(response.headers.get("Date", "")).timestamp(), sent_at)
        status = RunStatus.parse(await fetch_status(session, url))
        return LocatedPeer(url=pinned(url, status.peer), status=status)

    def _referrals(self) -> list[str]:
        """The syncer's address according to the peers. If none answers, the addresses in the directory."""
        found = [each.status.served_by.address for each in self._peers.values() if each.status.served_by]
        if not self._peers:
            found = [record.address for each in self._bootstraps for record in each.records]
        return list(dict.fromkeys(filter(is_address, found)))[:REFERRALS_MAX]

    @property
    def best(self) -> LocatedPeer | None:
        """The syncer of the latest term, or else a standby."""
        return max(
            self._peers.values(),
            key=lambda peer: (peer.status.lineage, peer.status.term, peer.status.role == "syncer"),
            default=None,
        )

    @property
    def failed_issuer(self) -> str:
        """The DHT identity of the peer that wrote the invite, if its HTTP address fails.

        That peer lists itself as the first contact and the last bootstrap.
        """
        invite = self._invite
        failure = self._failures.get(invite.contacts[0]) if invite.contacts and invite.bootstraps else None
        return invite.bootstraps[-1].rpartition("/")[2] if failure and failure.kind != "denied" else ""

    def _denial(self) -> str:
        if self.best is not None and self.best.status.role == "syncer":
            return ""
        return next((each.detail for each in self._failures.values() if each.kind == "denied"), "")

    def invite_result(self, principal: Principal, *, trains: bool, serves: bool) -> CheckResult:
        if reason := self._denial():
            return finding_from(f"invite-{reason if reason in ('revoked', 'expired') else 'invalid'}", DENIALS[reason])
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
            if message := finished_message(self._invite.run, folders_of(self._invite.run)):
                return finding("syncer-finished", message.partition("; ")[0], fatal=False)
            return self._moved() or self._unreachable(list(self._failures))
        try:
            manifest_from_bytes(self.manifest_bytes)
        except ManifestError as exc:
            return finding("syncer-incompatible", str(exc))
        status, address = peer.status, address_from_url(peer.url)
        announced = status.served_by.address if status.served_by else ""
        failure = self._failures.get(announced)
        if status.finished:
            return finding("syncer-finished", f"the run is finished ({status.finish_reason})", fatal=False)
        if status.role != "syncer":
            missing = finding("syncer-missing", f"{address} answers, but knows no syncer")
            return self._unreachable([announced]) if failure else self._moved() or missing
        if failure and not failure.is_local:
            detail = f"it answers at {address}, but announces {announced}, which fails from here: {failure.detail}"
            return finding("syncer-address-wrong", detail, fatal=False)
        return passed("syncer", f"{address} serves {status.name} in term {status.term}")

    def _moved(self) -> CheckResult | None:
        address = next(iter(self._referrals()), "")
        if not address or address in self._failures or address in self._peers:
            return None
        detail = f"the run is listed at {address}, which the invite does not name; `join` will try it"
        return finding("syncer-moved", detail, f"add --contact {address} to check it too", fatal=False)

    def _unreachable(self, addresses: list[str]) -> CheckResult:
        is_guessed = not self._has_contacts and not self._referrals()
        if not addresses or (is_guessed and any(each.failure is None for each in self._bootstraps)):
            return finding("syncer-moved", "the invite has no address of the syncer", fatal=False)
        address = next((each for each in self._referrals() if each in addresses), addresses[0])
        failure, host = self._failures[address], endpoint_of(address)[0]
        detail = f"{address}: {failure.detail}"
        if failure.is_local:
            return skipped("syncer", f"{address}: see the {failure.kind} check")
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
        if is_loopback(address) and not all(is_loopback(each.host) for each in self._bootstraps):
            return finding("syncer-address-wrong", f"{detail}; this address works only on the syncer's own machine")
        if not self._peers and address in self._referrals():
            detail += "; the directory still lists it, so it has just stopped or can't be reached at that address"
        if {each.is_http for each in self._bootstraps if each.failure is None} == {False}:
            detail += "; if a standby took over, `join` will find it in the DHT, which was not searched"
        if failure.kind == "refused":
            local = "; this address works only on the syncer's own machine" if is_loopback(address) else ""
            return finding("syncer-down", detail + local)
        private = "; a private address works only inside its own network or VPN" if is_private(address) else ""
        return finding("syncer-unreachable", detail + private)
