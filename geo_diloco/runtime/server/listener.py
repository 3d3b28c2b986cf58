"""Listen on a host and port, on all interfaces, or on the socket of a server that has no port."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from geo_diloco.runtime.discovery.addresses import WILDCARD_HOSTS, wildcard_socket
from geo_diloco.system.local_socket import server_socket_address, socket_name

BACKLOG = 128


async def open_listener(
    make_protocol: Callable[[], asyncio.Protocol], host: str, port: int, backlog: int = BACKLOG
) -> asyncio.Server:
    """Raises OSError."""
    loop = asyncio.get_running_loop()
    if name := socket_name(host):
        return await loop.create_unix_server(make_protocol, server_socket_address(name), backlog=backlog)
    if host in WILDCARD_HOSTS:
        return await loop.create_server(make_protocol, sock=wildcard_socket(port), backlog=backlog)
    return await loop.create_server(make_protocol, host, port, backlog=backlog)


async def close_listener(listener: asyncio.Server) -> None:
    """Close a listener once the connections that it has accepted have reached their protocols.

    asyncio needs two iterations of the loop for that. If the listener closes in between, nobody closes the connection.
    """
    loop = asyncio.get_running_loop()
    try:
        with suppress(NotImplementedError):  # the loop of Windows has no readers
            for each in listener.sockets:
                loop.remove_reader(each.fileno())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    finally:
        listener.close()
