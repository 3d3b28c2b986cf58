"""Convert between peer addresses and base URLs. Every URL built for peer traffic uses TLS.

The address `host:port` becomes `https://PEER_ID@host:port`: the user part pins the server's key, and is never sent.
The address `https://host[:port]` names a reverse proxy with an ordinary certificate, and is its own base URL.
The address `host:port/ROUTE` names a peer behind the relay at `host:port`. Its route is the start of its id, and the
base URL keeps it as a path, which is not sent either.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Sequence
from urllib.parse import quote, urlsplit

from geo_diloco.errors import RemoteProtocolError

ANY_PEER = "peer"
"""Replaces the peer id in a URL when the server's id is not known yet, so that any key is accepted."""
_HOST = r"(?P<host>[A-Za-z0-9._-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])"
_ROUTE_LENGTH = 32
ROUTE = f"[0-9a-f]{{{_ROUTE_LENGTH}}}"
_ADDRESS = re.compile(rf"(?P<scheme>https://)?{_HOST}(?::(?P<port>[0-9]{{1,5}}))?(?:/(?P<route>{ROUTE}))?")
_ROUTED_PATH = re.compile(rf"/({ROUTE})(/.*)?")
_PIN = re.compile(r"^https://[^/@]*@")


def host_port(host: str, port: int) -> str:
    """Format `host:port`, with an IPv6 host in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_address(text: str) -> bool:
    """Whether the text is `host:port`, `host:port/ROUTE` or `https://host[:port]`."""
    match = _ADDRESS.fullmatch(text)
    if match is None or (match["scheme"] and match["route"]):
        return False
    return 0 < int(match["port"]) < 65536 if match["port"] else bool(match["scheme"])


def route_of(peer: str) -> str:
    """Return the name under which a relay knows this peer. Only the holder of the peer's key can register it."""
    return peer[:_ROUTE_LENGTH]


def is_relayed(address: str) -> bool:
    match = _ADDRESS.fullmatch(address)
    return match is not None and bool(match["route"])


def public_contacts(contacts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the addresses that strangers may know, without those in the server's own network."""
    return tuple(filter(is_relayed, contacts)) or contacts[:1]


def split_relayed(address: str) -> tuple[str, str]:
    """Split an address into its relay's endpoint and its route. Both are "" for a direct address."""
    endpoint, _, route = address.partition("/")
    return (endpoint, route) if is_relayed(address) else ("", "")


def relay_endpoints(addresses: Iterable[str]) -> list[str]:
    """Return the distinct relays that these addresses name, in their order."""
    return list(filter(None, dict.fromkeys(split_relayed(each)[0] for each in addresses)))


def relay_urls(addresses: Iterable[str]) -> list[str]:
    """Return the bootstrap URLs of the relays that these addresses name. Every relay is a bootstrap."""
    return [f"http://{each}" for each in relay_endpoints(addresses)]


def server_of(address: str) -> str:
    """Return what all addresses of one relayed server have in common. A direct address is returned unchanged."""
    return split_relayed(address)[1] or address


def one_per_server(addresses: Iterable[str]) -> list[str]:
    """Keep the first address of each server."""
    found: dict[str, str] = {}
    for address in addresses:
        found.setdefault(server_of(address), address)
    return list(found.values())


def at_relays(addresses: Iterable[str], endpoints: Sequence[str]) -> list[str]:
    """Return one address for each server, and then those that the relayed servers would have at `endpoints`."""
    servers = one_per_server(addresses)
    moved = [f"{endpoint}/{server_of(each)}" for endpoint in endpoints for each in servers if is_relayed(each)]
    return list(dict.fromkeys((*servers, *moved)))


def split_route(path: str) -> tuple[str, str]:
    """Split a URL's path into the route, which is "" for a direct address, and the path that the server sees."""
    match = _ROUTED_PATH.fullmatch(path)
    return (match[1], match[2] or "/") if match else ("", path)


def is_bootstrap_url(text: str) -> bool:
    """Whether the text is `http://host[:port]` or `https://host[:port]`."""
    try:
        urlsplit(text)  # checks an address in brackets
    except ValueError:
        return False
    scheme, _, rest = text.partition("://")
    return scheme in ("http", "https") and is_address(f"https://{rest}")


def url_from_host(host: str, port: int) -> str:
    """Build the base URL for a host and port that the user configured."""
    return f"https://{ANY_PEER}@{host_port(host, port)}"


def url_from_address(address: str, *, peer: str | None = None) -> str:
    """Build the base URL for a published address, pinned to `peer`. Raises RemoteProtocolError if it is malformed."""
    if not is_address(address):
        raise RemoteProtocolError(f"address {address[:80]!r} is not host:port or https://host", peer=peer or "unknown")
    return address if address.startswith("https://") else pinned(f"https://{ANY_PEER}@{address}", peer)


def pinned(url: str, peer: str | None) -> str:
    """Return a URL that requires the server to hold this peer's key. A reverse proxy's URL is returned unchanged."""
    return _PIN.sub(f"https://{quote(peer, safe='', errors='replace')}@", url) if peer else url


def address_from_url(url: str) -> str:
    """Invert `url_from_address`, keeping any path. Use it to show a URL in a message."""
    return _PIN.sub("", url).removeprefix("http://")


def public_url(url: str) -> str:
    """Convert a peer's TLS URL to plain HTTP, which an open run serves to ordinary HTTP clients."""
    return _PIN.sub("http://", url)


def is_private(address: str) -> bool:
    """Whether an address or a URL names an IP address that the internet does not route. Loopback does not count."""
    ip = _ip_of(address)
    return ip is not None and not ip.is_global and not ip.is_loopback


def is_nearby(address: str) -> bool:
    """Whether an address or a URL names this machine, or an IP address that the internet does not route."""
    ip = _ip_of(address)
    return address_from_url(address).startswith("localhost:") or (ip is not None and not ip.is_global)


def _ip_of(address: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    match = _ADDRESS.match(address_from_url(address))
    try:
        return ipaddress.ip_address(match["host"].strip("[]") if match else "")
    except ValueError:
        return None
