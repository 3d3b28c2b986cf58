"""Choose the addresses on which a peer listens. A wildcard host means both IPv4 and IPv6, where available."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from dataclasses import dataclass

from geo_diloco.runtime.discovery.records import maddr_of

DEFAULT_HTTP_PORT = 31340
"""TCP port of a peer's HTTP server."""
WILDCARD_HOSTS = ("0.0.0.0", "::", "")


@dataclass(frozen=True, kw_only=True)
class DirectoryAddresses:
    """Where the DHT listens and what it announces, as multiaddrs without an identity."""

    listen: Sequence[str]
    announce: Sequence[str] = ()
    port_mapping: bool = True


def wildcard_socket(port: int) -> socket.socket:
    """Listen on all interfaces. One socket serves both families, so port 0 yields a port that is free in both."""
    if socket.has_dualstack_ipv6():
        return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("0.0.0.0", port))


def listen_maddrs(host: str, port: int) -> tuple[tuple[str, ...], int]:
    """Return p2pd's listen addresses and their port. For a wildcard host, port 0 is replaced by a free one."""
    if host not in WILDCARD_HOSTS:
        return (maddr_of(host, port),), port
    if not port:
        with wildcard_socket(0) as probe:
            port = probe.getsockname()[1]
    hosts = ("0.0.0.0", "::") if socket.has_dualstack_ipv6() else ("0.0.0.0",)
    return tuple(maddr_of(each, port) for each in hosts), port
