"""Revoke peers and invites, and undo revocations and automatic exclusions."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.common.peer_names import ID_PREFIX_MIN
from geo_diloco.errors import ConfigError, SlowError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.access import PARDONS_MAX, Pardon, Rights
from geo_diloco.protocol.ballots import majority
from geo_diloco.tools.admin.access.folder import OwnerFolder, owner_folder
from geo_diloco.tools.admin.access.publisher import Delivery, PolicyPublisher, publishing
from geo_diloco.tools.admin.locate import names_known_to

RETIRE_S = 30.0
_FORCE_HINT = "use --force, and then `geo-diloco reform RUN_DIR --electors all-live` if no syncer is elected"


def revoke(run_dir: Path, target: str, *, force: bool = False, contacts: Sequence[str] = ()) -> dict[str, Any]:
    """Revoke one machine, given by its name or id, or all holders of a named invite.

    Unless `force` is set, peers that the run depends on first stop being the syncer or electors.
    """
    with owner_folder(run_dir, contacts) as owner:
        return asyncio.run(_revoke(owner, target, force=force))


def revoke_invites(run_dir: Path, names: Collection[str], *, force: bool, waits: bool) -> None:
    """Revoke several named invites in one change, as `revoke` does. `waits` is as for `publishing`."""

    async def send(owner: OwnerFolder) -> None:
        keys = [each.key for each in owner.invites if each.name in names]
        async with publishing(owner, waits=waits) as publisher:
            await _publish_revocation(publisher, [], keys, force=force)

    with owner_folder(run_dir) as owner:
        asyncio.run(send(owner))


def pardon(run_dir: Path, target: str, *, contacts: Sequence[str] = ()) -> dict[str, Any]:
    """Lift the revocation of a peer or a named invite. A peer's offences and exclusion are cleared too."""
    with owner_folder(run_dir, contacts) as owner:
        return asyncio.run(_pardon(owner, target))


async def _revoke(owner: OwnerFolder, target: str, *, force: bool) -> dict[str, Any]:
    async with publishing(owner) as publisher:
        peers, keys = _resolve(publisher, target)
        if not (keys or peers):
            raise ConfigError(f"{target} is the founder, whose key owns the run; stop it with `geo-diloco leave`")
        rights = publisher.rights()
        state, affected = await _publish_revocation(publisher, peers, keys, force=force)
    notes = _rejoin_notes(owner, rights.get(peers[0]) if peers else None, is_peer=bool(peers))
    name = target if keys else None
    return publisher.outcome(state, notes) | {"peers": sorted(affected), "name": name}


async def _publish_revocation(
    publisher: PolicyPublisher, peers: Sequence[PeerId], keys: Sequence[str], *, force: bool
) -> tuple[Delivery, set[PeerId]]:
    """Return how far the revocation of these peers and invites got, and the peers that it affects."""
    owner = publisher.owner
    affected = {*peers, *(each.peer for each in publisher.rights().values() if each.invite in keys)}
    if not force:
        await _retire(publisher, affected)
    policy = replace(
        owner.policy,
        revoked_peers=tuple(sorted({*owner.policy.revoked_peers, *peers})),
        revoked_invites=tuple(sorted({*owner.policy.revoked_invites, *keys})),
    )
    return await publisher.publish(policy), affected


async def _pardon(owner: OwnerFolder, target: str) -> dict[str, Any]:
    async with publishing(owner) as publisher:
        peers, keys = _resolve(publisher, _id_of_suspect(publisher, target))
        policy = owner.policy
        if keys and keys[-1] not in policy.revoked_invites:
            raise ConfigError(f"invite {target!r} is not revoked; to pardon a learner, give its id from `status`")
        pardons = [each for each in policy.pardons if each.peer not in peers]
        pardons += [Pardon(peer, policy.serial + 1) for peer in peers]
        policy = replace(
            policy,
            revoked_peers=tuple(each for each in policy.revoked_peers if each not in peers),
            revoked_invites=tuple(each for each in policy.revoked_invites if each not in keys[-1:]),
            pardons=tuple(pardons[-PARDONS_MAX:]),
        )
        state = await publisher.publish(policy)
    name, notes = target if keys else None, ["a peer that has exited must join again, with a valid invite"]
    return publisher.outcome(state, notes) | {"peers": peers, "name": name}


def _id_of_suspect(publisher: PolicyPublisher, target: str) -> str:
    """Return the id of the one suspect or excluded learner of this name, or else `target`.

    Learners choose their own names, so an invite's name comes first.
    """
    is_invite = any(each.name == target for each in publisher.owner.invites)
    statuses = [each.status for each in publisher.servers]
    named = {
        each.peer
        for status in statuses
        for each in status.standings
        if target in (each.host, status.names.get(each.peer))
    }
    return named.pop() if len(named) == 1 and not is_invite else target


def _resolve(publisher: PolicyPublisher, target: str) -> tuple[list[PeerId], list[str]]:
    """Return either one machine's peers without the founder, or the keys of the invites so named, oldest first."""
    owner = publisher.owner
    if keys := [each.key for each in owner.invites if each.name == target]:
        return [], keys
    names = names_known_to(publisher.servers)
    known: set[str] = {owner.manifest.founder, *owner.policy.revoked_peers, *publisher.rights(), *names.machines}
    known.update(each.peer for each in owner.policy.kept)
    for status in (each.status for each in publisher.servers):
        known.update([status.peer], status.names, status.election.roster if status.election else ())
        known.update([each.peer for each in status.learners], [each.peer for each in status.standings])
    found = names.matching(target, sorted(known))
    is_too_short = len(target) < ID_PREFIX_MIN and not any(names.has_name(each, target) for each in found)
    if re.fullmatch(r"[0-9a-f]{64}", target):  # of a peer that nobody remembers, or of a group's member
        found = list(dict.fromkeys((*found, target)))
    elif is_too_short or not found:
        ids = "`geo-diloco status --verbose` shows ids" if publisher.servers else "no peer answers, so give a full id"
        raise ConfigError(f"{target[:40]!r} names no invite or peer: `geo-diloco access RUN_DIR` lists invites; {ids}")
    else:
        found = list(names.find(target, found))
    return [PeerId(each) for each in found if each != owner.manifest.founder], []


async def _retire(publisher: PolicyPublisher, peers: Collection[PeerId]) -> None:
    """Ask the run to replace `peers` as syncer and electors, and wait until it no longer depends on them.

    This precedes their revocation, because changing the roster may need their votes.
    """

    def is_safe() -> bool:
        syncer = publisher.syncer
        if syncer is None or syncer.election is None or syncer.peer in peers:
            return False
        staying = {each.peer for each in syncer.election.electors if each.here}.intersection(publisher.rights())
        return len(staying.difference(peers)) >= majority(len(syncer.election.roster))

    syncer, owner = publisher.syncer, publisher.owner
    if syncer is None or syncer.election is None or syncer.finished or is_safe():
        return
    standbys = {each.peer for each in syncer.election.standbys or ()}
    if syncer.peer in peers and standbys.issubset(peers):
        raise ConfigError(
            f"{syncer.peer_names.id_of(syncer.peer)} is the syncer and nobody can take over, so nothing was revoked: "
            f"start the founder or a standby and try again, or {_FORCE_HINT}"
        )
    retiring = {syncer.peer, *standbys, *syncer.election.roster}
    if retiring.isdisjoint(peers):
        return
    await publisher.send(replace(owner.policy, retiring=tuple(sorted(each for each in peers if each in retiring))))
    if not await publisher.wait_until(is_safe, RETIRE_S):
        await publisher.send(replace(owner.policy, retiring=()))
        raise SlowError(f"the run still depends on these peers, so nothing was revoked: try again, or {_FORCE_HINT}")


def _rejoin_notes(owner: OwnerFolder, rights: Rights | None, *, is_peer: bool) -> list[str]:
    """Return notes on how a revoked peer could still rejoin."""
    notes = []
    if rights is not None and rights.name:
        notes.append(f"it can return under a new identity until you also revoke its invite, {rights.name!r}")
    elif is_peer and (rights is None or rights.role == "standby"):
        notes.append("its invite still admits a new identity; `geo-diloco rotate-token RUN_DIR` ends all invites")
    if owner.is_run_open:
        notes.append("this run is open, so anyone can return as a new learner; `rotate-token --private` prevents that")
    return notes
