"""Choose the addresses that an invite names. It must name none that only its author can reach."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterable, Sequence

import psutil

from geo_diloco.config import PeerConfig, is_loopback, split_announce
from geo_diloco.node.addresses.settings import is_port_mapped
from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS
from geo_diloco.runtime.wire.urls import host_port, is_private


def shareable(own: str, addresses: Iterable[str]) -> tuple[str, ...]:
    """Drop the loopback addresses, unless the author's `own` address shows that the run is for its machine alone."""
    return tuple(each for each in addresses if is_loopback(own) or not is_loopback(each))


def reachable_maddrs(config: PeerConfig, bound_port: int, maddrs: Sequence[str]) -> Sequence[str]:
    """Return this peer's DHT addresses, unless its ports are mapped and the DHT took one that nobody has mapped."""
    is_unmapped = is_port_mapped(config, bound_port) and not config.dht_port
    return () if is_unmapped and not is_loopback(config.announce) else maddrs


def lan_addresses(config: PeerConfig, bound_port: int) -> list[str]:
    """Return this machine's address behind a router that forwards its port, since not all routers loop back.

    A peer whose outside port differs is taken for a container, which has no neighbours.
    """
    host = split_announce(config.announce)[0]
    if not host or is_loopback(host) or config.announce.startswith("https://"):
        return []
    own = {each.address for addresses in psutil.net_if_addrs().values() for each in addresses}
    if host in own or config.host not in WILDCARD_HOSTS or is_port_mapped(config, bound_port):
        return []
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("198.51.100.1", 9))  # selects the default route, and sends nothing
        if is_private(address := host_port(probe.getsockname()[0], bound_port)):
            return [address]
    return []
