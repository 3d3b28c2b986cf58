"""Refuse clients with another wire version, and remember them for `status`.

A client's version is its own claim, so it decides nothing but that client's refusal.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from contextlib import suppress

from aiohttp import hdrs, web

from geo_diloco.common.join_command import install_advice
from geo_diloco.common.tables import put_newest
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import WIRE_VERSION
from geo_diloco.runtime.net.limits import address_of
from geo_diloco.runtime.wire.authorization import Authorization
from geo_diloco.runtime.wire.releases import RELEASE_HEADER, THIS_RELEASE, PeerRelease, mismatch_text

REFUSALS_KEPT = 16
REFUSAL_SHOWN_S = 3600.0


class VersionGate:
    """Checks the versions of one server's clients. Use it from the event loop's thread only."""

    def __init__(self) -> None:
        self._refused: dict[str, tuple[float, dict[str, object]]] = {}
        """Recent refusals, oldest first, by peer id or, for an anonymous client, by address."""
        self._advice = install_advice(THIS_RELEASE.version, python="python")

    def refused(self) -> list[dict[str, object]]:
        """Return the rows of `RunStatus.refused`."""
        now = time.monotonic()
        return [row | {"age_s": round(now - at, 1)} for at, row in self._refused.values() if now - at < REFUSAL_SHOWN_S]

    def check(self, request: web.Request, peer: str = "") -> str:
        """Return why the client is refused, or "", and update the list of refused peers."""
        client = PeerRelease.from_user_agent(request.headers.get(hdrs.USER_AGENT, ""))
        if client is None or (client.wire == WIRE_VERSION and not self._refused):
            return ""
        peer = peer or _claimed_peer(request)
        address = address_of(request.transport)
        for key in (peer, address):
            self._refused.pop(key, None)
        if client.wire == WIRE_VERSION:
            return ""
        reason = mismatch_text(peer=client, server=THIS_RELEASE)
        row: dict[str, object] = {"peer": peer, "version": client.version, "wire": client.wire, "reason": reason}
        put_newest(self._refused, peer or address, (time.monotonic(), row), REFUSALS_KEPT)
        return reason

    @web.middleware
    async def middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Refuse a request. A failed handshake could not say why, so a control connection gets its greeting first."""
        reason = self.check(request)
        if not reason or request.path == "/v1/control":
            return await handler(request)
        refusal = {"error": "upgrade-required", "detail": f"{reason}; {self._advice}"}
        return web.json_response(refusal, status=403, headers={RELEASE_HEADER: THIS_RELEASE.user_agent})


def _claimed_peer(request: web.Request) -> str:
    with suppress(RemoteProtocolError):
        return Authorization.parse(request.headers.get("Authorization", "")).peer
    return ""
