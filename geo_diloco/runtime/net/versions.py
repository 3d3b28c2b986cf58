"""Refuse clients whose release cannot take part in the run, and remember them for `status`.

A refusal goes where the client's own code shows it: in the body of a 403 for the manifest, or in the close frame of a
control connection. A client's version is its own claim, so it decides nothing but that client's refusal.
"""

from __future__ import annotations

import time
import weakref
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from aiohttp import web

from geo_diloco.common.tables import put_newest
from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import WIRE_VERSION
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.control import CLOSE_REFUSED, CLOSE_S
from geo_diloco.runtime.net.limits import address_of
from geo_diloco.runtime.wire.authorization import SCHEME, Authorization
from geo_diloco.runtime.wire.releases import FIRST_VERSION, THIS_RELEASE, PeerRelease, RunFeature, incompatibility

REFUSALS_KEPT = 16
REFUSAL_SHOWN_S = 3600.0
OLDER_PEERS_KEPT = 1024
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Proto")


def client_release(request: web.Request) -> PeerRelease | None:
    """Return the client's release, or None for other software, such as a browser."""
    headers = request.headers
    agent = headers.get("User-Agent", "")
    if " aiohttp/" not in agent or headers.get("Accept-Encoding") != "identity":
        return PeerRelease.from_user_agent(agent)
    # The first version sent exactly those two headers. From wire 6 on it used TLS, or signed for a reverse proxy.
    is_proxied = headers.get("Authorization", "").startswith(SCHEME) or any(name in headers for name in _PROXY_HEADERS)
    return PeerRelease(FIRST_VERSION, 6 if request.secure or is_proxied else 5)


class VersionGate:
    """Checks the versions of one server's clients. Use it from the event loop's thread only."""

    def __init__(self, access: AccessControl) -> None:
        self._access = access
        self.feature: Callable[[], RunFeature | None] = lambda: None
        """Returns the newest feature that the run uses now."""
        self._refused: dict[str, tuple[float, dict[str, object]]] = {}
        """Recent refusals, oldest first, by peer id or, for an anonymous client, by address."""
        self._refused_connections: weakref.WeakSet[object] = weakref.WeakSet()
        self._older: dict[str, str] = {}
        """The version of each admitted peer whose release is older than this one, least recently admitted first."""

    def admitted(self, peer: str, release: PeerRelease | None) -> None:
        """Remember the release of a peer that has opened a control connection."""
        self._older.pop(peer, None)
        if release is not None and release.is_before(THIS_RELEASE.version):
            put_newest(self._older, peer, release.version, OLDER_PEERS_KEPT)

    def older_peers(self, connected: Collection[str]) -> list[dict[str, object]]:
        """Return the rows of `RunStatus.older_peers`."""
        return [
            {"peer": peer, "version": version, "connected": peer in connected} for peer, version in self._older.items()
        ]

    def refused(self) -> list[dict[str, object]]:
        """Return the rows of `RunStatus.refused`."""
        now = time.monotonic()
        return [row | {"age_s": round(now - at, 1)} for at, row in self._refused.values() if now - at < REFUSAL_SHOWN_S]

    def refuse_manifest(self, request: web.Request) -> web.Response | None:
        """Return a refusal if the client's release is too old to read the manifest, at most once per connection.

        The client logs the refusal and asks again. The second request succeeds, so the client rejects the manifest
        itself and exits, instead of retrying forever.
        """
        client, feature = client_release(request), self.feature()
        if client is None or request.transport is None or request.transport in self._refused_connections:
            return None
        lacks_tls = client.wire < 6 and self._access.policy.current.tls
        if not (lacks_tls or (feature is not None and client.is_before(feature.since))):
            return None
        self._refused_connections.add(request.transport)
        return _response(self.check(request))

    def greeting_wire(self, request: web.Request) -> int:
        """Return the wire version for a control connection's first message.

        An older client gets its own version, because it would otherwise disconnect before reading why it is refused.
        """
        client = client_release(request)
        if client is not None and client.wire > WIRE_VERSION:
            self.check(request)  # it ends the connection by itself
        return WIRE_VERSION if client is None else min(client.wire, WIRE_VERSION)

    def check(self, request: web.Request, peer: str = "") -> str:
        """Return why the client is refused, or "", and update the list of refused peers."""
        if (client := client_release(request)) is None:
            return ""
        peer, address = peer or _claimed_peer(request), address_of(request.transport)
        for key in (peer, address):
            self._refused.pop(key, None)
        if reason := incompatibility(client, THIS_RELEASE, self.feature()):
            row: dict[str, object] = {"peer": peer, "version": client.version, "wire": client.wire, "reason": reason}
            put_newest(self._refused, peer or address, (time.monotonic(), row), REFUSALS_KEPT)
        return reason

    @web.middleware
    async def middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Replace an authentication error with a version refusal if the client is too old to authenticate."""
        response = await handler(request)
        if response.status not in (401, 403) or response.prepared:
            return response
        if (client := client_release(request)) is None or client.wire >= 6:
            return response
        reason, socket = self.check(request), web.WebSocketResponse(timeout=CLOSE_S)
        if not socket.can_prepare(request):
            return _response(reason)
        with suppress(ConnectionError):
            await socket.prepare(request)
            await socket.close(code=CLOSE_REFUSED, message=reason.encode())
        return socket


def _claimed_peer(request: web.Request) -> str:
    with suppress(RemoteProtocolError):
        return Authorization.parse(request.headers.get("Authorization", "")).peer
    return ""


def _response(reason: str) -> web.Response:
    return web.json_response({"error": "upgrade-required", "detail": reason}, status=403)
