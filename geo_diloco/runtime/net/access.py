"""Decide a peer's rights from its credential, the manifest and the current access policy."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import Callable

from geo_diloco.common.tables import put_newest
from geo_diloco.errors import RefusedError
from geo_diloco.manifest import PeerId, RunId, RunManifest
from geo_diloco.protocol.access import AccessRole, Rights, is_run_open
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.credentials import ROLES, Credential

RECHECK_S = 2.0
"""How often open connections and transfers are checked against the policy and the clock."""
STANDBYS_MAX = 1024
LIMITED_INVITES_MAX = 32_768
DENIAL_PARTS = {
    "missing": ("this run is private and the invite has no token", "ask the run's owner for an invite"),
    "invalid": ("the invite's token is wrong or was replaced", "ask the run's owner for a new invite"),
    "rotated": ("the run's owner rotated the token, which ended this invite", "ask for a new one"),
    "expired": ("the invite has expired", "ask the run's owner for a new one"),
    "revoked": ("the run's owner revoked this peer or its invite", "ask the owner for access"),
    "used-up": ("this invite is in use on as many machines as it allows", "ask the run's owner for another"),
    "not-learner": ("a viewer invite can't train", "use --no-train, or ask the run's owner for a learner invite"),
    "not-standby": ("only a standby invite can serve", "join as a learner, or ask the run's owner for one"),
    "tls-required": ("this run requires TLS", "a reverse proxy must also use it to reach the peer"),
}
"""The problem and the remedy for each reason to deny access. Each full message must fit a WebSocket close frame."""
DENIALS = {reason: "; ".join(parts) for reason, parts in DENIAL_PARTS.items()}


class AccessDenied(RefusedError):
    def __init__(self, reason: str) -> None:
        problem, remedy = DENIAL_PARTS[reason]
        super().__init__(f"not admitted: {problem}", remedy=remedy)
        self.reason = reason


class Recheck:
    """Calls `check` every `RECHECK_S` until cancelled. If `check` raises AccessDenied, calls `on_denied` and stops."""

    def __init__(self, check: Callable[[], object], on_denied: Callable[[AccessDenied], None]) -> None:
        self._check, self._on_denied = check, on_denied
        self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._run)

    def cancel(self) -> None:
        self._timer.cancel()

    def _run(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(RECHECK_S, self._run)
        try:
            self._check()
        except AccessDenied as exc:
            self.cancel()
            self._on_denied(exc)


class AccessControl:
    """Checks peers' rights for every HTTP route and at both ends of every control connection."""

    def __init__(
        self, manifest: RunManifest, policy: PolicyStore, own: Principal, *, clock: Callable[[], float] = time.time
    ) -> None:
        self.policy, self.own = policy, own
        self._manifest = manifest
        self._owner, self._clock = manifest.founder, clock
        self._first_key = manifest.token_key
        if self.is_private and not self._first_key and own.credential and own.credential.grant is None:
            self._first_key = own.credential.key  # older manifests name no key, but every peer has the token
        self._stored_serial = policy.current.serial
        self._standbys: dict[PeerId, Credential | None] = {}
        self._machines_max: dict[str, int] = {}

    @classmethod
    def without_roles(cls, own: Principal) -> AccessControl:
        """Admit everyone, for a server that belongs to no real run."""
        manifest = RunManifest(admission="open")
        return cls(manifest, PolicyStore(manifest), own)

    @property
    def is_private(self) -> bool:
        return not is_run_open(self._manifest, self.policy.current)

    def check(self, peer: PeerId, credential: Credential | None, needed: AccessRole = "viewer") -> Rights:
        """Return the rights of a peer that has proved its identity. Raises AccessDenied."""
        rights = self._rights(peer, credential)
        if rights.role == "standby":
            put_newest(self._standbys, peer, credential, STANDBYS_MAX)
        if ROLES.index(rights.role) < ROLES.index(needed):
            raise AccessDenied(f"not-{needed}")
        return rights

    def machines_max(self, invite: str) -> int:
        """Return the limit of an invite that `check` has seen, or 0 if it has none. Only the syncer can enforce it."""
        return self._machines_max.get(invite, 0)

    def is_standby(self, peer: PeerId) -> bool:
        """Whether the peer has standby rights now, by its identity or by a credential that it showed earlier."""
        try:
            return self._rights(peer, self._standbys.get(peer)).role == "standby"
        except AccessDenied:
            return False

    def has_lost_role(self, peer: PeerId) -> bool:
        """Whether the peer is revoked, or was a standby and no longer is."""
        return self.policy.current.revokes(peer) or (peer in self._standbys and not self.is_standby(peer))

    def own_rights(self, needed: AccessRole = "viewer") -> Rights:
        return self.check(self.own.identity.peer_id, self.own.credential, needed)

    def check_own(self, needed: AccessRole) -> None:
        """Raise AccessDenied if this peer certainly lacks the `needed` role.

        Doubtful cases are left to the servers: an unknown token may be newer than this peer's policy, a revocation
        stored before this process started may have been lifted, and an expiry may be due to a wrong local clock.
        """
        try:
            self.own_rights(needed)
        except AccessDenied as exc:
            is_new_policy = self.policy.current.serial > self._stored_serial
            if {"invalid": False, "revoked": is_new_policy, "expired": needed == "standby"}.get(exc.reason, True):
                raise

    async def watch_own(self, needed: AccessRole) -> None:
        """Raise AccessDenied when this peer loses the role."""
        while True:
            await asyncio.sleep(RECHECK_S)
            self.check_own(needed)

    def _rights(self, peer: PeerId, credential: Credential | None) -> Rights:
        if peer == self._owner:
            return Rights(peer=peer, role="standby")
        kept = self.policy.current.kept_rights(peer)
        try:
            presented = self._require_valid(self._granted(peer, credential))
        except AccessDenied:
            if kept is None:
                raise
            return self._require_valid(kept)
        if kept is not None and (credential is None or ROLES.index(kept.role) > ROLES.index(presented.role)):
            return presented if self._denial_reason(kept) else kept
        return presented

    def _granted(self, peer: PeerId, credential: Credential | None) -> Rights:
        policy = self.policy.current
        current_key = policy.token_key or self._first_key
        if not current_key and not self.is_private and (credential is None or credential.grant is None):
            return Rights(peer=peer, role="standby")  # an older open run has no roles
        if credential is None:
            if self.is_private:
                raise AccessDenied("missing")
            return Rights(peer=peer, role="learner")
        if not _is_authentic(credential, self.own.run, self._owner, peer):
            raise AccessDenied("invalid")
        if credential.key == current_key:
            return Rights(peer=peer, role="standby")
        if (grant := credential.grant) is None:
            raise AccessDenied("rotated" if credential.key == self._first_key else "invalid")
        if grant.generation < policy.generation:  # a later generation only means that our policy is out of date
            raise AccessDenied("rotated")
        if grant.machines:
            put_newest(self._machines_max, grant.key, grant.machines, LIMITED_INVITES_MAX)
        return Rights(peer=peer, role=grant.role, invite=grant.key, name=grant.name, expires=grant.expires)

    def _require_valid(self, rights: Rights) -> Rights:
        if reason := self._denial_reason(rights):
            raise AccessDenied(reason)
        return rights

    def _denial_reason(self, rights: Rights) -> str:
        if self.policy.current.revokes(rights.peer, rights.invite):
            return "revoked"
        return "expired" if 0 < rights.expires <= self._clock() else ""


@functools.lru_cache(maxsize=8192)
def _is_authentic(credential: Credential, run: RunId, owner: PeerId, peer: PeerId) -> bool:
    return credential.is_authentic(run=run, owner=owner, peer=peer)
