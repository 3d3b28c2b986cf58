"""`benchmarks.parts syncer`: load a real syncer process with many learners, each on its own connections.

The founder runs in one process, and the learners share a few others (`crowd_learners.py`) on the same machine. They
compete with the founder for CPU time, so their share is reported too. Learners dial from several loopback addresses,
because a syncer gives one address at most half of its connections.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psutil

from benchmarks.parts.launch import PROGRAM
from benchmarks.support.percentiles import counts_between, quantile
from geo_diloco.bench.harness.runs import long_demo, start_founder
from geo_diloco.bench.harness.usage import cpu_s, resident_bytes
from geo_diloco.demo.processes import Child, Children
from geo_diloco.errors import ConfigError, GeoDilocoError
from geo_diloco.manifest import RunManifest
from geo_diloco.protocol.messages import Commit
from geo_diloco.runtime.net.client import poll_status
from geo_diloco.runtime.server.app import LINKS_MAX
from geo_diloco.runtime.storage.chain import read_entries
from geo_diloco.runtime.wire.status import RunStatus
from geo_diloco.runtime.wire.urls import public_url, url_from_address
from geo_diloco.system import raise_file_limit

LEARNERS_PER_PROCESS = 500
FILES_PER_LEARNER = 4
FILES_RESERVED = 256
JOIN_S = 300.0
POLL_S = 1.0
IDLE_S = 5.0
"""Time that the founder runs alone before its baseline memory is measured."""
SETTLE_ROUNDS = 2
"""Rounds to wait after all learners have joined, so that the steady state is measured."""


def measure_crowd(*, num_learners: int, seconds: float, step_s: float, say: Callable[[str], None]) -> dict[str, Any]:
    """Measure one row of `benchmarks.parts syncer`. Raise `ConfigError` if this many learners exceed a limit."""
    _check_limits(num_learners)
    with (
        tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder,
        tempfile.TemporaryDirectory(prefix="geo-diloco-bench-", dir=_ram_folder()) as learners,
        Children(Path(folder)) as children,
    ):
        crowd = _Crowd(children, Path(folder), Path(learners), num_learners, step_s)
        crowd.start_syncer()
        say(f"the founder serves at {public_url(crowd.url)}; {num_learners} learners join it")
        crowd.join()
        time.sleep(SETTLE_ROUNDS * crowd.round_s)
        say(f"all learners have joined; measuring for {seconds:g} s")
        begin = crowd.read_counters()
        time.sleep(seconds)
        end = crowd.read_counters()
        children.check()
        crowd.stop()
        return crowd.row(begin, end)


def _check_limits(num_learners: int) -> None:
    """Check the number of learners against the syncer's connection limit and the system's limit on open files.

    A syncer uses at most half of its file descriptors for connections. Each learner needs two connections, one for
    control messages and one for transfers.
    """
    if num_learners > LINKS_MAX:
        raise ConfigError(f"--learners {num_learners}: a syncer accepts at most {LINKS_MAX} control connections")
    wanted = FILES_PER_LEARNER * num_learners + FILES_RESERVED
    if (files := raise_file_limit(wanted)) < wanted:
        raise ConfigError(
            f"--learners {num_learners}: {num_learners} learners need {wanted} open files in one process, but the "
            f"limit is {files}; raise the hard limit (ulimit -Hn) or use fewer learners"
        )


@dataclass(frozen=True)
class _CrowdReading:
    """Counters of all processes at one moment."""

    at: float
    status: RunStatus
    syncer_cpu_s: float
    rss: int
    drivers: list[dict[str, Any]]

    def total(self, name: str) -> float:
        return float(sum(each[name] for each in self.drivers))


class _Crowd:
    """Starts, measures and stops the founder and the learner processes."""

    def __init__(self, children: Children, folder: Path, learners: Path, num_learners: int, step_s: float) -> None:
        self._children = children
        self._folder = folder
        self._learners = learners
        self._num_learners = num_learners
        self._step_s = step_s
        self._drivers: list[Child] = []
        self.url = ""

    def start_syncer(self) -> None:
        run = _manifest(self._num_learners)
        self.round_s = self._step_s * run.sync.interval_steps / run.sync.num_fragments
        self._founder, info = start_founder(self._children, self._folder, run, limit_s=JOIN_S)
        self.url, self._run = url_from_address(info["http"]), str(info["run"])
        time.sleep(IDLE_S)
        self._baseline_rss = resident_bytes(self._founder.pid)

    def join(self) -> None:
        for number, begin in enumerate(range(0, self._num_learners, LEARNERS_PER_PROCESS)):
            count = min(LEARNERS_PER_PROCESS, self._num_learners - begin)
            location = ("--from", f"127.0.0.{2 + number}", "--folder", str(self._learners / str(number)))
            workload = ("--learners", str(count), "--step-s", str(self._step_s))
            name = f"learners-{number}"
            words = ("crowd-learners", self.url, self._run, *location, *workload)
            child = self._children.start(name, *words, program=PROGRAM)
            self._drivers.append(child)
        deadline = time.monotonic() + JOIN_S
        while (welcome := int(sum(each["welcome"] for each in self._states()))) < self._num_learners:
            self._children.check()
            if time.monotonic() > deadline:
                raise GeoDilocoError(f"only {welcome} of {self._num_learners} learners joined within {JOIN_S:.0f} s")
            time.sleep(POLL_S)

    def _states(self) -> list[dict[str, Any]]:
        return [state for child in self._drivers if (state := child.last_json().get("crowd"))]

    def read_counters(self) -> _CrowdReading:
        status = poll_status(self.url)
        pid = self._founder.pid
        return _CrowdReading(time.monotonic(), status, cpu_s(pid), resident_bytes(pid), self._states())

    def stop(self) -> None:
        if sys.platform == "win32":
            raise NotImplementedError
        self._children.end([*self._drivers], signal.SIGKILL, limit_s=5.0)
        self._children.end([self._founder], signal.SIGTERM, limit_s=60.0)

    def row(self, begin: _CrowdReading, end: _CrowdReading) -> dict[str, Any]:
        elapsed_s = end.at - begin.at
        learner_s = elapsed_s * self._num_learners
        late, busy = (counts_between(begin.status.loop[name], end.status.loop[name]) for name in ("late_ms", "busy_ms"))
        entries = read_entries(self._folder / "founder" / "chain.jsonl")
        measured_seqs = range(begin.status.seq + 1, end.status.seq + 1)
        commits = [each for each in entries if isinstance(each, Commit) and each.header.seq in measured_seqs]
        participants = [len(each.participants) for each in commits]
        return {
            "learners": self._num_learners,
            "welcome": int(end.total("welcome")),
            "links_ended": int(end.total("ended") - begin.total("ended")),
            "step_s": self._step_s,
            "lag_ms_p50": quantile(late, 0.5),
            "lag_ms_p99": quantile(late, 0.99),
            "lag_ms_max": quantile(late, 1.0),
            "own_lag_ms_p50": quantile(busy, 0.5),
            "own_lag_ms_p99": quantile(busy, 0.99),
            "own_lag_ms_max": quantile(busy, 1.0),
            "kb_per_learner": (end.rss - self._baseline_rss) / 1e3 / self._num_learners,
            "syncer_cpu": (end.syncer_cpu_s - begin.syncer_cpu_s) / elapsed_s,
            "driver_cpu": (end.total("cpu_s") - begin.total("cpu_s")) / elapsed_s,
            "load": psutil.getloadavg()[0],
            "rounds_per_min": len(commits) / elapsed_s * 60,
            "participants": sum(participants) / max(1, len(participants)),
            "uploads_per_s": (end.total("uploads") - begin.total("uploads")) / elapsed_s,
            "bytes_to_learner_s": (end.total("control_in") - begin.total("control_in")) / learner_s,
            "bytes_from_learner_s": (end.total("control_out") - begin.total("control_out")) / learner_s,
            "driver_late_s": max(each["late_s"] for each in end.drivers),
        }


def _ram_folder() -> str | None:
    """Return a RAM-backed folder for the learners' blobs, if there is one, to keep them off the syncer's disk."""
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def _manifest(num_learners: int) -> RunManifest:
    """Return the demo's manifest with a tiny model."""
    run = long_demo(
        hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2, num_key_value_heads=2
    )
    data = replace(run.data, num_shares=max(run.data.num_shares, num_learners))
    sync = replace(run.sync, defences=False)  # the deltas are noise
    return replace(run, name="crowd", data=data, sync=sync, evaluation=replace(run.evaluation, every_seconds=0.0))
