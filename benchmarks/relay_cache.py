"""Compare a download from a relay's warm cache with a direct one, on a lossy path.

    python -m benchmarks.relay_cache [--congestion cubic] [--megabytes 50] [--rounds 3]

Needs root and the programs of `support/internet.py`. The server and the client are at homes with 20 Mbit/s up and 100
down, and the relay is in a data centre. Round trips take 150 ms, and 0.5% of the packets are lost. Every route is
locked to one congestion control. Each download starts without connections or measurements.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.parts.transfer import BlobPeer
from benchmarks.relay import first_line, process_of, relay_process
from benchmarks.support.internet import DATA_CENTRE, Internet, Site, why_no_internet
from geo_diloco.common.relay_address import RelayAddress
from geo_diloco.protocol.messages import BlobRef
from geo_diloco.runtime.server.app import HttpServer
from geo_diloco.runtime.storage.store import BlobStore
from geo_diloco.runtime.transfer.context import BandwidthLimits, make_transfer_context
from geo_diloco.runtime.transfer.fetch import Source, fetch_blob
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.urls import route_of, url_from_address, url_from_host

RELAY, SERVER, CLIENT = range(3)


async def serve(folder: Path, relay: RelayAddress, congestion: str) -> None:
    """Serve a store on a port and through the relay, and print the port and the route."""
    identity = Identity.generate()
    server = HttpServer(BlobPeer(), identity, BlobStore(folder), bandwidth=BandwidthLimits(congestion=congestion))
    port = await server.start("0.0.0.0", 0)
    await server.register(relay)
    print(port, route_of(identity.peer_id), flush=True)
    await asyncio.Event().wait()


async def download(url: str, ref: BlobRef, congestion: str) -> float:
    """Download a blob, and return the Mbit/s."""
    transfers = make_transfer_context(congestion=congestion)
    try:
        with tempfile.TemporaryDirectory() as folder:
            began = time.monotonic()
            await fetch_blob(transfers, [Source(url, has_all=True)], ref, BlobStore(Path(folder)))
            return 8e-6 * ref.size / (time.monotonic() - began)
    finally:
        await transfers.close()


def measure(congestion: str, size: int, rounds: int) -> None:
    with Internet(DATA_CENTRE, Site(), Site(nat=True)) as network, ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        ref = BlobStore(Path(folder)).put(os.urandom(size))
        for host in (RELAY, SERVER, CLIENT):
            network.lock_congestion(host, congestion)
        with network.inside(RELAY):
            _, relay = stack.enter_context(relay_process(*network.flags(RELAY)))
        with network.inside(SERVER):
            flags = "--congestion", congestion, "--serve", folder, relay
            server = stack.enter_context(process_of(sys.executable, "-m", "benchmarks.relay_cache", *flags))
        port, route = first_line(server).split()
        direct_url = url_from_host(network.address(SERVER), int(port))
        relayed_url = url_from_address(f"{RelayAddress.parse(relay).endpoint}/{route}")

        def mbit_per_s(name: str, url: str) -> float:
            with network.inside(CLIENT):
                rate = asyncio.run(download(url, ref, congestion))
            print(f"{name}: {rate:.1f} Mbit/s", flush=True)
            return rate

        mbit_per_s("cold cache", relayed_url)
        ratios = [mbit_per_s("warm cache", relayed_url) / mbit_per_s("direct", direct_url) for _ in range(rounds)]
        print(f"a warm cache delivers {median(ratios):.2f} times as fast as a direct download")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--congestion", choices=("cubic", "bbr"), default="cubic")
    parser.add_argument("--megabytes", type=int, default=50)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.serve:
        asyncio.run(serve(Path(asked.serve[0]), RelayAddress.parse(asked.serve[1]), asked.congestion))
    elif reason := why_no_internet():
        sys.exit(reason)
    else:
        measure(asked.congestion, asked.megabytes * 10**6, asked.rounds)


if __name__ == "__main__":
    main()
