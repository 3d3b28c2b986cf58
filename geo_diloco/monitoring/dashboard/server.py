"""Serve the dashboard's static files and its status document over HTTP."""

from __future__ import annotations

import ipaddress
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

from aiohttp import web

from geo_diloco.errors import ConfigError
from geo_diloco.monitoring.dashboard.payload import page_json
from geo_diloco.monitoring.health import Observation
from geo_diloco.runtime.server.responses import names_foreign_host, server_logger

DEFAULT_PORT = 31380
_CONTENT_TYPES = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
# Plotly adds an empty <style> element and fills it through the CSSOM, so the policy allows the empty string's hash.
_EMPTY_STYLE = "'sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU='"
_HEADERS = {
    "Content-Security-Policy": f"default-src 'none'; script-src 'self'; style-src 'self' {_EMPTY_STYLE}; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class DashboardServer:
    """Holds a bound socket, so that a bad address is reported before a run starts.

    Without `address`, it uses the default port on loopback, or any free port if that is busy. Raises ConfigError.
    `url` holds a secret, because every account on this machine can reach the port.
    """

    def __init__(self, address: tuple[str, int] | None = None, allowed_hosts: Collection[str] = ()) -> None:
        self._files = _static_files()
        self._socket = _listen(address)
        host, port = self._socket.getsockname()[:2]
        ip = ipaddress.ip_address(host)
        self._names = {name.lower() for name in (*allowed_hosts, address[0] if address else host)}
        self._secret = secrets.token_hex(16)
        shown = "localhost" if ip.is_unspecified else f"[{host}]" if ip.version == 6 else host
        self.url = f"http://{shown}:{port}/{self._secret}/"

    @asynccontextmanager
    async def serving(self, source: Callable[[], Observation]) -> AsyncIterator[None]:
        """Answer requests inside the block. `source` must not block."""

        async def respond(request: web.Request) -> web.StreamResponse:
            if names_foreign_host(request, self._names):
                text = "Unknown host name. Use the IP address, or run `geo-diloco dashboard --allow-host NAME`.\n"
                return web.Response(status=421, text=text, headers=_HEADERS)
            secret, has_slash, name = request.match_info["path"].partition("/")
            if not (secret.isascii() and secrets.compare_digest(secret, self._secret)):
                text = "Open the whole address that the command has printed. It changes with each start.\n"
                raise web.HTTPNotFound(text=text, headers=_HEADERS)
            if not has_slash:  # the page names its files relative to its folder
                raise web.HTTPFound(f"{secret}/", headers=_HEADERS)
            if name == "status.json":
                response = web.json_response(text=page_json(source()), headers=_HEADERS | {"Cache-Control": "no-store"})
                response.enable_compression()
                return response
            if (path := self._files.get(name or "index.html")) is None:
                raise web.HTTPNotFound(headers=_HEADERS)
            content_type = f"{_CONTENT_TYPES[path.suffix]}; charset=utf-8"
            return web.FileResponse(path, headers=_HEADERS | {"Content-Type": content_type})

        app = web.Application()
        app.router.add_get("/{path:.*}", respond)
        runner = web.AppRunner(
            app, access_log=None, logger=server_logger(), shutdown_timeout=0.25, keepalive_timeout=30
        )
        await runner.setup()
        try:
            await web.SockSite(runner, self._socket).start()
            yield
        finally:
            await runner.cleanup()


def _static_files() -> dict[str, Path]:
    files = {path.name: path for path in Path(__file__).with_name("static").iterdir() if path.suffix in _CONTENT_TYPES}
    spec = find_spec("plotly")  # only its JavaScript bundle is used
    if spec and spec.origin and (bundle := Path(spec.origin).parent / "package_data" / "plotly.min.js").is_file():
        return files | {bundle.name: bundle}
    raise ConfigError("the dashboard needs the plotly package, which is not installed; run `pip install plotly`")


def _listen(address: tuple[str, int] | None) -> socket.socket:
    if address is None:
        with suppress(OSError):
            return socket.create_server(("127.0.0.1", DEFAULT_PORT))
    host, port = address or ("127.0.0.1", 0)
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as exc:
        reason = (exc.strerror or str(exc)).partition(" (while")[0].lower()
        raise ConfigError(
            f"the dashboard cannot listen on {host} port {port}: {reason}; "
            "give an address of this machine and a free port, or port 0 for any"
        ) from exc
