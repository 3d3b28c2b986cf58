"""Check that each role's memory and disk level off over many merges.

    python -m benchmarks.long_soak --merges 100000

A founder, a standby and a learner merge a model of a few thousand parameters, several times a step. The syncer is
killed and restarted at 10%, 25% and 40% of the merges, so that every process then lives through more than half of them.
Prints one JSON object; the exit status is 1 if a check fails.

Logs are trimmed in steps, so each figure is the peak in a quarter of the merges. The last quarter is compared with the
one before it.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from benchmarks.parts.failover import LEARNERS, REACHABLE
from benchmarks.soak import GROWTH_MAX, START_LIMIT_S, SoakRig, sample
from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.runs import long_demo
from geo_diloco.demo.processes import Children
from geo_diloco.manifest import EvalSpec, RunManifest
from geo_diloco.runtime.storage.disk import used_bytes

KILLS_AT = (0.1, 0.25, 0.4)
FRAGMENTS = 16
PACE_MS = 200
SAMPLE_S = 5.0
SAMPLES = 400

Usage = tuple[int, int, int]
"""The merges so far, and a peer's bytes of memory and of disk."""


def tiny_manifest() -> RunManifest:
    """Return a run that merges every fragment in every step."""
    shape = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1, "num_key_value_heads": 1}
    run = long_demo(num_hidden_layers=2, **shape)
    return replace(
        run,
        data=replace(run.data, sequence_length=16, batch_size=1),
        inner=replace(run.inner, learning_rate=3e-4),
        sync=replace(run.sync, interval_steps=1, num_fragments=FRAGMENTS, rounds_in_flight_max=FRAGMENTS),
        evaluation=EvalSpec(every_seconds=10.0, sequences=2),
    )


class LongRig(SoakRig):
    servers = REACHABLE[:2]
    learners = LEARNERS[:1]

    def __init__(self, folder: Path, children: Children) -> None:
        super().__init__(folder, children, pace_ms=PACE_MS)
        self.usage: dict[str, list[Usage]] = defaultdict(list)

    def merge(self, merges: int) -> None:
        self._committed_at = time.monotonic()
        sampled_at = 0
        while self.commits < merges or self._killed_at is not None:
            self._children.check()
            self._observe()
            if self.commits >= sampled_at + merges / SAMPLES:
                sampled_at = self.commits
                self._record_usage()
            is_due = sum(self.commits >= share * merges for share in KILLS_AT) > len(self.failovers)
            if is_due and self._killed_at is None and not self.why_unhealthy():
                self.kill({"at_merge": self.commits})
            time.sleep(1.0 if is_due or self._killed_at else SAMPLE_S)

    def _record_usage(self) -> None:
        for name in (*self.servers, *self.learners):
            with suppress(psutil.Error):
                memory = sample(self._running[name].pid).memory_bytes
                self.usage[name].append((self.commits, memory, used_bytes(self._folder / name)))
        (self._folder / "usage.json").write_text(json.dumps(self.usage))

    def role(self, name: str) -> str:
        if name in LEARNERS:
            return "learner"
        return "syncer" if name == self._syncer else "standby"


def peaks_mb(usage: list[Usage], merges: int) -> dict[str, list[float]]:
    quarters = [[each for each in usage if min(3, 4 * each[0] // merges) == number] for number in range(4)]
    return {
        kind: [round(max((each[column] for each in quarter), default=0) / 1e6, 1) for quarter in quarters]
        for column, kind in ((1, "memory_mb"), (2, "disk_mb"))
    }


def report(rig: LongRig, merges: int) -> dict[str, Any]:
    peaks = {name: peaks_mb(usage, merges) for name, usage in rig.usage.items()}
    checks = {
        kind: all(each[kind][3] <= (1 + GROWTH_MAX) * each[kind][2] for each in peaks.values())
        for kind in ("memory_mb", "disk_mb")
    }
    checks["failovers"] = len(rig.failovers) == len(KILLS_AT)
    return {
        "passed": all(checks.values()),
        "checks": checks,
        "merges": rig.commits,
        "failovers": rig.failovers,
        "peers": {name: {"last_role": rig.role(name), **each} for name, each in peaks.items()},
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--merges", type=int, default=100_000)
    parser.add_argument("--keep", type=Path, help="a new folder in which to keep the peers' files and the samples")
    options = parser.parse_args()
    began = time.monotonic()
    with (
        kept_folder(options.keep, prefix="geo-diloco-soak-") as folder,
        Children(folder, settings={"keep_history": "false"}) as children,
    ):
        rig = LongRig(folder, children)
        rig.begin(tiny_manifest(), limit_s=START_LIMIT_S)
        rig.merge(options.merges)
        result = report(rig, options.merges) | {"minutes": round((time.monotonic() - began) / 60)}
        print(json.dumps(result), flush=True)
        rig.end()
    return 0 if result["passed"] else 1


if __name__ == "__main__":
    sys.exit(main())
