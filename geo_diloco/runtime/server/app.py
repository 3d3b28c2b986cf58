"""Serve a reachable peer's HTTP routes: manifest, chain, snapshots, status, blobs, orders and control connections.

`routes.py` states who may use each route, and `auth.py` enforces it. Only blobs that the core expects
(`ServerPort.accepts`) can be written. `blobs.py` has the blob routes, and `HttpServer` registers all others.
"""

from __future__ import annotations

import asyncio
import errno
import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from aiohttp import web
from aiohttp.typedefs import Handler

from geo_diloco.common.description import DESCRIPTION_BYTES_MAX, Description, description_bytes, parse_description
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.errors import ConfigError, RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import PeerId, RunId
from geo_diloco.protocol.access import Rights
from geo_diloco.protocol.ballots import Ballot
from geo_diloco.protocol.messages import BlobRef, Envelope, Hello
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.access import AccessControl, AccessDenied
from geo_diloco.runtime.net.budgets import ClientBudgets, OverBudget, Requester
from geo_diloco.runtime.net.client import ByteCounters
from geo_diloco.runtime.net.connector import STREAMS_HEADER
from geo_diloco.runtime.net.control import (
    CLOSE_LEAVING,
    CLOSE_PROTOCOL,
    CLOSE_REFUSED,
    CLOSE_REPLACED,
    CLOSE_S,
    HEARTBEAT_S,
    ControlLink,
    greeting,
    is_nonce_half,
    new_nonce_half,
)
from geo_diloco.runtime.net.limits import (
    ConnectionLimiter,
    NonceRegistry,
    RateLimit,
    RequestQueue,
    address_of,
    connections_max,
    network_of,
)
from geo_diloco.runtime.net.relay_choice import RELAYS_HEADER
from geo_diloco.runtime.net.sockets import READ_BYTES, prepare
from geo_diloco.runtime.net.tls import TlsAcceptor
from geo_diloco.runtime.net.versions import VersionGate
from geo_diloco.runtime.server.auth import Authenticator, rights_of
from geo_diloco.runtime.server.blobs import BlobPort, BlobPublisher, BlobRoutes
from geo_diloco.runtime.server.cache import CacheSupplier
from geo_diloco.runtime.server.listener import close_listener, open_listener
from geo_diloco.runtime.server.queue import TransferQueue
from geo_diloco.runtime.server.registrations import OnChange, Registrations
from geo_diloco.runtime.server.relayed import Registration
from geo_diloco.runtime.server.responses import (
    METER,
    Refusal,
    number,
    read_all,
    refusals,
    server_logger,
    write_response,
)
from geo_diloco.runtime.server.routes import CONTROL
from geo_diloco.runtime.server.uploads import UploadReservations
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.cache import CacheKey
from geo_diloco.runtime.wire.credit import CLAIM_BYTES_MAX, EXCHANGE_BYTES_MAX, OwnCredit, PeopleExchange, PersonClaim
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.places import PLACE_LIST_BYTES_MAX, PlaceAnswer, PlaceList, parse_places
from geo_diloco.runtime.wire.published import PUBLISHED_HEADER
from geo_diloco.runtime.wire.relay_list import RELAY_LIST_BYTES_MAX
from geo_diloco.runtime.wire.samples import SAMPLE_BYTES_MAX, LearnerSample, Sample
from geo_diloco.runtime.wire.signed import MESSAGE_LINE_BYTES_MAX, ORDER_BYTES_MAX, Order, Signed, open_order
from geo_diloco.runtime.wire.status import RelayInfo
from geo_diloco.system.local_socket import SOCKET_PORT, socket_name

ENTRIES_PER_RESPONSE_MAX = 512
ENTRY_RESPONSE_BYTES_MAX = 1 << 20
"""Maximum size of a response with several entries. Many clients may request entries at once and read slowly."""
LINKS_MAX = 2048
"""Maximum control connections. This is half the connection limit, as each learner also needs one for blobs."""
LINKS_PER_ADDRESS_MAX = LINKS_MAX // 2
STANDBY_LINKS_FRACTION = 1 / 32
"""Peers with a standby's rights may exceed the limits on control connections by this fraction."""
STATUS_S = 0.1
IDLE_S = 75.0
"""A connection is closed after this long without a complete request."""
FIRST_MESSAGE_S = 20.0
"""Timeout for the first message on a control connection."""


class ServerPort(BlobPort, Protocol):
    """The interface through which the server queries its node. Called in the event loop's thread."""

    @property
    def run(self) -> RunId: ...
    @property
    def manifest(self) -> bytes:
        """The manifest's canonical bytes."""

    @property
    def layout(self) -> bytes:
        """The layout's canonical JSON, which hashes to the digest in the chain's `found` entry."""

    def signed_entries(self, from_seq: int, limit: int) -> Iterable[Signed]:
        """Yield up to `limit` entries from `from_seq` on. Read lazily: the server stops when the response is full."""

    def proof(self, first: int, limit: int) -> list[Signed]:
        """Return up to `limit` of the durable entries that prove who the syncer is, starting at index `first`."""

    async def snapshot(self, fragments: tuple[int, ...] | None) -> Signed | None: ...
    async def base(self, next_seq: int, state_seq: int | None) -> Sequence[Signed]:
        """Return the chain base, if any, for a peer that needs entry `next_seq` and has weights as of `state_seq`.

        The pages of its former contributors follow it.
        """

    def claimed(self, claim: PersonClaim, machine: PeerId | None) -> OwnCredit:
        """Take a person's claim to the machine that sent it. May raise Refusal or RemoteProtocolError."""

    def people(self) -> bytes:
        """Return a `PeopleList`. May raise Refusal."""

    def exchange_people(self, request: PeopleExchange) -> PeopleExchange:
        """May raise Refusal or RemoteProtocolError."""

    def status(self) -> dict[str, Any]: ...
    def contacts(self) -> Contacts:
        """Return the addresses of this peer and of others, for a client that can't reach a bootstrap."""

    def description(self, offered: Description, author: PeerId | None) -> Description:
        """Return a script run's description, after taking what it lacks from `offered`. May raise Refusal."""

    def sampled(self, answers: Sample, author: PeerId | None) -> None:
        """Take the answers that a learner has generated for the report. May raise Refusal."""

    @property
    def owner(self) -> PeerId:
        """The peer id of the run's founder."""

    def order(self, order: Order) -> str:
        """Carry out a verified admin order and return the response text.

        Raises RefusedError if the order is rejected, or TransferError if it may succeed later or at another peer.
        """

    def opened(self, link: ControlLink, envelope: Envelope) -> None:
        """Handle a new control connection and its first envelope. The peer's previous connection is already closed."""

    def received(self, link: ControlLink, item: Envelope | Signed) -> None: ...
    def closed(self, link: ControlLink, reason: str) -> None:
        """Handle the end of a control connection. Called exactly once for each call to `opened`."""


class HttpServer:
    """Serves one run on one port."""

    def __init__(
        self,
        port: ServerPort,
        identity: Identity,
        store: BlobStore,
        *,
        bandwidth: BandwidthLimits | None = None,
        assets: BlobStore | None = None,
        access: AccessControl | None = None,
        kept_free: int = 0,
    ) -> None:
        """`kept_free` is the disk space in bytes that contributions must leave free."""
        self._access = access or AccessControl.without_roles(Principal(port.run, identity))
        self.auth = Authenticator(self._access)
        self.versions = VersionGate()
        self.counters = ByteCounters()
        self._bandwidth = bandwidth or BandwidthLimits()
        self._budgets = ClientBudgets()
        self._turns = RequestQueue()
        self._entry_turns = RequestQueue(per_iteration=1)
        """Admits one request for entries at a time, as each may occupy the event loop for tens of milliseconds."""
        self.reservations = UploadReservations(
            store.free_bytes, lambda ref, peer: port.accepts(ref.digest, PeerId(peer)) == ref, kept_free=kept_free
        )
        self._connections_max = connections_max()
        self._queue = TransferQueue(self._connections_max, lambda network: self._limiter.busy_fraction(network))
        self._blobs = BlobRoutes(
            [store] if assets is None else [store, assets],
            port=port,
            reservations=self.reservations,
            counters=self.counters,
            bandwidth=self._bandwidth,
            turns=self._turns,
            queue=self._queue,
            offer=self._offer,
        )
        self._port = port
        self._identity = identity
        self._links: dict[PeerId, ControlLink] = {}
        self._all_links: dict[ControlLink, str] = {}
        """The remote address of every control connection, including those not yet authenticated."""
        self._runner: web.AppRunner | None = None
        self._listener: asyncio.Server | None = None
        self._bound: tuple[str, int] | None = None
        self.relays: Registrations | None = None
        self.exchange_relays: Callable[[bytes], bytes] = lambda signed: b""
        """Takes a client's signed list of relays, and returns the newest. May raise RemoteProtocolError."""
        self.ask_place: Callable[[Rights | None], PlaceAnswer] = lambda rights: PlaceAnswer()
        """Answers a request for a place in the run. May raise Refusal."""
        self.take_places: Callable[[PlaceList], PlaceList] = lambda places: PlaceList()
        """Takes the syncer's list of places, and returns the machines that this peer knows of."""
        self.is_published = False
        """Whether the run has a public location, even if this server does not write there."""
        self._supplier: CacheSupplier | None = None
        self._offered_under = self._access.policy.current
        """The newest access policy that the relay's cache follows."""
        self._status_at: float | None = None
        self._status_body = b""
        self._nonces = NonceRegistry()

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the port, which the system chooses if `port` is 0. Raises ConfigError."""
        app = web.Application(
            middlewares=[self._mark_busy, refusals, self.auth.middleware, self._throttle, self.versions.middleware]
        )
        app.on_response_prepare.append(self._state_streams)
        app.on_response_prepare.append(self._state_relays)
        app.on_response_prepare.append(self._state_published)
        for method, path, handler in (
            ("GET", "/v1/run", self._run),
            ("GET", "/v1/layout", self._layout),
            ("GET", "/v1/chain", self._chain),
            ("GET", "/v1/proof", self._proof),
            ("GET", "/v1/base", self._base),
            ("GET", "/v1/snapshot", self._snapshot),
            ("GET", "/v1/status", self._status),
            ("GET", "/v1/contacts", self._contacts),
            ("GET", "/v1/description", self._description),
            ("POST", "/v1/description", self._description),
            ("POST", "/v1/samples", self._samples),
            ("POST", "/v1/place", self._place),
            ("POST", "/v1/places", self._place_list),
            ("POST", "/v1/relays", self._relay_list),
            ("GET", "/v1/credit", self._people),
            ("POST", "/v1/credit", self._claim),
            ("POST", "/v1/people", self._people_exchange),
            ("GET", "/v1/control", self._control),
            ("GET", "/v1/order", self._order_nonce),
            ("POST", "/v1/order", self._order),
        ):
            app.router.add_route(method, path, handler)
        app.router.add_routes(self._blobs.routes())
        runner = web.AppRunner(
            app,
            access_log=None,
            logger=server_logger(),
            auto_decompress=False,
            shutdown_timeout=1.0,
            lingering_time=2.0,
            keepalive_timeout=IDLE_S,
            read_bufsize=self._bandwidth.receive_bytes or READ_BYTES,
        )
        await runner.setup()
        handlers = runner.server
        assert handlers is not None
        self._acceptor = TlsAcceptor(handlers, self._identity)
        limiter = self._limiter = ConnectionLimiter(
            self._acceptor, limit=self._connections_max, is_preferred=self._queue.standbys.has_address
        )
        try:
            listener = await open_listener(limiter.make_protocol, host, port)
            for each in listener.sockets:  # accepted sockets inherit the options
                prepare(each, congestion=self._bandwidth.controls, receive_bytes=self._bandwidth.receive_bytes)
        except OSError as exc:
            await runner.cleanup()
            hint = "; --port 0 takes a free one" if exc.errno == errno.EADDRINUSE else ""
            raise ConfigError(f"can't listen on {host}:{port}: {exc.strerror or exc}{hint}") from exc
        self._runner, self._listener = runner, listener
        self._bound = None if socket_name(host) else listener.sockets[0].getsockname()[:2]
        return SOCKET_PORT if self._bound is None else self._bound[1]

    async def register(
        self,
        *relays: RelayAddress,
        retired: Sequence[RelayAddress] = (),
        on_change: OnChange = lambda endpoint, failure: None,
    ) -> Registrations:
        """Accept connections through relays too. Call it once, after `start`. Raises as `Registrations.start` does."""
        assert self._listener is not None
        supplier = self._supplier = CacheSupplier(self._bandwidth, self.counters)
        self._access.policy.listeners.append(self._policy_changed)

        def registration_at(relay: RelayAddress) -> Registration:
            return Registration(
                relay,
                self._identity,
                self._port.run,
                listening=self._bound,
                congestion=self._bandwidth.controls,
                receive_bytes=self._bandwidth.receive_bytes,
                on_wanted=partial(supplier.supply, relay),
            )

        self.relays = Registrations(registration_at, self._limiter.make_protocol, on_change)
        await self.relays.start(relays, retired)
        return self.relays

    def use_publisher(self, publisher: BlobPublisher) -> None:
        self._blobs.publisher = publisher

    def _policy_changed(self) -> None:
        earlier, self._offered_under = self._offered_under, self._access.policy.current
        if self._supplier is not None and self._offered_under.ends_access_of(earlier):
            self._supplier.withdraw_offers()

    def _offer(self, ref: BlobRef, store: BlobStore) -> CacheKey | None:
        if self._supplier is None or self.relays is None or not self.relays.has_cache:
            return None
        return self._supplier.offer(ref, store)

    def relay_status(self) -> RelayInfo | None:
        if self.relays is None:
            return None
        return self.relays.status([peer for peer, link in self._links.items() if link.is_relayed])

    async def stop(self) -> None:
        """Stop listening, then flush and close every control connection."""
        if self.relays is not None:
            await self.relays.stop()
        if self._supplier is not None:
            with suppress(ValueError):  # already stopped
                self._access.policy.listeners.remove(self._policy_changed)
            await self._supplier.close()
        if self._listener is not None:
            await close_listener(self._listener)
            self._acceptor.close()
            self._listener = None
        for link in list(self._all_links):
            link.close("leaving", code=CLOSE_LEAVING)
        if self._runner is not None:
            runner, self._runner = self._runner, None
            await runner.cleanup()

    @web.middleware
    async def _mark_busy(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        with self._limiter.serving(request.protocol, network_of(address_of(request.transport))):
            return await handler(request)

    async def _state_streams(self, request: web.Request, response: web.StreamResponse) -> None:
        if (meter := request.get(METER)) is not None:
            response.headers[STREAMS_HEADER] = str(self._queue.streams_allowed(meter.requester))

    async def _state_relays(self, request: web.Request, response: web.StreamResponse) -> None:
        if self.relays is not None and METER in request:
            response.headers[RELAYS_HEADER] = ",".join(self.relays.endpoints)

    async def _state_published(self, request: web.Request, response: web.StreamResponse) -> None:
        if self.is_published and METER in request:
            response.headers[PUBLISHED_HEADER] = "1"

    @web.middleware
    async def _throttle(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer 429 if the client exceeds its budget. This middleware must run after authentication."""
        network, rights = network_of(address_of(request.transport)), rights_of(request)
        requester = Requester(network) if rights is None else Requester(network, rights.peer, rights.role)
        self._queue.count(requester)
        try:
            with self._budgets.admit(requester, "blob" if "digest" in request.match_info else "metadata") as meter:
                request[METER] = meter
                return await handler(request)
        except OverBudget as exc:
            raise Refusal(429, "over-limit", str(exc), retry_after_s=exc.retry_after_s) from exc

    # ---- metadata

    async def _run(self, request: web.Request) -> web.StreamResponse:
        return await self._respond(request, self._port.manifest, "application/json")

    async def _layout(self, request: web.Request) -> web.StreamResponse:
        return await self._respond(request, self._port.layout, "application/json")

    async def _chain(self, request: web.Request) -> web.StreamResponse:
        from_seq = number(request.query.get("from", "0"), "from")
        limit = min(number(request.query.get("limit", "256"), "limit"), ENTRIES_PER_RESPONSE_MAX)
        return await self._entries(request, self._port.signed_entries(from_seq, limit))

    async def _proof(self, request: web.Request) -> web.StreamResponse:
        first = number(request.query.get("from", "0"), "from")
        return await self._entries(request, self._port.proof(first, ENTRIES_PER_RESPONSE_MAX))

    async def _entries(self, request: web.Request, entries: Iterable[Signed]) -> web.StreamResponse:
        await self._entry_turns.take()
        lines: list[bytes] = []
        size = 0
        for signed in entries:
            line = signed.to_line().encode() + b"\n"
            size += len(line)
            if lines and size > ENTRY_RESPONSE_BYTES_MAX:
                break
            lines.append(line)
        return await self._respond(request, b"".join(lines), "application/jsonl")

    async def _base(self, request: web.Request) -> web.StreamResponse:
        state_seq = number(request.query["state"], "state") if "state" in request.query else None
        with_former = "former" in request.query
        if with_former and request[METER].requester.role != "standby":
            raise Refusal(403, "not-standby", "only a founder or standby gets the former contributors")
        lines = await self._port.base(number(request.query.get("from", "0"), "from"), state_seq)
        if not with_former:
            return await self._entries(request, lines[:1])
        body = await asyncio.to_thread(lambda: b"".join(each.to_line().encode() + b"\n" for each in lines))
        return await self._respond(request, body, "application/jsonl")

    async def _snapshot(self, request: web.Request) -> web.StreamResponse:
        wanted = request.query.get("fragments")
        if wanted is not None and len(wanted) > 4096:
            raise Refusal(400, "bad-query", "too many fragments")
        fragments = None if wanted is None else tuple(number(p, "fragments") for p in wanted.split(","))
        signed = await self._port.snapshot(fragments)
        return await self._respond(request, signed.to_line().encode() if signed else b"", "application/jsonl")

    async def _status(self, request: web.Request) -> web.StreamResponse:
        """Serve the status. The owner and standbys act on it, so only others get a copy up to `STATUS_S` old."""
        now = asyncio.get_running_loop().time()
        is_stale = self._status_at is None or now - self._status_at >= STATUS_S
        if is_stale or request[METER].requester.role == "standby":
            self._status_at, self._status_body = now, json.dumps(self._port.status()).encode()
        return await self._respond(request, self._status_body, "application/json")

    async def _contacts(self, request: web.Request) -> web.StreamResponse:
        return await self._respond(request, self._port.contacts().to_json(), "application/json")

    async def _description(self, request: web.Request) -> web.StreamResponse:
        body = await read_all(request, "a description", DESCRIPTION_BYTES_MAX) if request.method == "POST" else b"{}"
        rights = rights_of(request)
        try:
            description = self._port.description(parse_description(body), None if rights is None else rights.peer)
        except RemoteProtocolError as exc:
            raise Refusal(400, "bad-description", str(exc)) from exc
        return await self._respond(request, description_bytes(description), "application/json")

    async def _samples(self, request: web.Request) -> web.StreamResponse:
        body = await read_all(request, "a sample of answers", SAMPLE_BYTES_MAX)
        try:
            answers = LearnerSample.model_validate_json(body).root
        except ValueError as exc:
            raise Refusal(400, "bad-samples", "the answers are malformed or too long") from exc
        rights = rights_of(request)
        self._port.sampled(answers, None if rights is None else rights.peer)
        return await self._respond(request, b"", "text/plain")

    async def _place(self, request: web.Request) -> web.StreamResponse:
        answer = self.ask_place(rights_of(request))
        return await self._respond(request, answer.model_dump_json().encode(), "application/json")

    async def _place_list(self, request: web.Request) -> web.StreamResponse:
        try:
            places = parse_places(PlaceList, await read_all(request, "a list of places", PLACE_LIST_BYTES_MAX))
        except RemoteProtocolError as exc:
            raise Refusal(400, "malformed", exc.detail) from exc
        return await self._respond(request, self.take_places(places).model_dump_json().encode(), "application/json")

    async def _relay_list(self, request: web.Request) -> web.StreamResponse:
        offered = await read_all(request, "a list of relays", RELAY_LIST_BYTES_MAX)
        try:
            newest = self.exchange_relays(offered)
        except RemoteProtocolError as exc:
            raise Refusal(400, "malformed", exc.detail) from exc
        return await self._respond(request, newest, "application/octet-stream")

    async def _people(self, request: web.Request) -> web.StreamResponse:
        return await self._respond(request, self._port.people(), "application/json")

    async def _claim(self, request: web.Request) -> web.StreamResponse:
        body = await read_all(request, "a claim", CLAIM_BYTES_MAX)
        rights = rights_of(request)
        try:
            own = self._port.claimed(PersonClaim.parse(body), None if rights is None else rights.peer)
        except RemoteProtocolError as exc:
            raise Refusal(400, "malformed", exc.detail) from exc
        return await self._respond(request, own.to_bytes(), "application/json")

    async def _people_exchange(self, request: web.Request) -> web.StreamResponse:
        body = await read_all(request, "a list of people", EXCHANGE_BYTES_MAX)
        try:
            answer = self._port.exchange_people(PeopleExchange.parse(body))
        except RemoteProtocolError as exc:
            raise Refusal(400, "malformed", exc.detail) from exc
        return await self._respond(request, answer.to_bytes(), "application/json")

    async def _respond(self, request: web.Request, body: bytes, content_type: str) -> web.StreamResponse:
        self.counters.control_out += len(body)
        return await write_response(request, [body], headers={}, content_type=content_type)

    # ---- the owner's orders

    async def _order_nonce(self, request: web.Request) -> web.StreamResponse:
        """Issue a short-lived nonce for one order."""
        nonce = self._nonces.new(asyncio.get_running_loop().time())
        return await self._respond(request, nonce.encode(), "text/plain")

    async def _order(self, request: web.Request) -> web.StreamResponse:
        text = await read_all(request, "an order", 2 * ORDER_BYTES_MAX)
        try:
            order, signer = open_order(text)
        except RemoteProtocolError as exc:
            raise Refusal(400, "bad-order", str(exc)) from exc
        owner = self._identity.peer_id if order.wish == "hand_over" else self._port.owner
        is_authorized = signer in (owner, self._port.owner) and order.run == self._port.run
        if not is_authorized or not self._nonces.take(order.nonce, asyncio.get_running_loop().time()):
            raise Refusal(403, "not-the-owner", "signed by another key, for another run, or with an invalid nonce")
        try:
            answer = self._port.order(order)
        except (RefusedError, RemoteProtocolError) as exc:
            raise Refusal(403, "refused", str(exc)) from exc
        except TransferError as exc:
            raise Refusal(503, "not-now", str(exc)) from exc
        return await self._respond(request, answer.encode(), "text/plain")

    # ---- control connections

    async def _control(self, request: web.Request) -> web.StreamResponse:
        client_nonce = request.query.get("nonce", "")
        if not is_nonce_half(client_nonce):
            raise Refusal(400, "bad-nonce", "the nonce must be 32 lower-case hex characters")
        address, _, role = request[METER].requester
        scale = 1 + STANDBY_LINKS_FRACTION * (role == "standby")
        at_address = list(self._all_links.values()).count(address)
        if len(self._all_links) >= int(scale * LINKS_MAX) or at_address >= int(scale * LINKS_PER_ADDRESS_MAX):
            raise Refusal(503, "full", f"{len(self._all_links)} control connections are open")
        socket = web.WebSocketResponse(
            heartbeat=HEARTBEAT_S, max_msg_size=MESSAGE_LINE_BYTES_MAX, compress=False, timeout=CLOSE_S
        )
        try:
            await socket.prepare(request)
        except ConnectionError as exc:
            raise Refusal(400, "disconnected", "the client closed the connection during the handshake") from exc
        nonce = new_nonce_half() + client_nonce
        own = self._identity.peer_id
        link = ControlLink(
            socket,
            run=self._port.run,
            own=own,
            peer=None,
            nonce=nonce,
            counters=self.counters,
            rate_limit=RateLimit(),
            turns=self._turns,
        )
        self._all_links[link] = address
        try:
            async with link.running():
                link.send(greeting(self._access, nonce))
                await self._serve(link, request)
        finally:
            self._all_links.pop(link, None)
        return socket

    async def _serve(self, link: ControlLink, request: web.Request) -> None:
        first = await self._receive_first(link, request)
        if first is None:
            return
        older = self._links.pop(link.peer, None)
        if older is not None:
            code = CLOSE_LEAVING if older.boot == link.boot else CLOSE_REPLACED
            older.close("replaced by a newer connection", code=code)
            self._port.closed(older, older.close_reason)
        self._links[link.peer] = link
        try:
            self._port.opened(link, first)
            async for item in link:
                if self._links.get(link.peer) is not link:
                    break
                self._port.received(link, item)
        finally:
            if self._links.get(link.peer) is link:
                del self._links[link.peer]
                link.close("connection lost")
                self._port.closed(link, link.close_reason)

    async def _receive_first(self, link: ControlLink, request: web.Request) -> Envelope | None:
        """Return the first envelope if it is an admitted peer's Hello or ballot. Otherwise close the link."""
        try:
            async with asyncio.timeout(FIRST_MESSAGE_S):
                first = await link.receive()
                if isinstance(first, Signed):  # the dialing end has a newer policy
                    self._access.policy.offer(first.to_line())
                    first = await link.receive()
        except RemoteProtocolError as exc:
            link.close(str(exc), code=CLOSE_PROTOCOL)
            return None
        except TimeoutError:
            link.close("timed out waiting for the first message", code=CLOSE_PROTOCOL)
            return None
        if not isinstance(first, Envelope):
            return None
        if not isinstance(first.message, Hello | Ballot):
            link.close("a Hello or a ballot must come first", code=CLOSE_PROTOCOL)
            return None
        try:
            link.authorize(lambda: self.auth.check(request, link.peer, CONTROL))
        except AccessDenied as exc:
            link.close(str(exc), code=CLOSE_REFUSED)
            return None
        if reason := self.versions.check(request, link.peer):
            link.close(reason, code=CLOSE_REFUSED)
            return None
        return first
