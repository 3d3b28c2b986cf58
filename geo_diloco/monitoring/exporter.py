"""Serve a peer's `/metrics` over plain HTTP, on a port of its own."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Mapping
from typing import Any

from aiohttp import web
from prometheus_client import ProcessCollector, generate_latest

from geo_diloco.config.listen import split_listen
from geo_diloco.errors import ConfigError
from geo_diloco.monitoring.metrics import StatusCollector
from geo_diloco.runtime.server.responses import refuse_rebinding, server_logger
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import host_port

CACHE_S = 1.0
"""How long a metrics response is reused, so that frequent requests cause little work."""
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class MetricsServer:
    """An HTTP server for a peer's Prometheus metrics.

    It calls the `status` callback on the event loop, and renders the metrics on another thread.
    """

    def __init__(self, status: Callable[[], Mapping[str, Any]]) -> None:
        self._status = status
        self._process = ProcessCollector(registry=None)
        self._lock = asyncio.Lock()
        self._body, self._rendered_at = b"", -math.inf
        app = web.Application()
        app.router.add_get("/metrics", self._scrape)
        self._runner = web.AppRunner(
            app, access_log=None, logger=server_logger(), shutdown_timeout=0.2, keepalive_timeout=75
        )

    async def start(self, address: str) -> str:
        """Listen on `[HOST:]PORT` and return the URL. Raises ConfigError."""
        host, port = split_listen(address)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, host, port).start()
        except (OSError, UnicodeError) as exc:
            await self._runner.cleanup()
            reason = getattr(exc, "strerror", None) or exc
            raise ConfigError(
                f"--metrics {address}: cannot listen there ({reason}); give a free port on this machine, or none"
            ) from exc
        return f"http://{host_port(*self._runner.addresses[0][:2])}/metrics"

    async def serve(self) -> None:
        """Keep the started server open until cancelled."""
        try:
            await asyncio.Event().wait()
        finally:
            await self._runner.cleanup()

    async def _scrape(self, request: web.Request) -> web.Response:
        refuse_rebinding(request)
        async with self._lock:
            if time.monotonic() - self._rendered_at >= CACHE_S:
                self._body = await asyncio.to_thread(self._render, self._status())
                self._rendered_at = time.monotonic()
        return web.Response(body=self._body, headers={"Content-Type": CONTENT_TYPE})

    def _render(self, status: Mapping[str, Any]) -> bytes:
        return generate_latest(StatusCollector(RunStatus.parse(status))) + generate_latest(self._process)
