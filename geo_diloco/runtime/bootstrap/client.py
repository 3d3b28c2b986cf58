"""Talk to a bootstrap over HTTP. Bootstraps are untrusted, so use a session that does not sign its requests.

Every request raises TransferError or RemoteProtocolError if it fails.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable
from urllib.parse import urlsplit

from geo_diloco.errors import RemoteProtocolError, TransferError
from geo_diloco.manifest import RunId
from geo_diloco.runtime.discovery.directory import LookupResult, current_records
from geo_diloco.runtime.discovery.records import EXPIRES_S, FUTURE_S, PeerRecord, maddr_of, signed_record, verified_body
from geo_diloco.runtime.net.client import Deadline, Session, raise_for_status, read_bounded, translate_http_errors
from geo_diloco.runtime.wire.bootstrap import (
    BootstrapDescription,
    BootstrapResponse,
    ReachabilityResult,
    RecordListing,
    SignedRecord,
)
from geo_diloco.runtime.wire.identity import Identity, verify

REQUEST_S = 15.0
RESPONSE_BYTES_MAX = 1 << 20


async def fetch_info(session: Session, url: str) -> BootstrapDescription:
    """Fetch the bootstrap's DHT addresses and clock, and this machine's address as the bootstrap sees it."""
    return await _request(session, "GET", url, "/v1/bootstrap", BootstrapDescription)


def dht_address(url: str, info: BootstrapDescription) -> str:
    """Combine the URL's host with the announced port and identity, so that a response can't name another host."""
    for maddr in info.maddrs:
        if (match := re.search(r"/tcp/([0-9]{1,5})(/p2p/[A-Za-z0-9]+)$", maddr)) and 0 < int(match[1]) < 65536:
            return maddr_of(urlsplit(url).hostname or "", int(match[1])) + match[2]
    raise RemoteProtocolError(f"{url} announces no DHT address")


async def check_reachability(session: Session, url: str, port: int) -> ReachabilityResult:
    """Ask the bootstrap to connect to `port` at the address that this request comes from."""
    return await _request(session, "POST", url, f"/v1/reachability?port={port:d}", ReachabilityResult)


async def publish_record(session: Session, url: str, record: PeerRecord, identity: Identity) -> None:
    """Sign a record that expires by the bootstrap's clock, and store it there."""
    expiration = (await fetch_info(session, url)).time + EXPIRES_S
    value = signed_record(record, expiration, sign=identity.sign)
    body = SignedRecord(peer=record.peer, value=value, expiration=expiration).model_dump_json()
    await _request(session, "POST", url, f"/v1/runs/{record.run}/peers", BootstrapResponse, body)


async def fetch_records(session: Session, url: str, run: RunId) -> list[PeerRecord]:
    """Fetch the run's verified records, newest first."""
    return merge_records(await fetch_verified(session, url, run), run)


async def fetch_verified(session: Session, url: str, run: RunId) -> list[LookupResult]:
    """Fetch the records, tombstones included, that are validly signed and current by the bootstrap's clock."""
    listing = await _request(session, "GET", url, f"/v1/runs/{run}/peers", RecordListing)
    return [
        LookupResult(subkey=each.peer, body=body, expiration=each.expiration)
        for each in listing.records
        if listing.time < each.expiration < listing.time + FUTURE_S
        and (body := verified_body(run, each.peer, each.value, each.expiration, verify=verify))
    ]


def merge_records(found: Iterable[LookupResult], run: RunId) -> list[PeerRecord]:
    """Parse the newest record of each peer."""
    newest = {each.subkey: each for each in sorted(found, key=lambda each: each.expiration)}
    return current_records(newest.values(), run)


async def _request[R: BootstrapResponse](
    session: Session, method: str, url: str, path: str, model: type[R], body: str | None = None
) -> R:
    try:
        async with (
            translate_http_errors(url),
            asyncio.timeout(REQUEST_S),
            Deadline(REQUEST_S) as deadline,
            session.request(method, url.rstrip("/") + path, data=body, allow_redirects=False) as response,
        ):
            await raise_for_status(response)
            return model.parse(await read_bounded(response, RESPONSE_BYTES_MAX, deadline), url)
    except TransferError as exc:
        if "/multistream/" in str(exc.__cause__):  # aiohttp quotes libp2p's greeting as a bad status line
            raise TransferError(
                "this is a DHT port, not an HTTP port",
                remedy="use the bootstrap's --http-port in the URL, or its multiaddr",
            ) from exc
        raise
