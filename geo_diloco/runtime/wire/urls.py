"""Convert between peer addresses and base URLs. The scheme of all peer traffic is chosen here."""

from __future__ import annotations

import ipaddress
import re

from geo_diloco.errors import RemoteProtocolError

_SCHEME = "http://"
_ADDRESS = re.compile(r"(?:[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})")


def host_port(host: str, port: int) -> str:
    """Format `host:port`, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def url_from_host(host: str, port: int) -> str:
    """Build the base URL for a host and port that the user configured."""
    return _SCHEME + host_port(host, port)


def url_from_address(address: str, *, peer: str = "unknown") -> str:
    """Build the base URL for a `host:port` that a peer published. Raises RemoteProtocolError if it is malformed."""
    match = _ADDRESS.fullmatch(address)
    if match is None or not 0 < int(match.group(1)) < 65536:
        raise RemoteProtocolError(f"address {address[:80]!r} is not host:port", peer=peer)
    return _SCHEME + address


def address_from_url(url: str) -> str:
    return url.removeprefix(_SCHEME)


def is_private(address: str) -> bool:
    """Whether `host:port` or a URL names an IP address that the internet does not route. Loopback does not count."""
    host = address_from_url(address).partition("/")[0].rpartition(":")[0].strip("[]")
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    return not ip.is_global and not ip.is_loopback
