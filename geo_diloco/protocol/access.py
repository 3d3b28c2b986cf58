"""Define roles and the access policy, which the owner signs and publishes as an amendment.

A policy is complete, not a difference: the one with the highest serial applies, on any branch.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from geo_diloco.manifest import OPTIONAL, PeerId, RunManifest
from geo_diloco.protocol.reasons import Reason, Why

AccessRole = Literal["viewer", "learner", "standby"]
"""A viewer reads. A learner also trains and may break a tie. A standby, like a holder of the token, may also serve."""

REVOKED_MAX = 1024
"""The most revoked peers and invites that a policy can list, counted together."""
KEPT_MAX = 128
PARDONS_MAX = 128


@dataclass(frozen=True, kw_only=True, slots=True)
class Rights:
    """What a verified credential allows a peer to do."""

    peer: PeerId
    role: AccessRole
    invite: str = ""
    """The public key of the peer's role invite. Empty if the peer used the run's token, or no credential."""
    name: str = ""
    expires: int = 0
    """The expiry as Unix time in seconds, or 0 for none."""


@dataclass(frozen=True, slots=True)
class Pardon:
    """An order to clear a peer's penalty and exclusion.

    It is applied only once, when the chain's access policy first reaches version `serial` or later.
    """

    peer: PeerId
    serial: int


@dataclass(frozen=True, kw_only=True, slots=True)
class AccessPolicy:
    serial: int = 0
    """The policy's version number. It is 0 for the policy that the manifest implies."""
    tls: bool = False
    token_key: str = ""
    """The current token's public key. Empty in a run without roles."""
    generation: int = 0
    """The number of token rotations. Role invites of other generations are invalid."""
    revoked_peers: tuple[PeerId, ...] = ()
    revoked_invites: tuple[str, ...] = ()
    kept: tuple[Rights, ...] = ()
    """The peers that stayed admitted when the token was rotated.

    They are admitted by peer id, without an invite.
    """
    pardons: tuple[Pardon, ...] = ()
    retiring: tuple[PeerId, ...] = ()
    """Peers that are about to be revoked.

    They first give up the syncer's role and their seats, while they can still vote.
    """
    is_made_private: bool = field(default=False, metadata=OPTIONAL, repr=False)
    """Whether the owner has closed a run that began as an open one. Use `is_run_open` to learn what a run is."""

    def revokes(self, peer: PeerId, invite: str = "") -> bool:
        return peer in self.revoked_peers or invite in self.revoked_invites

    def ends_access_of(self, earlier: AccessPolicy) -> bool:
        """Return whether this policy may refuse a peer that an earlier one admitted."""
        return not (
            self.generation == earlier.generation
            and set(self.revoked_peers) <= set(earlier.revoked_peers)
            and set(self.revoked_invites) <= set(earlier.revoked_invites)
            and set(self.kept) >= set(earlier.kept)
        )

    def kept_rights(self, peer: PeerId) -> Rights | None:
        """Return the peer's rights if it is listed in `kept`. The caller must still check revocation and expiry."""
        return next((each for each in self.kept if each.peer == peer), None)


def first_policy(manifest: RunManifest) -> AccessPolicy:
    return AccessPolicy(tls=manifest.tls, token_key=manifest.token_key)


def is_run_open(manifest: RunManifest, policy: AccessPolicy) -> bool:
    """Return whether anybody may read the run and train in it now, without an invite. `policy` is the one in force."""
    return manifest.admission == "open" and not policy.is_made_private


def why_not_policy(policy: AccessPolicy) -> Reason | None:
    """Return why the policy can't be published, or None."""
    if (revoked := len(policy.revoked_peers) + len(policy.revoked_invites)) > REVOKED_MAX:
        return Why.TOO_MANY_REVOKED(REVOKED_MAX, revoked)
    if len(policy.kept) > KEPT_MAX:
        return Why.TOO_MANY_KEPT(KEPT_MAX, len(policy.kept))
    if len(policy.pardons) > PARDONS_MAX:
        return Why.TOO_MANY_PARDONS(PARDONS_MAX, len(policy.pardons))
    return None if policy.serial > 0 else Why.POLICY_SERIAL_INVALID()
