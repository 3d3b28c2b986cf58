"""Read a run's published files from a web server, which is no peer and must see no credentials."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
from yarl import URL

from geo_diloco.common.proxies import TunnelConnector, is_public, proxy_for
from geo_diloco.errors import TransferError
from geo_diloco.runtime.net.client import (
    CONNECT_S,
    STALL_S,
    Deadline,
    Response,
    Session,
    TransferRefused,
    read_bounded,
    translate_http_errors,
)
from geo_diloco.runtime.net.sockets import READ_BYTES, socket_factory
from geo_diloco.runtime.wire.releases import THIS_RELEASE

REDIRECTS_MAX = 3
ROUTINE_STATUSES = (408, 429, 500, 502, 503, 504)
"""Buckets give these answers now and then, and expect the request to be repeated."""
RETRY_WAITS_S = (0.1, 0.2, 0.4, 0.8)
_MISSING = (403, 404, 410, 416)
"""A bucket that strangers may not list answers 403 for a file that it lacks."""


class _PublicConnector(TunnelConnector):
    """Refuses private addresses, also after a redirect. The user's own proxy may have one, and decides for itself."""

    def __init__(self, make_socket: Any) -> None:
        super().__init__(limit=0, socket_factory=self._socket)
        self._make_socket = make_socket
        self._proxy_ports: set[int | None] = set()

    async def route(self, url: URL) -> Any:
        proxy = proxy_for(url)
        if proxy is not None:
            self._proxy_ports.add(proxy.url.port)
        return proxy, url

    def _socket(self, info: Any) -> socket.socket:
        address, port = info[4][:2]
        if port not in self._proxy_ports and not is_public(address):
            raise PermissionError(0, f"{address} is a private address, which needs --allow-private-urls")
        made: socket.socket = self._make_socket(info)
        return made


class WebClient:
    """Opens its connections on first use. Use it from the event loop's thread only."""

    def __init__(self, *, receive_bytes: int = 0, allows_private: bool = False) -> None:
        self._receive_bytes = receive_bytes
        self._allows_private = allows_private
        self._sessions: dict[bool, Session] = {}

    @asynccontextmanager
    async def get(
        self, url: str, *, is_nearby: bool, stall_s: float = STALL_S, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[tuple[Response, Deadline]]:
        """Yield a successful response. Raises TransferRefused if the file is missing, and otherwise TransferError.

        `is_nearby` says that the run itself is on this machine or its network, so that the URL may be too.
        """
        session = self._session(allows_private=self._allows_private or is_nearby)
        for wait_s in (*RETRY_WAITS_S, None):
            async with (
                translate_http_errors(url),
                Deadline(stall_s) as deadline,
                session.get(url, headers=headers, max_redirects=REDIRECTS_MAX) as response,
            ):
                if response.status in (200, 206):
                    deadline.touch()
                    yield response, deadline
                    return
            if wait_s is None or response.status not in ROUTINE_STATUSES:
                kind = TransferRefused if response.status in _MISSING else TransferError
                raise kind(f"{url} answers {response.status}", status=response.status)
            await asyncio.sleep(wait_s)

    async def read(self, url: str, bytes_max: int, *, is_nearby: bool) -> bytes:
        """Return a small file. Raises TransferError or RemoteProtocolError."""
        async with self.get(url, is_nearby=is_nearby, stall_s=CONNECT_S) as (response, deadline):
            return await read_bounded(response, bytes_max, deadline)

    def _session(self, *, allows_private: bool) -> Session:
        if allows_private not in self._sessions:
            make_socket = socket_factory(congestion=(), receive_bytes=self._receive_bytes)
            connector = (
                TunnelConnector(limit=0, socket_factory=make_socket)
                if allows_private
                else _PublicConnector(make_socket)
            )
            self._sessions[allows_private] = aiohttp.ClientSession(
                connector=connector,
                timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
                cookie_jar=aiohttp.DummyCookieJar(),
                headers={"Accept-Encoding": "identity", "User-Agent": THIS_RELEASE.user_agent},
                auto_decompress=False,
                requote_redirect_url=False,  # signed URLs must stay as they are
                read_bufsize=self._receive_bytes or READ_BYTES,
            )
        return self._sessions[allows_private]

    async def close(self) -> None:
        for session in self._sessions.values():
            await session.close()
