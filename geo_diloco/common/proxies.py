"""Choose an HTTP proxy from the environment and open tunnels through it, for peer traffic and corpus reads.

aiohttp's `trust_env` option is unsuitable for peer traffic. It sends .netrc credentials, and uses the proxy even for
loopback addresses. It also sends a WebSocket handshake as a plain request, from which proxies remove the Upgrade
header.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.request import getproxies_environment

import aiohttp
from aiohttp.client_proto import ResponseHandler
from yarl import URL

_REPLY_BYTES_MAX = 16 << 10
_NAT64 = ipaddress.ip_network("64:ff9b::/96")


class ConnectError(aiohttp.ClientError):
    """A connection could not be set up. With `remedy`, the message is "problem; remedy"."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}; {remedy}" if remedy else problem)
        self.problem, self.remedy = problem, remedy


class ProxyError(ConnectError):
    """The proxy is misconfigured or unreachable, or refused a request. The message never contains credentials."""


class ProxyTargetError(ProxyError):
    """The proxy works, but it can't reach the destination."""


@dataclass(frozen=True)
class Proxy:
    """A proxy and the environment variable that names it. `url` has no credentials."""

    url: URL
    variable: str
    user: str = field(default="", repr=False)
    password: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"the proxy {self.url.host_subcomponent}:{self.url.port} ({self.variable})"

    @property
    def headers(self) -> dict[str, str]:
        return {"Proxy-Authorization": aiohttp.encode_basic_auth(self.user, self.password)} if self.user else {}

    def refusal(self, status: int, target: str) -> ProxyError:
        """Build the error for an HTTP error status that came from the proxy rather than from `target`."""
        if status in (401, 407):
            remedy = f"set {self.variable}=http://USER:PASSWORD@HOST:PORT"
            return ProxyError(f"{self} needs a valid user and password (HTTP {status})", remedy)
        direct = "add the host to NO_PROXY if it can be reached directly"
        if status >= 500:
            return ProxyTargetError(f"{self} can't reach {target} (HTTP {status})", f"check that it is up, or {direct}")
        return ProxyError(f"{self} refused {target} (HTTP {status})", f"have CONNECT allowed to that port, or {direct}")


def is_public(address: str) -> bool:
    """Whether an IP address, and any IPv4 address embedded in it, is a public unicast address."""
    ip = ipaddress.ip_address(address)
    if isinstance(ip, ipaddress.IPv6Address):
        embedded = ipaddress.IPv4Address(ip.packed[-4:]) if ip in _NAT64 else ip.ipv4_mapped or ip.sixtofour
        if embedded is not None:
            return is_public(str(embedded))
        if ip.is_site_local:
            return False
    return ip.is_global and not ip.is_multicast and not ip.is_reserved


def proxy_for(url: str | URL, *, is_peer: bool = False) -> Proxy | None:
    """Return the proxy for a URL, or None to connect directly. SOCKS proxies are ignored.

    With `is_peer`, either HTTP_PROXY or HTTPS_PROXY may be used whatever the URL's scheme, because peer traffic is
    always tunnelled. Raises ProxyError if the proxy's environment variable is malformed.
    """
    settings, url = getproxies_environment(), URL(url)
    if _is_direct(url, settings.get("no", "")):
        return None
    for name in (url.scheme, *(("http", "https") if is_peer else ()), "all"):
        value = settings.get(name, "").strip()
        if value and not re.match(r"(?i)socks\w*://", value):
            return _parse(value, f"{name.upper()}_PROXY")
    return None


def _parse(value: str, variable: str) -> Proxy:
    with suppress(ValueError):  # its message could quote the password
        url = URL(value if "://" in value else f"http://{value}")
        is_whole = "@" not in url.path_qs + url.fragment and ":" not in (url.user or "")
        if url.scheme in ("http", "https") and url.host and is_whole:
            return Proxy(url.origin(), variable, url.user or "", url.password or "")
    raise ProxyError(f"{variable} is not of the form http://[USER:PASSWORD@]HOST:PORT", "percent-encode the password")


def _is_direct(url: URL, no_proxy: str) -> bool:
    host = (url.raw_host or "").rstrip(".")
    for entry in ("localhost", "127.0.0.0/8", "::1", *no_proxy.lower().replace(",", " ").split()):
        has_port = entry.count(":") == 1 or "]:" in entry
        name = (entry.removesuffix(f":{url.port}") if has_port else entry).strip("[]*.")
        if entry == "*" or f".{host}".endswith(f".{name}"):
            return True
        with suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(name, strict=False):
                return True
    return False


class TunnelConnector(aiohttp.TCPConnector):
    """An aiohttp connector that connects directly or through a proxy's CONNECT tunnel, and reuses both kinds."""

    async def route(self, url: URL) -> tuple[Proxy | None, URL]:
        """Return the proxy to use, if any, and the destination to request from it."""
        return proxy_for(url, is_peer=True), url

    async def open_handler(self, url: URL, timeout: aiohttp.ClientTimeout) -> ResponseHandler:  # noqa: ASYNC109
        """Open a connection outside the pool, without TLS. Raises ProxyError or OSError."""
        plain = URL.build(scheme="http", host=url.raw_host or "", port=url.port, encoded=False)
        request = aiohttp.ClientRequest("GET", plain, loop=asyncio.get_running_loop())
        return await TunnelConnector._create_connection(self, request, [], timeout)

    async def _create_connection(
        self,
        req: aiohttp.ClientRequest,
        traces: list[Any],
        timeout: aiohttp.ClientTimeout,  # noqa: ASYNC109
    ) -> ResponseHandler:
        proxy, destination = await self.route(req.url)
        if proxy is None:
            return await super()._create_connection(req, traces, timeout)
        try:
            request = aiohttp.ClientRequest("GET", proxy.url, loop=asyncio.get_running_loop())
            handler = await super()._create_connection(request, traces, timeout)
        except OSError as exc:
            raise ProxyError(f"can't connect to {proxy}: {exc.strerror or 'no answer'}", "check its address") from exc
        if (transport := handler.transport) is None:
            raise ProxyError(f"{proxy} closed the connection")
        try:
            await _open_tunnel(transport, proxy, destination, timeout.sock_connect)
        except BaseException:
            transport.abort()
            raise
        finally:
            transport.set_protocol(handler)
        if req.is_ssl():
            _, handler = await self._start_tls_connection(transport, req=req, timeout=timeout)
        return handler


async def open_transport(
    url: str, make_socket: Callable[[tuple[Any, ...]], socket.socket], timeout_s: float
) -> asyncio.Transport:
    """Connect to an http URL's host and port as peer traffic does. The caller sets the transport's protocol.

    Raises ProxyError or OSError.
    """
    connector = TunnelConnector(socket_factory=make_socket)
    async with connector:
        handler = await connector.open_handler(URL(url), aiohttp.ClientTimeout(sock_connect=timeout_s))
    if handler.transport is None:
        raise ConnectionResetError("the connection was closed")
    return handler.transport


async def _open_tunnel(transport: asyncio.Transport, proxy: Proxy, destination: URL, timeout_s: float | None) -> None:
    target = f"{destination.host_subcomponent}:{destination.port}"
    reader = asyncio.StreamReader(_REPLY_BYTES_MAX)
    transport.set_protocol(asyncio.StreamReaderProtocol(reader))
    headers = "".join(f"{name}: {value}\r\n" for name, value in {"Host": target, **proxy.headers}.items())
    transport.write(f"CONNECT {target} HTTP/1.1\r\n{headers}\r\n".encode())
    try:
        async with asyncio.timeout(timeout_s):
            reply = await reader.readuntil(b"\r\n\r\n")
    except TimeoutError as exc:
        raise ProxyTargetError(f"{proxy} did not reach {target} in time", "a firewall may block that port") from exc
    except (OSError, EOFError, asyncio.LimitOverrunError):
        reply = b""
    if (status := re.match(rb"HTTP/1\.[01] (\d{3})", reply)) is None:
        raise ProxyError(f"{proxy} sent no HTTP response", "check that it is an HTTP proxy and admits this machine")
    if not status[1].startswith(b"2"):
        raise proxy.refusal(int(status[1]), target)


async def forward_by_proxy(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Client middleware that uses the proxy as a browser does: CONNECT for https, and plain requests for http."""
    if (proxy := proxy_for(request.url)) is None:
        request.update_proxy(None, None, None)
        return await send(request)
    from_netrc = request.proxy_auth if request.proxy == proxy.url and not proxy.user else None
    request.update_proxy(proxy.url, from_netrc, proxy.headers)
    if not request.is_ssl():
        request.headers.update(proxy.headers)
    target = f"{request.url.host_subcomponent}:{request.url.port}"
    try:
        response = await send(request)
    except aiohttp.ClientHttpProxyError as exc:
        raise proxy.refusal(exc.status, target) from None
    except aiohttp.ClientProxyConnectionError as exc:
        raise ProxyError(f"can't connect to {proxy}: {exc.strerror}", "check its address") from None
    if response.status == 407:
        response.close()
        raise proxy.refusal(response.status, target)
    return response
