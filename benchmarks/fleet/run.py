"""Run `finetune --group` with default flags on emulated home links, and score its answers and its time. Needs root.

    python -m benchmarks.fleet.run DATA topics 1 1,rate=2 2 8,seed=1 8,outage=100 4,slow=10

DATA is a folder with banking_train.csv and banking_test.csv (BANKING77), and gsm8k_train.jsonl and gsm8k_test.jsonl.
Each arm is a number of machines, and optionally fields of `Arm`.
Every machine is a network namespace with one link, which all its traffic shares. The clock runs from when all learners
are ready until the run is finished. One machine is charged only its device's time, so it runs unpaced and unshaped.
The results are appended to a file that `benchmarks.fleet.report` reads.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import psutil

from benchmarks.fleet.jobs import COPY_S, JOBS, STEP_S, UP_MBIT, Job, Row, score, write_small_model
from benchmarks.fleet.peer import PRELOADED, Device, Variation, run_command
from benchmarks.fleet.report import RESULTS
from benchmarks.support.internet import Internet
from benchmarks.support.namespaces import Namespaces
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit, Entry, Finished, Found, PlanChange
from geo_diloco.runtime.storage.chain import read_log, winning_chain
from geo_diloco.version import __version__

RELAY = 0
OWNER = 1
"""The hosts. Those of the members follow."""
DOWN_FACTOR = 5
DELAY_MS = 10.0
"""Of each link, in each direction."""
QUEUE_S = 0.4
FLOW_PACKETS = 3
"""A scaled-down queue holds so few packets that connections would starve without a share of their own."""
MISHAP_AT = 0.3
"""The part of one machine's budget after which an outage or a sleep begins."""
LIMIT_S = 900.0
FORKS = multiprocessing.get_context("forkserver")


@dataclass(frozen=True)
class Arm:
    learners: int
    seed: float = 0
    rate: float = 1.0
    """A factor on the default learning rate."""
    outage: float = 0.0
    sleep: float = 0.0
    """The seconds for which the owner's link is down, and for which its machine sleeps."""
    slow: float = 1.0
    """How many times as slow as the others the last member is."""
    late: float = 0.0
    """If 1, the last member begins at the half of the run."""
    unpaced: float = 0.0
    """If 1, devices and links are as fast as the host can make them, which overloads it. Times then mean little."""

    @classmethod
    def parse(cls, text: str) -> Arm:
        learners, *settings = text.split(",")
        return cls(int(learners), **{name: float(value) for name, value in (each.split("=") for each in settings)})


class Peers:
    """The processes of one arm. Their logs and state folders go to `home`."""

    def __init__(self, home: Path, network: Namespaces | Internet, job: Job, arm: Arm) -> None:
        self.home = home
        self.network = network
        self.speed = job.pace / arm.learners
        """By how much devices and links are sped up or slowed down, to suit the cores that emulate them."""
        self._variation = Variation(job, int(arm.seed), arm.rate)
        self._running: list[BaseProcess] = []

    def start(self, host: int, name: str, *words: object, device: Device | None = None) -> BaseProcess:
        arguments = (self.network.path(host), self.home / f"{name}.log", list(map(str, words)), device, self._variation)
        process = FORKS.Process(target=run_command, args=arguments, name=name)
        process.start()
        self._running.append(process)
        return process

    def ask(self, host: int, name: str, *words: object) -> dict[str, Any]:
        """Start a command with `--json`, and return what it prints."""
        self.start(host, name, *words, "--json")
        self.wait_until(lambda: "}\n" in self.text_of(f"{name}.log"))
        return json.loads(next(line for line in self.text_of(f"{name}.log").splitlines() if line.startswith("{")))

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + LIMIT_S
        while not condition():
            for failed in (each for each in self._running if each.exitcode):
                raise RuntimeError(f"{failed.name} failed: {self.text_of(f'{failed.name}.log')[-1000:]}")
            if time.monotonic() > deadline:
                raise TimeoutError(f"the run took more than {LIMIT_S:g} s")
            time.sleep(0.2)

    def text_of(self, name: str) -> str:
        path = self.home / name
        return path.read_text() if path.exists() else ""

    def trained(self) -> int:
        """Return the tokens that all devices have computed."""
        return sum(int(word) for each in self.home.glob("*.tokens") for word in each.read_text().split())

    def kill(self, process: BaseProcess) -> None:
        self._running.remove(process)
        for each in family(process):
            with suppress(psutil.NoSuchProcess):
                each.kill()
        process.join()

    def stop(self) -> None:
        while self._running:
            self.kill(self._running[-1])


def family(process: BaseProcess) -> list[psutil.Process]:
    with suppress(psutil.NoSuchProcess):
        parent = psutil.Process(process.pid)
        return [parent, *parent.children(recursive=True)] if process.exitcode is None else []
    return []


def gather_group(peers: Peers, arm: Arm) -> None:
    place = ("--host", peers.network.address(RELAY), "--http-port", 31331, "--no-port-mapping")
    relay = peers.ask(RELAY, "relay", "bootstrap", "--relay", *place)["relay"]
    invite = peers.ask(OWNER, "owner", "group", "create", "lab", "--relay", relay)["invite"]
    names = [f"member{number}" for number in range(1, arm.learners)]
    for host, name in enumerate(names, OWNER + 1):
        is_last = name == names[-1]
        device = Device(peers.home, name, arm.slow, bool(arm.late)) if is_last else Device(peers.home, name)
        peers.start(host, name, "join", invite, "--name", name, device=device)
    peers.wait_until(lambda: all("waiting for runs" in peers.text_of(f"{name}.log") for name in names))


def entries_of(folder: RunDir) -> list[Entry]:
    return [entry for _, entry in winning_chain(read_log(folder.chain))]


def shape_links(peers: Peers, arm: Arm, folder: RunDir) -> None:
    """Give every machine but the relay a home link, in proportion to the adapter's size.

    Short packets shrink with the model. Otherwise, control messages would take most of the owner's uplink.
    """
    found = next(entry for entry in entries_of(folder) if isinstance(entry, Found))
    codec = read_manifest(folder).codec_down
    up_mbit = sum(found.num_elements) * typical_bits(codec.name, codec.density) / COPY_S / 1e6
    peers.network.shape(RELAY, delay_ms=DELAY_MS / peers.speed)
    for host in range(OWNER, OWNER + arm.learners):
        peers.network.shape(
            host,
            delay_ms=DELAY_MS / peers.speed,
            mbit_per_s=peers.speed * up_mbit,
            down_factor=DOWN_FACTOR,
            queue_s=QUEUE_S,
            flow_packets=FLOW_PACKETS,
            short_weight=up_mbit / UP_MBIT,
        )


def bring_mishaps(peers: Peers, arm: Arm, owner: BaseProcess, budget: int) -> None:
    if arm.outage or arm.sleep:
        peers.wait_until(lambda: peers.trained() >= MISHAP_AT * budget)
        sleepers = family(owner) if arm.sleep else []
        peers.network.cut([OWNER], [RELAY, *range(OWNER + 1, OWNER + arm.learners)])
        for each in sleepers:
            each.suspend()
        time.sleep((arm.outage or arm.sleep) / peers.speed)
        for each in sleepers:
            each.resume()
        peers.network.heal()
    if arm.late:
        peers.wait_until(lambda: peers.trained() >= budget / 2)
        (peers.home / "half").touch()


def train(peers: Peers, job: Job, arm: Arm, root: Path) -> dict[str, Any]:
    home = peers.home
    is_alone = arm.learners == 1
    flags: list[object] = ["--to", home / "export"]
    if not is_alone:
        gather_group(peers, arm)
        flags += ["--group", "lab"]
    if job.steps and job.sequence_length:  # the rate is planned for this many steps, whose size `Variation` then sets
        flags += ["--sequence-length", job.sequence_length, "--epochs", 3]
    device = Device(home, "owner")
    owner = peers.start(OWNER, "owner", "finetune", root / "model", root / "train.jsonl", *flags, device=device)
    peers.wait_until(lambda: len(list(home.glob("*.ready"))) == arm.learners)
    folder = RunDir(next((home / "owner").glob("geo_diloco/runs/*/key.pem")).parent)
    manifest = read_manifest(folder)
    seconds_per_token = STEP_S / manifest.rules().tokens_per_step
    is_paced = not (is_alone or arm.unpaced)
    if is_paced:
        shape_links(peers, arm, folder)
    (home / "pace").write_text(str(seconds_per_token / peers.speed if is_paced else 0.0))
    (home / "pace").rename(home / "go")
    began_at = time.monotonic()
    bring_mishaps(peers, arm, owner, manifest.stop.tokens)
    peers.wait_until(lambda: rb"\"kind\":\"finished\"" in folder.chain.read_bytes())
    seconds = peers.trained() * seconds_per_token if is_alone else peers.speed * (time.monotonic() - began_at)
    (sent, _), _ = peers.network.traffic(OWNER)
    peers.wait_until(lambda: owner.exitcode == 0)
    entries = entries_of(folder)
    updates = [each.update.size for each in entries if isinstance(each, Commit)]
    merged = next(each.tokens_total for each in entries if isinstance(each, Finished))
    return {
        "seconds": round(seconds, 1),
        "token_factor": round(merged / manifest.stop.tokens, 2),
        "commits": len(updates),
        "owner_copies": None if is_alone else round(sent / sum(updates), 2),
        "plans": sum(isinstance(each, PlanChange) for each in entries),
    }


def measure(job: Job, arm: Arm, root: Path, home: Path, unseen: list[Row]) -> dict[str, Any]:
    home.mkdir()
    with ExitStack() as stack:
        peers = Peers(home, stack.enter_context(Namespaces(OWNER + arm.learners)), job, arm)
        stack.callback(peers.stop)
        result = train(peers, job, arm, root)
    return {"version": __version__, **asdict(arm), **score(job, home / "export", unseen), **result}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("arms", type=Arm.parse, nargs="+")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    parser.add_argument(
        "--slow-down", type=float, default=1.0, help="a factor on the emulation's time, for a slow host"
    )
    options = parser.parse_args()
    job = JOBS[options.job]
    job = replace(job, pace=job.pace / options.slow_down)
    FORKS.set_forkserver_preload(PRELOADED)
    with tempfile.TemporaryDirectory() as scratch:
        root = (options.keep or Path(scratch) / "runs").absolute()
        root.mkdir()
        write_small_model(root / "model", layers=job.layers)
        rows, unseen = job.rows(options.data)
        (root / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        for number, arm in enumerate(options.arms):
            line = json.dumps({"job": options.job, **measure(job, arm, root, root / f"arm{number}", unseen)})
            print(line, flush=True)
            with options.results.open("a") as results:
                print(line, file=results)


if __name__ == "__main__":
    main()
