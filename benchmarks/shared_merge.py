"""Compare the sweep rate of one server with that of several, when each server is behind its own slow link.

    python -m benchmarks.shared_merge [--servers 1 3] [--learners 8] [--mbit 4] [--parameters 3M] [--baseline CHECKOUT]

Real processes run in network namespaces, which needs root. The learners' steps are simulated, and their links are
fast. The sync interval is shorter than the links allow, and the quorum is every learner, so a sweep takes as long as
the servers need to receive all deltas and send all updates. The links are slow enough for two cores to keep up with
eleven peers and the emulated network; a run whose `busy_cores` comes close to the number of cores measures those.

Standbys earn their fragments over several sweeps. The measurement begins once all servers have received about the same
number of bytes in a sweep, or after `--warm-up` seconds, and covers whole sweeps until `--seconds` have passed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support.namespace_links import Line, NamespaceLinks
from benchmarks.support.namespaces import Namespaces, why_no_namespaces
from geo_diloco.bench.star.figures import Reading
from geo_diloco.bench.star.plan import RigPlan, Site, paced_manifest, parse_parameters
from geo_diloco.bench.star.rig import SYNCER, StarRig
from geo_diloco.demo.processes import Children
from geo_diloco.errors import GeoDilocoError
from geo_diloco.manifest import SyncSpec
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage.chain import read_entries

FRAGMENTS = 12
DELAY_MS = 5.0
EVEN_SHARE = 0.8
"""The servers share the merge evenly once each receives at least this fraction of what any other does."""
POLL_S = 0.1
STALL_S = 120.0
"""The longest wait for a sweep."""
LEAVE_S = 3.0
"""The time that peers get to leave. Their last uploads and snapshots are of no use here."""


class ServerLinks(NamespaceLinks):
    """Limits only the servers' links, and only once every learner has joined."""

    def __init__(self, namespaces: Namespaces, servers: list[str], learners: list[str], mbit_per_s: float) -> None:
        hosts = {name: host for host, name in enumerate([*servers, *learners])}
        super().__init__(namespaces, hosts, dict.fromkeys(hosts.values(), Line(delay_ms=DELAY_MS)))
        self._servers, self._joining, self._mbit_per_s = servers, set(learners), mbit_per_s

    def shape(self, name: str, up_bytes_per_s: float, down_bytes_per_s: float, round_trip_s: float) -> None:
        self._joining.discard(name)
        for server in () if self._joining else self._servers:
            self._shape(self._hosts[server], self._mbit_per_s)


class Sweep(NamedTuple):
    """The counters at the end of a sweep."""

    entries: int
    entry_times: list[float]
    """When each of the sweep's entries appeared in the chain."""
    reading: Reading
    carried: list[list[int]]
    """The bytes that each server's link has carried, out and in."""
    dropped: list[list[int]]


def await_sweep(rig: StarRig, namespaces: Namespaces, chain: Path, num_servers: int, entries: int) -> Sweep:
    """Wait for one more entry for each fragment, after the chain's first `entries`."""
    deadline = time.monotonic() + STALL_S
    times: list[float] = []
    while True:
        added = min(FRAGMENTS, chain.read_bytes().count(b"\n") - entries)
        times += [time.monotonic()] * (added - len(times))
        if added == FRAGMENTS:
            break
        if time.monotonic() > deadline:
            raise GeoDilocoError(f"a sweep took more than {STALL_S:.0f} s; see the logs with --keep")
        rig.wait(POLL_S)
    traffic = [namespaces.traffic(host) for host in range(num_servers)]
    return Sweep(entries + FRAGMENTS, times, rig.read(), [each[0] for each in traffic], [each[1] for each in traffic])


def is_even(before: Sweep, after: Sweep) -> bool:
    received = [new[1] - old[1] for old, new in zip(before.carried, after.carried, strict=True)]
    return min(received) >= EVEN_SHARE * max(received)


def watch_sweeps(
    rig: StarRig, namespaces: Namespaces, chain: Path, num_servers: int, options: argparse.Namespace
) -> list[Sweep]:
    """Return the last sweep of the warm-up, and the measured ones."""
    began = time.monotonic()
    sweeps = [await_sweep(rig, namespaces, chain, num_servers, chain.read_bytes().count(b"\n"))]

    def add_sweep() -> None:
        sweeps.append(await_sweep(rig, namespaces, chain, num_servers, sweeps[-1].entries))
        took_s = sweeps[-1].entry_times[-1] - sweeps[-2].entry_times[-1]
        print(f"  sweep {len(sweeps)}: {took_s:.1f} s", file=sys.stderr)

    add_sweep()
    while not is_even(*sweeps[-2:]) and time.monotonic() - began < options.warm_up:
        add_sweep()
    first = len(sweeps) - 1
    print(f"  measuring after {time.monotonic() - began:.0f} s", file=sys.stderr)
    began = time.monotonic()
    while time.monotonic() - began < options.seconds:
        add_sweep()
    return sweeps[first:]


def figures(sweeps: list[Sweep], commits: list[Commit], servers: list[str], mbit_per_s: float) -> dict[str, Any]:
    """Summarize the measured sweeps. Commits come in bursts, so a sweep's time is averaged over all its commits."""
    first, last = sweeps[0], sweeps[-1]
    seconds = (last.reading.at_ms - first.reading.at_ms) / 1000
    span_s = (sum(last.entry_times) - sum(first.entry_times)) / FRAGMENTS
    payload = sum(each.contribution.size for commit in commits for each in commit.participants)
    learners = [key for key in last.reading.passed if key[0] not in servers]
    sent = sum(last.reading.passed[key][0] - first.reading.passed[key][0] for key in learners)

    def share_of_link(before: list[list[int]], after: list[list[int]]) -> list[list[float]]:
        capacity = seconds * mbit_per_s * 1e6 / 8
        return [
            [round((new[way] - old[way]) / capacity, 2) for way in (0, 1)]
            for old, new in zip(before, after, strict=True)
        ]

    return {
        "servers": len(servers),
        "sweep_s": round(span_s * FRAGMENTS / len(commits), 2),
        "sweeps": len(sweeps) - 1,
        "participants_min": min(len(each.participants) for each in commits),
        "links_busy_out_in": share_of_link(first.carried, last.carried),
        "links_dropped_out_in": share_of_link(first.dropped, last.dropped),
        "learners_sent_per_payload_byte": round(sent / payload, 2),
        "cores": {name: round((last.reading.cpu_s[name] - first.reading.cpu_s[name]) / seconds, 2) for name in servers},
        "busy_cores": round((last.reading.machine_busy_s - first.reading.machine_busy_s) / seconds, 2),
        "links_late_s": round(max(each.reading.late_s for each in sweeps[1:]), 3),
    }


def measure(num_servers: int, folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    servers = [SYNCER, *(f"mirror-{number}" for number in range(1, num_servers))]
    learners = [f"learner-{number}" for number in range(1, options.learners + 1)]
    sync = SyncSpec(interval_steps=FRAGMENTS, num_fragments=FRAGMENTS, overlap_steps=0, quorum=options.learners)
    plan = RigPlan(
        run=paced_manifest("shared merge", options.parameters, sync, num_learners=options.learners),
        sites=(Site(pace_ms=options.pace, up_bytes_per_s=0, down_bytes_per_s=0, round_trip_s=0),) * options.learners,
        warm_up_s=options.warm_up,
        seconds=options.seconds,
        mirrors=num_servers - 1,
    )
    chain = folder / SYNCER / "chain.jsonl"
    folder.mkdir()
    with Namespaces(len(servers) + len(learners)) as namespaces, Children(folder) as children:
        rig = StarRig(plan, folder, ServerLinks(namespaces, servers, learners, options.mbit), children)
        rig.begin()
        sweeps = watch_sweeps(rig, namespaces, chain, num_servers, options)
        entries = read_entries(chain)[sweeps[0].entries : sweeps[-1].entries]
        rig.end(LEAVE_S)
    return figures(sweeps, [each for each in entries if isinstance(each, Commit)], servers, options.mbit)


def compare(name: str, checkout: Path, folder: Path, options: argparse.Namespace) -> None:
    os.environ["PYTHONPATH"] = str(checkout.resolve())
    times = []
    for count in options.servers:
        run = measure(count, folder / f"{name}-{count}", options)
        times.append(run["sweep_s"])
        print(name, json.dumps(run), flush=True)
    if len(times) > 1:
        ratio = times[0] / times[-1]
        print(f"{name}: {options.servers[-1]} servers sweep {ratio:.2f} times as fast as {options.servers[0]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", type=int, nargs="+", default=[1, 3], help="the numbers of servers to compare")
    parser.add_argument("--learners", type=int, default=8)
    parser.add_argument("--mbit", type=float, default=4.0, help="each server's rate in each direction")
    parser.add_argument("--parameters", type=parse_parameters, default="3M")
    parser.add_argument("--pace", type=int, default=600, help="milliseconds per step")
    parser.add_argument("--warm-up", type=float, default=150.0, help="the longest wait for even shares")
    parser.add_argument("--seconds", type=float, default=45.0)
    parser.add_argument("--checkout", type=Path, default=Path(__file__).parents[1], help="the version to measure")
    parser.add_argument("--baseline", type=Path, help="a checkout of another version to measure afterwards")
    parser.add_argument("--keep", type=Path, help="an existing folder in which to keep the runs")
    options = parser.parse_args()
    if reason := why_no_namespaces():
        sys.exit(reason)
    checkouts = {"measured": options.checkout} | ({"baseline": options.baseline} if options.baseline else {})
    for checkout in checkouts.values():
        if not (checkout / "geo_diloco/__init__.py").exists():
            sys.exit(f"{checkout} is not a checkout of geo_diloco")
    with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as scratch:
        for name, checkout in checkouts.items():
            compare(name, checkout, options.keep or Path(scratch), options)


if __name__ == "__main__":
    main()
