"""Create a group, list its members, and change their rights."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

from geo_diloco.config import PeerConfig, split_announce
from geo_diloco.errors import ConfigError, GeoDilocoError
from geo_diloco.groups.folder import GroupAddress, GroupFolder, MemberSighting, taking_turns
from geo_diloco.groups.host import GroupHost
from geo_diloco.groups.runs.crew import revoke_lost_rights
from geo_diloco.manifest import RunId
from geo_diloco.node.addresses.invites import lan_addresses
from geo_diloco.node.addresses.settings import address_warning, relay_of
from geo_diloco.node.folder.finished import local_folders
from geo_diloco.node.startup.relay import check_relay
from geo_diloco.runtime.net.port_mapping import UpnpRouter
from geo_diloco.runtime.wire.group import GroupStage, MemberState
from geo_diloco.runtime.wire.urls import host_port, route_of


class _Served(Exception):
    """Another command serves the group."""


def _give_up() -> None:
    raise _Served


def create_group(folder: GroupFolder, config: PeerConfig, *, port_mapping: bool, warn: Callable[[str], None]) -> None:
    """Create a group, or change its address, after trying the relay or the router. Raises ConfigError."""
    relay = relay_of(config)
    if relay is None:
        address = _direct_address(config, port_mapping=port_mapping, warn=warn)
    elif port_mapping:
        raise ConfigError("--relay and --port-mapping both say how members reach this machine; give only one")
    else:
        asyncio.run(check_relay(config, must_answer=True))
        contact = f"{relay.endpoint}/{route_of(folder.identity().peer_id)}"
        address = GroupAddress(relay=config.relay, contacts=(contact,))
    if folder.set_address(address):
        warn("the group's address has changed, so each member must join again, with the new invite")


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


def list_members(folder: GroupFolder, warn: Callable[[str], None]) -> list[dict[str, Any]]:
    """Describe the members. Unless a run serves the group, serve it until all have checked in."""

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
    sightings = folder.sightings()
    rows = []
    record = folder.read()
    for key, member in record.members.items():
        seen = sightings.get(key, MemberSighting())
        rows.append(
            {
                "id": key,
                "name": member.name,
                "device": member.device,
                "state": seen.state if seen.is_online else MemberState.OFFLINE,
                "detail": seen.detail if seen.is_online else "",
                "seen_at": seen.at or None,
                "runs": member.runs,
                "tokens": member.tokens,
                "trusted": member.is_trusted,
                "stands_by": seen.stands_by(seen.run),
                "holds_model": seen.is_online and any(seen.kept.get(run) for run in record.awaited),
            }
        )
    return sorted(rows, key=lambda row: str(row["name"]))


def change_trust(folder: GroupFolder, members: Sequence[str], *, is_trusted: bool, warn: Callable[[str], None]) -> None:
    """Raises ConfigError for a name that is no member's."""
    try:
        folder.trust(members, is_trusted=is_trusted)
    except ConfigError:  # a machine is listed only once it has met the owner
        list_members(folder, warn)
        folder.trust(members, is_trusted=is_trusted)
    if not is_trusted:
        revoke_in_detached_run(folder, warn)


def revoke_in_detached_run(folder: GroupFolder, warn: Callable[[str], None]) -> None:
    """Apply the members' rights to a run that goes on without this machine. A command that serves it does so too."""
    with suppress(_Served), taking_turns(folder.turn, _give_up):
        record = folder.read()
        folders = local_folders(RunId(record.ongoing)) if record.ongoing else []
        for each in (each for each in folders if each.key.exists()):
            try:
                revoke_lost_rights(each.root, record)
            except GeoDilocoError as error:
                warn(f"the current run will learn of this when you repeat its command: {error.problem}")
