"""Run one tool once: start its processes on emulated hosts, kill and restart them, and score what they publish."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.race import plan
from benchmarks.race.referee import Curve, Referee, time_to_target
from benchmarks.race.task import LEARNERS, TASKS
from benchmarks.race.worker import Job
from benchmarks.support.namespace_links import device_bytes
from benchmarks.support.namespaces import Namespaces
from geo_diloco.demo.processes import child_environment

READY_S = 600.0
POLL_S = 0.25
BACKGROUND_NICENESS = 10
"""Imports and the referee yield to the tools of all running heats."""
ENVIRONMENT = {
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_TRACING_ENABLED": "0",
    "TORCHFT_USE_OTEL": "false",
    "OTEL_SDK_DISABLED": "true",
    "GLOO_SOCKET_IFNAME": "wan0",
    "OPENBLAS_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": str(1 << 25),  # a step would otherwise spend much of its time on page faults
    "MALLOC_TRIM_THRESHOLD_": str(1 << 28),
}
_ROOT = Path(__file__).resolve().parents[2]
_STARTING = threading.Lock()
"""Imports need much processor time, so heats start one after another."""


class HeatError(Exception):
    """A heat could not be measured."""


@dataclass(frozen=True, kw_only=True)
class Venue:
    """What all heats share."""

    track: plan.Track
    corpus: Path
    rivals_python: str
    stop: threading.Event


class Launcher:
    """A `launch.py` process, which starts the jobs of one heat."""

    def __init__(self, tool: str, venue: Venue, folder: Path) -> None:
        python = venue.rivals_python if tool in plan.NEED_EXTRA else sys.executable
        homes = {name: str(folder / "home") for name in ("FLWR_HOME", "XDG_STATE_HOME")}
        self._log = folder / "launch.log"
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [python, "-m", "benchmarks.race.launch", plan.PROGRAMS[tool]],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=_ROOT,
                env=child_environment(os.environ) | ENVIRONMENT | homes,
                process_group=0,
            )
        os.setpriority(os.PRIO_PROCESS, self._process.pid, BACKGROUND_NICENESS)

    def start(self, job: Job) -> psutil.Process:
        """Raises HeatError."""
        assert self._process.stdin is not None and self._process.stdout is not None
        try:
            self._process.stdin.write(json.dumps(asdict(job)).encode() + b"\n")
            pid = int(self._process.stdout.readline())
            os.setpriority(os.PRIO_PROCESS, self._process.pid, 0)  # its imports are done
            return psutil.Process(pid)
        except (OSError, ValueError, psutil.Error):
            raise HeatError(f"the tool did not start; see {self._log}") from None

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


class Supervised:
    """A job's process, which is started again `RESTART_S` after it has ended, whatever the cause."""

    def __init__(self, job: Job, launcher: Launcher) -> None:
        self.job, self.process, self._launcher = job, launcher.start(job), launcher
        self._ended_at: float | None = None
        self.cpu_s, self.crashes = 0.0, 0
        self.down_s: list[float] = []

    @property
    def is_alive(self) -> bool:
        with suppress(psutil.Error):
            return self.process.is_running() and self.process.status() != psutil.STATUS_ZOMBIE
        return False

    def kill(self) -> None:
        """Kill the process and everything that it has started."""
        if self._ended_at is not None:
            return
        family = []
        with suppress(psutil.Error):
            family = [self.process, *self.process.children(recursive=True)]
            self.cpu_s += sum(sum(each.cpu_times()[:2]) for each in family)
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        for each in family:
            with suppress(psutil.Error):
                each.kill()
        self._ended_at = time.monotonic()

    def supervise(self) -> None:
        if self._ended_at is None and not self.is_alive:
            self.crashes += 1
            self.kill()
        elif self._ended_at is not None and time.monotonic() - self._ended_at >= plan.RESTART_S:
            self.process = self._launcher.start(self.job)
            self.down_s.append(round(time.monotonic() - self._ended_at, 1))
            self._ended_at = None


def run_heat(heat: plan.Heat, venue: Venue, folder: Path) -> dict[str, Any]:
    """Run a heat in a new folder, and return its record. Raises HeatError."""
    (folder / "weights").mkdir(parents=True)
    with ExitStack() as stack:
        with _STARTING:
            if venue.stop.is_set():
                raise HeatError("the race was stopped")
            namespaces = stack.enter_context(Namespaces(LEARNERS))
            _shape(namespaces, venue.track.setup_mbit_per_s)
            with namespaces.inside(0):
                launcher = stack.enter_context(closing(Launcher(heat.tool, venue, folder)))
            processes = {}
            for job in _jobs(heat, venue, folder, namespaces):
                processes[job.name] = Supervised(job, launcher)
                stack.callback(processes[job.name].kill)
        _wait_until_ready(list(processes.values()), venue.stop)
        _shape(namespaces, venue.track.mbit_per_s)
        namespaces.late_s()
        referee = Referee(TASKS[venue.track.task], venue.corpus, heat.target)
        scorer = ThreadPoolExecutor(1, initializer=os.setpriority, initargs=(os.PRIO_PROCESS, 0, BACKGROUND_NICENESS))
        stack.enter_context(scorer)
        duration_s = _race(heat, processes, referee, scorer, folder, venue.stop)
        sent, _ = device_bytes(processes["learner-0"].process.pid)
        switch_late_s = namespaces.late_s()
    late = [
        [float(each) for each in (folder / f"learner-{rank}.steps").read_text().split()] for rank in range(LEARNERS)
    ]
    return asdict(heat) | {
        "duration_s": round(duration_s, 1),
        "steps": [len(each) for each in late],
        "late_share": round(sum(each > 0 for steps in late for each in steps) / max(1, sum(map(len, late))), 4),
        "switch_late_s": round(switch_late_s, 3),
        "cpu_s": round(sum(each.cpu_s for each in processes.values()), 1),
        "crashes": sum(each.crashes for each in processes.values()),
        "down_s": [seconds for each in processes.values() for seconds in each.down_s],
        "host_0_sent_mb": round(sent / 1e6, 2),
        "curve": referee.curve,
    }


def _shape(namespaces: Namespaces, mbit_per_s: float) -> None:
    for host in range(LEARNERS):
        namespaces.shape(host, delay_ms=plan.ROUND_TRIP_MS / 4, mbit_per_s=mbit_per_s)


def _jobs(heat: plan.Heat, venue: Venue, folder: Path, namespaces: Namespaces) -> list[Job]:
    places = [("coordinator", 0), *(("learner", rank) for rank in range(LEARNERS))]
    places += [("standby", host) for host in venue.track.standby_hosts if heat.tool == plan.OURS]
    return [
        Job(
            role=role,
            rank=host,
            namespace=namespaces.path(host),
            address=Namespaces.address(host),
            coordinator=Namespaces.address(0),
            task_name=venue.track.task,
            standbys=len(venue.track.standby_hosts),
            seed=heat.seed,
            step_s=plan.STEP_S,
            speed=plan.CONDITIONS[heat.condition].speeds[host],
            settings=heat.settings,
            race_dir=str(folder),
            corpus=str(venue.corpus),
        )
        for role, host in places
    ]


def _wait_until_ready(processes: list[Supervised], stop: threading.Event) -> None:
    """Wait for the coordinator and the learners. Our coordinator is ready once its standbys are."""
    deadline = time.monotonic() + READY_S
    marks = [each.job.folder / f"{each.job.name}.ready" for each in processes if each.job.role != "standby"]
    while not all(mark.exists() for mark in marks):
        for each in processes:
            if not each.is_alive:
                raise HeatError(f"a process ended before the start; see {each.job.folder / each.job.name}.log")
        if stop.wait(POLL_S) or time.monotonic() > deadline:
            raise HeatError(f"the processes did not get ready; see the logs in {marks[0].parent}")


def is_over(heat: plan.Heat, curve: Curve, seconds: float) -> bool:
    """Return whether the target is held or the time is up. A version that met the target may still be confirmed."""
    is_pending = bool(curve) and curve[-1][1] <= heat.target
    return time_to_target(curve, heat.target) is not None or seconds >= heat.limit_s * (2 if is_pending else 1)


def _race(
    heat: plan.Heat,
    processes: dict[str, Supervised],
    referee: Referee,
    scorer: ThreadPoolExecutor,
    folder: Path,
    stop: threading.Event,
) -> float:
    """Start the clock, and return its seconds once the target is held or the time is over."""
    condition = plan.CONDITIONS[heat.condition]
    kills = list(condition.kills_s)
    started_at = time.monotonic()
    (folder / "start").touch()
    scoring = scorer.submit(referee.score, folder / "weights", started_at)
    while not is_over(heat, referee.curve, time.monotonic() - started_at):
        if stop.wait(POLL_S):
            raise HeatError("the race was stopped")
        if kills and time.monotonic() - started_at >= kills[0]:
            kills.pop(0)
            processes[condition.victim].kill()
        for each in processes.values():
            each.supervise()
        if scoring.done():  # on another thread, so that it can't delay a kill or a restart
            scoring.result()
            scoring = scorer.submit(referee.score, folder / "weights", started_at)
    return time.monotonic() - started_at
