"""Lose the owner of a group's fine-tune and score the model that it gets in the end. Needs root.

    python -m benchmarks.fleet.takeover DATA calm killed asleep cut midway closing

The job is `topics` of `benchmarks.fleet.run`, with the same DATA. The owner and three members, of which one is trusted,
are each behind NAT, with round trips of 150 ms to the relay, 0.5% loss, and 20 Mbit/s up. The owner stays away for
the rest of the run, except in `midway` and `closing`, where it sleeps until the new syncer has merged, or until the
closing rounds have begun.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from benchmarks.fleet.jobs import JOBS, STEP_S, Row, score, write_small_model
from benchmarks.fleet.peer import PRELOADED, Device
from benchmarks.fleet.run import FORKS, MISHAP_AT, OWNER, Arm, Peers, family, gather_group
from benchmarks.support.internet import DATA_CENTRE, Internet, Site
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.storage.chain import read_entries

JOB = JOBS["topics"]
MACHINES = 4
SLEEPS = ("asleep", "midway", "closing")
MISHAPS = ("calm", "killed", "cut", *SLEEPS)


def may_return(mishap: str, peers: Peers, home: Path) -> bool:
    """Read what a member that is not trusted has heard."""
    folders = [RunDir(each) for each in home.glob("member2/geo_diloco/memberships/*/group-run-*")]
    if mishap == "midway":
        entries = [entry for each in folders for entry in read_entries(each.chain)]
        return any(isinstance(each, Commit) and each.header.term > entries[0].header.term for each in entries)
    if mishap == "closing":
        return any(b'"is_closing":true' in each.tape.read_bytes() for each in folders)
    return "finished, with" in peers.text_of("member2.log")


def measure(mishap: str, seed: int, root: Path, unseen: list[Row]) -> dict[str, Any]:
    home = root / mishap
    home.mkdir()
    arm = Arm(MACHINES, seed=seed)
    with ExitStack() as stack:
        network = stack.enter_context(Internet(DATA_CENTRE, *[Site(nat=True)] * MACHINES))
        peers = Peers(home, network, JOB, arm)
        stack.callback(peers.stop)
        gather_group(peers, arm)
        trusting = peers.start(OWNER, "owner", "group", "trust", "lab", "member1")
        peers.wait_until(lambda: trusting.exitcode == 0)
        words = "finetune", root / "model", root / "train.jsonl", "--group", "lab", "--to", home / "export"
        owner = peers.start(OWNER, "owner", *words, device=Device(home, "owner"))
        peers.wait_until(lambda: "would survive" in peers.text_of("owner.log"))
        peers.wait_until(lambda: len(list(home.glob("*.ready"))) == MACHINES)
        manifest = read_manifest(RunDir(next(home.glob("owner/geo_diloco/runs/*/key.pem")).parent))
        (home / "pace").write_text(str(STEP_S / manifest.rules().tokens_per_step * MACHINES / JOB.pace))
        (home / "pace").rename(home / "go")
        began_at = time.monotonic()
        peers.wait_until(lambda: peers.trained() >= MISHAP_AT * manifest.stop.tokens)
        lost = family(owner)
        if mishap == "killed":
            peers.kill(owner)
        elif mishap != "calm":
            network.cut([OWNER], [host for site in network.sites for host in site if host != OWNER])
        sleeping = lost if mishap in SLEEPS else []
        for each in sleeping:
            each.suspend()
        peers.wait_until(lambda: may_return(mishap, peers, home))
        for each in sleeping:
            each.resume()
        network.heal()
        peers.wait_until(lambda: "finished, with" in peers.text_of("member2.log"))
        seconds = time.monotonic() - began_at
        if mishap == "killed":
            owner = peers.start(OWNER, "owner", *words, device=Device(home, "owner"))
        peers.wait_until(lambda: owner.exitcode == 0)
    return {"mishap": mishap, "seed": seed, **score(JOB, home / "export", unseen), "seconds": round(seconds, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("mishaps", choices=MISHAPS, nargs="+")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    options = parser.parse_args()
    FORKS.set_forkserver_preload(PRELOADED)
    with tempfile.TemporaryDirectory() as scratch:
        root = (options.keep or Path(scratch) / "runs").absolute()
        root.mkdir()
        write_small_model(root / "model")
        rows, unseen = JOB.rows(options.data)
        (root / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        for mishap in options.mishaps:
            print(json.dumps(measure(mishap, options.seed, root, unseen)), flush=True)


if __name__ == "__main__":
    main()
