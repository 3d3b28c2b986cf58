"""Fine-tune with the README's commands and default flags, and time it. Needs root.

    python -m benchmarks.fleet.run TRAIN.jsonl TEST.jsonl short 1,rate=0.5 1,budget=0.3 2 8 8,relay=0

Each arm is a number of learners, and optionally factors on the learning rate, the budget or the step, `relay=0` or
`scaled=0`.
Every machine is a network namespace with one link, which all its traffic shares. The clock runs from when all learners
are ready until the run is finished. One learner is charged only its device's time, so it runs unpaced and unshaped.
The results are appended to a file that `benchmarks.fleet.report` reads.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import re
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

from benchmarks.fleet.jobs import COPY_S, JOBS, STEP_S, UP_MBIT, Job, Row, rows_of, score, write_small_model
from benchmarks.fleet.peer import PRELOADED, Device, run_command
from benchmarks.fleet.report import RESULTS
from benchmarks.support.namespaces import Namespaces
from geo_diloco.manifest.codecs import typical_bits
from geo_diloco.node.folder.rundir import RunDir, read_manifest
from geo_diloco.protocol.messages import Commit, Found, PlanChange
from geo_diloco.runtime.storage.chain import read_log, winning_chain

PEER_FLAGS = ("--no-port-mapping", "--threads", "1")
RELAY = 0
FOUNDER = 1
"""The hosts. Those of the learners follow."""
DOWN_FACTOR = 5
DELAY_MS = 10.0
"""Of each link, in each direction."""
QUEUE_S = 0.4
FLOW_PACKETS = 3
"""A scaled-down queue holds so few packets that connections would starve without a share of their own."""
LIMIT_S = 1800.0
FORKS = multiprocessing.get_context("forkserver")


@dataclass(frozen=True)
class Arm:
    learners: int
    rate: float = 1.0
    budget: float = 1.0
    step: float = 1.0
    relay: float = 1.0
    scaled: float = 1.0
    """Whether short packets shrink with the model. Otherwise, control messages take most of the founder's uplink."""

    @classmethod
    def parse(cls, text: str) -> Arm:
        learners, *settings = text.split(",")
        return cls(int(learners), **{name: float(value) for name, value in (each.split("=") for each in settings)})


def clock_speed(job: Job, arm: Arm) -> float:
    """Return by how much devices and links are sped up or slowed down, to suit the cores that emulate them."""
    return job.pace / arm.learners if arm.scaled else 1.0


class Peers:
    """The processes of one arm. Their logs go to `home`."""

    def __init__(self, home: Path, network: Namespaces) -> None:
        self.home = home
        self.network = network
        self._running: list[BaseProcess] = []

    def start(self, host: int, name: str, *words: object, device: Device | None = None) -> BaseProcess:
        arguments = (self.network.path(host), self.home / f"{name}.log", list(map(str, words)), device)
        process = FORKS.Process(target=run_command, args=arguments, name=name)
        process.start()
        self._running.append(process)
        return process

    def run(self, *words: object) -> None:
        process = self.start(FOUNDER, "commands", *words)
        self.wait_until(lambda: process.exitcode == 0)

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

    def stop(self) -> None:
        for process in self._running:
            process.terminate()
        while self._running:
            self._running.pop().join()


def write_manifest(peers: Peers, job: Job, arm: Arm, root: Path) -> Path:
    """Run `init`, and scale the settings that the arm varies."""
    path = peers.home / "run.toml"
    task = ("--model", root / "model", "--data", root / "train.jsonl", "--sequence-length", job.sequence_length)
    peers.run("init", path, *task, "--device", "cpu", "--lora", "--epochs", 1)
    text = path.read_text()

    def change(name: str, new: Callable[[float], object]) -> None:
        nonlocal text
        text = re.sub(rf"(?m)^{name} = ([\d_.e-]+)", lambda found: f"{name} = {new(float(found[1]))}", text)

    change("rank", lambda _: job.rank)
    if job.steps is not None:
        change("batch_size", lambda _: 8)
        change("tokens", lambda _: job.steps and 8 * job.steps * job.sequence_length)
    change("tokens", lambda tokens: round(arm.budget * tokens))
    change("learning_rate", lambda rate: arm.rate * rate)
    change("batch_size", lambda size: round(arm.step * size))
    path.write_text(text)
    return path


def start_founder(peers: Peers, arm: Arm, manifest: Path) -> RunDir:
    network = peers.network
    flags = network.flags(FOUNDER)
    if arm.relay and arm.learners > 1:
        place = ("--host", network.address(RELAY), "--http-port", 31331, "--state-dir", peers.home / "relay")
        peers.start(RELAY, "relay", "bootstrap", "--relay", *place, "--json", "--no-port-mapping")
        peers.wait_until(lambda: "}\n" in peers.text_of("relay.log"))
        banner = next(line for line in peers.text_of("relay.log").splitlines() if line.startswith("{"))
        flags = ("--host", "127.0.0.1", "--relay", json.loads(banner)["relay"])
    folder = RunDir(peers.home / "founder")
    peers.start(FOUNDER, "founder", "start", manifest, "--run-dir", folder.root, *flags, *PEER_FLAGS)
    peers.wait_until((folder.root / "invite-learner.txt").exists)
    return folder


def shape_links(network: Namespaces, job: Job, arm: Arm, folder: RunDir) -> None:
    """Give every machine but the relay a home link, in proportion to the adapter's size."""
    found = next(entry for _, entry in winning_chain(read_log(folder.chain)) if isinstance(entry, Found))
    codec = read_manifest(folder).codec_down
    up_mbit = clock_speed(job, arm) * sum(found.num_elements) * typical_bits(codec.name, codec.density) / COPY_S / 1e6
    delay_ms = DELAY_MS / clock_speed(job, arm)
    short_weight = up_mbit / clock_speed(job, arm) / UP_MBIT if arm.scaled else 1.0
    flow_packets = FLOW_PACKETS if arm.scaled else 0
    network.shape(RELAY, delay_ms=delay_ms)
    for host in range(FOUNDER, FOUNDER + 1 + arm.learners):
        network.shape(
            host,
            delay_ms=delay_ms,
            mbit_per_s=up_mbit,
            down_factor=DOWN_FACTOR,
            queue_s=QUEUE_S,
            flow_packets=flow_packets,
            short_weight=short_weight,
        )


def train(peers: Peers, job: Job, arm: Arm, root: Path) -> dict[str, Any]:
    home = peers.home
    folder = start_founder(peers, arm, write_manifest(peers, job, arm, root))
    is_alone = arm.learners == 1
    seconds_per_token = STEP_S * arm.step / read_manifest(folder).rules().tokens_per_step
    if not is_alone:
        shape_links(peers.network, job, arm, folder)
    joining_at = time.monotonic()
    learners = []
    for number in range(arm.learners):
        name = f"learner{number}"
        shutil.copytree(folder.assets, RunDir(home / name).assets)  # a hub would supply the base
        device = Device(home, name, 0.0 if is_alone else seconds_per_token / clock_speed(job, arm))
        flags = ("--run-dir", home / name, "--data-dir", root / "train.jsonl", *PEER_FLAGS)
        invite = folder.root / "invite-learner.txt"
        learners.append(peers.start(FOUNDER + 1 + number, name, "join", invite, *flags, device=device))
    peers.wait_until(lambda: len(list(home.glob("*.ready"))) == arm.learners)
    (home / "go").touch()
    began_at = time.monotonic()
    peers.wait_until(lambda: "the run is finished" in peers.text_of("founder/log.jsonl"))
    seconds = clock_speed(job, arm) * (time.monotonic() - began_at)
    peers.wait_until(lambda: all(each.exitcode == 0 for each in learners))
    peers.stop()
    sent = int(peers.text_of("founder.sent"))
    tokens = sum(int(each.read_text()) for each in home.glob("*.tokens"))
    entries = [entry for _, entry in winning_chain(read_log(folder.chain))]
    updates = [each.update.size for each in entries if isinstance(each, Commit)]
    plans = [each.plan for each in entries if isinstance(each, PlanChange)]
    peers.run("export", folder.root, "--to", home / "export", "--merge")
    return {
        "seconds": round(tokens * seconds_per_token if is_alone else seconds, 1),
        "join_seconds": None if is_alone else round(began_at - joining_at, 1),
        "tokens": tokens,
        "commits": len(updates),
        "founder_copies": None if is_alone else round(sent / sum(updates), 2),
        "plans": [
            (each.batch_size, each.interval_steps, each.interval_limit, each.is_sparse_up, each.is_sparse_down)
            for each in plans
        ],
    }


def measure(job: Job, arm: Arm, root: Path, home: Path, unseen: list[Row]) -> dict[str, Any]:
    home.mkdir()
    with ExitStack() as stack:
        peers = Peers(home, stack.enter_context(Namespaces(FOUNDER + 1 + arm.learners)))
        stack.callback(peers.stop)
        result = train(peers, job, arm, root)
    return {**asdict(arm), "loss": score(job, home / "export", unseen), **result}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("train", type=Path, help="rows with a question and an answer")
    parser.add_argument("test", type=Path)
    parser.add_argument("job", choices=JOBS)
    parser.add_argument("arms", type=Arm.parse, nargs="+")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    options = parser.parse_args()
    job = JOBS[options.job]
    FORKS.set_forkserver_preload(PRELOADED)
    with tempfile.TemporaryDirectory() as scratch:
        root = (options.keep or Path(scratch) / "runs").absolute()
        root.mkdir()
        write_small_model(root / "model", job.model, job.layers)
        rows, unseen = rows_of(job, options.train, options.test)
        (root / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        for number, arm in enumerate(options.arms):
            line = json.dumps({"job": options.job, **measure(job, arm, root, root / f"arm{number}", unseen)})
            print(line, flush=True)
            with options.results.open("a") as results:
                print(line, file=results)


if __name__ == "__main__":
    main()
