"""Answer a group's members, while one of the owner's commands runs."""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from geo_diloco.common.proxies import ConnectError
from geo_diloco.common.relay_address import parse_relays
from geo_diloco.common.retry import cancel_all
from geo_diloco.common.tables import put_newest
from geo_diloco.errors import ConfigError, RunDirError
from geo_diloco.groups.folder import (
    MEMBERS_MAX,
    PRINTED_ID,
    GroupAddress,
    GroupFolder,
    GroupRecord,
    MemberRecord,
    MemberSighting,
    RunCopy,
)
from geo_diloco.groups.member import SEARCH_S
from geo_diloco.node.api.thread import NodeThread
from geo_diloco.runtime.discovery.addresses import wildcard_socket
from geo_diloco.runtime.net.port_mapping import UpnpRouter
from geo_diloco.runtime.net.relay import RelayRefusedError
from geo_diloco.runtime.net.relay_watch import silence_text
from geo_diloco.runtime.server.group import port_error, serving_group
from geo_diloco.runtime.server.registrations import Registrations
from geo_diloco.runtime.server.relayed import setting_error
from geo_diloco.runtime.server.responses import Refusal
from geo_diloco.runtime.wire.group import (
    PAUSE_S_MAX,
    STANDBYS_MAX,
    Announcement,
    CheckIn,
    GroupStage,
    MemberState,
    admission_proof,
)
from geo_diloco.runtime.wire.releases import THIS_RELEASE
from geo_diloco.runtime.wire.urls import public_contacts

ROLL_CALL_S = SEARCH_S + 2.0
"""After this long, every member that is running has found the owner."""
SAVE_S = 1.0
POLL_S = 0.05
FOLLOW_S = 1.0
"""How often the group's record is read for new relays."""
VOLUNTEERS_KEPT = 8192
VOLUNTEERS_PER_S = 100
"""The check-ins that all volunteers together are asked to keep to."""
_HAS_RUN = (GroupStage.GATHERING, GroupStage.TRAINING)


@dataclass(frozen=True, kw_only=True)
class GroupNotice:
    """What the members are told."""

    stage: GroupStage
    run: str = ""
    title: str = ""
    bases: Mapping[str, int] = field(default_factory=dict)
    invites: Mapping[str, str] = field(default_factory=dict)
    """By member. One that has none yet is told that the run is being prepared."""
    standby_invites: Mapping[str, str] = field(default_factory=dict)
    public_invite: str = ""
    """The run's invite for volunteers, which has no credential."""


class GroupHost:
    """Use it from one thread. It answers in another. The caller must hold the folder's `turn`."""

    def __init__(self, folder: GroupFolder, stage: GroupStage, warn: Callable[[str], None]) -> None:
        self.folder = folder
        self.notice = GroupNotice(stage=stage)
        self._warn = warn
        self._record = folder.read()
        self._read_at = time.monotonic()
        self._address = self._record.address
        self._volunteers: dict[str, MemberSighting] = {}
        """The oldest check-in comes first. Nothing of them is stored."""
        self._sightings = {key: MemberSighting(at=each.at) for key, each in folder.sightings().items()}
        self._told: dict[str, GroupStage] = {}
        self._saved_at = 0.0
        self._opened_at = 0.0
        self._registrations: Registrations | None = None
        self.is_cut_off = False
        """Whether the group has relays, and none of them works."""

    @contextmanager
    def serving(self) -> Iterator[None]:
        """Raises ConfigError if all relays, the router or the port fail."""
        address = self._address
        with ExitStack() as stack:
            if address.port_mapping:
                stack.enter_context(_forwarding(self.folder.name, address, self._warn))
            thread = NodeThread("geo_diloco group")
            stack.callback(thread.stop)
            server = AsyncExitStack()
            stack.callback(lambda: thread.wait(server.aclose()))
            thread.wait(self._open(server))
            self._opened_at = time.monotonic()
            stack.callback(self._save)
            yield

    async def _open(self, server: AsyncExitStack) -> None:
        place = parse_relays(self._address.relay) or self._address.port
        retired = self.folder.read().retired_relays()
        answering = serving_group(self.folder.identity(), self._answer, place, self._on_relay, retired)
        registrations = self._registrations = await server.enter_async_context(answering)
        if registrations is None:
            return
        if not registrations.working and registrations.failures:
            raise setting_error(*next(iter(registrations.failures.items())))
        following = asyncio.create_task(self._follow_record(registrations), name="the group's relays")
        server.push_async_callback(cancel_all, [following])

    async def _follow_record(self, registrations: Registrations) -> None:
        """Use the relays that another command has given the group."""
        while True:
            await asyncio.sleep(FOLLOW_S)
            with suppress(RunDirError):
                address = self.folder.read().address
                if address.relay and address != self._address:
                    self._address = address
                    registrations.use(parse_relays(address.relay))
            self._note_outage()

    def founder_settings(self) -> dict[str, Any]:
        """Return the settings with which members can reach a run's founder. Raises ConfigError."""
        address = self._address
        if address.relay:
            return {"relay": address.relay}
        port = address.port + 1
        try:
            wildcard_socket(port).close()
        except OSError as exc:
            raise port_error(port, exc) from exc
        return {"host": "0.0.0.0", "announce": address.host, "port": port}

    @property
    def has_relay(self) -> bool:
        return bool(self._address.relay)

    @property
    def contacts(self) -> tuple[str, ...]:
        return self._address.contacts

    @property
    def relays(self) -> str:
        """The group's relays now, as in the setting `relay`."""
        return self._address.relay

    def announce(self, **changes: Any) -> None:
        self.notice = replace(self.notice, **changes)

    def members(self) -> dict[str, tuple[MemberRecord, MemberSighting]]:
        """Return each member that has ever checked in, and was not removed."""
        members = self.folder.read().members
        return {key: (each, self._sightings.get(key, MemberSighting())) for key, each in members.items()}

    def wait_roll_call(self) -> None:
        time.sleep(max(0.0, self._opened_at + ROLL_CALL_S - time.monotonic()))

    def wait_members(self, is_done: Callable[[MemberSighting], bool], limit_s: float, *, anew: bool = False) -> None:
        """Wait until the members and volunteers that are online have been told the current stage, and then report this.

        With `anew`, only what they are told from now on counts.
        """
        if anew:
            self._told = {}
        deadline = time.monotonic() + limit_s
        while time.monotonic() < deadline:
            online = {key: each for key, each in (self._volunteers | self._sightings).items() if each.is_online}
            if all(self._told.get(key) == self.notice.stage and is_done(each) for key, each in online.items()):
                return
            time.sleep(POLL_S)

    def _on_relay(self, endpoint: str, failure: ConnectError | None) -> None:
        self._note_outage()

    def _note_outage(self) -> None:
        registrations = self._registrations
        if registrations is None:
            return
        failures = registrations.failures
        if registrations.working:
            self.is_cut_off = False
        elif len(failures) == len(registrations.endpoints) and not self.is_cut_off:
            self.is_cut_off = True
            refusals = [each.problem for each in failures.values() if isinstance(each, RelayRefusedError)]
            problem = refusals[0] if refusals else silence_text(registrations.endpoints)
            remedy = f"start a relay again, or name another with `geo-diloco group create {self.folder.name} --relay`"
            self._warn(f"{problem}; members train on, but nothing is merged until you {remedy}")

    def _answer(self, check_in: CheckIn) -> Announcement:
        key = check_in.member
        reply: dict[str, Any] = {"group": check_in.group, "member": key, "nonce": check_in.nonce}
        reply["release"] = THIS_RELEASE.user_agent
        if self._record.public is not None and check_in.proof == admission_proof("", key):
            return Announcement(**reply, **self._news_for_volunteer(check_in))
        seen = MemberSighting(**check_in.model_dump(include=set(MemberSighting.model_fields)), at=time.time())
        try:
            with self.folder.editing() as record:
                is_member = _admit(record, check_in)
                if is_member and seen.is_online:  # a member that stops reports nothing else
                    _note_copies(record.members[key], seen, record.awaited)
        except RunDirError as error:
            self._warn(str(error))
            raise Refusal(503, "not-now", "the group's folder can't be read") from error
        if not is_member:
            self._sightings.pop(key, None)
            self._told.pop(key, None)
            return Announcement(**reply, stage=GroupStage.REFUSED)
        self._sightings[key] = seen
        if time.monotonic() - self._saved_at >= SAVE_S:
            self._save()
        notice = self.notice
        self._told[key] = notice.stage
        is_trusted = record.members[key].is_trusted
        reply |= {"is_trusted": is_trusted, "ongoing": record.ongoing, "awaited": record.awaited}
        reply["contacts"] = list(self._address.contacts)
        if is_trusted:
            reply["relays"] = self._address.relay
        invite = notice.invites.get(key, "")
        if not invite and notice.stage in _HAS_RUN:
            return Announcement(**reply, stage=GroupStage.PREPARING)
        return Announcement(
            **reply,
            stage=notice.stage,
            run=notice.run,
            title=notice.title[:100],
            invite=invite,
            bases={**notice.bases},
            standby_invite=notice.standby_invites.get(key, "") if is_trusted else "",
            standbys=record.standby_addresses(notice.run)[:STANDBYS_MAX] if record.ongoing == notice.run else [],
        )

    def _news_for_volunteer(self, check_in: CheckIn) -> dict[str, Any]:
        """Return only what a public run tells anybody. Keys cost nothing, so a volunteer causes no write."""
        notice = self.notice
        volunteers = self._volunteers
        seen = MemberSighting(at=time.time(), state=check_in.state)
        put_newest(volunteers, check_in.member, seen, VOLUNTEERS_KEPT)
        put_newest(self._told, check_in.member, notice.stage, VOLUNTEERS_KEPT)
        while seen.at - volunteers[oldest := next(iter(volunteers))].at > 2 * PAUSE_S_MAX:
            del volunteers[oldest]
        if time.monotonic() - self._read_at >= FOLLOW_S:
            self._read_at = time.monotonic()
            with suppress(RunDirError):
                self._record = self.folder.read()
        record = self._record
        if record.is_closed:
            return {"stage": GroupStage.REFUSED}
        news: dict[str, Any] = {"stage": notice.stage, "ongoing": record.ongoing}
        news["contacts"] = list(public_contacts(self._address.contacts))
        news["pause_s"] = min(PAUSE_S_MAX, max(1.0, len(volunteers) / VOLUNTEERS_PER_S))
        if not notice.public_invite:
            return news | {"stage": GroupStage.PREPARING if notice.stage in _HAS_RUN else notice.stage}
        if record.ongoing == notice.run:
            news["standbys"] = record.standby_addresses(notice.run)[:STANDBYS_MAX]
        run = {"run": notice.run, "title": notice.title[:100], "bases": {**notice.bases}}
        return news | run | {"invite": notice.public_invite}

    def _save(self) -> None:
        self._saved_at = time.monotonic()
        with suppress(RunDirError):
            members = self.folder.read().members
            self.folder.save_sightings({key: each for key, each in list(self._sightings.items()) if key in members})


def _admit(record: GroupRecord, check_in: CheckIn) -> bool:
    """Update the record from a check-in, and return whether its sender is a member."""
    key = check_in.member
    if check_in.state == MemberState.LEFT:
        record.dismiss(key)
        return False
    if key not in record.members:
        has_invite = hmac.compare_digest(check_in.proof, admission_proof(record.secret, key))
        if not has_invite or len(record.members) >= MEMBERS_MAX:
            return False
        record.members[key] = record.departed.pop(key, MemberRecord(name=check_in.name))
        record.recall(check_in.kept)
    member = record.members[key]
    if PRINTED_ID.fullmatch(member.name):  # no command takes that for a name
        member.name = check_in.name
    member.contacts = tuple(check_in.contacts) or member.contacts
    member.device = check_in.device
    member.has_gpu = check_in.has_gpu
    return True


def _note_copies(member: MemberRecord, seen: MemberSighting, awaited: list[str]) -> None:
    """Remember what a member holds, because it may be offline when the owner comes to collect that."""
    for run in awaited:
        may_hold = member.is_trusted or run in member.copies
        if run in seen.kept and may_hold:
            member.copies.setdefault(run, RunCopy()).is_finished = seen.kept[run]
        elif not seen.stands_by(run):
            member.copies.pop(run, None)


@contextmanager
def _forwarding(name: str, address: GroupAddress, warn: Callable[[str], None]) -> Iterator[None]:
    router = UpnpRouter()
    is_numeric = address.host.replace(".", "").isdecimal()
    if is_numeric and router.outside_host != address.host:
        raise ConfigError(
            f"the router's address has changed from {address.host}, which the invite names, to {router.outside_host}",
            remedy=f"run `geo-diloco group create {name} --port-mapping` and give the members its invite. With "
            "--announce and a dynamic DNS name, the invite outlasts such changes",
        )
    with router.forwarding((address.port, address.port + 1), warn):
        yield
