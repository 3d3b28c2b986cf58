"""Keep a founder or standby registered at its relays."""

from __future__ import annotations

from functools import partial

from geo_diloco.common.proxies import ConnectError
from geo_diloco.node.addresses.settings import relay_of
from geo_diloco.node.context import NodeContext
from geo_diloco.runtime.server.app import HttpServer


class RelayService:
    """Use it from the event loop's thread only."""

    def __init__(self, ctx: NodeContext, server: HttpServer) -> None:
        self._ctx = ctx
        self._server = server

    async def start(self) -> str:
        """Register the listening server. Return the address to publish, or "" if its settings give that."""
        if (relay := relay_of(self._ctx.config)) is not None:
            await self._server.register(relay, partial(self._log, relay.endpoint))
        return ""

    def _log(self, endpoint: str, failure: ConnectError | None) -> None:
        if failure is None:
            self._ctx.log.note("relay", f"accepting connections through the relay at {endpoint}", resolves=("relay",))
        else:
            self._ctx.log.note("relay", f"{endpoint}: {failure}; trying again", level="warning")
