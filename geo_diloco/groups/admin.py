"""Create a group, list its members, and change their rights."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any

from pydantic import TypeAdapter, ValidationError

from geo_diloco.common.observability import printable
from geo_diloco.config import PeerConfig, split_announce, state_root
from geo_diloco.config.peer import make_own_folder
from geo_diloco.errors import ConfigError, DirectoryError, GeoDilocoError, RemoteProtocolError
from geo_diloco.groups.folder import (
    GroupAddress,
    GroupFolder,
    GroupPublishing,
    GroupRecord,
    MemberRecord,
    MemberSighting,
    taking_turns,
    why_no_standby,
)
from geo_diloco.groups.host import POLL_S, ROLL_CALL_S, VOLUNTEERS_PER_S, GroupHost
from geo_diloco.groups.rights import revoke_lost_rights
from geo_diloco.groups.stakes import founder_folders
from geo_diloco.manifest import RunId
from geo_diloco.monitoring.public_page.render import page_files
from geo_diloco.monitoring.public_page.summary import PublicSummary
from geo_diloco.node.addresses.invites import lan_addresses
from geo_diloco.node.addresses.settings import address_warning, relays_of
from geo_diloco.node.folder.rundir import is_held
from geo_diloco.node.publishing.location import PublicLocation, check_settings
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.runtime.discovery.contacts import Contacts, read_contacts, write_contacts
from geo_diloco.runtime.net.port_mapping import UpnpRouter
from geo_diloco.runtime.wire.group import PAUSE_S_MAX, GroupStage, MemberState
from geo_diloco.runtime.wire.published import PEOPLE_FILE, SUMMARY_FILE
from geo_diloco.runtime.wire.urls import host_port, route_of


class _Served(Exception):
    """Another command serves the group."""


def _give_up() -> None:
    raise _Served


def create_group(
    folder: GroupFolder,
    config: PeerConfig,
    *,
    port_mapping: bool,
    is_public: bool,
    keeps_address: bool,
    warn: Callable[[str], None],
) -> None:
    """Create a group, or change its address or its page's, after trying those. Raises UserError."""
    earlier = folder.read() if folder.exists else None
    if earlier is not None and is_public and earlier.public is None:
        raise ConfigError(
            f"--public: {folder.name} is private, and its members have not agreed to train in public",
            remedy="create the public group under another name",
        )
    is_public = is_public or (earlier is not None and earlier.public is not None)
    if (config.publish or config.public_url) and not is_public:
        remedy = "add --public for a new group, or give --publish to `start` for a private run"
        raise ConfigError("--publish: only a public group has a page", remedy=remedy)
    check_settings(config, config.public_url, state_root())
    public = GroupPublishing(publish=config.publish, public_url=config.public_url) if is_public else None
    address = None if earlier and keeps_address else _checked_address(folder, config, port_mapping, warn)
    if config.publish:
        make_own_folder(folder.root)
        location = PublicLocation(config.publish)
        location.check(RunId(folder.identity().peer_id))
        location.claim(RunId(folder.identity().peer_id))
    if address is not None:
        _move(folder, address, public, warn)
    if config.publish:
        with folder.editing() as record:
            record.public = public


def _checked_address(
    folder: GroupFolder, config: PeerConfig, port_mapping: bool, warn: Callable[[str], None]
) -> GroupAddress:
    relays = relays_of(config)
    if not relays:
        address = _direct_address(config, port_mapping=port_mapping, warn=warn)
    elif port_mapping:
        raise ConfigError("--relay and --port-mapping both say how members reach this machine; give only one")
    else:
        asyncio.run(check_relay(config, must_answer=True, warn=warn))
        route = route_of(folder.identity().peer_id)
        address = GroupAddress(relay=config.relay, contacts=tuple(f"{each.endpoint}/{route}" for each in relays))
    return address


def _move(
    folder: GroupFolder, address: GroupAddress, public: GroupPublishing | None, warn: Callable[[str], None]
) -> None:
    earlier = folder.set_address(address, public)
    if earlier.relay and address.relay and earlier != address:
        _spread_relays(folder, warn)
    elif earlier.contacts[:1] != address.contacts[:1]:
        warn("the group's address has changed, so each member must join again, with the new invite")


def _spread_relays(folder: GroupFolder, warn: Callable[[str], None]) -> None:
    """Tell the members of new relays, and this machine's commands where the standbys are now."""
    record = folder.read()
    for run in record.awaited:
        standbys = Contacts(tuple(record.standby_addresses(run)))
        for each in founder_folders(run):
            with suppress(OSError, RemoteProtocolError):  # the founder reports a damaged file
                write_contacts(each.contacts, standbys.before(read_contacts(each.contacts)))
    if not record.members:
        return
    _call_roll(folder, warn)
    deadline = time.monotonic() + 2 * ROLL_CALL_S  # the command that serves the group must first notice the change
    while not _has_told_all(folder.read()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    if uninformed := folder.read().uninformed():
        names = printable(", ".join(each.name for each in uninformed.values()))
        warn(f"these members know none of the new relays, and need the new invite if the old ones are gone: {names}")


def _has_told_all(record: GroupRecord) -> bool:
    return all(set(each.contacts).issuperset(record.address.contacts) for each in record.members.values())


def _direct_address(config: PeerConfig, *, port_mapping: bool, warn: Callable[[str], None]) -> GroupAddress:
    host, outside_port = split_announce(config.announce)
    port = config.port
    if not (host or port_mapping):
        raise ConfigError(
            "members need a way to reach this machine",
            remedy="give --port-mapping if your router allows UPnP, --announce HOST if they can reach it already, or "
            "--relay with the address that `geo-diloco relay HOST` prints on a public server",
        )
    if outside_port or config.announce.startswith("https://"):
        raise ConfigError(f"--announce {config.announce}: give only a host, and set the port with --port")
    if port_mapping:
        router = UpnpRouter()
        with router.forwarding((port, port + 1), warn):
            host = host or router.outside_host
    announce = f"[{host}]" if ":" in host else host
    config = config.model_copy(update={"host": "0.0.0.0", "announce": announce})
    if warning := address_warning(config, host_port(host, port)):
        warn(warning)
    contacts = (host_port(host, port), *lan_addresses(config, port))
    return GroupAddress(host=announce, port=port, port_mapping=port_mapping, contacts=contacts)


def _call_roll(folder: GroupFolder, warn: Callable[[str], None]) -> None:
    """Unless a run serves the group, serve it until all members have checked in."""
    with ExitStack() as stack:
        try:
            stack.enter_context(taking_turns(folder.turn, _give_up))
            host = GroupHost(folder, GroupStage.CLOSED, warn)
            with host.serving():
                host.wait_roll_call()
        except _Served:
            pass
        except ConfigError as error:
            warn(f"the members can't be asked: {error}")


def close_group(folder: GroupFolder, warn: Callable[[str], None]) -> None:
    """Take the invitation off a public group's page, and send its volunteers away. Raises UserError."""
    record = folder.read()
    if record.public is None:
        remedy = "dismiss each member with `geo-diloco group remove`"
        raise ConfigError(f"{folder.name} is private, so it has no page and no volunteers", remedy=remedy)

    def refuse() -> None:
        remedy = "end it with `geo-diloco finish`, and let its `start` command return"
        raise ConfigError(f"a run of {folder.name} is going on", remedy=remedy)

    if record.ongoing:
        refuse()
    with taking_turns(folder.turn, refuse):
        if record.public.publish:
            _stop_inviting(PublicLocation(record.public.publish))
        with folder.editing() as edited:
            edited.is_closed = True
        machines = sum(row.machines for stage in folder.stages() for row in stage.people)
        host = GroupHost(folder, GroupStage.CLOSED, warn)
        with host.serving():
            host.wait_roll_call()
            time.sleep(min(PAUSE_S_MAX, machines / VOLUNTEERS_PER_S))  # the more there are, the more rarely they ask


def _stop_inviting(location: PublicLocation) -> None:
    with suppress(ValidationError):  # no run has written the page
        summary = TypeAdapter(PublicSummary).validate_json(location.read_page(SUMMARY_FILE))
        files = page_files(replace(summary, invite=""))
        del files[PEOPLE_FILE]  # it stays as it is
        location.write_page(files)


def list_members(folder: GroupFolder, warn: Callable[[str], None]) -> list[dict[str, Any]]:
    """Ask the members, and describe them."""
    _call_roll(folder, warn)
    sightings = folder.sightings()
    rows = []
    record = folder.read()
    for key, member in record.members.items():
        seen = sightings.get(key, MemberSighting())
        rows.append(
            {
                "id": key,
                "name": member.name,
                "peers": member.peers,
                "device": member.device,
                "state": seen.state if seen.is_online else MemberState.OFFLINE,
                "detail": seen.detail if seen.is_online else "",
                "seen_at": seen.at or None,
                "runs": member.runs,
                "tokens": member.tokens,
                "trusted": member.is_trusted,
                "stands_by": seen.stands_by(seen.run),
                "holds_model": any(map(member.holds_model, record.awaited)),
                "standby_obstacle": _obstacle(record, seen) if member.is_trusted else "",
            }
        )
    return sorted(rows, key=lambda row: str(row["name"]))


def _obstacle(record: GroupRecord, seen: MemberSighting) -> str:
    """Say why a member can't take over, unless that is only because it is offline or resting."""
    if not seen.is_online or seen.state == MemberState.RESTING:
        return ""
    return why_no_standby(seen, has_relay=bool(record.address.relay))


def find_members(folder: GroupFolder, wanted: Sequence[str], warn: Callable[[str], None]) -> dict[str, MemberRecord]:
    """Return the members with these names or ids, by their ids. Raises ConfigError.

    All are asked first, since a machine is known only once it has met the owner, and another may have taken its name.
    """
    _call_roll(folder, warn)
    record = folder.read()
    everybody = record.members | record.departed
    keys = [folder.find(record, each) for each in wanted]
    return {key: everybody[key] for key in keys}


def trust_members(folder: GroupFolder, keys: Sequence[str]) -> list[str]:
    """Trust the members with these ids, and say what has changed. Raises ConfigError."""
    folder.trust(keys, is_trusted=True)
    record = folder.read()
    sightings = folder.sightings()
    lines = []
    for key in keys:
        member = record.members[key]
        obstacle = _obstacle(record, sightings.get(key, MemberSighting()))
        outcome = f"is trusted, but {obstacle}" if obstacle else f"may now take over the runs of {folder.name}"
        lines.append(f"{member.describe(key)} {outcome}")
    is_unfinished = bool(record.ongoing) and record.ongoing not in record.waiting_models()
    is_detached = is_unfinished and not any(is_held(each.root) for each in founder_folders(record.ongoing))
    if is_detached and not set(keys) <= record.holders(record.ongoing).keys():
        lines.append("In the run that goes on without this machine, that holds once you repeat its command.")
    return lines


def revoke_in_awaited_runs(folder: GroupFolder, warn: Callable[[str], None]) -> None:
    """Apply the members' rights to each run of which a member may have a copy, whatever other command is running.

    No member serves any other run. The command that serves or resumes such a run applies them.
    """
    record = folder.read()
    for run in reversed(record.awaited):
        is_served = run == record.ongoing and run not in record.waiting_models()
        for each in founder_folders(run):
            try:
                revoke_lost_rights(each.root, record.members, is_served=is_served)
            except DirectoryError:
                if is_served:
                    warn(f"run {run[:8]} has no syncer within reach now; repeat its command to tell all its machines")
            except GeoDilocoError as error:
                warn(f"nothing was revoked in run {run[:8]}, and its command will try again: {error}")
