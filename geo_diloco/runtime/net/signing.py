"""Sign a session's requests, and decide when a refusal of the credential is final.

To prevent replay, each signature covers a counter and a ticket, a value that the server issues in a 401 response.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import cast

import aiohttp
from yarl import URL

from geo_diloco.common.tables import put_newest
from geo_diloco.errors import RefusedError, TransferError
from geo_diloco.manifest import PeerId
from geo_diloco.runtime.net.access import DENIALS, AccessDenied
from geo_diloco.runtime.net.client import Response, Session, add_middleware, make_session, set_authorizer
from geo_diloco.runtime.net.connector import PeerConnector, PeerRequest
from geo_diloco.runtime.wire.authorization import CHALLENGE, DENIAL_HEADER, Principal
from geo_diloco.runtime.wire.identity import is_peer_id
from geo_diloco.runtime.wire.releases import RELEASE_HEADER, PeerRelease, WireMismatch
from geo_diloco.runtime.wire.urls import split_route

TICKETS_MAX = 1024
SECOND_OPINION_S = 5.0
"""After a refusal, the time that other servers get to accept the credential."""


class CredentialRefused(TransferError):
    """One server refused the credential. That server may be untrusted, so callers try others."""

    def __init__(self, address: str, reason: str) -> None:
        self.denial = AccessDenied(reason)
        super().__init__(f"{address}: {self.denial}")


class VersionRefused(TransferError):
    """One server refused this process's wire version. Like `CredentialRefused`, that is not final."""

    def __init__(self, address: str, user_agent: str) -> None:
        self.denial = WireMismatch(PeerRelease.from_user_agent(user_agent))
        super().__init__(f"{address}: {self.denial}")


class RequestSigner:
    """Signs one session's requests, and keeps the anti-replay ticket that each server issued.

    Requests over plain HTTP are not signed, because the unverified server could relay them to another peer.
    """

    def __init__(self, principal: Principal) -> None:
        self.principal = principal
        self.may_upload_to: Callable[[PeerId], bool] = lambda peer: True
        self._tickets: dict[URL, tuple[str, Iterator[int]]] = {}
        self._on_outcome: list[Callable[[URL, RefusedError | None], None]] = []

    def __call__(self, request: aiohttp.ClientRequest, server: str) -> None:
        if request.method == "PUT" and is_peer_id(server) and not self.may_upload_to(PeerId(server)):
            raise TransferError(f"peer {server[:8]} has not shown a valid standby credential")
        if server:
            ticket, counters = self._tickets.get(_origin_of(request)) or ("", itertools.count())
            request.headers["Authorization"] = self.principal.authorization(
                server, request.method, request.url.raw_path_qs, ticket=ticket, counter=next(counters)
            )

    async def middleware(self, request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> Response:
        origin = _origin_of(request)
        response = await send(request)
        if self._take_ticket(origin, response) and request.method != "PUT":  # a streamed body can't be sent again
            response = await send(request)
            self._take_ticket(origin, response)
        if response.status == 401:
            response.release()
            raise TransferError(f"{origin.authority} asks for a newly signed request")
        refusal: CredentialRefused | VersionRefused | None = None
        if response.status == 403 and (reason := response.headers.get(DENIAL_HEADER, "")) in DENIALS:
            refusal = CredentialRefused(origin.authority, reason)
        elif response.status == 403 and RELEASE_HEADER in response.headers:
            refusal = VersionRefused(origin.authority, response.headers[RELEASE_HEADER])
        if refusal is not None or response.ok:
            for notify in self._on_outcome:
                notify(origin, refusal.denial if refusal else None)
        if refusal is not None:
            response.release()
            raise refusal
        return response

    def _take_ticket(self, origin: URL, response: Response) -> bool:
        if response.status != 401 or not (match := CHALLENGE.fullmatch(response.headers.get("WWW-Authenticate", ""))):
            return False
        response.release()
        put_newest(self._tickets, origin, (match[1], itertools.count()), TICKETS_MAX)
        return True

    @asynccontextmanager
    async def until_refused(self, trusted: Iterable[str]) -> AsyncIterator[None]:
        """Cancel the enclosed block and raise RefusedError once the credential or the version is finally refused.

        A refusal is final if it comes from one of the `trusted` base URLs and no server accepts the credential within
        `SECOND_OPINION_S`.
        """
        origins: set[URL] = set()
        for url in trusted:
            with suppress(ValueError):  # reported when it is dialed
                origins.add(_origin(URL(url), split_route(URL(url).raw_path)[0]))
        timeout, denials = asyncio.timeout(None), list[RefusedError]()

        def notify(origin: URL, denial: RefusedError | None) -> None:
            if denial is None and denials and not timeout.expired():
                denials.clear()
                timeout.reschedule(None)
            elif denial is not None and not denials and origin in origins:
                denials.append(denial)
                timeout.reschedule(asyncio.get_running_loop().time() + SECOND_OPINION_S)

        self._on_outcome.append(notify)
        try:
            async with timeout:
                yield
        except TimeoutError:
            if timeout.expired():
                raise denials[0] from None
            raise
        finally:
            self._on_outcome.remove(notify)


def _origin_of(request: aiohttp.ClientRequest) -> URL:
    return _origin(request.url, cast(PeerRequest, request).route)


def _origin(url: URL, route: str) -> URL:
    """Return what identifies a server. All servers behind a relay have its host and port."""
    return url.origin() / route if route else url.origin()


def sign_requests(session: Session, principal: Principal) -> RequestSigner:
    """Sign all further requests of `session` as `principal`. A repeated call reuses the session's signer."""
    signer = cast(PeerConnector, session.connector).authorizer
    if not isinstance(signer, RequestSigner):
        signer = RequestSigner(principal)
        set_authorizer(session, signer)
        add_middleware(session, signer.middleware)
    signer.principal = principal
    return signer


@asynccontextmanager
async def signed_session(principal: Principal, trusted: Iterable[str] = ()) -> AsyncIterator[Session]:
    """Open a session for a command. See `RequestSigner.until_refused` for `trusted`."""
    async with make_session() as session, sign_requests(session, principal).until_refused(trusted):
        yield session
