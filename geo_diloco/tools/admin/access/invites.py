"""Issue and list invites, rotate the token, and switch an older run to TLS and roles."""

from __future__ import annotations

import asyncio
import itertools
import math
import re
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from geo_diloco.config.quantities import num_seconds
from geo_diloco.errors import ConfigError, DirectoryError
from geo_diloco.node.folder.credentials import LEARNER_INVITE_NAME
from geo_diloco.protocol.access import KEPT_MAX, AccessPolicy, AccessRole
from geo_diloco.protocol.ballots import majority
from geo_diloco.runtime.storage.people import HiddenStore
from geo_diloco.runtime.wire.credentials import INVITE_MACHINES_MAX, NAME_CHARACTERS_MAX, ROLES, issue_grant, token_key
from geo_diloco.tools.admin.access.folder import OwnerFolder, owner_folder
from geo_diloco.tools.admin.access.publisher import PolicyPublisher, publishing


def create_invite(
    run_dir: Path,
    *,
    role: AccessRole = "learner",
    name: str = "",
    expires: str = "never",
    machines: int = 0,
    contacts: Sequence[str] = (),
) -> dict[str, Any]:
    """Sign a new invite. This needs no live peer, except to switch on roles in a run that has none."""
    if role not in ROLES:
        raise ConfigError(f"--role {role!r}: use one of {', '.join(ROLES)}")
    expiry = _expiry(expires)
    if not 0 <= machines <= INVITE_MACHINES_MAX:
        raise ConfigError(f"--machines {machines}: give a number from 1 to {INVITE_MACHINES_MAX}, or 0 for no limit")
    if machines and role != "learner":
        raise ConfigError(f"--machines limits only learners; leave it out with --role {role}")
    with owner_folder(run_dir, contacts) as owner:
        name = _checked_name(owner, name, role)
        notes = [] if owner.policy.token_key else asyncio.run(_enable(owner, tls=False, roles=True))["notes"]
        run, generation = owner.run, owner.policy.generation
        secret, grant = issue_grant(
            run.identity, run.run, role=role, name=name, expires=expiry, generation=generation, machines=machines
        )
        owner.record(grant)
        if owner.is_run_open and (role == "viewer" or (role == "learner" and (expiry or machines))):
            notes.append("this run is open: anyone who knows its address can train, even without a valid invite")
        invite = replace(owner.template(), secret=secret, grant=grant).to_string()
        return {"invite": invite, **asdict(owner.invites[-1]), "notes": notes}


def access(
    run_dir: Path, *, tls: bool = False, roles: bool = False, publish: bool = False, contacts: Sequence[str] = ()
) -> dict[str, Any]:
    """Return the run's access policy and its issued invites.

    If requested, first enable TLS or roles, or send the policy to the serving peers again.
    """
    with owner_folder(run_dir, contacts) as owner:
        result = asyncio.run(_enable(owner, tls=tls, roles=roles)) if tls or roles or publish else {"notes": []}
        policy = owner.policy
        return result | {
            "serial": policy.serial,
            "admission": "open" if owner.is_run_open else "token",
            "tls": policy.tls,
            "roles": bool(policy.token_key),
            "generation": policy.generation,
            "invites": [asdict(each) | {"state": each.state(policy)} for each in owner.invites],
            "revoked_peers": list(policy.revoked_peers),
            "hidden_names": sorted(HiddenStore(run_dir, run=owner.run.run, owner=owner.manifest.founder).ids),
            "kept": [asdict(each) for each in policy.kept if not policy.revokes(each.peer, each.invite)],
        }


def rotate_token(
    run_dir: Path, *, keep_connected: bool = False, private: bool = False, contacts: Sequence[str] = ()
) -> dict[str, Any]:
    """Replace the token, which invalidates every invite. Connected electors and standbys keep their rights.

    With `private`, an open run admits only the holders of invites from then on.
    """
    with owner_folder(run_dir, contacts) as owner:
        return asyncio.run(_rotate(owner, keep_connected=keep_connected, private=private))


def _made_private(policy: AccessPolicy) -> AccessPolicy:
    """Return the policy that closes an open run."""
    if not policy.tls:
        raise ConfigError("--private needs TLS, which this run does not require", remedy="run `access --tls` first")
    return replace(policy, is_made_private=True)


async def _rotate(owner: OwnerFolder, *, keep_connected: bool, private: bool) -> dict[str, Any]:
    is_closing = private and owner.is_run_open
    async with publishing(owner) as publisher:
        policy = _rotated_policy(publisher, keep_connected=keep_connected)
        if is_closing:
            policy = _made_private(policy)
        dropped = publisher.rights().keys() - {each.peer for each in policy.kept} - {owner.manifest.founder}
        state = await publisher.publish(policy)
    invite, learner_invite = owner.save()
    notes = ["check the kept peers, and `geo-diloco revoke` any that you do not know"] if policy.kept else []
    if owner.is_run_open:
        notes.append("this run is open: anyone who knows its address can still train; --private ends that")
    if is_closing:
        notes.append("this run is now private for good")
    return publisher.outcome(state, notes) | {
        "invite": invite,
        "learner_invite": learner_invite,
        "kept": [asdict(each) for each in policy.kept],
        "dropped": sorted(dropped),
    }


async def _enable(owner: OwnerFolder, *, tls: bool, roles: bool) -> dict[str, Any]:
    async with publishing(owner) as publisher:
        policy, notes = owner.policy, []
        if roles and not policy.token_key:
            if not owner.is_run_open:
                policy = replace(policy, token_key=token_key(owner.token(0)))
                notes.append("roles are now on; the old invite keeps all rights until `geo-diloco rotate-token`")
            else:
                policy = _rotated_policy(publisher, keep_connected=False)
                kept = ", ".join(each.peer[:8] for each in policy.kept if each.role == "standby") or "none"
                notes.append(
                    f"roles are now on, and the old invite admits only learners. Standbys that keep their place: "
                    f"{kept}. Other standbys need the new invite in {owner.folder.invite}"
                )
        return publisher.outcome(await publisher.publish(replace(policy, tls=policy.tls or tls)), notes)


def _rotated_policy(publisher: PolicyPublisher, *, keep_connected: bool) -> AccessPolicy:
    """Build the access policy for the next token, with the list of peers that keep their rights.

    A listed peer that has standby rights but is not serving now keeps only learner rights.
    """
    owner, syncer, kept = publisher.owner, publisher.syncer, []
    if not publisher.is_stopped:
        rights = {
            peer: each for peer, each in publisher.rights().items() if not owner.policy.revokes(peer, each.invite)
        }
        election = syncer.election if syncer else None
        if election is None or len(rights.keys() & election.roster) < majority(len(election.roster)):
            raise DirectoryError(
                "no syncer with a majority answers, so a new token could lock out the run's electors and nothing "
                "was changed; start the run, or name a peer with --contact"
            )
        members = (election.seat, *election.electors, *(election.standbys or ()))
        serving = {each.peer for each in members if each.address} | {each.status.peer for each in publisher.servers}
        for peer, each in sorted(rights.items()):
            if peer != owner.manifest.founder and (keep_connected or peer in serving or peer in election.roster):
                kept.append(replace(each, role="learner") if each.role == "standby" and peer not in serving else each)
    if len(kept) > KEPT_MAX:
        raise ConfigError(f"--keep-connected keeps at most {KEPT_MAX} peers, and {len(kept)} are connected; omit it")
    generation = owner.policy.generation + 1
    key = token_key(owner.token(generation))
    return replace(owner.policy, token_key=key, generation=generation, kept=tuple(kept), revoked_invites=())


def _expiry(text: str) -> int:
    if text == "never":
        return 0
    try:
        seconds = num_seconds(text) if text.rstrip()[-1:].isalpha() else 0
    except ValueError:
        seconds = 0
    if not 0 < seconds <= 3650 * 86400:
        raise ConfigError(f"--expires {text[:40]!r}: give a duration such as 30m, 12h or 7d (up to 3650d), or never")
    return math.ceil(time.time() + seconds)


def _checked_name(owner: OwnerFolder, name: str, role: str) -> str:
    if not name:
        used = {each.name for each in owner.invites}
        return next(each for number in itertools.count(1) if (each := f"{role}-{number}") not in used)
    if len(name) > NAME_CHARACTERS_MAX or not name.isprintable() or re.fullmatch(r"[0-9a-f]{8,}|\s+", name):
        raise ConfigError(
            f"--name: use up to {NAME_CHARACTERS_MAX} printable characters that do not look like a peer id"
        )
    if name in {LEARNER_INVITE_NAME, *(each.name for each in owner.invites if each.state(owner.policy) == "valid")}:
        raise ConfigError(f"--name {name!r} is taken by another invite; choose another name")
    return name
