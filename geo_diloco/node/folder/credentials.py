"""Keep a peer's credential and the owner's two standing invites in the run directory."""

from __future__ import annotations

import hmac
from contextlib import suppress
from dataclasses import replace

from geo_diloco.errors import InviteError, RemoteProtocolError, RunDirError
from geo_diloco.manifest import RunId
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.access import AccessPolicy
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.credentials import Credential, Grant, grant_token, to_base64, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite

CREDENTIAL_FILE = "credential"
INVITES_FILE = "invites.json"
LEARNER_INVITE_FILE = "invite-learner.txt"
LEARNER_INVITE_NAME = "public"


def save_credential(folder: RunDir, principal: Principal) -> None:
    path = folder.root / CREDENTIAL_FILE
    if principal.credential is None:
        path.unlink(missing_ok=True)
    else:
        atomic_write(path, principal.credential.to_string().encode(), mode=0o600)


def folder_principal(folder: RunDir, run: RunId) -> Principal:
    """Act as the folder's peer. Without a readable key and credential, fall back to its invite, then to no rights."""
    identity = Identity.generate()
    with suppress(OSError, RunDirError, UnicodeDecodeError, RemoteProtocolError):
        if key := next((path for path in (folder.key, folder.identity_key) if path.exists()), None):
            identity = Identity.load_or_create(key)
            return Principal(run, identity, Credential.parse((folder.root / CREDENTIAL_FILE).read_text("ascii")))
    with suppress(OSError, UnicodeDecodeError, InviteError):
        if (invite := Invite.parse(folder.invite.read_text("utf-8"))).run == run:
            return Principal.of_invite(invite, identity)
    return Principal(run, identity)


def write_owner_invites(folder: RunDir, owner: Identity, invite: Invite, policy: AccessPolicy) -> tuple[str, str]:
    """Write and return the owner's invite and the learner invite. `invite` gives the addresses and the token.

    The learner invite is derived from the token, so it stays the same until a rotation. It is empty if it was revoked
    or the policy does not name this token.
    """
    invite, learner, path = replace(invite, grant=None), "", folder.root / LEARNER_INVITE_FILE
    if invite.token and token_key(invite.token) == policy.token_key:
        if policy.generation:
            invite = replace(invite, grant=grant_token(owner, invite.run, invite.token, policy.generation))
        secret = to_base64(hmac.digest(invite.token.encode(), b"geo-diloco learner invite 1", "sha256")[:16])
        grant = Grant(key=token_key(secret), role="learner", name=LEARNER_INVITE_NAME, generation=policy.generation)
        if grant.key not in policy.revoked_invites:
            learner = replace(invite, token="", secret=secret, grant=grant.signed(owner, invite.run)).to_string()
    if learner:
        atomic_write(path, f"{learner}\n".encode(), mode=0o600)
    else:
        path.unlink(missing_ok=True)
    return write_invite(folder, invite), learner


def write_invite(folder: RunDir, invite: Invite) -> str:
    text = invite.to_string()
    atomic_write(folder.invite, f"{text}\n".encode(), mode=0o600 if invite.token or invite.secret else 0o644)
    return text
