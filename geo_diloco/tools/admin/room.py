"""Ask a run's servers whether they can keep the snapshots that the owner is about to request."""

from __future__ import annotations

import math

from geo_diloco.errors import DiskShortageError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.amendments import Changes
from geo_diloco.runtime.storage.archive import KEPT_MAX, marks_ahead, room_remedy
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.tools.admin.locate import LocatedPeer
from geo_diloco.tools.admin.owner import VerifyingFinder


async def servers_by_room(finder: VerifyingFinder) -> list[tuple[int, RunStatus]]:
    """Return how many more snapshots each server can keep, fullest first. Those that do not say are left out."""
    found: dict[str, tuple[int, RunStatus]] = {}

    async def collect(peer: LocatedPeer) -> None:
        status = peer.status
        if not await finder.may_serve(peer):
            return
        if status.kept is not None and status.kept.room is not None:
            found[status.peer] = status.kept.room, status
        standbys = status.election.standbys if status.election else None
        for each in standbys or ():
            if each.here:
                finder.learn(each.address, PeerId(each.peer))

    await finder.first(collect)
    return sorted(found.values(), key=lambda each: each[0])


def server_name(server: RunStatus) -> str:
    return server.peer_names.in_text(server.peer[:8])


async def check_room(finder: VerifyingFinder, status: RunStatus, changes: Changes) -> list[str]:
    """Raise DiskShortageError if a server can't keep what the changes ask for.

    Without a limit in tokens, no disk holds all multiples of `keep_every`. The result then says how long it lasts.
    """
    in_force = {name: rule.value for name, rule in status.rules.items()}
    rules = in_force | changes.given()
    every = int(rules.get("keep_every", 0))
    end = int(rules.get("tokens", 0))
    is_longer = (end or math.inf) > (int(in_force.get("tokens", 0)) or math.inf)
    if not (changes.keep_every or changes.keep_at or (every and is_longer)):
        return []
    single = int(rules.get("keep_at", 0))
    is_pending = single > status.tokens_total or bool(changes.keep_at)
    wanted = marks_ahead(status.tokens_total, end, every, single if is_pending else 0)
    servers = await servers_by_room(finder)
    if not servers:
        return []
    room, server = servers[0]
    name = server_name(server)
    if room < wanted:
        held = server.kept.count if server.kept else 0
        remedies = []
        if every:
            remedies.append(f"ask for fewer with {'a larger keep_every' if room else 'keep_every=0'}")
        if wanted <= KEPT_MAX:  # no disk holds more
            remedies.append(room_remedy(deleting_helps=held > 0 and room + held >= wanted))
        raise DiskShortageError(
            f"nothing was changed: the server {name} has room for {room:,} more kept snapshots, and needs {wanted:,}",
            remedy=", or ".join(remedies),
        )
    if every and not end:
        return [f"the server {name} has room for {room:,} more kept snapshots, or about {room * every:,} tokens"]
    return []
