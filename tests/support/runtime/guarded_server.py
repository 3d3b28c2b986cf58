"""A server that enforces an access policy."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from geo_diloco.manifest import BranchId, RunId, RunManifest
from geo_diloco.protocol.access import AccessRole
from geo_diloco.protocol.amendments import AmendmentOrder, Changes
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import make_session, set_authorizer
from geo_diloco.runtime.net.control import ControlLink, connect_control
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.server.routes import CONTROL, RouteRule
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.wire.authorization import DENIAL_HEADER, SCHEME, Principal
from geo_diloco.runtime.wire.credentials import issue_grant, token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.runtime.wire.signed import Order, seal_amendment, seal_envelope, seal_order
from geo_diloco.runtime.wire.urls import public_url, url_from_host
from tests.support.runtime.samples import RememberingPort, envelope, hello

JSON_BODIES = {
    "/v1/description": b"{}",
    "/v1/samples": b'{"commits": 0}',
    "/v1/places": b"{}",
    "/v1/people": b"{}",
    "/v1/credit": b'{"key": "%b", "name": "", "signature": ""}' % (b"a" * 64),
}
OWNER = Identity.generate()
PRIVATE = RunManifest(founder=OWNER.peer_id, admission="token", tls=True, token_key=token_key("token"))
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}


class Site:
    """A standby's server, and the owner's means to issue invites and policies."""

    def __init__(self, folder: Path, manifest: RunManifest = PRIVATE, role: AccessRole | None = None) -> None:
        self.manifest, self.run, self.now = manifest, manifest.run_id(), 1000.0
        self.invite = Invite(run=self.run, bootstraps=(), contacts=("127.0.0.1:1",))
        self.access = self.access_of(self.guest(role) if role else self.holder())
        self.peer = self.access.own.identity.peer_id
        self.port, self.store = RememberingPort(run=self.run, runs_owner=OWNER.peer_id), BlobStore(folder)
        self.blob = self.store.put(b"weights")

    def serve(self, scenario: Callable[[], Awaitable[None]], **options: Any) -> None:
        async def main() -> None:
            self.server = HttpServer(self.port, self.access.own.identity, self.store, access=self.access, **options)
            self.url = url_from_host("127.0.0.1", await self.server.start("127.0.0.1", 0))
            try:
                async with asyncio.timeout(120), make_session() as self.session:
                    await scenario()
            finally:
                await self.server.stop()

        asyncio.run(main())

    def access_of(self, principal: Principal) -> AccessControl:
        return AccessControl(self.manifest, PolicyStore(self.manifest), principal, clock=lambda: self.now)

    def holder(self, token: str = "token") -> Principal:
        return Principal.of_invite(replace(self.invite, token=token))

    def guest(self, role: AccessRole, owner: Identity = OWNER, run: RunId | None = None, **terms: Any) -> Principal:
        secret, grant = issue_grant(owner, run or self.run, role=role, **terms)
        return Principal.of_invite(Invite.parse(replace(self.invite, secret=secret, grant=grant).to_string()))

    def publish(self, to: AccessControl | None = None, **changes: Any) -> None:
        store = (to or self.access).policy
        policy = replace(store.current, serial=store.current.serial + 1, **changes)
        order = AmendmentOrder(run=self.run, branch=BranchId(""), number=1, changes=Changes(access=policy))
        store.offer(seal_amendment(order, OWNER))

    def target(self, route: RouteRule) -> str:
        return route.path.format(digest=self.blob.digest, pieces=0) + ("?nonce=" + "0" * 32 if route is CONTROL else "")

    async def sign(self, route: RouteRule, who: Principal, *, server: str = "", target: str = "") -> str:
        asking = {"Authorization": who.authorization(self.peer, "GET", "/v1/run", ticket="", counter=0)}
        set_authorizer(self.session, lambda request, _: request.headers.update(asking))
        async with self.session.get(f"{self.url}/v1/run") as response:
            ticket = response.headers.get("WWW-Authenticate", "").removeprefix(f"{SCHEME} ")
        target = target or self.target(route)
        return who.authorization(server or self.peer, route.method, target, ticket=ticket, counter=0)

    async def ask(self, route: RouteRule, header: str = "", *, plain: bool = False) -> str:
        """Send a request that the route's handler accepts. Return "ok", the denial's reason or the status."""
        headers, body = ({"Authorization": header} if header else {}) | (UPGRADE if route is CONTROL else {}), None
        if route.method == "PUT":
            body = self.store.index(self.blob) if route.path.endswith("index") else b"weights"
        elif route.method == "POST" and route.path in JSON_BODIES:
            body = JSON_BODIES[route.path]
        elif route.method == "POST":
            async with signed_session(Principal(self.run, OWNER)) as owner, owner.get(f"{self.url}/v1/order") as nonce:
                body = seal_order(Order(run=self.run, nonce=await nonce.text(), wish="amend"), OWNER).encode()
        url = (public_url(self.url) if plain else self.url) + self.target(route)
        set_authorizer(self.session, lambda request, _: request.headers.update(headers))
        async with self.session.request(route.method, url, data=body) as response:
            lacks_service = response.status == 404 and re.search("no-cache|not-publishing", await response.text())
            reached_handler = response.ok or lacks_service
            return "ok" if reached_handler else response.headers.get(DENIAL_HEADER, str(response.status))

    @asynccontextmanager
    async def link(self, client: AccessControl, speaker: Identity | None = None) -> AsyncIterator[ControlLink]:
        me = speaker or client.own.identity
        async with (
            signed_session(client.own) as session,
            connect_control(session, self.url, me, self.run, access=client) as link,
        ):
            first = envelope(me.peer_id, self.peer, hello(), nonce=link.nonce)
            link.send(seal_envelope(replace(first, run=self.run), me))
            yield link
