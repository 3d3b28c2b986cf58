"""Run real peers under churn, and check for leaks and lost tokens.

    python benchmarks/soak.py --minutes 30

A founder, two standbys and two learners form the run. Volunteers join and leave in turn, by SIGTERM or SIGKILL, and
the syncer is killed and restarted periodically. Prints one JSON object; the exit status is 1 if a check fails.

Growth compares the medians of the first and last third of the samples after warm-up. The limit applies to peers that
were never killed, for as long as they kept their role. Each syncer's growth during its term is reported separately.
"""

from __future__ import annotations

import argparse
import json
import signal
import statistics
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks.parts.failover import LEARNERS, REACHABLE, WAIT_LIMIT_S, FailoverRig
from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.runs import long_demo
from geo_diloco.demo.processes import Children, LoggedFailure
from geo_diloco.errors import GeoDilocoError
from geo_diloco.manifest import EvalSpec, RunManifest, StopSpec
from geo_diloco.models.builder import run_layout
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.tape import summarize_tokens
from geo_diloco.tape.figures import token_figures

GROWTH_MAX = 0.05
WARM_UP_SHARE = 0.25
START_LIMIT_S = 900.0


class Sample(NamedTuple):
    """The usage of a peer and its child processes."""

    memory_bytes: int
    open_files: int
    unconnected_files: int
    """Open files except established TCP connections, whose number follows the traffic."""


def soak_manifest(minutes: float) -> RunManifest:
    """Return a run of a Llama with over 10M parameters, whose steps cost little more than the optimizer."""
    run = long_demo(hidden_size=384, intermediate_size=1024, num_hidden_layers=6)
    return replace(
        run,
        data=replace(run.data, sequence_length=16, batch_size=1),
        inner=replace(run.inner, learning_rate=3e-4),
        sync=replace(run.sync, interval_steps=12, num_fragments=8),
        evaluation=EvalSpec(every_seconds=120.0, sequences=2),
        stop=StopSpec(minutes=minutes + 600),
    )


class SoakRig(FailoverRig):
    """Adds volunteers and sampling. No action waits for its result, so a failover does not delay the churn."""

    def __init__(self, folder: Path, children: Children, pace_ms: int) -> None:
        super().__init__(folder, children)
        self._pace_ms = pace_ms
        self.churn: Counter[str] = Counter()
        self.samples: dict[str, list[Sample]] = defaultdict(list)
        self.terms: dict[str, list[Sample]] = defaultdict(list)
        self.promoted_at: dict[str, int] = {}
        """How many samples a peer had when it first became the syncer."""
        self.failovers: list[dict[str, Any]] = []
        self.commits = 0
        self.longest_gap_s = 0.0
        self._volunteers: list[str] = []
        self._syncer = "founder"
        self._killed_at: float | None = None
        self._term = 0
        self._committed_at = 0.0

    def _start(self, name: str) -> None:
        if name in REACHABLE:
            super()._start(name)
            return
        flags = ("--threads", "1", "--device", "cpu", "--pace", str(self._pace_ms), "--save-every-s", "60")
        run_dir = str(self._folder / name)
        self._running[name] = self._children.start(name, "join", self._invite, "--run-dir", run_dir, *flags)

    def soak(self, seconds: float, churn_s: float, kill_s: float) -> None:
        began = self._committed_at = time.monotonic()
        while (elapsed := time.monotonic() - began) < seconds or self._killed_at is not None:
            self._children.check()
            self._observe()
            if elapsed >= self.churn.total() * churn_s:
                self._join_or_leave()
            is_due = seconds > elapsed >= (len(self.failovers) + 0.5) * kill_s
            if is_due and self._killed_at is None and not self.why_unhealthy():
                self.kill({"at_s": round(elapsed)})
            time.sleep(1.0)

    def kill(self, when: dict[str, int]) -> None:
        """Kill the syncer. `_observe` restarts it once another has committed."""
        self._children.kill(self._running[self._syncer])
        self._killed_at = time.monotonic()
        self.failovers.append({"killed": self._syncer, "term": self._term, **when})

    def end(self) -> None:
        volunteers = [child for name, child in self._running.items() if name not in (*REACHABLE, *LEARNERS)]
        self._children.end(volunteers, signal.SIGTERM, limit_s=WAIT_LIMIT_S)
        super().end()

    def _join_or_leave(self) -> None:
        """Keep one or two volunteers. Each joins twice: with a new folder, and later with the same one."""
        if len(self._volunteers) < 2:
            joins = self.churn["joins"]
            action, name = "joins", f"volunteer-{joins // 6 * 3 + joins % 3}"
            if name in self._running and self._running[name].status is None:
                return  # still leaving
            self._start(name)
            self._volunteers.append(name)
        else:
            name = self._volunteers.pop(0)
            action = "kills" if self.churn["kills"] <= self.churn["clean_leaves"] else "clean_leaves"
            self._running[name].expected_to_end = True
            self._running[name].process.send_signal(signal.SIGKILL if action == "kills" else signal.SIGTERM)
        self.churn[action] += 1
        print(f"{name}: {dict(self.churn)}, {self.commits} commits", file=sys.stderr)

    def _observe(self) -> None:
        now = time.monotonic()
        self.longest_gap_s = max(self.longest_gap_s, now - self._committed_at)
        if now - self._committed_at > WAIT_LIMIT_S:
            raise LoggedFailure(f"no commit for {WAIT_LIMIT_S:.0f} s; the logs are in {self._folder}")
        for name in (*self.servers, *self.learners):
            with suppress(psutil.Error):
                self.samples[name].append(sample(self._running[name].pid))
        try:
            self._syncer, status = self._serving()
        except GeoDilocoError:
            return
        self._term = status.term
        if self.failovers:
            self.promoted_at.setdefault(self._syncer, len(self.samples[self._syncer]))
        self.terms[f"{self._syncer}, term {status.term}"].append(self.samples[self._syncer][-1])
        if (status.commits or 0) > self.commits and status.rounds:
            self.commits, self._committed_at = status.commits or 0, now
            if self._killed_at is not None:
                self.failovers[-1]["gap_s"] = round(now - self._killed_at, 1)
                self._killed_at = None
                self._start(self.failovers[-1]["killed"])


def sample(pid: int) -> Sample:
    peer = psutil.Process(pid)
    family = [peer, *peer.children(recursive=True)]
    files = sum(each.num_fds() for each in family)
    connected = sum(link.status == psutil.CONN_ESTABLISHED for each in family for link in each.net_connections("tcp"))
    return Sample(sum(each.memory_info().rss for each in family), files, files - connected)


def growth(samples: list[Sample]) -> dict[str, dict[str, float]]:
    warm = samples[int(len(samples) * WARM_UP_SHARE) :]
    window = max(1, len(warm) // 3)
    result = {}
    for name, values in zip(Sample._fields, zip(*warm, strict=True), strict=True):
        first, last = statistics.median(values[:window]), statistics.median(values[-window:])
        result[name] = {"first": first, "last": last, "growth": round(last / first - 1, 4)}
    return result


def report(rig: SoakRig, folder: Path, run: RunManifest, *, kills_due: int) -> dict[str, Any]:
    sizes = run_layout(run).num_elements
    entries = max((read_entries(folder / name / "chain.jsonl") for name in REACHABLE), key=lambda e: e[-1].header.seq)
    tapes = [tape for tape in sorted(folder.glob("*/tape.jsonl")) if tape.parent.name not in REACHABLE]
    tokens = summarize_tokens(tapes, entries, sizes)
    merged = max(json.loads((folder / name / "summary.json").read_bytes())["tokens_total"] for name in REACHABLE)
    killed = {each["killed"] for each in rig.failovers}
    survivors = [name for name in rig.samples if name not in killed]
    long_lived = {name: growth(rig.samples[name][: rig.promoted_at.get(name)]) for name in survivors}
    checks = {name: all(each[name]["growth"] <= GROWTH_MAX for each in long_lived.values()) for name in Sample._fields}
    checks["tokens_balance"] = tokens.balances and tokens.merged == merged > 0
    checks["failovers"] = len(rig.failovers) >= kills_due
    return {
        "passed": all(checks.values()),
        "checks": checks,
        "parameters": sum(sizes),
        "commits": rig.commits,
        "longest_commit_gap_s": round(rig.longest_gap_s, 1),
        "failovers": rig.failovers,
        "churn": rig.churn,
        "tokens": asdict(token_figures(tokens, sizes)) | {"merged_by_run": merged, "learners": len(tokens.learners)},
        "long_lived": long_lived,
        "syncers": {name: growth(samples) for name, samples in rig.terms.items()},
    }


def positive(text: str) -> float:
    if not 0 < float(text) < float("inf"):
        raise argparse.ArgumentTypeError("must be a positive number")
    return float(text)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=positive, default=30.0, help="duration once all peers are ready")
    parser.add_argument("--churn-s", type=positive, default=30.0, help="seconds between joins or leaves")
    parser.add_argument("--kill-s", type=positive, default=300.0, help="seconds between kills of the syncer")
    parser.add_argument("--pace", type=int, default=2500, help="milliseconds per step")
    parser.add_argument("--keep", type=Path, help="a new folder in which to keep the peers' files and the samples")
    args = parser.parse_args()
    run, seconds = soak_manifest(args.minutes), args.minutes * 60
    with kept_folder(args.keep, prefix="geo-diloco-soak-") as folder:
        with Children(folder, settings={"keep_history": "false"}) as children:
            rig = SoakRig(folder, children, args.pace)
            rig.begin(run, limit_s=START_LIMIT_S)
            try:
                rig.soak(seconds, args.churn_s, args.kill_s)
            finally:
                (folder / "samples.json").write_text(json.dumps(rig.samples))
            rig.end()
        result = {"minutes": args.minutes, **report(rig, folder, run, kills_due=int(seconds / args.kill_s))}
    print(json.dumps(result))
    return 0 if result["passed"] else 1


if __name__ == "__main__":
    sys.exit(main())
