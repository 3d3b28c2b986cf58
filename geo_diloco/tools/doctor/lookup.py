"""Read a run's signed records from the DHT. A DHT client imports torch, so it runs in a child process."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Sequence

from geo_diloco.manifest import RunId
from geo_diloco.node.search import directory_candidates, visited_directory
from geo_diloco.runtime.discovery.contacts import Contacts
from geo_diloco.runtime.discovery.dht import load_library
from geo_diloco.runtime.wire.invite import Invite
from geo_diloco.tools.doctor.probes import ProbeFailure
from geo_diloco.tools.doctor.worker import WORKER_TIMEOUTS, exit_reason, run_child

LOOKUP_TIMEOUTS = 3
"""The lookup's time limit in request timeouts: one each to start the client, join the DHT and query it."""


async def find_in_dht(run: RunId, maddrs: Sequence[str], timeout_s: float) -> list[tuple[str, str]] | ProbeFailure:
    """Return the id and address of each peer that can serve, the syncer first."""
    request = [run, maddrs, LOOKUP_TIMEOUTS * timeout_s]
    try:
        child = await asyncio.to_thread(run_child, __name__, request, (WORKER_TIMEOUTS + LOOKUP_TIMEOUTS) * timeout_s)
        if child.returncode:
            return ProbeFailure("unexpected", exit_reason(child))
        return [(peer, address) for peer, address in json.loads(child.stdout.rpartition(b"\n")[2])]
    except (subprocess.TimeoutExpired, ValueError):
        return ProbeFailure("silent", "its client gave no result")


async def _find(run: RunId, maddrs: list[str], timeout_s: float) -> list[tuple[str, str]]:
    invite, others = Invite(run=run, bootstraps=(maddrs[0],)), Contacts(maddrs=tuple(maddrs[1:]))
    async with asyncio.timeout(timeout_s), visited_directory(invite, others) as directory:
        return list(directory_candidates(await directory.find(run)))


if __name__ == "__main__":
    load_library()
    try:
        sys.stdout.write(f"\n{json.dumps(asyncio.run(_find(*json.load(sys.stdin))))}")
    except TimeoutError:
        sys.exit("no answer")
