"""Pretrain a model on three sites as a group, while the syncer's site or the relays fail. Needs root.

    python -m benchmarks.three_sites faults calm
    python -m benchmarks.three_sites relays outage steady planned

Each site is behind NAT, with round trips of 150 ms, 0.5% loss and 20 Mbit/s up, and meets the others at a relay. The
first has the owner and a member. The others each have a trusted member, and the last of them is a torchrun job of two
ranks. The model is that of `geo-diloco init` without flags. Each fault hits the site of the current syncer, and lasts
until another site has made a merge durable.

The arms of the second command have two relays, and a constant rate that a cooldown ends. A run with a budget would let
a site train through only a 25th of it. `relays` kills and freezes each relay in turn, and then replaces one. `outage`
kills both for five minutes, and `steady` has no fault. For comparison, `planned` has the same tokens as its budget, and
the manifest's own schedule.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import psutil

from benchmarks.support.internet import DATA_CENTRE, Internet, Site
from geo_diloco.config import manifest_template
from geo_diloco.demo.processes import Child, Children
from geo_diloco.errors import GeoDilocoError
from geo_diloco.node import folder_status
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.control.channel import send_request
from geo_diloco.node.folder.credentials import folder_principal
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.net.client import fetch_status
from geo_diloco.runtime.net.signing import signed_session
from geo_diloco.runtime.storage.chain import read_entries, read_log, winning_chain
from geo_diloco.tools.admin.finish import finish

TOKENS = 1_500_000
PACE_MS = 500
FAULTS = ("site cut off", "outbound cut", "inbound cut", "syncer killed")
RELAY = 0
SITES = {"a": 1, "b": 2, "c": 3}
"""The host of each."""
LIMIT_S = 600.0
RELAY_HOSTS = {"first": RELAY, "second": 4, "third": RELAY}
RELAY_PORTS = {"first": 31331, "second": 31332, "third": 31333}
ENDLESS_TOKENS = 4_000_000
COOLDOWN_SHARE = 0.2
OUTAGE_S = 300.0
RECOVERY_S = 15.0
"""The time for the servers to register again at a relay that is back, and for the sites to show any late pause."""


class Group:
    def __init__(self, root: Path, network: Internet, children: Children) -> None:
        self.root = root
        self.network = network
        self._children = children
        self._trained: dict[str, int] = {}
        """The tokens of each learner, as it has last reported them."""
        self.relays: dict[str, Child] = {}
        self.addresses: dict[str, str] = {}

    def start_relay(self, name: str) -> None:
        host = RELAY_HOSTS[name]
        words = "relay", self.network.address(host), "--port", RELAY_PORTS[name]
        self.relays[name] = self.start(host, f"relay-{name}", *words)
        self.addresses[name] = self.wait_text(self.relays[name], r"relay://\S+(?=\n)")

    def create(self, *relays: str) -> str:
        """Give the group these relays, and return its invite."""
        flags = [word for name in relays for word in ("--relay", self.addresses[name])]
        return self.wait_text(
            self.start(SITES["a"], "owner-create", "group", "create", "lab", *flags), r"gd1-\S+(?=\n)"
        )

    def start(self, host: int, name: str, *words: object, launcher: tuple[str, ...] = ()) -> Child:
        """Processes whose names begin alike share a state folder."""
        own = {"XDG_STATE_HOME": str(self.root / name.partition("-")[0]), "GEO_DILOCO_THREADS": "1"}
        own["GLOO_SOCKET_IFNAME"] = "lo"
        program = sys.executable, *launcher, "-m", "geo_diloco"
        with self.network.inside(host):
            return self._children.start(name, *map(str, words), program=program, environment=os.environ | own)

    def wait(self, condition: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + LIMIT_S
        while not (found := condition()):
            if time.monotonic() > deadline:
                raise TimeoutError(f"nothing happened for {LIMIT_S:g} s; the logs are in {self.root}")
            time.sleep(0.25)
        return found

    def wait_text(self, child: Child, pattern: str) -> str:
        return str(self.wait(lambda: re.search(pattern, child.output().decode()))[0])

    def servers(self) -> dict[str, Path]:
        found = {site: self.root.glob(f"{site}/geo_diloco/memberships/*/*/standby/ports.json") for site in "bc"}
        found["a"] = self.root.glob("owner/geo_diloco/runs/*/ports.json")
        return {site: path.parent for site, paths in found.items() for path in paths}

    def statuses(self) -> dict[str, dict[str, Any]]:
        """Ask each server from its own host, which works during a cut too."""
        found = {}
        for site, folder in self.servers().items():
            with suppress(GeoDilocoError, TimeoutError), self.network.inside(SITES[site]):
                found[site] = asyncio.run(_own_status(RunDir(folder)))
                for each in found[site].get("learners", ()):
                    self._trained[each["peer"]] = max(each["tokens"], self._trained.get(each["peer"], 0))
        return found

    def healthy_syncer(self) -> tuple[str, int] | None:
        """Return the syncer's site and term, once all servers are electors and all learners are connected."""
        statuses = self.statuses()
        if len(statuses) < len(SITES) or len({each["term"] for each in statuses.values()}) > 1:
            return None  # a site that was cut off may not know its successor yet
        for site, status in statuses.items():
            if status.get("role") != "syncer" or not status["commits"]:
                continue
            servers = [each for each in status["election"]["electors"] if each["here"] and each["address"]]
            if len(servers) == len(SITES) == sum(each["connected"] for each in status["learners"]):
                return site, status["term"]
        return None

    def has_merged_after(self, term: int, without: str) -> bool:
        """Learners store only durable commits."""
        chains = [each for site in SITES if site != without for each in self.root.glob(f"{site}/*/*/*/*/chain.jsonl")]
        entries = (entry for path in chains for entry in read_entries(path))
        return any(isinstance(each, Commit) and each.header.term > term for each in entries)

    def learner_folder(self, site: str) -> Path:
        return next(self.root.glob(f"{site}/geo_diloco/memberships/*/group-run-*"))

    def steps(self) -> dict[str, int]:
        sockets = {site: Path((self.learner_folder(site) / "lock").read_text()) for site in SITES}
        return {site: send_request(path, "state").steps for site, path in sockets.items()}

    def has_merged_everywhere(self, after_seq: int) -> bool:
        """Return whether every site has a durable commit after this entry."""
        chains = (read_entries(self.learner_folder(site) / "chain.jsonl") for site in SITES)
        return all(any(isinstance(each, Commit) and each.header.seq > after_seq for each in chain) for chain in chains)

    def chains_agree(self) -> bool:
        folders = [*self.servers().values(), *map(self.learner_folder, SITES)]
        chains = [winning_chain(read_log(each / "chain.jsonl")) for each in folders]
        entries = {(entry.header.seq, digest) for chain in chains for digest, entry in chain}
        return len(entries) == len(dict(entries))  # chains begin at different entries, and grow while they are read

    @property
    def trained(self) -> int:
        return sum(self._trained.values())


async def _own_status(folder: RunDir) -> dict[str, Any]:
    async with asyncio.timeout(5), signed_session(folder_principal(folder, read_manifest(folder).run_id())) as session:
        return await fetch_status(session, read_ports(folder).url)


def gather(group: Group, *relays: str, pace_ms: int = PACE_MS) -> None:
    for name in relays:
        group.start_relay(name)
    invite = group.create(*relays)
    ranks = "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"
    members = []
    for site, host in SITES.items():
        words = "join", invite, "--name", site, "--pace", pace_ms, *(("--parallel", "fsdp") if site == "c" else ())
        members.append(group.start(host, site, *words, launcher=ranks if site == "c" else ()))
    for each in members:
        group.wait_text(each, "waiting for runs")
    group.wait_text(group.start(SITES["a"], "owner-trust", "group", "trust", "lab", "b", "c"), "may now take over")


def bring_fault(group: Group, fault: str, owner: Child) -> float:
    """Return the seconds until merging has resumed."""
    site, term = group.wait(group.healthy_syncer)
    own = [SITES[site]]
    others = [host for host in (RELAY, *SITES.values()) if host not in own]
    if fault == "syncer killed" and site == "a":
        owner.process.kill()
    elif fault == "syncer killed":
        folder = group.servers()[site]
        psutil.Process(send_request(Path((folder / "lock").read_text()), "state").pid).kill()
    elif fault == "inbound cut":
        group.network.cut(others, own, one_way=True)
    else:
        group.network.cut(own, others, one_way=fault == "outbound cut")
    began_at = time.monotonic()
    group.wait(lambda: group.has_merged_after(term, site))
    seconds = time.monotonic() - began_at
    group.network.heal()
    print(f"{fault} at site {site}: {seconds:.1f} s", file=sys.stderr)
    return round(seconds, 1)


def write_manifest(root: Path, tokens: int) -> Path:
    """Without `tokens`, the run has a constant rate and no end."""
    root.mkdir(parents=True)
    text = re.sub(r"(?m)^minutes = .*", "minutes = 0", manifest_template())
    text = re.sub(r"(?m)^tokens = .*", f"tokens = {tokens}", text)
    if not tokens:
        text = re.sub(r"(?m)^schedule = .*", 'schedule = "constant"', text)
    path = root / "pretrain.toml"
    path.write_text(text)
    return path


def measure(root: Path, faults: tuple[str, ...]) -> dict[str, Any]:
    words = "start", write_manifest(root, TOKENS), "--group", "lab"
    with ExitStack() as stack:
        network = stack.enter_context(Internet(DATA_CENTRE, *[Site(nat=True)] * len(SITES)))
        group = Group(root, network, stack.enter_context(Children(root)))
        gather(group, "first")
        owner = group.start(SITES["a"], "owner", *words)
        resumed_s = {fault: bring_fault(group, fault, owner) for fault in faults}
        if owner.status is not None:  # it was the syncer that was killed
            owner = group.start(SITES["a"], "owner-again", *words)
        group.wait(lambda: (group.statuses(), time.sleep(1), owner.status is not None)[-1])
        status = folder_status(group.servers()["a"])
    merged = round(status["tokens_total"] / group.trained, 3)
    return {"resumed_s": resumed_s, "merged_share": merged, "heldout_loss": round(status["heldout"][-1][1], 4)}


class Pauses:
    """Measures the longest time in which a site has taken no step."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._steps = group.steps()
        self._stepped_at = dict.fromkeys(SITES, time.monotonic())
        self.longest_s = 0.0

    def wait(self, condition: Callable[[], bool]) -> None:
        self._group.wait(lambda: (self._look(), condition())[-1])

    def sleep(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() >= until)

    def _look(self) -> None:
        for site, steps in self._group.steps().items():
            new_steps = max(1, steps - self._steps[site])  # several, if this process was busy itself
            self.longest_s = max(self.longest_s, (time.monotonic() - self._stepped_at[site]) / new_steps)
            if steps != self._steps[site]:
                self._steps[site] = steps
                self._stepped_at[site] = time.monotonic()


def bring_relay_fault(group: Group, fault: str, *relays: str, lasts_s: float = 0.0) -> dict[str, float]:
    """Kill or freeze relays. With `lasts_s`, merging is timed from their return, and otherwise from the fault."""
    group.wait(group.healthy_syncer)
    pauses = Pauses(group)
    for name in relays:
        group.relays[name].process.send_signal(signal.SIGSTOP if fault == "frozen" else signal.SIGKILL)
    began_at = time.monotonic()
    seq = max(each["seq"] for each in group.statuses().values())
    if lasts_s:
        pauses.sleep(lasts_s)
        group.start_relay(relays[0])
        began_at = time.monotonic()
    pauses.wait(lambda: group.has_merged_everywhere(seq))
    resumed_s = time.monotonic() - began_at
    pauses.sleep(RECOVERY_S)
    result = {"resumed_s": round(resumed_s, 1), "longest_pause_s": round(pauses.longest_s, 1)}
    print(f"{' and '.join(relays)} {fault}: {result}", file=sys.stderr)
    return result


def fail_each_relay(group: Group) -> dict[str, Any]:
    results = {}
    for name in ("first", "second"):
        results[f"{name} frozen"] = bring_relay_fault(group, "frozen", name)
        group.relays[name].process.send_signal(signal.SIGCONT)
        time.sleep(RECOVERY_S)
    results["first killed"] = bring_relay_fault(group, "killed", "first")
    group.start_relay("third")
    group.create("second", "third")
    time.sleep(RECOVERY_S)
    results["first replaced, second killed"] = bring_relay_fault(group, "killed", "second")
    return results


def measure_relays(root: Path, arm: str, tokens: int, pace_ms: int) -> dict[str, Any]:
    manifest = write_manifest(root, tokens if arm == "planned" else 0)
    with ExitStack() as stack:
        network = stack.enter_context(Internet(DATA_CENTRE, *[Site(nat=True)] * len(SITES), DATA_CENTRE))
        group = Group(root, network, stack.enter_context(Children(root)))
        gather(group, "first", "second", pace_ms=pace_ms)
        owner = group.start(SITES["a"], "owner", "start", manifest, "--group", "lab")
        group.wait(group.healthy_syncer)
        faults = fail_each_relay(group) if arm == "relays" else {}
        if arm == "outage":
            faults["both killed"] = bring_relay_fault(group, "killed", "second", "first", lasts_s=OUTAGE_S)
        merged = 0
        while merged < (1 - COOLDOWN_SHARE) * tokens:
            time.sleep(1)
            merged = max((each.get("tokens_total", 0) for each in group.statuses().values()), default=0)
        agree = group.chains_agree()
        folder = group.servers()["a"]
        if arm != "planned":
            with network.inside(SITES["a"]):
                finish(str(folder), cooldown=max(tokens - merged, round(COOLDOWN_SHARE * tokens / 2)))
        group.wait(lambda: owner.status is not None)
        status = folder_status(folder)
    loss = round(status["heldout"][-1][1], 4)
    return {"faults": faults, "chains_agree": agree, "tokens": status["tokens_total"], "heldout_loss": loss}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", choices=("faults", "calm", "relays", "outage", "steady", "planned"), nargs="+")
    parser.add_argument("--tokens", type=int, default=ENDLESS_TOKENS, help="of the arms with two relays")
    parser.add_argument("--pace", type=int, default=PACE_MS, help="their milliseconds for each step")
    parser.add_argument("--keep", type=Path, help="keep the runs in this folder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        for arm in options.arms:
            root = (options.keep or Path(scratch)).absolute() / arm
            if arm in ("faults", "calm"):
                result = measure(root, FAULTS if arm == "faults" else ())
            else:
                result = measure_relays(root, arm, options.tokens, options.pace)
            print(json.dumps({"arm": arm, **result}), flush=True)


if __name__ == "__main__":
    main()
