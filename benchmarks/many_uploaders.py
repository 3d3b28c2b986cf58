"""Let hundreds of learners upload at the same moment, while a standby connects once a second.

    python -m benchmarks.many_uploaders [--baseline CHECKOUT] [--uploaders 500] [--addresses 500]

The server and the uploaders each run in one process, and talk TLS over Linux's loopback addresses. Every uploader has
its own identity, session and control connection, and repeats a failed upload as a learner does. With `--baseline`, the
uploaders of another checkout also run, against both servers. The child processes use only calls that version 0.1.0 has
too. The blobs are on disk twice, which is 2.6 GB by default.
"""

from __future__ import annotations

import argparse
import asyncio
import ipaddress
import json
import os
import random
import resource
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from geo_diloco.errors import TransferError
from geo_diloco.manifest import WIRE_VERSION, RunManifest
from geo_diloco.protocol.messages import BlobRef, Envelope, Hello
from geo_diloco.runtime.net.access import AccessControl
from geo_diloco.runtime.net.client import ByteCounters, fetch_status, make_session
from geo_diloco.runtime.net.control import connect_control
from geo_diloco.runtime.net.signing import sign_requests
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.policy import PolicyStore
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits, TransferContext
from geo_diloco.runtime.transfer.throttle import Shaper
from geo_diloco.runtime.transfer.upload import upload_blob
from geo_diloco.runtime.wire.authorization import Principal
from geo_diloco.runtime.wire.credentials import token_key
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.signed import seal_envelope
from geo_diloco.runtime.wire.urls import url_from_address

RUN, DIGEST = "a" * 40, "a" * 64
STANDBY_S = 20.0
"""A standby that is not connected after this long counts as refused."""


class ExpectingPort:
    """Stands in for a syncer that expects every blob of the benchmark, and returns each Hello."""

    run = RUN

    def __init__(self, refs: list[BlobRef], identity: Identity) -> None:
        self._refs, self._identity = {ref.digest: ref for ref in refs}, identity

    def accepts(self, digest: str, uploader: str | None = None) -> BlobRef | None:
        return self._refs.get(digest)

    def status(self) -> dict[str, Any]:
        return {}

    def opened(self, link: Any, envelope: Envelope) -> None:
        link.send(hello(link, self._identity))

    def _nothing(self, *arguments: Any) -> str:
        return ""

    must_sync = must_last = why_no_mirror = blob_arrived = received = closed = _nothing


def hello(link: Any, identity: Identity) -> str:
    counts = {"step": 0, "tokens": 0, "head_seq": 0, "undecided": ()}
    texts = {"host": "", "software": "", "address": "", "proof": ""}
    message = Hello(wire_version=WIRE_VERSION, layout_digest=DIGEST, trains=True, **counts, **texts)
    ends = {"sender": identity.peer_id, "to": link.peer, "nonce": link.nonce, "number": link.next_number()}
    return seal_envelope(Envelope(run=RUN, branch=DIGEST, term=1, boot="b" * 16, message=message, **ends), identity)


@asynccontextmanager
async def joined(url: str, identity: Identity, address: str) -> AsyncIterator[Any]:
    """Yield a session whose control connection the server has answered."""
    async with make_session(dial_from=address) as session:
        sign_requests(session, Principal(RUN, identity))
        async with connect_control(session, url, identity, RUN) as link:
            link.send(hello(link, identity))
            if await link.receive() is None:
                raise TransferError("the control connection was closed")
            yield session


async def serve(job: dict[str, Any], refs: list[BlobRef]) -> None:
    identity = Identity.generate()
    manifest = RunManifest(admission="open", founder=job["standby"], token_key=token_key("unused"))
    access = AccessControl(manifest, PolicyStore(manifest), Principal(RUN, identity))
    server = HttpServer(ExpectingPort(refs, identity), identity, BlobStore(Path(job["received"])), access=access)
    print(url_from_address(f"127.0.0.1:{await server.start('127.0.0.1', 0)}", peer=identity.peer_id), flush=True)
    await asyncio.to_thread(sys.stdin.read)  # until the parent ends


async def upload_all(job: dict[str, Any], refs: list[BlobRef]) -> None:
    url, store, failures = job["url"], BlobStore(Path(job["sent"]), is_read_only=True), [0] * len(refs)

    async def upload(i: int, session: Any) -> None:
        transfers = TransferContext(session, ByteCounters(), BandwidthLimits(up=Shaper(job["mbit"] * 1e6 / 8)))
        while True:
            with suppress(TransferError):
                await upload_blob(transfers, url, refs[i], store, there="likely" if failures[i] else "none")
                return
            failures[i] += 1
            await asyncio.sleep(random.uniform(0.5, 1.5))

    async with AsyncExitStack() as stack:
        addresses = [str(ipaddress.ip_address("127.0.0.1") + i % job["addresses"]) for i in range(len(refs))]
        sessions = [await stack.enter_async_context(joined(url, Identity.generate(), each)) for each in addresses]
        for session in sessions:  # in place of the last update, which a learner downloads before it uploads
            await fetch_status(session, url)
        print("ready", flush=True)
        began = time.monotonic()
        tasks = [asyncio.create_task(upload(i, session)) for i, session in enumerate(sessions)]
        await asyncio.wait(tasks, timeout=job["limit_s"])
        print(json.dumps({"seconds": round(time.monotonic() - began, 1), "failed attempts": sum(failures)}), flush=True)
        await asyncio.to_thread(sys.stdin.read)


@asynccontextmanager
async def child(role: str, checkout: Path, job: dict[str, Any]) -> AsyncIterator[Any]:
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    env = os.environ | {"PYTHONPATH": str(checkout)}
    process = await asyncio.create_subprocess_exec(sys.executable, __file__, "--child", role, env=env, **pipes)
    try:
        process.stdin.write(json.dumps(job).encode() + b"\n")
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def connect_repeatedly(url: str, standby: Identity, seconds: list[float], refusals: list[Exception]) -> None:
    while True:
        began = time.monotonic()
        try:
            async with asyncio.timeout(STANDBY_S), joined(url, standby, "127.0.0.1"):
                seconds.append(time.monotonic() - began)
        except (TransferError, TimeoutError) as exc:
            refusals.append(exc)
        await asyncio.sleep(1.0)


async def measure(server_checkout: Path, client_checkout: Path, job: dict[str, Any]) -> dict[str, Any]:
    standby, seconds, refusals = Identity.generate(), [], []
    async with child("server", server_checkout, job | {"standby": standby.peer_id}) as server:
        url, usage = (await server.stdout.readline()).decode().strip(), psutil.Process(server.pid)
        peak = files = usage.num_fds()
        async with child("uploaders", client_checkout, job | {"url": url}) as uploaders:
            assert await uploaders.stdout.readline() == b"ready\n"
            cpu_s = sum(usage.cpu_times()[:2])
            connecting = asyncio.create_task(connect_repeatedly(url, standby, seconds, refusals))
            result = asyncio.create_task(uploaders.stdout.readline())
            while not (await asyncio.wait([result], timeout=0.05))[0]:
                peak = max(peak, usage.num_fds())
            connecting.cancel()
            cpu_s = sum(usage.cpu_times()[:2]) - cpu_s
    arrived = sum(BlobStore(Path(job["received"]), is_read_only=True).has(BlobRef(*ref)) for ref in job["refs"])
    shutil.rmtree(job["received"])
    return {
        "arrived": f"{arrived} of {len(job['refs'])}",
        **json.loads(result.result()),
        "peak connections": peak - files,  # open descriptors, which include the few files being written
        "server's processor seconds": round(cpu_s, 1),
        "standby connected": f"{len(seconds)} of {len(seconds) + len(refusals)} times",
        "slowest in seconds": round(max(seconds, default=float("nan")), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--uploaders", type=int, default=500)
    parser.add_argument("--addresses", type=int, default=500, help="1 puts everyone behind one NAT, with the standby")
    parser.add_argument("--bytes", type=int, default=2_600_000, help="the size of each blob")
    parser.add_argument("--mbit", type=float, default=0.0, help="each uploader's rate limit; none by default")
    parser.add_argument("--limit-s", type=float, default=90.0, help="the longest that one case may take")
    parser.add_argument("--child", choices=("server", "uploaders"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    if args.child:
        job = json.loads(sys.stdin.readline())
        asyncio.run((serve if args.child == "server" else upload_all)(job, [BlobRef(*ref) for ref in job["refs"]]))
        return
    this = Path(__file__).parents[1]
    cases = {"this version": (this, this)}
    if args.baseline:
        cases |= {"this server, baseline's uploaders": (this, args.baseline), "baseline": (args.baseline,) * 2}
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder:
        store, data = BlobStore(Path(folder, "sent")), os.urandom(args.bytes - 8)
        refs = [store.put(i.to_bytes(8) + data) for i in range(args.uploaders)]
        job = {name: getattr(args, name) for name in ("addresses", "mbit", "limit_s")}
        job |= {"sent": f"{folder}/sent", "received": f"{folder}/received", "refs": [(r.digest, r.size) for r in refs]}
        for name, checkouts in cases.items():
            row = asyncio.run(measure(*checkouts, job))
            print(f"{name}: " + ", ".join(f"{key} {value}" for key, value in row.items()), flush=True)


if __name__ == "__main__":
    main()
