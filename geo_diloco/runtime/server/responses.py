"""Write responses and read request bodies, with size limits and a progress deadline.

Sizes are checked here because aiohttp does not do it. An error response is `{"error": word, "detail": text}`.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import logging
import math
import re
import socket
import traceback
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection

from aiohttp import ClientPayloadError, web
from aiohttp.http_exceptions import HttpProcessingError

from geo_diloco.errors import BlobError
from geo_diloco.runtime.net.budgets import RequestMeter
from geo_diloco.runtime.net.client import STALL_S, Deadline
from geo_diloco.runtime.net.tls import write_size

METER = web.RequestKey("meter", RequestMeter)
_NUMBER = re.compile(r"[0-9]{1,15}")


class Refusal(Exception):
    """Raised by a handler to send an error response."""

    def __init__(self, status: int, error: str, detail: str, *, retry_after_s: float = 0.0) -> None:
        super().__init__(detail)
        self.status = status
        self.headers = {"Retry-After": str(math.ceil(retry_after_s))} if retry_after_s else {}
        self.body = json.dumps({"error": error, "detail": detail})


async def _uncounted(size: int) -> None:
    """Do nothing: only blob traffic is counted and rate-limited."""


async def _unshaped(size: int, deadline: Deadline) -> None:
    """Do nothing: only blob traffic is rate-limited."""


async def write_response(
    request: web.Request,
    parts: AsyncIterator[memoryview] | list[bytes],
    *,
    status: int = 200,
    headers: dict[str, str],
    content_type: str = "application/octet-stream",
    portion: Callable[[int], int] = lambda unlimited: unlimited,
    before_chunk: Callable[[int, Deadline], Awaitable[None]] = _unshaped,
    on_abort: Callable[[], None] = lambda: None,
) -> web.StreamResponse:
    """Stream a response in chunks, and disconnect a client that stops reading. `portion` may shorten the chunks.

    If a part can't be read, the connection is aborted, so that the client does not mistake the body for complete.
    `on_abort` is called if the response was not fully written.
    """
    response = web.StreamResponse(status=status, headers=headers)
    response.content_type = content_type
    if isinstance(parts, list):
        response.content_length = sum(map(len, parts))
    if (meter := request.get(METER)) is not None:
        meter.charge(size := response.content_length or 0)
        if isinstance(parts, list):
            meter.reserve(size)
    try:
        await response.prepare(request)
        async with Deadline(STALL_S) as deadline:
            deadline.watch(request.transport)
            async for part in _iterate_parts(parts):
                while part:
                    chunk = part[: portion(write_size(request.transport))]
                    part = part[len(chunk) :]
                    await before_chunk(len(chunk), deadline)
                    await response.write(chunk)
                    deadline.touch()
        await response.write_eof()
    except (TimeoutError, BlobError, ConnectionError):
        on_abort()
        if request.transport is not None:
            request.transport.abort()
    return response


async def _iterate_parts(parts: AsyncIterator[memoryview] | list[bytes]) -> AsyncIterator[memoryview]:
    if isinstance(parts, list):
        for part in parts:
            yield memoryview(part)
    else:
        async for each in parts:
            yield each


async def read_body(
    request: web.Request, length: int, *, on_chunk: Callable[[int], Awaitable[None]] = _uncounted
) -> AsyncGenerator[bytes]:
    """Yield a request body of exactly `length` bytes in chunks. Raises Refusal if it is shorter, longer or stalls."""
    received = 0
    try:
        while received < length:
            try:
                async with asyncio.timeout(STALL_S):
                    chunk = await request.content.readany()
            except RuntimeError:  # aiohttp's error if the connection was closed before this read
                chunk = b""
            if not chunk:
                raise Refusal(400, "truncated", f"received {received} of the {length} bytes declared")
            received += len(chunk)
            if received > length:
                raise Refusal(413, "too-large", f"more than the {length} bytes declared")
            if (meter := request.get(METER)) is not None:
                meter.charge(len(chunk))
            await on_chunk(len(chunk))
            yield chunk
    except TimeoutError as exc:
        raise Refusal(408, "stalled", f"received no data for {STALL_S:.0f} s") from exc
    except (ConnectionError, ClientPayloadError) as exc:
        raise Refusal(400, "truncated", f"received {received} of the {length} bytes declared") from exc


async def read_all(request: web.Request, what: str, bytes_max: int) -> bytes:
    """Return a small request body. Raises Refusal unless it declares its length and keeps to it."""
    length = request.content_length
    if length is None or length > bytes_max:
        raise Refusal(413, "too-large", f"{what} needs a Content-Length of at most {bytes_max}")
    return b"".join([chunk async for chunk in read_body(request, length)])


# ---- refusals --------------------------------------------------------------------------------------------------


@web.middleware
async def refusals(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Convert Refusal and aiohttp's own HTTP errors, such as an unknown path, to one line of JSON."""
    try:
        return await handler(request)
    except Refusal as refusal:
        return web.Response(
            status=refusal.status, headers=refusal.headers, text=refusal.body, content_type="application/json"
        )
    except web.HTTPError as exc:
        body = json.dumps({"error": "no-such-thing", "detail": f"{request.method} {request.path[:200]}: {exc.reason}"})
        return web.Response(status=exc.status, text=body, content_type="application/json")


def server_logger() -> logging.Logger:
    """Return a logger for aiohttp that leaves out malformed requests, which any public port receives.

    It also leaves out a harmless race in aiohttp, when a handler ends just as the shutdown stops waiting for it.
    """
    logger = logging.getLogger(__name__)
    logger.addFilter(_is_server_error)
    return logger


def _is_server_error(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, asyncio.InvalidStateError):
        *_, (frame, _line) = traceback.walk_tb(error.__traceback__)
        module: str = frame.f_globals["__name__"]
        return module != "aiohttp.web_protocol"
    return not isinstance(error, HttpProcessingError)


def check_length(request: web.Request, wanted: int) -> None:
    declared = request.content_length
    if declared is None:
        raise Refusal(411, "no-length", "Content-Length is required")
    if declared != wanted:
        status = 413 if declared > wanted else 400
        raise Refusal(status, "wrong-length", f"Content-Length is {declared}, expected {wanted}")


def number(text: str, name: str) -> int:
    if not _NUMBER.fullmatch(text):
        raise Refusal(400, "bad-number", f"{name}={text[:40]!r} is not a whole number")
    return int(text)


def names_foreign_host(request: web.Request, own_names: Collection[str] = ()) -> bool:
    """Return whether the request is for a name that a web site could have pointed at this machine (DNS rebinding).

    No site can have an IP address or a name without a dot. `own_names` are in lower case.
    """
    try:
        host = (request.url.raw_host or "").lower()
    except ValueError:
        return True
    if host in own_names or host == socket.gethostname().lower() or (host and "." not in host):
        return False
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return True
    return False


def refuse_rebinding(request: web.Request, own_names: Collection[str] = ()) -> None:
    """Keep web pages from reading a server on loopback, which only this machine is meant to reach."""
    local = request.get_extra_info("sockname")
    is_on_loopback = isinstance(local, tuple) and ipaddress.ip_address(local[0]).is_loopback
    if is_on_loopback and names_foreign_host(request, own_names):
        raise web.HTTPMisdirectedRequest(text="Unknown host name. Use the IP address, or localhost.\n")
