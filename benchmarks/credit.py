"""Check that the credited tokens equal the merged ones with very many volunteers, and measure what that costs.

    python -m benchmarks.credit [--volunteers 100000] [--at-once 300] [--seed 0]

The volunteers have no models. Their commits are signed and pass through a founder's core, files and compaction, and
each machine is claimed with its person's key. A third of them is replaced in every commit. Of those who arrive, one in
ten has been there before, and one in ten is another machine of an earlier person. The founder then starts as a process
of its own, a new standby joins it and takes over, and that syncer's list of people is compared with the true sums.

The baseline has as many commits, from volunteers who never leave. Exits with status 1 if any credit is wrong.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import random
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

from benchmarks.support.histories import extend_history, found_run
from geo_diloco.bench.harness.usage import resident_bytes
from geo_diloco.common.machine_settings import UNSUPERVISED_VARIABLE
from geo_diloco.demo.processes import Children
from geo_diloco.errors import TransferError
from geo_diloco.manifest import ModelSpec, PeerId
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.node.services.credit import CreditService
from geo_diloco.protocol.chain.ledger import Ledger
from geo_diloco.runtime.net.client import fetch_people, make_session, poll_status
from geo_diloco.runtime.storage.chain import base_path
from geo_diloco.runtime.storage.people import PEOPLE_FILE
from geo_diloco.runtime.wire.credit import ID_CHARACTERS, PersonClaim, PersonRow
from geo_diloco.runtime.wire.identity import Identity
from geo_diloco.runtime.wire.status import RunStatus

MODEL = ModelSpec(factory="geo_diloco.bench.star.learner:noise", factory_arguments={"num_parameters": 10_007})
PROGRAM = ("env", f"{UNSUPERVISED_VARIABLE}=1", sys.executable, "-m", "geo_diloco")
LIMIT_S = 600.0


class Volunteers:
    """Chooses who takes part in each commit, and keeps the true sums."""

    def __init__(self, run: str, *, count: int, at_once: int, seed: int) -> None:
        self._run = run
        self._count = count
        self._at_once = at_once
        self._random = random.Random(seed)
        self._present: list[PeerId] = []
        self._machines: list[PeerId] = []
        self._secrets: list[bytes] = []
        self._person_of: dict[PeerId, str] = {}
        self.names: dict[str, str] = {}
        self.machines: Counter[str] = Counter()
        self.weighted: Counter[str] = Counter()
        self.size = 1

    def __call__(self, ledger: Ledger, credit: CreditService) -> dict[PeerId, int]:
        if len(self.names) < self._count:
            del self._present[: self._at_once // 3]
        while len(self._present) < self._at_once:
            is_back = self._machines and (len(self.names) == self._count or self._random.random() < 0.1)
            machine = self._random.choice(self._machines) if is_back else self._new_machine(credit)
            self._present += [machine] * (machine not in self._present)
        tokens = {machine: self._random.randrange(1, 1 << 20) for machine in self._present}
        self.size = sum(ledger.num_elements)
        for machine, count in tokens.items():
            self.weighted[self._person_of[machine]] += (
                count * ledger.num_elements[ledger.num_commits % len(ledger.heads)]
            )
        return tokens

    def _new_machine(self, credit: CreditService) -> PeerId:
        machine = PeerId(self._random.randbytes(32).hex())
        is_known = self._secrets and self._random.random() < 0.1
        if not is_known:
            self._secrets.append(self._random.randbytes(32))
        key = Identity.derived(self._random.choice(self._secrets) if is_known else self._secrets[-1], self._run)
        person = key.peer_id[:ID_CHARACTERS]
        name = self.names.setdefault(person, f"Volunteer {self._random.randrange(self._count)}")  # some share a name
        credit.claimed(PersonClaim.signed(key, name, run=self._run, machine=machine), machine)
        self._machines.append(machine)
        self._person_of[machine] = person
        self.machines[person] += 1
        return machine

    def num_wrong(self, people: list[PersonRow]) -> int:
        """Count the people who are missing, misnamed, or credited with a token or more too much or too little."""
        right = sum(
            (each.name, each.machines) == (self.names.get(each.id), self.machines[each.id])
            and abs(each.tokens * self.size - self.weighted[each.id]) < self.size
            for each in people
        )
        return max(len(people), len(self.names)) - right


def status_of(folder: Path) -> RunStatus:
    try:
        return poll_status(url) if (url := read_ports(RunDir(folder)).url) else RunStatus()
    except TransferError:
        return RunStatus()


async def people_of(folder: Path) -> list[PersonRow]:
    async with make_session() as session:
        return (await fetch_people(session, read_ports(RunDir(folder)).url)).people


def measure(root: Path, *, count: int, at_once: int, commits: int, seed: int) -> dict[str, Any]:
    founder = root / "founder"
    standby = root / "standby"
    found_run(founder, MODEL)
    volunteers = Volunteers(read_manifest(RunDir(founder)).run_id(), count=count, at_once=at_once, seed=seed)
    extend_history(founder, commits, fleet=volunteers)
    base = base_path(RunDir(founder).chain)
    stored = {"is_compacted": base.exists(), "base_bytes": base.stat().st_size if base.exists() else 0}
    stored["people_bytes"] = (founder / PEOPLE_FILE).stat().st_size
    with Children(root, program=PROGRAM, settings={"keep_history": "false", "port_mapping": "false"}) as children:

        def wait(is_done: Any, what: str) -> None:
            children.wait_until(is_done, lambda: what, limit_s=LIMIT_S, poll_s=0.5)

        first = children.start("founder", "start", str(founder))
        wait(lambda: status_of(founder).role == "syncer", "the founder does not serve")
        before = status_of(founder)
        flags = "--no-train", "--announce", "127.0.0.1", "--port", "0", "--run-dir", str(standby)
        second = children.start("standby", "join", str(RunDir(founder).invite), *flags)
        wait(lambda: status_of(standby).credit == before.credit, "the standby lacks some credit")
        wait(lambda: (election := status_of(founder).election) and election.standbys, "the standby is not ready")
        children.start("handover", "handover", str(founder), ends_by_itself=True)
        wait(lambda: status_of(standby).role == "syncer", "the standby has not taken over")
        memory = {
            "founder_bytes": resident_bytes(first.process.pid),
            "syncer_bytes": resident_bytes(second.process.pid),
        }
        after = status_of(standby)
        began = time.perf_counter()
        people = asyncio.run(people_of(standby))
        list_s = round(time.perf_counter() - began, 2)
    return {
        "people": after.credit.people,
        "machines": volunteers.machines.total(),
        "commits": after.commits,
        "merged": after.tokens_total,
        "credited": sum(each.tokens for each in people),
        "wrong_people": volunteers.num_wrong(people),
        "leaders_bytes": len(after.credit.model_dump_json()),
        "list_s": list_s,
        **stored,
        **memory,
    }


def commits_for(count: int, at_once: int) -> int:
    """Return a number of commits in which all arrive: of a third that is replaced, four in five are new people."""
    return round(count / (at_once // 3 * 0.79)) + 10


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--volunteers", type=int, default=100_000, help="people in all")
    parser.add_argument("--at-once", type=int, default=300, help="machines in each commit")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    if not 3 <= args.at_once <= args.volunteers:
        parser.error("--at-once must be at least 3, and at most --volunteers")
    results = {}
    commits = commits_for(args.volunteers, args.at_once)
    for name, count in {"churn": args.volunteers, "baseline": args.at_once}.items():
        with tempfile.TemporaryDirectory() as root:
            results[name] = measure(Path(root), count=count, at_once=args.at_once, commits=commits, seed=args.seed)
        print(json.dumps({name: results[name]}), flush=True)
    print(
        f"the syncer needs {results['churn']['syncer_bytes'] / results['baseline']['syncer_bytes']:.2f} of the memory"
    )
    sys.exit(any(each["wrong_people"] or each["credited"] != each["merged"] for each in results.values()))


if __name__ == "__main__":
    main()
