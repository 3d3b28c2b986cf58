"""Run the syncer, mirrors and simulated learners of `bench star` and `bench fleet` over shaped links."""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager
from pathlib import Path
from signal import SIGTERM
from typing import Protocol

from geo_diloco.bench.harness.network import Passed
from geo_diloco.bench.harness.usage import cpu_s, machine_busy_s
from geo_diloco.bench.star.figures import Reading, read_counters
from geo_diloco.bench.star.plan import RigPlan, Site
from geo_diloco.config.manifest_toml import toml_from_manifest
from geo_diloco.demo.processes import Child, Children
from geo_diloco.errors import GeoDilocoError
from geo_diloco.runtime.driver import now_ms

SYNCER = "syncer"
BEGIN_S = 180.0
"""Time limit for all learners to start training."""
_LEAVE_S = 30.0
_POLL_S = 0.2


class RigLinks(Protocol):
    """The network between the processes: a `RelayNetwork`, or network namespaces."""

    def flags(self, name: str, /) -> tuple[str, ...]:
        """Return the flags that make a peer reachable by the others."""

    def inside(self, name: str, /) -> AbstractContextManager[None]:
        """Return a context in which new processes start on the named peer's host."""

    def started(self, name: str, pid: int, /) -> None:
        """Register the peer's process. Its link has no rate limit yet."""

    def shape(self, name: str, up_bytes_per_s: float, down_bytes_per_s: float, round_trip_s: float, /) -> None:
        """Set the rates and delay of the peer's link."""

    def passed(self) -> Passed:
        """Return the bytes transferred so far."""

    def late_s(self) -> float:
        """Return the links' longest stall since the last call, or 0 if it is unknown."""


class StarRig:
    """Start, measure and stop the processes of one run."""

    def __init__(self, plan: RigPlan, folder: Path, links: RigLinks, children: Children) -> None:
        self._plan = plan
        self._folder = folder
        self._links = links
        self._children = children
        self._running: dict[str, Child] = {}
        self._invite = ""

    def begin(self) -> None:
        """Start all peers, and wait until every learner trains.

        Joining is not measured, so a link's rate is limited only from its learner's first step. The limit must be in
        place before the first upload, or the learner would overestimate its upload rate for minutes.
        """
        source = self._folder / "run.toml"
        source.write_text(toml_from_manifest(self._plan.run), encoding="utf-8")
        congestion = ("--congestion", self._plan.congestion)
        syncer = self._start(SYNCER, "start", str(source), *self._peer_flags(SYNCER), *congestion, "--json")
        self._invite = str(self._children.wait_ready(syncer, "invite")["invite"])
        for number in range(1, self._plan.mirrors + 1):
            name = f"mirror-{number}"
            self._start(name, "join", self._invite, "--no-train", *self._peer_flags(name), *congestion)
        for name, site in self._learners().items():
            self._start_learner(name, site)
        deadline = time.monotonic() + BEGIN_S
        joining = dict(self._learners())
        while joining:
            for name in [name for name in joining if read_counters(self._record(name))]:
                site = joining.pop(name)
                self._links.shape(name, site.up_bytes_per_s, site.down_bytes_per_s, site.round_trip_s)
            if joining and time.monotonic() > deadline:
                late = next(iter(joining))
                raise GeoDilocoError(f"{late} did not start training in {BEGIN_S:.0f} s; see the logs with --keep")
            self.wait(_POLL_S)

    def _peer_flags(self, name: str) -> tuple[str, ...]:
        return *self._links.flags(name), "--run-dir", str(self._folder / name)

    def _start(self, name: str, *command: str) -> Child:
        with self._links.inside(name):
            child = self._running[name] = self._children.start(name, *command)
        self._links.started(name, child.pid)
        return child

    def _start_learner(self, name: str, site: Site) -> None:
        where = ("--run-dir", str(self._folder / name), "--record", str(self._record(name)))
        how = ("--pace", str(site.pace_ms), "--spread", str(site.spread), "--congestion", self._plan.congestion)
        self._start(name, "bench", "star-learner", self._invite, *where, *how)

    def _learners(self) -> dict[str, Site]:
        return {f"learner-{number}": site for number, site in enumerate(self._plan.sites, start=1)}

    def _record(self, name: str) -> Path:
        return self._folder / f"{name}.moments"

    def wait(self, seconds: float) -> None:
        """Sleep for `seconds`. Raise GeoDilocoError if a process exits meanwhile."""
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            self._children.check()
            time.sleep(min(_POLL_S, left_s))

    def read(self) -> Reading:
        used = {name: cpu_s(child.pid) for name, child in self._running.items()}
        return Reading(
            at_ms=now_ms(),
            passed=self._links.passed(),
            cpu_s=used | {"relays": cpu_s(os.getpid())},
            late_s=self._links.late_s(),
            machine_busy_s=machine_busy_s(),
        )

    def end(self, limit_s: float = _LEAVE_S) -> None:
        """Stop the learners, then the mirrors, then the syncer. Each group is killed after `limit_s`."""
        groups = [list(self._learners()), [name for name in self._running if name.startswith("mirror-")], [SYNCER]]
        for names in groups:
            self._children.end([self._running[name] for name in names], SIGTERM, limit_s=limit_s)
