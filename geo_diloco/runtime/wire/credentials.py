"""Issue and encode grants and credentials. `AccessControl` decides whether they are accepted.

An invite's secret, or the run's token, derives an Ed25519 key. The owner signs a grant for that key, and the key signs
its holder's peer id. The resulting credential holds no secret and is useless without the peer's identity key.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
import struct
from dataclasses import dataclass, replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from geo_diloco.errors import InviteError, RemoteProtocolError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.migrations.invites import split_limited_name
from geo_diloco.protocol.access import AccessRole
from geo_diloco.runtime.wire.identity import Identity, verify

ROLES: tuple[AccessRole, ...] = ("viewer", "learner", "standby")
"""The roles in ascending order. Each includes the rights of those before it. Grants store the index."""
NAME_CHARACTERS_MAX = 64
_TERMS = struct.Struct(">BII")
"""The binary layout of a grant's role, token generation and expiry."""
INVITE_MACHINES_MAX = 9999
_MACHINES = struct.Struct(">H")
"""A limit on machines follows the name and a zero byte."""
_KEY_BYTES, _SIGNATURE_BYTES = 32, 64


@dataclass(frozen=True, kw_only=True, slots=True)
class Grant:
    """The owner's signed statement that the holders of `key` have a role."""

    key: str
    role: AccessRole
    name: str = ""
    expires: int = 0
    """The expiry as Unix time in seconds; 0 for never."""
    generation: int = 0
    """The token generation at issue. A rotation ends older grants."""
    signature: str = ""
    machines: int = 0
    """The most identities that may ever join with it; 0 for any number."""
    signed_name: str = ""
    """The name that the signature covers, if a stored grant has its limit in it."""

    def __post_init__(self) -> None:
        if len(self.name) > NAME_CHARACTERS_MAX or not self.name.isprintable():
            raise InviteError(f"invite: a name has up to {NAME_CHARACTERS_MAX} printable characters")
        if not 0 <= self.expires < 1 << 32:
            raise InviteError("invite: the expiry must be before the year 2106")

    def statement(self, run: RunId) -> bytes:
        return f"geo-diloco grant 1\n{run}\n{self.key}\n".encode() + self._terms()

    def signed(self, owner: Identity, run: RunId) -> Grant:
        return replace(self, signature=owner.sign(self.statement(run)))

    def to_bytes(self) -> bytes:
        """Encode everything but the key, which the enclosing invite or credential supplies."""
        return bytes.fromhex(self.signature) + self._terms()

    @classmethod
    def from_bytes(cls, key: str, data: bytes) -> Grant:
        """Decode a grant for `key`. Raises ValueError if the data is malformed."""
        try:
            role, generation, expires = _TERMS.unpack_from(data, _SIGNATURE_BYTES)
            text, is_limited, limit = data[_SIGNATURE_BYTES + _TERMS.size :].partition(b"\0")
            grant = cls(key=key, role=ROLES[role], name=text.decode(), expires=expires, generation=generation)
            grant = replace(grant, signature=data[:_SIGNATURE_BYTES].hex())
            if is_limited:
                return replace(grant, machines=_MACHINES.unpack(limit)[0])
            name, machines = split_limited_name(grant.name)
            return replace(grant, name=name, machines=machines, signed_name=grant.name) if machines else grant
        except (struct.error, IndexError, InviteError) as exc:
            raise ValueError("malformed grant") from exc

    def _terms(self) -> bytes:
        terms = _TERMS.pack(ROLES.index(self.role), self.generation, self.expires)
        if self.signed_name:
            return terms + self.signed_name.encode()
        limit = b"\0" + _MACHINES.pack(self.machines) if self.machines else b""
        return terms + self.name.encode() + limit


@dataclass(frozen=True, slots=True)
class Credential:
    """An invite key's signature of one peer id. The token's key needs no grant."""

    key: str
    signature: str
    grant: Grant | None = None

    @classmethod
    def create(cls, secret: str, grant: Grant | None, *, run: RunId, peer: PeerId) -> Credential:
        key = _derive(secret)
        return cls(key.peer_id, key.sign(_holder_statement(run, peer)), grant)

    def is_authentic(self, *, run: RunId, owner: PeerId, peer: PeerId) -> bool:
        """Return whether the signatures are valid. Expiry and revocation are not checked."""
        if self.grant is not None and not verify(owner, self.grant.statement(run), self.grant.signature):
            return False
        is_consistent = self.grant is None or self.grant.key == self.key
        return is_consistent and verify(PeerId(self.key), _holder_statement(run, peer), self.signature)

    def to_string(self) -> str:
        return to_base64(bytes.fromhex(self.key + self.signature) + (self.grant.to_bytes() if self.grant else b""))

    @classmethod
    def parse(cls, text: str) -> Credential:
        """Decode a credential. Raises RemoteProtocolError if it is malformed."""
        end = _KEY_BYTES + _SIGNATURE_BYTES
        try:
            data = from_base64(text)
            if len(data) < end:
                raise ValueError("too short")
            key = data[:_KEY_BYTES].hex()
            return cls(key, data[_KEY_BYTES:end].hex(), Grant.from_bytes(key, data[end:]) if data[end:] else None)
        except ValueError as exc:
            raise RemoteProtocolError("malformed credential") from exc


def derive_token(owner: Identity, scope: str, generation: int) -> str:
    """Derive a run's token from the owner's key, so that no backup has to hold the token.

    `scope` is the run id. For generation 0 it is the manifest's nonce, because the run id depends on the first token.
    """
    secret = owner.sign(f"geo-diloco token 1\n{scope}\n{generation}".encode())
    return to_base64(hashlib.sha256(secret.encode()).digest()[:24])


def token_key(token: str) -> str:
    """Return the public key that a token or an invite's secret derives, in hexadecimal."""
    return _derive(token).peer_id


def issue_grant(
    owner: Identity,
    run: RunId,
    *,
    role: AccessRole,
    name: str = "",
    expires: int = 0,
    generation: int = 0,
    machines: int = 0,
) -> tuple[str, Grant]:
    """Return a new secret and its grant, for `Invite(secret=..., grant=...)`. Raises InviteError."""
    secret = secrets.token_urlsafe(16)
    grant = Grant(
        key=token_key(secret), role=role, name=name, expires=expires, generation=generation, machines=machines
    )
    return secret, grant.signed(owner, run)


def grant_token(owner: Identity, run: RunId, token: str, generation: int) -> Grant:
    """Sign a grant for a rotated token, so that peers accept the token even if they lack the newest access policy."""
    grant = Grant(key=token_key(token), role="standby", generation=generation)
    return grant.signed(owner, run)


def to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def from_base64(text: str) -> bytes:
    """Decode unpadded base64url. Raises ValueError."""
    return base64.b64decode(text + "=" * (-len(text) % 4), altchars="-_", validate=True)


def _derive(secret: str) -> Identity:
    seed = HKDF(SHA256(), _KEY_BYTES, salt=None, info=b"geo-diloco invite key 1").derive(secret.encode())
    return Identity(Ed25519PrivateKey.from_private_bytes(seed))


def _holder_statement(run: RunId, peer: PeerId) -> bytes:
    return f"geo-diloco holder 1\n{run}\n{peer}".encode()
