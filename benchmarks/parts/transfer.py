"""`benchmarks.parts transfer`: measure link utilisation, the cost of TLS and of disconnects, and control latency.

It either moves a blob both ways through a relay of known rate, under several congestion controls, or downloads and
discards another peer's newest snapshot. Meanwhile it times small requests on a separate connection, which show how long
a control message would wait.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.support.percentiles import percentile
from geo_diloco.bench.harness.relay import Flows, Relay, shaped_flows
from geo_diloco.bench.harness.usage import check_memory
from geo_diloco.common.description import Description
from geo_diloco.config.quantities import bytes_per_s, parse_flag
from geo_diloco.errors import ConfigError, RemoteProtocolError, TransferError
from geo_diloco.manifest import Digest, PeerId, RunId, RunManifest
from geo_diloco.protocol.messages import BlobRef, Envelope
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.net.client import Session, fetch_snapshot, make_session, read_small
from geo_diloco.runtime.net.control import ControlLink
from geo_diloco.runtime.net.sockets import congestion_granted
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.store import BlobStore, blob_ref
from geo_diloco.runtime.transfer.context import CONTROLS, BandwidthLimits, TransferContext
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.transfer.upload import upload_blob
from geo_diloco.runtime.wire.credit import OwnCredit, PeopleExchange, PeopleList, PersonClaim
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.samples import Sample
from geo_diloco.runtime.wire.signed import Order, Signed, open_snapshot
from geo_diloco.runtime.wire.urls import public_url, url_from_address, url_from_host

PING_EVERY_S = 0.05
_POLL_S = 0.01
Say = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class TransferCase:
    """The emulated link and the sender's rate limit."""

    bytes_per_s: float
    round_trip_s: float
    cap: int = 0
    """The sender's rate limit in bytes per second, or 0 for none."""

    @classmethod
    def parse(cls, text: str, *, cap: str | None = None) -> TransferCase:
        """Parse `RATE,RTT`, such as `100mbit,100ms`. Raise ConfigError if it is invalid."""
        cap_bytes_per_s = 0 if cap is None else parse_flag("--cap", cap, bytes_per_s)
        rate, comma, round_trip = text.partition(",")
        try:
            if not comma or not round_trip.strip().endswith("ms"):
                raise ValueError("expected a rate and milliseconds")
            wait_s = float(round_trip.strip().removesuffix("ms")) / 1000
            if not 0.0 <= wait_s <= 10.0:
                raise ValueError("the round trip must be from 0ms to 10000ms")
            return cls(bytes_per_s=bytes_per_s(rate), round_trip_s=wait_s, cap=cap_bytes_per_s)
        except ValueError as exc:
            raise ConfigError(f"--relay {text[:60]!r}: {exc}; write RATE,RTT, such as 100mbit,100ms") from exc


class BlobPeer:
    """A backend for `HttpServer` that only exchanges blobs."""

    def __init__(self) -> None:
        manifest = RunManifest()
        self.run: RunId = manifest.run_id()
        self.manifest = manifest.canonical_bytes()
        self.layout = b"[]"
        self.owner: PeerId = manifest.founder
        self.announced: dict[Digest, BlobRef] = {}

    def signed_entries(self, from_seq: int, limit: int) -> list[Signed]:
        return []

    def proof(self, first: int, limit: int) -> list[Signed]:
        return []

    async def base(self, next_seq: int, state_seq: int | None) -> tuple[Signed, ...]:
        return ()

    async def snapshot(self, fragments: tuple[int, ...] | None) -> Signed | None:
        return None

    def status(self) -> dict[str, Any]:
        return {}

    def description(self, offered: Description, author: PeerId | None) -> Description:
        return {}

    def sampled(self, answers: Sample, author: PeerId | None) -> None:
        """The benchmark asks for none."""

    def claimed(self, claim: PersonClaim, machine: PeerId | None) -> OwnCredit:
        raise RemoteProtocolError("this peer only measures")

    def people(self) -> bytes:
        return PeopleList(people=[]).to_bytes()

    def exchange_people(self, request: PeopleExchange) -> PeopleExchange:
        return PeopleExchange()

    def contacts(self) -> Contacts:
        return Contacts()

    def accepts(self, digest: Digest, uploader: PeerId | None) -> BlobRef | None:
        return self.announced.get(digest)

    def must_sync(self, digest: Digest) -> bool:
        return True

    def blob_arrived(self, ref: BlobRef) -> None:
        """Do nothing."""

    def why_no_mirror(self) -> str:
        return ""

    def order(self, order: Order) -> str:
        return "this peer takes no orders"

    def opened(self, link: ControlLink, envelope: Envelope) -> None:
        link.close("this peer only measures")

    def received(self, link: ControlLink, item: Envelope | Signed) -> None:
        """Ignore control messages."""

    def closed(self, link: ControlLink, reason: str) -> None:
        """Do nothing."""


def measure_relayed(link: TransferCase, *, size: int, cuts: int, congestion: list[str], say: Say) -> dict[str, Any]:
    """Measure both directions under each congestion control. Raise ConfigError for an invalid option."""
    _check_congestion(congestion)
    check_memory(f"--size-mb {size // 10**6}", size)
    rows: list[dict[str, Any]] = []
    for name in congestion:
        for direction in ("up", "down"):
            row = asyncio.run(_row(link, size=size, cuts=cuts, congestion=name, direction=direction))
            say(_line(row))
            rows.append(row)
    return {
        "link_mbit_per_s": link.bytes_per_s * 8 / 1e6,
        "link_rtt_ms": link.round_trip_s * 1000,
        "cap_mbit_per_s": link.cap * 8 / 1e6,
        "rows": rows,
    }


def _check_congestion(congestion: list[str]) -> None:
    for name in congestion:
        if name not in CONTROLS:
            raise ConfigError(f"--congestion {name!r} is unknown; choose from {', '.join(CONTROLS)}")


async def _row(link: TransferCase, *, size: int, cuts: int, congestion: str, direction: str) -> dict[str, Any]:
    async with _relayed_pair(link, congestion, size, direction) as pair:
        idle_ms = await pair.ping_during(asyncio.sleep(1.0))
        began_at = time.monotonic()
        busy_ms = await pair.ping_during(pair.transfer())
        took_s = time.monotonic() - began_at
        streams = pair.transfers.routes.to(pair.url).streams
    async with _relayed_pair(link, congestion, size, direction) as pair:
        await pair.transfer_with_cuts(cuts)
        received = pair.received()
    async with _relayed_pair(link, congestion, size, direction) as pair:
        pair.url = public_url(pair.url)
        await pair.ping_during(asyncio.sleep(0))
        began_at = time.monotonic()
        await pair.ping_during(pair.transfer())
        plain_s = time.monotonic() - began_at
    return {
        "direction": direction,
        "congestion": congestion,
        "congestion_in_use": congestion_granted(CONTROLS[congestion]),
        "bytes": size,
        "seconds": round(took_s, 3),
        "mbit_per_s": round(size * 8 / took_s / 1e6, 3),
        "rate_share": round(size / took_s / link.bytes_per_s, 4),
        "plain_seconds": round(plain_s, 3),
        "tls_time_ratio": round(took_s / plain_s, 4),
        "streams": streams,
        "cuts": cuts,
        "resent_share": round(max(0, received - size) / size, 5),
        "control_rtt_idle_p50_ms": round(percentile(idle_ms, 0.5), 2),
        "control_rtt_p50_ms": round(percentile(busy_ms, 0.5), 2),
        "control_rtt_p99_ms": round(percentile(busy_ms, 0.99), 2),
    }


@dataclass
class _RelayedPair:
    """A client and server on either side of a relay, one of which has the blob to transfer."""

    url: str
    relay: Relay
    flows: Flows
    server: HttpServer
    transfers: TransferContext
    ping_session: Session
    store: BlobStore
    ref: BlobRef
    direction: str

    async def transfer(self) -> None:
        if self.direction == "up":
            await upload_blob(self.transfers, self.url, self.ref, self.store, there="none")
        else:
            await fetch_blob(self.transfers, [Source(self.url, has_all=True)], self.ref, self.store)

    async def transfer_with_cuts(self, cuts: int) -> None:
        """Transfer the blob, resetting the connections at `cuts` evenly spaced points."""
        transferring = asyncio.create_task(self.transfer())
        for number in range(1, cuts + 1):
            at = number * self.ref.size // (cuts + 1)
            while sum(flow.passed for flow in self.flows) < at and not transferring.done():
                await asyncio.wait({transferring}, timeout=_POLL_S)
            self.relay.reset()
        await transferring

    def received(self) -> int:
        """Return the bulk bytes that the receiver got, including duplicates and any piece index."""
        counters = self.server.counters if self.direction == "up" else self.transfers.counters
        return counters.blob_in

    async def ping_during(self, task: Awaitable[None]) -> list[float]:
        """Time small requests until `task` is done, and return their round trips in milliseconds."""
        return await _ping_during(self.ping_session, self.url, task)


async def _ping_during(session: Session, url: str, task: Awaitable[None]) -> list[float]:
    done = asyncio.ensure_future(task)
    took_ms: list[float] = []
    await read_small(session, f"{url}/v1/run")  # the connection is made before it is measured
    while not done.done():
        began_at = time.monotonic()
        await read_small(session, f"{url}/v1/run")
        took_ms.append((time.monotonic() - began_at) * 1000)
        await asyncio.wait({done}, timeout=PING_EVERY_S)
    await done
    return took_ms


@asynccontextmanager
async def _relayed_pair(link: TransferCase, congestion: str, size: int, direction: str) -> AsyncIterator[_RelayedPair]:
    bandwidth = BandwidthLimits(up=Shaper(link.cap), congestion=congestion)
    with tempfile.TemporaryDirectory(prefix="geo_diloco-bench-") as folder:
        client_store, server_store = BlobStore(Path(folder) / "mine"), BlobStore(Path(folder) / "theirs")
        data = os.urandom(size)
        port = BlobPeer()
        ref = blob_ref(data)
        port.announced[ref.digest] = ref
        (client_store if direction == "up" else server_store).put(data)
        server = HttpServer(
            port,
            Identity.generate(),
            server_store,
            bandwidth=BandwidthLimits(up=Shaper(link.cap), congestion=congestion),
        )
        flows = shaped_flows(link.bytes_per_s, link.round_trip_s)
        relay = Relay(await server.start("127.0.0.1", 0), flows)
        try:
            async with (
                relay.running() as relay_port,
                make_session(congestion=bandwidth.controls) as session,
                make_session(congestion=bandwidth.controls) as ping_session,
            ):
                transfers = TransferContext(session, bandwidth=bandwidth)
                yield _RelayedPair(
                    url_from_host("127.0.0.1", relay_port),
                    relay,
                    flows,
                    server,
                    transfers,
                    ping_session,
                    client_store,
                    ref,
                    direction,
                )
        finally:
            await server.stop()


def measure_peer(address: str, *, congestion: str, say: Say) -> dict[str, Any]:
    """Measure throughput and control latency while downloading a peer's snapshot. Raise ConfigError on failure."""
    _check_congestion([congestion])
    try:
        row = asyncio.run(_peer_row(url_from_address(address), congestion))
    except (TransferError, RemoteProtocolError) as exc:
        raise ConfigError(f"--to {address}: {exc}") from exc
    say(_line(row))
    return {"rows": [row]}


async def _peer_row(url: str, congestion: str) -> dict[str, Any]:
    bandwidth = BandwidthLimits(congestion=congestion)
    with tempfile.TemporaryDirectory(prefix="geo_diloco-bench-") as folder:
        store = BlobStore(Path(folder))
        async with make_session(congestion=bandwidth.controls) as session, make_session() as ping_session:
            signed = await fetch_snapshot(ping_session, url)
            if signed is None:
                raise TransferError("the peer has no snapshot to fetch")
            snapshot = open_snapshot(signed)
            transfers = TransferContext(session, bandwidth=bandwidth)

            async def fetch() -> None:
                for blob in (*snapshot.theta, *snapshot.momentum):
                    await fetch_blob(transfers, [Source(url)], blob, store)

            began_at = time.monotonic()
            busy_ms = await _ping_during(ping_session, url, fetch())
            took_s = time.monotonic() - began_at
            size = sum(blob.size for blob in {*snapshot.theta, *snapshot.momentum})
            return {
                "direction": "down",
                "congestion": congestion,
                "congestion_in_use": congestion_granted(bandwidth.controls),
                "bytes": size,
                "seconds": round(took_s, 3),
                "mbit_per_s": round(size * 8 / took_s / 1e6, 3),
                "streams": transfers.routes.to(url).streams,
                "control_rtt_p50_ms": round(percentile(busy_ms, 0.5), 2),
                "control_rtt_p99_ms": round(percentile(busy_ms, 0.99), 2),
            }


def _line(row: dict[str, Any]) -> str:
    used = row["congestion_in_use"] or "unknown"
    asked = row["congestion"] if row["congestion"] == used else f"{row['congestion']} (the kernel uses {used})"
    parts = [f"{row['direction']:>4} {asked:>6}: {row['mbit_per_s']:.2f} Mbit/s"]
    if "rate_share" in row:
        parts.append(f"{row['rate_share']:.1%} of the link, {row['resent_share']:.2%} resent after {row['cuts']} cuts")
        parts.append(f"TLS costs {row['tls_time_ratio'] - 1:+.1%}")
    parts.append(f"{row['streams']} streams, control p99 {row['control_rtt_p99_ms']:.0f} ms")
    return ", ".join(parts)
