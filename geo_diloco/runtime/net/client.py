"""Send HTTP requests to peers. All outgoing peer traffic uses a session from `make_session`.

aiohttp's exceptions become TransferError, response sizes are bounded, and a request times out only if it stalls.
"""

from __future__ import annotations

import asyncio
import errno
import json
import random
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import aiohttp
from aiohttp.http_exceptions import HttpProcessingError
from blake3 import blake3

from geo_diloco.common.description import DESCRIPTION_BYTES_MAX, Description, description_bytes, parse_description
from geo_diloco.common.proxies import ConnectError
from geo_diloco.errors import RefusedError, RemoteProtocolError, TransferError
from geo_diloco.manifest import Digest, PeerId, RunId, run_id_from_bytes
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.discovery.contacts import CONTACTS_BYTES_MAX, Contacts, contacts_from_json
from geo_diloco.runtime.net.connector import (
    STALLED_REMEDY,
    Authorizer,
    HandshakeStalledError,
    PeerConnector,
    PeerRequest,
    PeerResponse,
)
from geo_diloco.runtime.net.relay import RelayRefusedError
from geo_diloco.runtime.net.relay_choice import KnownRelays
from geo_diloco.runtime.net.sockets import READ_BYTES, bytes_acked, socket_factory
from geo_diloco.runtime.storage.archive import LIST_BYTES_MAX, ArchivedSnapshot, list_from_json
from geo_diloco.runtime.storage.pieces import PIECE_BYTES, blob_ref, num_pieces, status_from_headers
from geo_diloco.runtime.wire.credit import (
    EXCHANGE_BYTES_MAX,
    OWN_CREDIT_BYTES_MAX,
    PEOPLE_BYTES_MAX,
    OwnCredit,
    PeopleExchange,
    PeopleList,
    PersonClaim,
)
from geo_diloco.runtime.wire.group import CHECK_IN_PATH, MESSAGE_BYTES_MAX
from geo_diloco.runtime.wire.places import PLACE_BYTES_MAX, PLACE_LIST_BYTES_MAX, PlaceAnswer, PlaceList, parse_places
from geo_diloco.runtime.wire.relay_list import RELAY_LIST_BYTES_MAX
from geo_diloco.runtime.wire.releases import THIS_RELEASE
from geo_diloco.runtime.wire.signed import LINE_BYTES_MAX, Signed
from geo_diloco.runtime.wire.status import KeptInfo, RunStatus
from geo_diloco.runtime.wire.urls import address_from_url, is_private
from geo_diloco.system import network

Session = aiohttp.ClientSession
Response = aiohttp.ClientResponse

STALL_S = 30.0
CONNECT_S = 10.0
BUSY_S = 60.0
"""How long to keep repeating a request that a busy peer answers with Retry-After, before the request fails."""
MANIFEST_BYTES_MAX = 4 << 20
LAYOUT_BYTES_MAX = 16 << 20
CHAIN_BYTES_MAX = 2 * LINE_BYTES_MAX
"""Maximum size of a response that holds chain entries."""
STATUS_BYTES_MAX = 4 << 20
_ERROR_BYTES_MAX = 4096


class StallError(TransferError):
    """A request made no progress for too long."""


class StalledPathError(StallError):
    """A connection opens, but the handshake or the first response does not arrive."""


class PortClosedError(TransferError):
    """The kernel refused a direct connection: nothing listens at that address, or a firewall rejects this machine.

    For a relayed peer, the relay saw that peer close its registration. A relay that is down is never this error.
    """


class BusyError(TransferError):
    """The request exceeded one of the peer's limits. Repeat it after `wait_s`."""

    def __init__(self, message: str, retry_after_s: float, *, method: str = "", status: int | None = None) -> None:
        super().__init__(message, method=method, status=status)
        self.wait_s = min(max(retry_after_s, 1.0), STALL_S) * random.uniform(1.0, 1.5)


class TransferRefused(TransferError):
    """The peer refused permanently, so a retry is pointless."""


@dataclass
class ByteCounters:
    """Bytes that this process received and sent, separately for blobs and for control traffic."""

    blob_in: int = 0
    blob_out: int = 0
    control_in: int = 0
    control_out: int = 0


def make_session(
    *, congestion: Sequence[str] = (), receive_bytes: int = 0, dial_from: str = "", keep_alive_s: float = 60.0
) -> Session:
    """Create an HTTP session with persistent connections, and without a total timeout, cookies or decompression.

    The number of connections is unlimited, so that a control connection never waits behind blob transfers, which
    `transfer/routes.py` limits. `dial_from` is the local address to bind; by default the kernel chooses. See
    `sockets.prepare` for the other arguments.
    """
    make_socket = socket_factory(congestion=congestion, receive_bytes=receive_bytes, dial_from=dial_from)
    return aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S),
        connector=PeerConnector(limit=0, keepalive_timeout=keep_alive_s, socket_factory=make_socket),
        cookie_jar=aiohttp.DummyCookieJar(),
        headers={"Accept-Encoding": "identity", "User-Agent": THIS_RELEASE.user_agent},
        auto_decompress=False,
        read_bufsize=receive_bytes or READ_BYTES,
        request_class=PeerRequest,
        response_class=PeerResponse,
        middlewares=(_dispatch,),
    )


def set_authorizer(session: Session, authorizer: Authorizer) -> None:
    """Call `authorizer` for every request, after the server is verified and before anything is sent."""
    cast(PeerConnector, session.connector).authorizer = authorizer


def known_relays(session: Session) -> KnownRelays:
    return cast(PeerConnector, session.connector).relays


def is_published(session: Session) -> bool:
    """Return whether a server has said that the run has a public location."""
    return session.connector is not None and cast(PeerConnector, session.connector).is_published


def share_relays(session: Session, relays: KnownRelays) -> None:
    """Let a new session use what another has learnt."""
    cast(PeerConnector, session.connector).relays = relays


def add_middleware(session: Session, middleware: aiohttp.ClientMiddlewareType) -> None:
    cast(PeerConnector, session.connector).middlewares += (middleware,)


async def _dispatch(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> Response:
    """Send a request through the session's middlewares.

    Redirects are refused, because they could lead to plain HTTP or to a server whose key is not checked.
    """
    for middleware in cast(PeerConnector, request.session.connector).middlewares:
        send = partial(_call_middleware, middleware, send)
    response = await send(request)
    if 300 <= response.status < 400:
        response.close()
        error = TransferRefused(f"{request.method} {request.url} answers {response.status}; redirects are not followed")
        raise _with_answer(error, str(request.url), response.status, "it redirects, and redirects are not followed")
    return response


async def _call_middleware(
    middleware: aiohttp.ClientMiddlewareType, send: aiohttp.ClientHandlerType, request: aiohttp.ClientRequest
) -> Response:
    return await middleware(request, send)


class Deadline:
    """A timeout that raises TimeoutError after `stall_s` seconds without progress.

    Report progress with `touch`, or call `watch` to count the other end's TCP acknowledgements as progress. On a slow
    link, bytes can keep arriving for minutes before the kernel accepts another chunk.
    """

    def __init__(self, stall_s: float) -> None:
        self._limit_s = stall_s
        self._poll_s = stall_s / 6
        self._timeout = asyncio.timeout(stall_s)
        self._is_running = False
        self._transport: Any = None
        self._acked: int | None = None
        self._next_poll: asyncio.TimerHandle | None = None

    async def __aenter__(self) -> Deadline:
        await self._timeout.__aenter__()
        self._is_running = True
        return self

    async def __aexit__(self, *exc_info: Any) -> None:
        self._is_running = False
        if self._next_poll is not None:
            self._next_poll.cancel()
        await self._timeout.__aexit__(*exc_info)

    def touch(self) -> None:
        """Restart the timeout. May be called from another task, and does nothing once the deadline has ended."""
        if self._is_running and not self._timeout.expired():
            self._timeout.reschedule(asyncio.get_running_loop().time() + self._limit_s)

    def watch(self, transport: Any) -> None:
        """Also count the bytes that the other end of `transport` acknowledges as progress."""
        if self._next_poll is None and self._is_running and bytes_acked(transport) is not None:
            self._limit_s -= self._poll_s  # progress is noticed up to one poll late
            self._transport = transport
            self._poll()

    def _poll(self) -> None:
        acked = bytes_acked(self._transport)
        if acked is not None and acked != self._acked:
            self._acked = acked
            self.touch()
        self._next_poll = asyncio.get_running_loop().call_later(self._poll_s, self._poll)


class Body(aiohttp.payload.Payload):
    """A streamed request body whose connection is watched by a deadline."""

    def __init__(self, chunks: AsyncIterator[bytes | memoryview], size: int, deadline: Deadline) -> None:
        super().__init__(chunks, content_type="application/octet-stream")
        self._chunks = chunks
        self._size = size
        self._deadline = deadline
        self.transport: asyncio.Transport | None = None
        self.written_at = 0.0
        """The monotonic time at which the kernel had accepted the whole body, or 0 before that."""
        self.failure: TransferError | None = None
        """The local error that prevented sending the body, if any."""

    async def write(self, writer: aiohttp.abc.AbstractStreamWriter) -> None:
        self._consumed = True  # stops aiohttp from retrying with the rest of the body
        transport = self.transport = getattr(writer, "transport", None)
        self._deadline.watch(transport)
        if transport is not None:
            transport.set_write_buffer_limits(
                1, 0
            )  # drain() waits for the kernel; 0 would block an HTTPS proxy's tunnel
        try:
            async for chunk in self._chunks:
                await writer.write(chunk)
                await writer.drain()
            self.written_at = time.monotonic()
        except TransferError as exc:
            self.failure = exc
            raise

    def decode(self, encoding: str = "utf-8", errors: str = "strict") -> str:
        raise TypeError("a streamed body can't be decoded")


@asynccontextmanager
async def translate_http_errors(url: str) -> AsyncIterator[None]:
    """Convert aiohttp's exceptions to TransferError."""
    address = address_from_url(url)
    try:
        yield
    except aiohttp.ConnectionTimeoutError as exc:
        cause = _likely_cause(address, errno.ETIMEDOUT)
        raise StallError(f"can't connect: no answer ({cause})", address=address) from exc
    except TimeoutError as exc:
        raise StallError("no progress in time", address=address) from exc
    except UnicodeError as exc:  # from the resolver
        raise TransferError("not a valid host name", address=address) from exc
    except ConnectError as exc:
        raise _error_class(exc)(exc.problem, address=address, remedy=exc.remedy) from exc
    except aiohttp.WSServerHandshakeError as exc:
        raise _with_answer(TransferError(str(exc), address=address), url, exc.status) from exc
    except (aiohttp.ClientError, HttpProcessingError, OSError) as exc:
        number = network.error_number(exc.os_error) if isinstance(exc, aiohttp.ClientConnectorError) else 0
        kind = PortClosedError if number == errno.ECONNREFUSED else TransferError
        raise kind(_describe_failure(address, exc), address=address) from exc


def _error_class(failure: ConnectError) -> type[TransferError]:
    if isinstance(failure, RelayRefusedError) and failure.code == "left":
        return PortClosedError
    if isinstance(failure, HandshakeStalledError):
        return StalledPathError
    return TransferError


async def explain_timeout(session: Session, base_url: str) -> TransferError:
    """Return the reason why a request timed out: either no connection opens, or one opens and then stalls."""
    try:
        async with translate_http_errors(base_url), asyncio.timeout(CONNECT_S + 2):
            await cast(PeerConnector, session.connector).probe(base_url, session.timeout)
    except TransferError as exc:
        return exc
    return StalledPathError(
        "a connection opens, but then stalls", address=address_from_url(base_url), remedy=STALLED_REMEDY
    )


def _describe_failure(url: str, failure: Exception) -> str:
    """Describe a failure, preferring the operating system's message to aiohttp's less readable one."""
    if isinstance(failure, aiohttp.ClientConnectorError):
        error = failure.os_error
        error_number = network.error_number(error)
        message = network.error_text(error)
        is_dns = isinstance(failure, aiohttp.ClientConnectorDNSError)
        cause = "check the host name and this machine's DNS" if is_dns else _likely_cause(url, error_number)
        return f"can't connect: {message.lower()}" + (f" ({cause})" if cause else "")
    return str(failure) or type(failure).__name__


def _likely_cause(url: str, error_number: int) -> str:
    if error_number == errno.ECONNREFUSED:
        return "the peer is not running, or listens on another address or port"
    if error_number not in (
        errno.ETIMEDOUT,
        errno.ENETUNREACH,
        errno.EHOSTUNREACH,
        errno.EADDRNOTAVAIL,
        errno.EAFNOSUPPORT,
    ):
        return ""
    blocked = "the peer is down or a firewall blocks the port"
    if is_private(url):
        return f"a private address works only inside its own network; if this machine is in it, {blocked}"
    if error_number in (errno.ETIMEDOUT, errno.EHOSTUNREACH):
        return f"{blocked}; if this network requires a proxy, set HTTP_PROXY"
    return "this machine may have no IPv6" if "[" in url else "this machine is offline, or needs HTTP_PROXY"


async def raise_for_status(response: Response) -> None:
    if response.status in (200, 206):
        return
    body = b"" if response.method == "HEAD" else await response.content.read(_ERROR_BYTES_MAX)
    try:
        refusal = _json_object(body, str(response.url))
    except RemoteProtocolError:
        refusal = {}
    detail = "".join(each if each.isprintable() else " " for each in str(refusal.get("detail", ""))[:300])
    text = f"{response.method} {response.url} answers {response.status} {detail}".strip()
    if response.status in (429, 507) and re.fullmatch(r"[0-9]{1,9}", after := response.headers.get("Retry-After", "")):
        error: TransferError = BusyError(text, int(after), method=response.method, status=response.status)
    else:
        kind = TransferError if _is_temporary(response.status) else TransferRefused
        error = kind(text, method=response.method, status=response.status, refusal=str(refusal.get("error", ""))[:100])
    raise _with_answer(error, str(response.url), response.status, detail)


def _is_temporary(status: int) -> bool:
    return status in (408, 409, 422, 429) or status >= 500


def _with_answer(error: TransferError, url: str, status: int, detail: str = "") -> TransferError:
    what = "is busy or not ready" if _is_temporary(status) else "refused the request"
    address = address_from_url(url).removeprefix("https://").partition("/v1/")[0]
    error.answer = f"{address} {what}" + (f": {detail}" if detail else "")
    return error


def plain_text(error: Exception) -> str:
    """Describe a failure for the user of a command. Its message, for logs, may have an HTTP method, path and status."""
    return error.answer if isinstance(error, TransferError) and error.answer else str(error)


@contextmanager
def plain_errors() -> Iterator[None]:
    """Give an HTTP error in the block its `plain_text` as the message, and a remedy."""
    try:
        yield
    except TransferError as exc:
        if not exc.answer:
            raise
        kind = TransferRefused if isinstance(exc, TransferRefused) else TransferError
        remedy = "check `geo-diloco status` before you repeat the command"
        raise kind(exc.answer, remedy=remedy, method=exc.method, status=exc.status, refusal=exc.refusal) from exc


# ---- metadata -------------------------------------------------------------------------------------------


async def fetch_manifest(session: Session, base_url: str, run: RunId, *, counters: ByteCounters | None = None) -> bytes:
    """Fetch the manifest's canonical bytes, which hash to `run`. Raises RefusedError if the peer serves another run."""
    body = await _get_body(session, f"{base_url}/v1/run", bytes_max=MANIFEST_BYTES_MAX, counters=counters)
    if run_id_from_bytes(body) != run:
        raise RefusedError(
            f"{address_from_url(base_url)} serves run {run_id_from_bytes(body)[:12]}, but run {run[:12]} was expected"
        )
    return body


async def fetch_layout(session: Session, base_url: str, digest: Digest, *, counters: ByteCounters | None = None) -> str:
    """Fetch the layout's canonical JSON. Raises RemoteProtocolError if it does not hash to `digest`."""
    body = await _get_body(session, f"{base_url}/v1/layout", bytes_max=LAYOUT_BYTES_MAX, counters=counters)
    if blake3(body).hexdigest() != digest:
        raise RemoteProtocolError(f"{address_from_url(base_url)} sent another layout than the run's")
    return body.decode("utf-8", "replace")


async def fetch_entries(
    session: Session,
    base_url: str,
    from_seq: int,
    *,
    limit: int = 256,
    counters: ByteCounters | None = None,
) -> list[Signed]:
    """Fetch up to `limit` unverified entries, starting at `from_seq`. An empty list means that there are no more."""
    url = f"{base_url}/v1/chain?from={from_seq:d}&limit={limit:d}"
    lines = (await _get_body(session, url, bytes_max=CHAIN_BYTES_MAX, counters=counters)).splitlines()
    if len(lines) > limit:
        raise RemoteProtocolError(
            f"{address_from_url(base_url)} sent {len(lines)} entries, but only {limit} were asked for"
        )
    return [Signed.from_line(line) for line in lines]


async def fetch_proof(
    session: Session, base_url: str, *, entries_max: int, counters: ByteCounters | None = None
) -> list[Signed]:
    """Fetch the unverified entries that prove who the syncer is (see `wire/proof.py`), in chain order."""
    found: list[Signed] = []
    while True:
        url = f"{base_url}/v1/proof?from={len(found):d}"
        lines = (await _get_body(session, url, bytes_max=CHAIN_BYTES_MAX, counters=counters)).splitlines()
        if not lines:
            return found
        found += [Signed.from_line(line) for line in lines]
        if len(found) > entries_max:
            raise RemoteProtocolError(f"{address_from_url(base_url)} sent a proof of more than {entries_max} entries")


async def fetch_base(
    session: Session,
    base_url: str,
    next_seq: int,
    state_seq: int | None,
    *,
    with_former: bool = False,
    counters: ByteCounters | None = None,
) -> list[Signed]:
    """Return an unverified chain base, or nothing if the peer's entries from `next_seq` on are enough to catch up.

    Without `state_seq`, return the peer's current ledger. A server may ask for the pages of its former contributors,
    which then follow it.
    """
    url = f"{base_url}/v1/base?from={next_seq:d}" + ("" if state_seq is None else f"&state={state_seq:d}")
    url += "&former=1" if with_former else ""
    body = await _get_body(
        session, url, bytes_max=PEOPLE_BYTES_MAX if with_former else LINE_BYTES_MAX, counters=counters
    )
    return [Signed.from_line(line) for line in body.splitlines()]


async def fetch_snapshot(session: Session, base_url: str, *, counters: ByteCounters | None = None) -> Signed | None:
    """Fetch the unverified description of the peer's newest snapshot, without its blobs, or None if it has none."""
    body = await _get_body(session, f"{base_url}/v1/snapshot", bytes_max=LINE_BYTES_MAX, counters=counters)
    return Signed.from_line(body) if body else None


async def post_order(session: Session, base_url: str, order: Callable[[str], str]) -> str:
    """Send an admin order and return the peer's response. `order` takes the peer's nonce and returns the signed order.

    Raises TransferRefused if the peer does not accept the signer or refuses the order.
    """
    url = f"{base_url}/v1/order"
    with plain_errors():
        nonce = (await _get_body(session, url, bytes_max=256, counters=None)).decode("ascii", "replace")
        async with (
            translate_http_errors(url),
            Deadline(STALL_S) as deadline,
            session.post(url, data=order(nonce).encode()) as response,
        ):
            deadline.touch()
            await raise_for_status(response)
            return (await read_bounded(response, _ERROR_BYTES_MAX, deadline)).decode("utf-8", "replace")


async def exchange_description(session: Session, base_url: str, offered: Description) -> Description:
    """Offer parts of a script run's description, if any, and return the run's."""
    url = f"{base_url}/v1/description"
    request = session.post(url, data=description_bytes(offered)) if offered else session.get(url)
    async with translate_http_errors(url), Deadline(STALL_S) as deadline, request as response:
        deadline.touch()
        await raise_for_status(response)
        return parse_description(await read_bounded(response, DESCRIPTION_BYTES_MAX, deadline))


async def post_samples(session: Session, base_url: str, answers: dict[str, Any]) -> None:
    """Send the fields of a `LearnerSample` to the syncer."""
    url = f"{base_url}/v1/samples"
    request = session.post(url, data=json.dumps(answers).encode())
    async with translate_http_errors(url), Deadline(STALL_S) as deadline, request as response:
        deadline.touch()
        await raise_for_status(response)


async def post_check_in(session: Session, base_url: str, check_in: bytes) -> bytes:
    """Send a member's signed check-in to its group's owner, and return the unverified answer."""
    return await _post(session, f"{base_url}{CHECK_IN_PATH}", check_in, MESSAGE_BYTES_MAX)


async def exchange_relay_list(session: Session, base_url: str, signed: bytes) -> bytes:
    """Offer the owner's list of relays, and return the peer's, unverified. Either may be empty."""
    return await _post(session, f"{base_url}/v1/relays", signed, RELAY_LIST_BYTES_MAX)


async def post_place(session: Session, base_url: str) -> PlaceAnswer:
    """Ask for a place in the run."""
    return parse_places(PlaceAnswer, await _post(session, f"{base_url}/v1/place", b"", PLACE_BYTES_MAX))


async def post_place_list(session: Session, base_url: str, places: PlaceList) -> PlaceList:
    """Give a standby the syncer's list, and return the machines that the standby knows of."""
    body = places.model_dump_json().encode()
    return parse_places(PlaceList, await _post(session, f"{base_url}/v1/places", body, PLACE_LIST_BYTES_MAX))


async def post_claim(session: Session, base_url: str, claim: PersonClaim, *, counters: ByteCounters) -> OwnCredit:
    """Say whose machine this is, and learn where that person stands."""
    sent = claim.to_bytes()
    body = await _post(session, f"{base_url}/v1/credit", sent, OWN_CREDIT_BYTES_MAX)
    counters.control_out += len(sent)
    counters.control_in += len(body)
    return OwnCredit.parse(body)


async def fetch_people(session: Session, base_url: str) -> PeopleList:
    return PeopleList.parse(
        await _get_body(session, f"{base_url}/v1/credit", bytes_max=PEOPLE_BYTES_MAX, counters=None)
    )


async def exchange_people(session: Session, base_url: str, request: PeopleExchange) -> PeopleExchange:
    return PeopleExchange.parse(await _post(session, f"{base_url}/v1/people", request.to_bytes(), EXCHANGE_BYTES_MAX))


async def _post(session: Session, url: str, body: bytes, bytes_max: int) -> bytes:
    async with translate_http_errors(url), Deadline(STALL_S) as deadline, session.post(url, data=body) as response:
        deadline.touch()
        await raise_for_status(response)
        return await read_bounded(response, bytes_max, deadline)


async def fetch_status(session: Session, base_url: str, *, counters: ByteCounters | None = None) -> dict[str, Any]:
    """Return a peer's status exactly as it was sent. Read it with `RunStatus.parse`."""
    body, peer = await _get(session, f"{base_url}/v1/status", STATUS_BYTES_MAX, counters)
    status = _json_object(body, address_from_url(base_url))
    if peer is not None and status.get("peer", peer) != peer:
        raise RemoteProtocolError(f"{address_from_url(base_url)} sent the status of another peer", peer=peer)
    return status


def poll_status(
    base_url: str, *, timeout_s: float = STALL_S, sign: Callable[[Session], object] = lambda session: None
) -> RunStatus:
    """Fetch a peer's status from outside an event loop. Raises TransferError or RemoteProtocolError.

    A private run needs `sign`, which makes a session sign its requests.
    """

    async def poll() -> RunStatus:
        async with make_session() as session, translate_http_errors(base_url), asyncio.timeout(timeout_s):
            sign(session)
            return RunStatus.parse(await fetch_status(session, base_url))

    return asyncio.run(poll())


async def fetch_contacts(session: Session, base_url: str, *, counters: ByteCounters | None = None) -> Contacts:
    """Fetch the unverified addresses that a peer knows, including its own."""
    body = await _get_body(session, f"{base_url}/v1/contacts", bytes_max=CONTACTS_BYTES_MAX, counters=counters)
    return contacts_from_json(body)


async def fetch_kept(session: Session, base_url: str, info: KeptInfo | None) -> list[ArchivedSnapshot]:
    """Fetch the list of kept snapshots that a server's status names. Raises TransferError or RemoteProtocolError."""
    if info is None or not info.count:
        return []
    ref = BlobRef(Digest(info.list_digest), info.list_size)
    if not (ref.digest.isalnum() and 0 < ref.size <= LIST_BYTES_MAX):
        raise RemoteProtocolError("its status names no valid list of kept snapshots")
    urls = (f"{base_url}/v1/blobs/{ref.digest}/{piece}" for piece in range(num_pieces(ref.size)))
    body = b"".join([await _get_body(session, url, bytes_max=PIECE_BYTES, counters=None) for url in urls])
    if blob_ref(body) != ref:
        raise RemoteProtocolError("its list of kept snapshots is not the one that its status names")
    return list_from_json(body)


async def has_blob(session: Session, base_url: str, ref: BlobRef) -> bool:
    url = f"{base_url}/v1/blobs/{ref.digest}"
    async with translate_http_errors(url), session.head(url, allow_redirects=False) as response:
        return response.ok and status_from_headers(response.headers, ref).complete


async def read_small(session: Session, url: str) -> int:
    """Fetch a small resource and return its size in bytes."""
    return len(await _get_body(session, url, bytes_max=MANIFEST_BYTES_MAX, counters=None))


async def _get_body(session: Session, url: str, *, bytes_max: int, counters: ByteCounters | None) -> bytes:
    return (await _get(session, url, bytes_max, counters))[0]


async def _get(
    session: Session, url: str, bytes_max: int, counters: ByteCounters | None
) -> tuple[bytes, PeerId | None]:
    give_up_at = time.monotonic() + BUSY_S
    while True:
        try:
            return await _get_once(session, url, bytes_max, counters)
        except BusyError as exc:
            if time.monotonic() + exc.wait_s > give_up_at:
                raise
            await asyncio.sleep(exc.wait_s)


async def _get_once(
    session: Session, url: str, bytes_max: int, counters: ByteCounters | None
) -> tuple[bytes, PeerId | None]:
    """Return the body and the peer id that the server proved in the TLS handshake."""
    async with (
        translate_http_errors(url),
        Deadline(STALL_S) as deadline,
        session.get(url, allow_redirects=False) as response,
    ):
        deadline.touch()
        await raise_for_status(response)
        body = await read_bounded(response, bytes_max, deadline)
    if counters is not None:
        counters.control_in += len(body)
    return body, cast(PeerResponse, response).peer


async def read_bounded(response: Response, bytes_max: int, deadline: Deadline) -> bytes:
    if (response.content_length or 0) > bytes_max:
        raise RemoteProtocolError(
            f"{response.url} sent {response.content_length} bytes, at most {bytes_max} are allowed"
        )
    body = bytearray()
    async for chunk in response.content.iter_any():
        deadline.touch()
        body += chunk
        if len(body) > bytes_max:
            raise RemoteProtocolError(f"{response.url} sent more than the {bytes_max} bytes allowed")
    return bytes(body)


def _json_object(body: bytes, url: str) -> dict[str, Any]:
    try:
        found = json.loads(body)
    except (ValueError, RecursionError) as exc:
        raise RemoteProtocolError(f"{url} did not send valid JSON") from exc
    if not isinstance(found, dict):
        raise RemoteProtocolError(f"{url} did not send a JSON object")
    return found
