"""Pretrain a model on three sites as a group, while the syncer's site fails in four ways. Needs root.

    python -m benchmarks.three_sites faults calm

Each site is behind NAT, with round trips of 150 ms, 0.5% loss and 20 Mbit/s up, and meets the others at a relay. The
first has the owner and a member. The others each have a trusted member, and the last of them is a torchrun job of two
ranks. The model is that of `geo-diloco init` without flags. Each fault hits the site of the current syncer, and lasts
until another site has made a merge durable.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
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
from geo_diloco.runtime.storage.chain import read_entries

TOKENS = 1_500_000
PACE_MS = 500
FAULTS = ("site cut off", "outbound cut", "inbound cut", "syncer killed")
RELAY = 0
SITES = {"a": 1, "b": 2, "c": 3}
"""The host of each."""
LIMIT_S = 600.0


class Group:
    def __init__(self, root: Path, network: Internet, children: Children) -> None:
        self.root = root
        self.network = network
        self._children = children
        self._trained: dict[str, int] = {}
        """The tokens of each learner, as it has last reported them."""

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

    @property
    def trained(self) -> int:
        return sum(self._trained.values())


async def _own_status(folder: RunDir) -> dict[str, Any]:
    async with asyncio.timeout(5), signed_session(folder_principal(folder, read_manifest(folder).run_id())) as session:
        return await fetch_status(session, read_ports(folder).url)


def gather(group: Group) -> None:
    relay = group.wait_text(group.start(RELAY, "relay", "relay", group.network.address(RELAY)), r"relay://\S+(?=\n)")
    creating = group.start(SITES["a"], "owner-create", "group", "create", "lab", "--relay", relay)
    invite = group.wait_text(creating, r"gd1-\S+(?=\n)")
    ranks = "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"
    members = []
    for site, host in SITES.items():
        words = "join", invite, "--name", site, "--pace", PACE_MS, *(("--parallel", "fsdp") if site == "c" else ())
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


def measure(root: Path, faults: tuple[str, ...]) -> dict[str, Any]:
    root.mkdir(parents=True)
    text = re.sub(r"(?m)^minutes = .*", "minutes = 0", manifest_template())
    (root / "pretrain.toml").write_text(re.sub(r"(?m)^tokens = .*", f"tokens = {TOKENS}", text))
    words = "start", root / "pretrain.toml", "--group", "lab"
    with ExitStack() as stack:
        network = stack.enter_context(Internet(DATA_CENTRE, *[Site(nat=True)] * len(SITES)))
        group = Group(root, network, stack.enter_context(Children(root)))
        gather(group)
        owner = group.start(SITES["a"], "owner", *words)
        resumed_s = {fault: bring_fault(group, fault, owner) for fault in faults}
        if owner.status is not None:  # it was the syncer that was killed
            owner = group.start(SITES["a"], "owner-again", *words)
        group.wait(lambda: (group.statuses(), time.sleep(1), owner.status is not None)[-1])
        status = folder_status(group.servers()["a"])
    merged = round(status["tokens_total"] / group.trained, 3)
    return {"resumed_s": resumed_s, "merged_share": merged, "heldout_loss": round(status["heldout"][-1][1], 4)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("arms", choices=("faults", "calm"), nargs="+")
    parser.add_argument("--keep", type=Path, help="keep the runs in this folder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        for arm in options.arms:
            result = measure((options.keep or Path(scratch)).absolute() / arm, FAULTS if arm == "faults" else ())
            print(json.dumps({"arm": arm, **result}), flush=True)


if __name__ == "__main__":
    main()
