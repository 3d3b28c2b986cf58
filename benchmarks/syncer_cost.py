"""Measure the processor time of a whole syncer process, per parameter and sweep.

    python -m benchmarks.syncer_cost [--baseline CHECKOUT] [--fragments 4] [--density 0.25] [--keep FOLDER]

A real founder merges the deltas of four real learners, which reach it over TLS on loopback. Their steps only add noise
to the weights, so defences are off. Every commit waits for all four. After four sweeps of warm-up, the measurement
covers 64 commits, and so one snapshot. With `--baseline`, the peers of another checkout then do the same.
Exits with status 1 if this version needs more than 0.7 of the baseline's time.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

import psutil

from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.demo.processes import Children
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.wire.signed import Signed, open_entry

LEARNERS, WARM_UP_SWEEPS, COMMITS = 4, 4, 64
RATIO_MAX = 0.7
LIMIT_S = 600.0

# The manifest and the learners' script are text, because they must suit the baseline too.
MANIFEST = """
name = "syncer-cost"
model = {{factory = "geo_diloco.bench.star.learner:noise", factory_arguments = {{num_parameters = {parameters}}}}}
sync = {{interval_steps = {steps}, num_fragments = {fragments}, quorum = {learners}, defences = false}}
codec = {{up = {up}, up_choices = [], down = {{name = "int4"}}}}
evaluation = {{every_seconds = 0.0}}
election = {{electors = 1}}
stop = {{minutes = 600.0}}
"""
LEARNER_THREADS = """
import sys, threading
from pathlib import Path
from geo_diloco.bench.star.learner import StepPacer, train_paced

invite, pace_ms, *folders = sys.argv[1:]
shared = {"invite": invite, "pace": StepPacer(ms=int(pace_ms)), "congestion": "auto"}
options = [shared | {"run_dir": Path(each), "records": Path(each + ".jsonl")} for each in folders]
threads = [threading.Thread(target=train_paced, kwargs=each) for each in options]
for method in (threading.Thread.start, threading.Thread.join):
    list(map(method, threads))
"""


def measure(args: argparse.Namespace, checkout: Path, folder: Path) -> dict[str, float]:
    folder.mkdir()
    up = f'{{name = "sparse", density = {args.density}}}' if args.density else '{name = "int4"}'
    steps, manifest, chain = max(8, args.fragments), folder / "run.toml", RunDir(folder / "syncer").chain
    manifest.write_text(MANIFEST.format(**vars(args), steps=steps, learners=LEARNERS, up=up), "utf-8")
    program = ("env", f"PYTHONPATH={checkout.resolve()}", sys.executable, "-P")
    with Children(folder, program=program, settings={"port_mapping": "false"}) as children:
        start = ["start", str(manifest), f"--run-dir={folder / 'syncer'}", "--port=0", "--device=cpu", "--json"]
        syncer = children.start("syncer", "-m", "geo_diloco", *start)
        invite = children.wait_ready(syncer, "invite", limit_s=LIMIT_S)["invite"]
        folders = [str(folder / f"learner{number}") for number in range(LEARNERS)]
        children.start("learners", "-c", LEARNER_THREADS, invite, str(1000 // steps), *folders)

        def usage_after(entries: int) -> tuple[int, float, float]:
            children.wait_until(lambda: num_lines(chain) >= entries, lambda: "too few commits", limit_s=LIMIT_S)
            return num_lines(chain), *psutil.Process(syncer.pid).cpu_times()[:2]

        before = usage_after(WARM_UP_SWEEPS * args.fragments)
        after = usage_after(before[0] + COMMITS)
    entries = (open_entry(Signed.from_line(line)) for line in chain.read_bytes().split(b"\n")[before[0] : after[0]])
    commits = [entry for entry in entries if isinstance(entry, Commit)]
    user, system = ((after[i] - before[i]) * 1e9 * args.fragments / len(commits) / args.parameters for i in (1, 2))
    deltas = sum(len(commit.participants) for commit in commits) / len(commits)
    return {"ns": round(user + system, 1), "system_ns": round(system, 1), "deltas_per_commit": round(deltas, 2)}


def num_lines(path: Path) -> int:
    return path.read_bytes().count(b"\n")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=Path, help="a checkout of another version")
    parser.add_argument("--parameters", type=int, default=8_500_000)
    parser.add_argument("--fragments", type=int, default=4)
    parser.add_argument("--density", type=float, help="upload sparse deltas of this density instead of int4")
    parser.add_argument("--keep", type=Path, help="keep the runs and their logs in this folder")
    args = parser.parse_args()
    checkouts = {"current": Path(__file__).parents[1], **({"baseline": args.baseline} if args.baseline else {})}
    costs = []
    with kept_folder(args.keep, prefix="geo-diloco-cost-") as folder:
        for name, checkout in checkouts.items():
            costs.append(measure(args, checkout, folder.resolve() / name))
            print(json.dumps({"version": name} | costs[-1]), flush=True)
    if not args.baseline:
        return 0
    ratio = costs[0]["ns"] / costs[1]["ns"]
    print(json.dumps({"ratio": round(ratio, 2), "passed": ratio <= RATIO_MAX}))
    return 0 if ratio <= RATIO_MAX else 1


if __name__ == "__main__":
    sys.exit(main())
