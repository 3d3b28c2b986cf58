"""Run a bootstrap: a long-lived DHT peer at a known address that any number of runs can share.

Its only persistent state is its libp2p identity, which is part of its address. After a restart with the same identity
and port, peers find it again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from geo_diloco.runtime.discovery.addresses import DirectoryAddresses
from geo_diloco.runtime.discovery.dht import Directory

DEFAULT_HTTP_PORT = 31340
"""TCP port of a peer's HTTP side."""


async def run_bootstrap(
    *,
    listen: Sequence[str],
    announce: Sequence[str],
    state_dir: Path,
    on_ready: Callable[[list[str]], None],
    on_status: Callable[[str], None] | None = None,
    port_mapping: bool = True,
) -> None:
    """Runs until cancelled; `on_ready` gets the multiaddrs that belong into invites, once they can be dialled.

    `listen` and `announce` are multiaddrs without identity (`records.maddr_of`). If p2pd ends it is started again.
    Raises DirectoryError if it can't be started at first: a port in use, a folder in use.
    """
    directory = await Directory.start(
        initial_peers=(),
        addresses=DirectoryAddresses(listen=listen, announce=announce, port_mapping=port_mapping),
        identity_path=state_dir / "identity.key",
        state_dir=state_dir,
        on_status=on_status,
    )
    try:
        on_ready(directory.visible_maddrs)
        await directory.keep_alive()
    finally:
        await directory.close()
