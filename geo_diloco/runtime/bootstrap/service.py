"""Run the public server that any number of runs share: a directory over the DHT and HTTP, and optionally a relay.

Its only persistent state is its libp2p identity, which is part of its multiaddress, and its relay's secret.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from geo_diloco.runtime.bootstrap.node import BootstrapNode, HttpOnlyNode, ServedDirectory
from geo_diloco.runtime.bootstrap.relay.server import RelayServer
from geo_diloco.runtime.bootstrap.server import BootstrapServer
from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.availability import has_dht
from geo_diloco.runtime.discovery.directory import OnStatus
from geo_diloco.runtime.discovery.records import tcp_of_maddr
from geo_diloco.runtime.wire.urls import host_port


@dataclass(frozen=True)
class HttpOptions:
    """Settings of the HTTP server."""

    host: str
    port: int
    dials_loopback: bool = True
    """Whether a reachability check may connect back to a loopback address.

    False for a public bootstrap, where a request from loopback may come from a reverse proxy that forwards for anyone.
    """
    relay: RelayServer | None = None


@asynccontextmanager
async def open_bootstrap(
    addresses: DirectoryAddresses,
    state_dir: Path,
    *,
    http: HttpOptions | None = None,
    on_status: OnStatus | None = None,
) -> AsyncIterator[tuple[ServedDirectory, Sequence[str]]]:
    """Yield the listening node and its URLs. The caller runs `BootstrapNode.maintain`.

    Raises DirectoryError or ConfigError if a port or the folder can't be used.
    """
    async with AsyncExitStack() as stack:
        node: ServedDirectory = HttpOnlyNode()
        if has_dht():
            key = state_dir / "identity.key"
            node = await BootstrapNode.start(
                initial_peers=(), addresses=addresses, identity_path=key, state_dir=state_dir, on_status=on_status
            )
            stack.push_async_callback(node.close)
        urls = []
        if http is not None:
            server = BootstrapServer(node, dials_loopback=http.dials_loopback, relay=http.relay)
            port = await stack.enter_async_context(server.listening(http.host, http.port))
            maddrs = node.visible_maddrs or addresses.announce or addresses.listen
            hosts = dict.fromkeys(place[0] for place in map(tcp_of_maddr, maddrs) if place)
            urls = [f"http://{host_port(host, port)}" for host in hosts]
        yield node, urls
