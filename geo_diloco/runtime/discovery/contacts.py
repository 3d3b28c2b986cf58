"""Remember recent peer addresses, so that a run can be found when no bootstrap answers.

Contacts are untrusted. The manifest is verified by its digest and the syncer by a proof, so a false one costs only
time.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from geo_diloco import system
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.runtime.discovery.records import tcp_of_maddr
from geo_diloco.runtime.storage.disk import atomic_write
from geo_diloco.runtime.wire.urls import url_from_address

ADDRESSES_MAX = 16
MADDRS_MAX = 16
CONTACTS_BYTES_MAX = 16 << 10
"""Maximum size of a contacts file or response."""
TEXT_MAX = 256
"""Maximum characters in one address."""

_MADDR = re.compile(r"/(ip4|ip6|dns|dns4|dns6)/[A-Za-z0-9.:_-]+/tcp/\d{1,5}/p2p/[1-9A-HJ-NP-Za-km-z]{40,70}")


@dataclass(frozen=True, slots=True)
class Contacts:
    """Bounded lists of valid, distinct addresses, newest first."""

    addresses: tuple[str, ...] = ()
    """The `host:port` addresses of peers' HTTP servers."""
    maddrs: tuple[str, ...] = ()
    """The multiaddrs of peers' DHT nodes, each ending in /p2p/IDENTITY."""

    def __post_init__(self) -> None:
        addresses = [each for each in dict.fromkeys(self.addresses) if _is_address(each)]
        maddrs = [each for each in dict.fromkeys(self.maddrs) if _is_maddr(each)]
        object.__setattr__(self, "addresses", tuple(addresses[:ADDRESSES_MAX]))
        object.__setattr__(self, "maddrs", tuple(maddrs[:MADDRS_MAX]))

    def __bool__(self) -> bool:
        return bool(self.addresses or self.maddrs)

    def before(self, older: Contacts) -> Contacts:
        """Return these contacts followed by as many of `older` as fit."""
        return Contacts((*self.addresses, *older.addresses), (*self.maddrs, *older.maddrs))

    def to_json(self) -> bytes:
        """Serialize the contacts for `contacts_from_json`."""
        return json.dumps({"addresses": self.addresses, "maddrs": self.maddrs}).encode()


def contacts_from_json(body: bytes) -> Contacts:
    """Parse contacts, ignoring unknown keys. Raises RemoteProtocolError if the JSON is malformed."""
    try:
        fields = json.loads(body) if len(body) <= CONTACTS_BYTES_MAX else None
    except (ValueError, RecursionError) as exc:
        raise RemoteProtocolError("the contacts are not valid JSON") from exc
    if not isinstance(fields, dict):
        raise RemoteProtocolError("the contacts are too large or not a JSON object")
    return Contacts(_strings(fields.get("addresses")), _strings(fields.get("maddrs")))


def read_contacts(path: Path) -> Contacts:
    """Read a contacts file, or return empty contacts if it is missing. Raises RemoteProtocolError or OSError."""
    try:
        return contacts_from_json(system.read_file(path, CONTACTS_BYTES_MAX + 1))
    except FileNotFoundError:
        return Contacts()


def write_contacts(path: Path, contacts: Contacts) -> None:
    """Write a contacts file atomically. Raises OSError."""
    atomic_write(path, contacts.to_json())


def _strings(value: object) -> tuple[str, ...]:
    items: Iterable[object] = value if isinstance(value, list) else ()
    return tuple(item for item in items if isinstance(item, str))


def _is_address(text: str) -> bool:
    try:
        url_from_address(text)
    except RemoteProtocolError:
        return False
    return len(text) <= TEXT_MAX


def _is_maddr(text: str) -> bool:
    endpoint = tcp_of_maddr(text) if len(text) <= TEXT_MAX and _MADDR.fullmatch(text) else None
    return endpoint is not None and 0 < endpoint[1] < 65536
