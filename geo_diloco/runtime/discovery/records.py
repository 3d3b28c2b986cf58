"""Sign, validate and parse the records that peers publish in the DHT.

A record's subkey is its author's peer id, and its signature covers key, peer id, expiration and body. Every
participant, bootstraps included, must run the same check, or forgeries survive. A record proves authorship only: the
DHT is not a lock.

hivemind drops all records of a key if one fails. `refusal` therefore depends on the record alone, not on a clock or a
schema that may differ between releases, and `read_record` parses the fields later. hivemind also deserialises every
record that passes, so the body's outer encoding is checked byte by byte.
"""

from __future__ import annotations

import dataclasses
import hashlib
import ipaddress
import json
import math
import re
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import BootId, PeerId, RunId, Seq, Term
from geo_diloco.runtime.wire.urls import is_address

EXPIRES_S = 60.0
"""The lifetime of a record. Its peer renews it every 20 s."""
FUTURE_S = 10 * EXPIRES_S
"""A record that expires further in the future than this is rejected."""
BODY_BYTES_MAX = 2048
"""Maximum size of a record's JSON."""
ROLES_MAX = 8
INTEGER_MAX = 2**53
SIGNATURE_BYTES = 128
"""The length of an Ed25519 signature in hex."""

_SUBKEY = re.compile(rb"\xd9\x40([0-9a-f]{64})\Z")
"""Matches a peer id in MessagePack's shortest encoding of a 64-byte string."""
_SIGNATURE = re.compile(rb"\.[0-9a-f]{128}\Z")
_DOMAIN = b"geo_diloco directory record 1\n"
_ROLE = re.compile(r"[a-z]{1,16}\Z")
_HEX = re.compile(r"[0-9a-f]{0,64}\Z")
_HOST = re.compile(r"[A-Za-z0-9._:\[\]-]{1,255}\Z")

Verify = Callable[[PeerId, bytes, str], bool]
"""A function like `identity.verify`. It takes a peer id, data and a hex signature, and never raises."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerRecord:
    """A peer's description of itself in the directory. A record without roles is a tombstone: the peer has left."""

    run: RunId
    peer: PeerId
    roles: tuple[str, ...]
    """The roles that the peer claims: `syncer`, `standby`, `learner` or `follower`, and optionally `mirror`."""
    address: str
    """The `host:port` of the peer's HTTP server, or "" if it accepts no connections."""
    term: Term
    boot: BootId
    head_seq: Seq
    """The sequence number of the newest chain entry that the peer has."""
    wire_version: int
    lineage: int = 0
    """The reform number of the peer's branch. A higher lineage outranks any term of a lower one."""


def directory_key(run: RunId) -> str:
    """Return the DHT key under which a run's peers publish their records."""
    return f"{run}/peers"


def hashed_key(run: RunId) -> bytes:
    """Return the key that signatures cover: the SHA-1 of its MessagePack form, as in hivemind's `DHTID.generate`."""
    key = directory_key(run).encode()
    return hashlib.sha1(bytes((0xD9, len(key))) + key, usedforsecurity=False).digest()


CAN_SERVE = frozenset({"syncer", "standby"})
MIRROR = "mirror"
SERVES_BLOBS = frozenset({"syncer", MIRROR})


def rank_candidates(records: Iterable[PeerRecord]) -> list[PeerRecord]:
    """Return the reachable syncers, then the standbys, each ordered by descending lineage, term and chain length."""
    claims = [record for record in records if record.address and CAN_SERVE & set(record.roles)]
    return sorted(
        claims,
        key=lambda record: ("syncer" in record.roles, record.lineage, record.term, record.head_seq, record.peer),
        reverse=True,
    )


def tombstone_of(record: PeerRecord) -> PeerRecord:
    """Return the record that marks a peer as gone. The DHT can't delete, so it replaces the live record."""
    return dataclasses.replace(record, roles=(), address="")


# ---- one record as bytes ---------------------------------------------------------------------------------------


def serialize_record(record: PeerRecord) -> bytes:
    """Serialize a record as canonical ASCII JSON."""
    return json.dumps(dataclasses.asdict(record), sort_keys=True, separators=(",", ":")).encode()


def read_record(body: bytes, *, run: RunId, peer: PeerId) -> PeerRecord:
    """Parse the record that `peer` published for `run`, ignoring unknown keys.

    Raises RemoteProtocolError, which names the invalid field.
    """
    if len(body) > BODY_BYTES_MAX:
        raise RemoteProtocolError(
            f"the directory record has {len(body)} bytes, but at most {BODY_BYTES_MAX} are allowed", peer=peer
        )
    try:
        fields = json.loads(body)
    except (ValueError, RecursionError) as error:
        raise RemoteProtocolError("directory record is not JSON", peer=peer) from error
    if not isinstance(fields, dict):
        raise RemoteProtocolError("directory record is not a JSON object", peer=peer)
    roles = fields.get("roles")
    well_formed = {
        "run": fields.get("run") == run,
        "peer": fields.get("peer") == peer,
        "roles": isinstance(roles, list)
        and len(roles) <= ROLES_MAX
        and all(isinstance(role, str) and _ROLE.match(role) for role in roles),
        "address": _is_address(fields.get("address")),
        "term": _is_count(fields.get("term")),
        "boot": isinstance(fields.get("boot"), str) and bool(_HEX.match(fields["boot"])),
        "head_seq": _is_count(fields.get("head_seq"), minimum=-1),
        "wire_version": _is_count(fields.get("wire_version")),
        "lineage": _is_count(fields.get("lineage")),
    }
    for name, is_valid in well_formed.items():
        if not is_valid:
            raise RemoteProtocolError(f"the directory record has an invalid {name}", peer=peer)
    known = {field.name: fields[field.name] for field in dataclasses.fields(PeerRecord)}
    return PeerRecord(**{**known, "roles": tuple(fields["roles"])})


def _is_count(value: object, *, minimum: int = 0) -> bool:
    return isinstance(value, int) and not isinstance(value, bool) and minimum <= value <= INTEGER_MAX


def _is_address(value: object) -> bool:
    if not isinstance(value, str):
        return False
    if "/" in value:
        return is_address(value)
    host, _, port = value.rpartition(":")
    is_well_formed = bool(_HOST.match(host)) and port.isascii() and port.isdecimal() and len(port) <= 5
    return not value or (is_well_formed and 0 < int(port) < 65536)


# ---- one record as the DHT holds it: MessagePack bytes, a dot, the signature ------------------------------------


def signed_bytes(key: bytes, peer: PeerId, value: bytes, expiration: float) -> bytes:
    """Return the bytes that the signature covers. All parts before `value` have fixed lengths, so none is ambiguous."""
    return b"".join((_DOMAIN, key, peer.encode(), struct.pack(">d", expiration), value))


def sign_value(key: bytes, subkey: bytes, value: bytes, expiration: float, *, sign: Callable[[bytes], str]) -> bytes:
    """Append the signature that `sign` produces. If `subkey` is not a peer id, return `value` unsigned."""
    match = _SUBKEY.match(subkey)
    if match is None:
        return value
    peer = PeerId(match[1].decode())
    return value + b"." + sign(signed_bytes(key, peer, value, expiration)).encode()


def strip_value(value: bytes) -> bytes:
    """Remove the signature from a value."""
    return value[: -SIGNATURE_BYTES - 1]


def refusal(key: bytes, subkey: bytes, value: bytes, expiration: float, *, verify: Verify) -> str:
    """Return why a record is rejected, or "" if it is valid. Depends only on its arguments, and never raises."""
    match = _SUBKEY.match(subkey)
    if match is None:
        return "subkey is not a peer id"
    if len(value) > BODY_BYTES_MAX + SIGNATURE_BYTES + 4:
        return "too large"
    if not math.isfinite(expiration):
        return "no expiration"
    if len(key) != 20 or not _SIGNATURE.search(value):
        return "not signed"
    stripped = strip_value(value)
    if not _is_msgpack_bytes(stripped):
        return "not one byte string"
    peer = PeerId(match[1].decode())
    if not verify(peer, signed_bytes(key, peer, stripped, expiration), value[-SIGNATURE_BYTES:].decode()):
        return "signature is not the peer's"
    return ""


def signed_record(record: PeerRecord, expiration: float, *, sign: Callable[[bytes], str]) -> bytes:
    """Return the value that the DHT would hold for a record. `verified_body` inverts this."""
    body = serialize_record(record)
    header = bytes((0xC4, len(body))) if len(body) < 256 else struct.pack(">BH", 0xC5, len(body))
    return sign_value(hashed_key(record.run), b"\xd9\x40" + record.peer.encode(), header + body, expiration, sign=sign)


def verified_body(run: RunId, peer: str, value: bytes, expiration: float, *, verify: Verify) -> bytes | None:
    """Return the JSON of a record received outside the DHT, or None if the DHT would refuse the record."""
    if refusal(hashed_key(run), b"\xd9\x40" + peer.encode(), value, expiration, verify=verify):
        return None
    return strip_value(value)[2 if value.startswith(b"\xc4") else 3 :]


def _is_msgpack_bytes(value: bytes) -> bool:
    """Return whether `value` is exactly one MessagePack byte string in its shortest form."""
    if value[:1] == b"\xc4":
        return len(value) >= 2 and value[1] == len(value) - 2
    return value[:1] == b"\xc5" and len(value) >= 259 and int.from_bytes(value[1:3], "big") == len(value) - 3


# ---- addresses -------------------------------------------------------------------------------------------------


def maddr_of(host: str, port: int) -> str:
    """Return the multiaddr of a TCP port: `/ip4/...`, `/ip6/...` or, for a host name, `/dns/...`."""
    try:
        family = f"ip{ipaddress.ip_address(host).version}"
    except ValueError:
        family = "dns"
    return f"/{family}/{host}/tcp/{port}"


def tcp_of_maddr(maddr: str) -> tuple[str, int] | None:
    """Return the host and port of a multiaddr, or None if it is not a TCP address."""
    parts = maddr.split("/")
    if len(parts) < 5 or parts[0] or parts[1] not in ("ip4", "ip6", "dns", "dns4", "dns6") or parts[3] != "tcp":
        return None
    return (parts[2], int(parts[4])) if parts[4].isascii() and parts[4].isdecimal() else None
