"""Authenticate each request and enforce the route table, also while a transfer is in progress."""

from __future__ import annotations

import asyncio
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

from aiohttp import web

from geo_diloco.errors import RemoteProtocolError
from geo_diloco.manifest import PeerId
from geo_diloco.protocol.access import Rights
from geo_diloco.runtime.net.access import AccessControl, AccessDenied, Recheck
from geo_diloco.runtime.server.responses import Refusal, refuse_rebinding
from geo_diloco.runtime.server.routes import CONTROL, ROUTES, RouteRule
from geo_diloco.runtime.wire.authorization import DENIAL_HEADER, SCHEME, Authorization

WINDOWS_MAX = 16384
WINDOW_REQUESTS = 1024
"""The size of the anti-replay window. A request is refused if its counter is this far below the highest seen."""
_ROUTES = {(route.method, route.path): route for route in ROUTES}
_AUTHORIZATION = web.RequestKey("authorization", Authorization)
_RIGHTS = web.RequestKey("rights", Rights)


def rights_of(request: web.Request) -> Rights | None:
    """Return the authenticated peer and its role, or None for an anonymous request in an open run."""
    return request.get(_RIGHTS)


class ReplayFilter:
    """Rejects replayed requests.

    The server issues each client a unique value, called a ticket, and the client numbers its requests under that
    ticket. Each number is accepted once. Issuing a ticket stores nothing, and no clock is involved.
    """

    def __init__(self) -> None:
        self._epoch = secrets.token_hex(16)
        self._issued = self._evicted = 0
        """The serial of the last ticket issued, and the highest serial whose entry was evicted from `_windows`.

        Tickets up to `_evicted` are refused unless they still have an entry, as their used counters may be forgotten.
        """
        self._windows: OrderedDict[tuple[PeerId, int], tuple[int, int]] = OrderedDict()
        """For each peer and ticket: the highest counter seen, and a bitmap of the used counters below it."""

    def issue(self) -> str:
        self._issued += 1
        return f"{self._epoch}{self._issued:016x}"

    def accept(self, peer: PeerId, ticket: str, counter: int) -> bool:
        if not ticket.startswith(self._epoch):
            return False
        serial = int(ticket.removeprefix(self._epoch), 16)
        key = (peer, serial)
        if key not in self._windows and not self._evicted < serial <= self._issued:
            return False
        highest, used = self._windows.get(key, (counter, 0))
        if counter > highest:
            highest, used = counter, (used << min(counter - highest, WINDOW_REQUESTS)) % (1 << WINDOW_REQUESTS)
        age = highest - counter
        if age >= WINDOW_REQUESTS or used >> age & 1:
            return False
        self._windows[key] = highest, used | 1 << age
        self._windows.move_to_end(key)
        if len(self._windows) > WINDOWS_MAX:
            (_, oldest), _ = self._windows.popitem(last=False)
            self._evicted = max(self._evicted, oldest)
        return True


class _Unauthenticated(Exception):
    """Makes the server respond with status 401 and a new anti-replay ticket for the client to sign."""


class Authenticator:
    """The server middleware that admits or refuses every request."""

    def __init__(self, access: AccessControl) -> None:
        self._access = access
        self._replays = ReplayFilter()
        self.address = ""
        """The announced address. Behind a reverse proxy, clients sign for it instead of the peer id."""

    @web.middleware
    async def middleware(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        if (unrouted := request.match_info.http_exception) is not None:
            raise unrouted
        resource = request.match_info.route.resource
        if resource is None or (route := _ROUTES.get((request.method, resource.canonical))) is None:
            raise Refusal(403, "unlisted", "this route has no access rule")
        is_public = route.is_public and not self._access.is_private
        try:
            if not is_public:
                self._check_tls(request)
            self._authenticate(request, route)
        except _Unauthenticated as exc:
            challenge = {"WWW-Authenticate": f"{SCHEME} {self._replays.issue()}"}
            return web.json_response({"error": "unauthenticated", "detail": str(exc)}, status=401, headers=challenge)
        except AccessDenied as exc:
            if not is_public:
                denial = {DENIAL_HEADER: exc.reason}
                return web.json_response({"error": exc.reason, "detail": str(exc)}, status=403, headers=denial)
        except Refusal:
            if not is_public:
                raise
        if not request.secure and rights_of(request) is None:  # no browser accepts a peer's certificate
            announced = urlsplit("//" + self.address.removeprefix("https://"))
            refuse_rebinding(request, [announced.hostname or "localhost"])
        if is_public or route is CONTROL or (rights := rights_of(request)) is None:
            return await handler(request)
        recheck = Recheck(lambda: self.check(request, rights.peer, route), lambda _: _abort(request.transport))
        try:
            return await handler(request)
        finally:
            recheck.cancel()

    def check(self, request: web.Request, peer: PeerId, route: RouteRule) -> Rights:
        """Return the current rights of the peer behind an admitted request. Raises AccessDenied."""
        self._check_tls(request)
        header = request.get(_AUTHORIZATION)
        if header is not None and header.peer != peer:
            raise AccessDenied("invalid")
        return self._access.check(peer, header.credential if header else None, route.role)

    def _check_tls(self, request: web.Request) -> None:
        if self._access.policy.current.tls and not request.secure:
            raise AccessDenied("tls-required")

    def _authenticate(self, request: web.Request, route: RouteRule) -> None:
        text, own = request.headers.get("Authorization", ""), self._access.own
        if not text.startswith(SCHEME):
            if self._access.is_private or route.role == "standby":
                raise _Unauthenticated("this run is private; use `geo-diloco status` or `export` with an invite")
            return
        try:
            header = Authorization.parse(text)
        except RemoteProtocolError as exc:
            raise Refusal(400, "bad-authorization", "malformed Authorization header") from exc
        if not own.run.startswith(header.run_prefix):
            raise Refusal(403, "other-run", "this peer serves another run")
        if not header.ticket:
            raise _Unauthenticated("sign the request with this ticket")
        names = [self.address] if self.address.startswith("https://") else []
        names.append(own.identity.peer_id)
        if not any(header.is_signed_for(own.run, name, request.method, request.raw_path) for name in names):
            raise Refusal(403, "bad-signature", "signed for another server or request; use the announced address")
        rights = self._access.check(header.peer, header.credential, route.role)
        if not self._replays.accept(header.peer, header.ticket, header.counter):
            raise _Unauthenticated("the request was already used, or its ticket is out of date")
        request[_AUTHORIZATION], request[_RIGHTS] = header, rights


def _abort(transport: asyncio.Transport | None) -> None:
    if transport is not None:
        transport.abort()
