"""`benchmarks.parts failover`: kill, freeze or hand over the syncer repeatedly, and measure the gaps in commits.

A founder, two standbys and two learners run with the default lease. The syncer is killed with SIGKILL, and restarted
from its folder once a successor has committed. The next kill waits until it has caught up and rejoined the roster. A
few freezes, which must cause no election, and planned handovers follow. `gaps.py` then computes the results from the
peers' files.
"""

from __future__ import annotations

import signal
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from benchmarks.parts.gaps import Change, failover_figures
from benchmarks.parts.launch import PROGRAM
from geo_diloco.bench.harness.folder import kept_folder
from geo_diloco.bench.harness.runs import long_demo, start_founder
from geo_diloco.demo.processes import Child, ChildFailed, Children
from geo_diloco.errors import GeoDilocoError, RemoteProtocolError, TransferError
from geo_diloco.manifest import ElectionSpec, RunManifest
from geo_diloco.node.addresses.settings import read_ports
from geo_diloco.node.folder.rundir import RunDir
from geo_diloco.runtime.driver import now_ms
from geo_diloco.runtime.net.client import poll_status
from geo_diloco.runtime.wire.status import RunStatus

REACHABLE = ("founder", "standby-1", "standby-2")
LEARNERS = ("learner-1", "learner-2")
WAIT_LIMIT_S = 180.0
"""Time limit for each wait. A slower failover fails the benchmark."""
SETTLE_S = (2.0, 3.3, 4.6, 5.9)
"""Delays between a recovery and the next kill of the syncer.

They vary, so that the kills fall at different points of a round and of the syncer's lease.
"""
BEHIND_MAX = 4
"""Number of chain entries by which a healthy standby may lag."""
FREEZE_S = 10.0
FREEZES_MAX = 3
"""The syncer is frozen once for each kill, up to this number."""
_LEAVE_S = 60.0


def measure_failover(*, num_kills: int, num_handovers: int, keep: Path | None, say: Callable[[str], None]) -> Any:
    """Run the benchmark and return `failover_figures`. `keep` is a new folder in which to keep the run's files.

    Raises GeoDilocoError if a process dies unexpectedly or a wait times out.
    """
    with kept_folder(keep, prefix="geo-diloco-bench-") as folder:
        with Children(folder) as children:
            rig = FailoverRig(folder, children)
            rig.begin(long_demo())
            kills = []
            for number in range(num_kills):
                rig.settle(number)
                kill = rig.kill_syncer()
                kills.append(kill)
                say(f"kill {number + 1}/{num_kills}: {kill.who}, commits seen again after {kill.seen_s:.1f} s")
            new_terms = []
            for number in range(min(num_kills, FREEZES_MAX)):
                rig.settle(number)
                new_terms.append(rig.freeze_syncer())
                say(f"freeze {number + 1} for {FREEZE_S:.0f} s: {new_terms[-1]} elections")
            handovers = []
            for number in range(num_handovers):
                rig.settle(number)
                handovers.append(rig.hand_over())
                say(f"hand-over {number + 1}/{num_handovers}: by {handovers[-1].who}")
            rig.settle(0)
            rig.end()
        say("reading the tapes")
        figures = failover_figures(folder, reachable=REACHABLE, learners=LEARNERS, kills=kills, handovers=handovers)
        return {"freeze_count": len(new_terms), "freeze_elections": sum(new_terms), **figures}


class FailoverRig:
    """Start, kill and poll the processes of the failover benchmark."""

    servers: tuple[str, ...] = REACHABLE
    learners: tuple[str, ...] = LEARNERS

    def __init__(self, folder: Path, children: Children) -> None:
        self._folder = folder
        self._children = children
        self._running: dict[str, Child] = {}
        self._invite = ""

    def begin(self, run: RunManifest, *, limit_s: float = WAIT_LIMIT_S) -> None:
        """Start all peers and wait until they are ready."""
        run = replace(run, election=ElectionSpec(one_machine=True))
        self._running["founder"], info = start_founder(self._children, self._folder, run, limit_s=limit_s)
        self._invite = info["invite"]
        for name in (*self.servers[1:], *self.learners):
            self._start(name)
        self._children.wait_until(lambda: not self.why_unhealthy(), self.why_unhealthy, limit_s=limit_s)

    def _start(self, name: str) -> None:
        run_dir = str(self._folder / name)
        listen_flags = ("--host", "127.0.0.1", "--port", "0", "--run-dir", run_dir)
        if name in LEARNERS:
            record = str(self._folder / f"{name}.steps")
            command = ["failover-learner", self._invite, "--run-dir", run_dir, "--record", record]
        elif name == "founder":
            command = ["start", run_dir]
        else:
            command = ["join", self._invite, "--no-train", "--announce", "127.0.0.1", *listen_flags]
        self._running[name] = self._children.start(name, *command, program=PROGRAM if name in LEARNERS else None)

    def settle(self, number: int) -> None:
        """Wait until the run is healthy, and then for one of the `SETTLE_S` delays."""
        self._children.wait_until(lambda: not self.why_unhealthy(), self.why_unhealthy, limit_s=WAIT_LIMIT_S)
        time.sleep(SETTLE_S[number % len(SETTLE_S)])

    def kill_syncer(self) -> Change:
        """Kill the syncer, and restart it once its successor has committed."""
        name, status = self._serving()
        change = Change(who=name, term=status.term, at_ms=now_ms())
        self._children.kill(self._running[name])
        seen_s = self._wait_committing(previous=name, commits_before=status.commits or 0)
        self._start(name)
        return replace(change, seen_s=seen_s)

    def freeze_syncer(self) -> int:
        """Stop the syncer's process for `FREEZE_S`, wait for the next commits, and return by how much the term rose."""
        name, before = self._serving()
        process = self._running[name].process
        if sys.platform == "win32":
            raise NotImplementedError
        process.send_signal(signal.SIGSTOP)
        try:
            time.sleep(FREEZE_S)
        finally:
            process.send_signal(signal.SIGCONT)
        self._wait_committing(previous="", commits_before=(before.commits or 0) + len(before.versions))
        return max(self.status(each).term for each in self.servers) - before.term

    def hand_over(self) -> Change:
        """Make the syncer hand over to a standby of its choice, and wait for that peer's first commit."""
        from geo_diloco.node import hand_over

        name, status = self._serving()
        change = Change(who=name, term=status.term, at_ms=now_ms())
        hand_over(self._folder / name)
        return replace(change, seen_s=self._wait_committing(previous=name, commits_before=status.commits or 0))

    def end(self) -> None:
        """Stop the learners, the standbys and finally the syncer, so that all end with the same chain."""
        learners = [self._running[name] for name in self.learners]
        killed = self._children.end(learners, signal.SIGTERM, limit_s=_LEAVE_S)
        self._children.wait_until(self._versions_agree, lambda: "peers hold different versions", limit_s=WAIT_LIMIT_S)
        serving, _ = self._serving()
        for name in sorted(self.servers, key=lambda each: each == serving):
            killed += self._children.end([self._running[name]], signal.SIGTERM, limit_s=_LEAVE_S)
        if killed:
            raise ChildFailed(f"did not leave within {_LEAVE_S:.0f} s", child=killed[0])

    def status(self, name: str) -> RunStatus:
        """Fetch a reachable peer's status, or return an empty one if it does not answer."""
        try:
            return poll_status(read_ports(RunDir(self._folder / name)).url, timeout_s=5.0)
        except (TransferError, RemoteProtocolError):
            return RunStatus()

    def why_unhealthy(self) -> str:
        """Describe a problem, or return "" if there is none.

        A healthy run has one syncer, connected learners, and standbys that follow it, have caught up and are electors.
        """
        statuses = {name: self.status(name) for name in self.servers}
        serving = [name for name in self.servers if statuses[name].role == "syncer"]
        if len(serving) != 1:
            return f"{len(serving)} peers claim to be the syncer"
        status = statuses[serving[0]]
        assert status.election is not None
        roster = status.election.roster
        if any(each.peer not in roster for each in statuses.values()):
            return f"{len(roster)} electors: {status.election.roster_plan}"
        for name in self.servers:
            if name == serving[0]:
                continue
            if (election := statuses[name].election) is None or election.follows != status.peer:
                return f"{name} does not follow {serving[0]}"
            if statuses[name].seq < status.seq - BEHIND_MAX:
                return f"{name} is {status.seq - statuses[name].seq} entries behind"
        connected = sum(learner.connected for learner in status.learners)
        return "" if connected >= len(self.learners) else f"{connected} learners are connected"

    def _versions_agree(self) -> bool:
        return len({str(self.status(name).versions) for name in self.servers}) == 1

    def _serving(self) -> tuple[str, RunStatus]:
        """Return the name and status of the syncer with the highest term."""
        claims = [(name, status) for name in self.servers if (status := self.status(name)).role == "syncer"]
        if not claims:
            raise GeoDilocoError("no peer is the syncer")
        return max(claims, key=lambda claim: claim[1].term)

    def _wait_committing(self, *, previous: str, commits_before: int) -> float:
        """Wait until a syncer other than `previous` has more than `commits_before` commits, and return the seconds
        taken.
        """
        began = time.monotonic()

        def is_committing() -> bool:
            others = [self.status(name) for name in self.servers if name != previous]
            return any(each.role == "syncer" and (each.commits or 0) > commits_before for each in others)

        self._children.wait_until(
            is_committing, lambda: f"no successor of {previous} has committed", limit_s=WAIT_LIMIT_S
        )
        return time.monotonic() - began
