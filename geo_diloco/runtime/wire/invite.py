"""Encode and parse invites: the run id, bootstrap and HTTP addresses, and the run's token or a role grant.

The format, `gd1-` plus base64url, survives chat programs, shells and double clicks. Treat an invite as a secret.
The checksum detects typos and truncation, not forgery.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import json
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from geo_diloco.common.public_url import is_public_url
from geo_diloco.errors import InviteError, RefusedError, RemoteProtocolError
from geo_diloco.manifest import RunId
from geo_diloco.migrations.invites import upgrade_invite
from geo_diloco.runtime.wire.credentials import Grant, from_base64, to_base64, token_key
from geo_diloco.runtime.wire.invite_source import invite_text, is_indirect
from geo_diloco.runtime.wire.urls import is_bootstrap_url, relay_urls, url_from_address

PREFIX = "gd1-"
GROUP_FIELD = "group"
"""Marks the invite of a group (`group.py`)."""
CHECK_BYTES = 4
LENGTH_MAX = 8192
"""Maximum characters in an invite."""
BOOTSTRAPS_MAX = 16
CONTACTS_MAX = 4
TEXT_MAX = 256
"""Maximum characters in a bootstrap's address, the token or the name."""

_RUN = re.compile(r"[0-9a-f]{40}")
_MADDR = re.compile(r"(/[A-Za-z0-9.:%_-]+)+/p2p/[A-Za-z0-9]+")
_PRINTABLE = re.compile(r"[ -~]*")


@dataclass(frozen=True, kw_only=True)
class Invite:
    """Everything a peer needs to join a run. Validated on construction."""

    run: RunId
    bootstraps: tuple[str, ...]
    """The bootstraps' multiaddrs, each ending in /p2p/IDENTITY. One reachable bootstrap is enough."""
    token: str = field(default="", repr=False)
    """The run's token, which gives standby rights. Empty in a role invite."""
    name: str = ""
    """The run's display name."""
    contacts: tuple[str, ...] = ()
    """HTTP addresses (`host:port`) of the run's peers, for machines that can't reach the DHT."""
    secret: str = field(default="", repr=False)
    """The secret from which a role invite's key is derived."""
    grant: Grant | None = None
    """The owner's grant for the key of `secret` or `token`."""
    tls: bool = False
    """The run requires TLS."""
    bootstrap_urls: tuple[str, ...] = ()
    """HTTP addresses of bootstraps. They lead to the DHT, and serve its records to machines that can't reach it."""
    public_url: str = ""
    """Where the run's downloads and its page are published, if they are. Only an invite with `tls` keeps it."""

    def __post_init__(self) -> None:
        """Validate the fields. Raises InviteError, which names the invalid one."""
        if not _RUN.fullmatch(self.run):
            raise InviteError(f"invite: run id {self.run[:60]!r} is not 40 hex characters")
        if len(self.contacts) > CONTACTS_MAX:
            raise InviteError(f"invite: {len(self.contacts)} contacts, wanted at most {CONTACTS_MAX}")
        for address in self.contacts:
            try:
                url_from_address(address)
            except RemoteProtocolError as error:
                raise InviteError(f"invite: contact {address[:80]!r} is not of the form HOST:PORT") from error
        if len(self.bootstraps) > BOOTSTRAPS_MAX or not (self.all_bootstraps or self.contacts):
            raise InviteError(f"invite: {len(self.bootstraps)} bootstraps, wanted 1 to {BOOTSTRAPS_MAX}")
        for maddr in self.bootstraps:
            if len(maddr) > TEXT_MAX or not _MADDR.fullmatch(maddr):
                raise InviteError(
                    f"invite: bootstrap {maddr[:80]!r} is not of the form /ip4/HOST/tcp/PORT/p2p/IDENTITY"
                )
        self._check_urls()
        if len(self.token) > TEXT_MAX or not _PRINTABLE.fullmatch(self.token):
            raise InviteError(f"invite: a token has up to {TEXT_MAX} plain characters")
        if len(self.name) > TEXT_MAX or not self.name.isprintable():
            raise InviteError(f"invite: a name has up to {TEXT_MAX} printable characters")
        if len(self.secret) > TEXT_MAX or not _PRINTABLE.fullmatch(self.secret):
            raise InviteError(f"invite: a secret has up to {TEXT_MAX} plain characters")
        if self.secret and (self.token or self.grant is None):
            raise InviteError(
                "invite: it is malformed, because a role invite must have the owner's signed grant and no token; "
                "ask for a new one"
            )
        if self.grant is not None and self.grant.key != token_key(self.secret or self.token):
            raise InviteError("invite: its grant belongs to another invite; ask for a new one")

    def _check_urls(self) -> None:
        if len(self.bootstrap_urls) > BOOTSTRAPS_MAX:
            raise InviteError(f"invite: {len(self.bootstrap_urls)} bootstrap URLs, wanted at most {BOOTSTRAPS_MAX}")
        for url in self.bootstrap_urls:
            if not is_bootstrap_url(url):
                raise InviteError(f"invite: bootstrap URL {url[:80]!r} is not of the form http://HOST:PORT")
        if self.public_url and not is_public_url(self.public_url):
            raise InviteError(f"invite: public URL {self.public_url[:80]!r} is not of the form https://HOST/PATH")

    @property
    def all_bootstraps(self) -> tuple[str, ...]:
        """The URLs of the bootstraps and of the contacts' relays, followed by the bootstraps' multiaddrs."""
        return tuple(dict.fromkeys((*self.bootstrap_urls, *relay_urls(self.contacts), *self.bootstraps)))

    def check_role(self, *, trains: bool = False, serves: bool = False) -> None:
        """Raise RefusedError if the invite's role does not permit the requested training or serving."""
        role = self.grant.role if self.grant else "standby"
        if serves and role != "standby":
            raise RefusedError(
                f"a {role} invite can't serve",
                remedy="omit --announce and --relay, or use the full invite, the founder's invite.txt",
            )
        if trains and role == "viewer":
            raise RefusedError(
                "a viewer invite can't train", remedy="use --no-train, or ask the owner for a learner invite"
            )

    def to_string(self) -> str:
        """Encode the invite as text for `parse`."""
        fields: dict[str, object] = {"run": self.run, "bootstraps": list(self.bootstraps)}
        if self.token:
            fields["token"] = self.token
        if self.name:
            fields["name"] = self.name
        if self.contacts:
            fields["contacts"] = list(self.contacts)
        if self.bootstrap_urls:
            fields["bootstrap_urls"] = list(self.bootstrap_urls)
        if self.tls:
            fields["tls"] = True
        if self.tls and self.public_url:
            fields["public_url"] = self.public_url
        if self.secret:
            fields["secret"] = self.secret
        if self.grant is not None:
            fields["grant"] = to_base64(self.grant.to_bytes())
        return encode_fields(fields)

    @classmethod
    def parse(cls, text: str) -> Invite:
        """Parse a pasted invite, ignoring whitespace and line breaks. Raises InviteError."""
        fields = decode_fields(text)
        if GROUP_FIELD in fields:
            raise InviteError(
                "invite: it is a group's, which only `join` and `doctor` take; here, give a run's name or invite"
            )
        upgrade_invite(fields)
        run, bootstraps = fields.pop("run", None), fields.pop("bootstraps", None)
        token, name = fields.pop("token", ""), fields.pop("name", "")
        secret, grant = fields.pop("secret", ""), fields.pop("grant", "")
        if not isinstance(secret, str) or not isinstance(grant, str):
            raise InviteError("invite: secret and grant must be text; ask for a new one")
        tls = fields.pop("tls", False)
        public_url = str(fields.pop("public_url", ""))
        contacts = fields.pop("contacts", [])
        if not isinstance(contacts, list) or not all(isinstance(address, str) for address in contacts):
            raise InviteError("invite: contacts must be a list of addresses; ask for a new one")
        urls = fields.pop("bootstrap_urls", [])
        if not isinstance(urls, list) or not all(isinstance(url, str) for url in urls):
            raise InviteError("invite: bootstrap_urls must be a list of addresses; ask for a new one")
        if fields:
            raise InviteError(f"invite: unknown field {min(fields)[:40]!r}; this release is older than the invite")
        if not isinstance(run, str) or not isinstance(token, str) or not isinstance(name, str):
            raise InviteError("invite: run, token and name must be text; ask for a new one")
        if not isinstance(bootstraps, list) or not all(isinstance(maddr, str) for maddr in bootstraps):
            raise InviteError("invite: bootstraps must be a list of addresses; ask for a new one")
        return cls(
            run=RunId(run),
            bootstraps=tuple(bootstraps),
            token=token,
            name=name,
            contacts=tuple(contacts),
            secret=secret,
            tls=tls is not False,
            public_url=public_url,
            bootstrap_urls=tuple(urls),
            grant=_grant(grant, secret or token),
        )


def encode_fields(fields: Mapping[str, object]) -> str:
    body = json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
    return PREFIX + base64.urlsafe_b64encode(_check(body) + body).decode().rstrip("=")


def decode_fields(text: str) -> dict[str, object]:
    """Invert `encode_fields`, ignoring whitespace. Raises InviteError."""
    compact = "".join(text.split())
    if len(compact) > LENGTH_MAX:
        raise InviteError(
            f"invite: it has {len(compact)} characters, but at most {LENGTH_MAX} are allowed; paste the invite alone"
        )
    return _fields(_body(compact))


def parse_folder_or_invite(where: str) -> Path | Invite:
    """Resolve a local folder, or an invite given directly, in a file or as `env:NAME`. Raises InviteError."""
    if os.path.isdir(where):  # an invite is longer than a path may be
        return Path(where)
    if is_indirect(where):
        return Invite.parse(invite_text(where))
    try:
        return Invite.parse(where)
    except InviteError as exc:
        if where.strip().startswith("gd") and "/" not in where:
            raise
        raise InviteError(f"{where[:60]!r} is neither a folder on this machine nor an invite, gd1-...") from exc


def _grant(text: str, secret: str) -> Grant | None:
    try:
        return Grant.from_bytes(token_key(secret), from_base64(text)) if text else None
    except ValueError as error:
        raise InviteError("invite: unreadable grant; ask for a new one") from error


def _body(compact: str) -> bytes:
    if re.match(r"gd[0-9]+-", compact) and not compact.startswith(PREFIX):
        raise InviteError(
            f"invite: it has version {compact.split('-')[0]!r}, but this release reads {PREFIX[:-1]!r}; update "
            "geo-diloco on the machine with the older release"
        )
    if not compact.startswith(PREFIX):
        raise InviteError(f"invite: {compact[:12]!r} does not begin with {PREFIX!r}; paste the whole invite")
    encoded = compact[len(PREFIX) :].rstrip("=")
    try:
        if not re.fullmatch(r"[A-Za-z0-9_-]*", encoded):
            raise InviteError("invite: contains invalid characters; paste the invite alone")
        raw = base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
    except binascii.Error as error:
        raise InviteError("invite: cut short or changed; paste the whole invite") from error
    body = raw[CHECK_BYTES:]
    if not body or _check(body) != raw[:CHECK_BYTES]:
        raise InviteError("invite: cut short or changed (its checksum differs); paste the whole invite")
    return body


def _fields(body: bytes) -> dict[str, object]:
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise InviteError("invite: unreadable content; ask for a new one") from error
    if not isinstance(fields, dict):
        raise InviteError("invite: unreadable content; ask for a new one")
    return fields


def _check(body: bytes) -> bytes:
    return hashlib.sha256(b"geo_diloco invite 1\n" + body).digest()[:CHECK_BYTES]
