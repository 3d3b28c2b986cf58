"""Pretrain in an open run whose volunteers come and go, and print its figures. Needs root, and about 17 minutes.

    python -m benchmarks.volunteers.run FOLDER [--publish]

FOLDER keeps the consoles, every status and the export, from which `benchmarks.volunteers.figures` can compute the
figures again. README.md has the method.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import sys
import time
from collections.abc import Sequence
from contextlib import closing, nullcontext
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.volunteers.figures import RESULTS, report
from benchmarks.volunteers.history import EXPORT, RECORD
from benchmarks.volunteers.job import TinyJob
from benchmarks.volunteers.machines import POLL_S, Command, Machines
from benchmarks.volunteers.publishing import BUCKET_MACHINE, FailingBucket, failing_bucket
from benchmarks.volunteers.timetable import OPEN_RUN, Timetable, Visit

SERVERS = ("bootstrap", "founder", "standby")
EXPECTED_FLEET = ("--learners", 8, "--uplink", "64kbit", "--step-seconds", 0.3)
HOME_LINK = ("--max-up", "64kbit", "--max-down", "320kbit")
"""One sweep in int4 goes up in 9 s, which is 30 steps of the fastest machine."""
SETTLE_S = 15
"""The standby has this long to join before the first volunteer does."""
LEAVE_S = 60
"""A volunteer is killed if it is still there this long after its Ctrl-C, or after the run's end."""


class Volunteer:
    """One visit, from its `join` until that has exited."""

    def __init__(self, machines: Machines, visit: Visit, log: str) -> None:
        self._machines = machines
        self._visit = visit
        self.record: dict[str, Any] = {"visit": visit._asdict(), "log": log, "joined": time.time(), "end": "finished"}
        flags = ["--volunteer", "--threads", 1, "--pace", visit.pace_ms, *HOME_LINK]
        flags += ["--name", visit.name] if visit.name else []
        self._join = machines.start(visit.machine, log, "join", "founder/invite-learner.txt", *flags, *visit.flags)

    @property
    def is_gone(self) -> bool:
        return "received_bytes" in self.record

    def advance(self, run_ended_at: float) -> None:
        now = time.time()
        left_at = self.record.get("left", math.inf)
        if self._join.has_ended():
            self.record.setdefault("left", now)
            self.record["exit_code"] = self._join.exit_code
            self.record["received_bytes"] = self._machines.received_bytes(self._visit.machine)
        elif now > min(left_at, run_ended_at) + LEAVE_S:
            self.record["end"] = "hung"
            self._join.kill()
        elif self.record["joined"] + self._visit.seconds <= now < left_at:
            self.record |= {"left": now, "end": self._visit.end}
            self._leave()

    def _leave(self) -> None:
        if self._visit.end == "vanish":
            self._machines.cut_off(self._visit.machine)
        self._join.send(signal.SIGINT if self._visit.end == "ctrl-c" else signal.SIGKILL)


def open_run(machines: Machines, job: TinyJob, publishing: Sequence[str]) -> Command:
    """Start the servers, and return the command that records the run's status. It exits when the run is finished."""
    init = "init", "run.toml", "--public", *job.init_flags, *EXPECTED_FLEET
    machines.start("founder", "init", *init).wait_for_success()
    bootstrap = machines.start("bootstrap", "bootstrap", "bootstrap", *machines.serving_flags("bootstrap"))
    flags = ["--run-dir", "founder", "--threads", 1, *machines.serving_flags("founder"), "--dht-port", 31341]
    flags += ["--bootstrap", bootstrap.wait_for(r"(?<=--bootstrap )\S+"), "--dashboard"]
    machines.start("founder", "founder", "start", "run.toml", *flags, *publishing).wait_for("Ctrl-C")
    flags = ["--no-train", "--threads", 1, *machines.serving_flags("standby")]
    machines.start("standby", "standby", "join", "founder/invite.txt", *flags, *publishing)
    return machines.start("founder", "status", "status", "founder", "--watch", "--json")


def follow(machines: Machines, timetable: Timetable, watch: Command, bucket: FailingBucket | None) -> dict[str, Any]:
    """Let the volunteers come and go until all are gone, and return the record of their visits."""
    began_at = time.time() + SETTLE_S
    ended_at = math.inf
    awaited = list(timetable.visits)
    volunteers: list[Volunteer] = []
    finish: Command | None = None
    loads = []
    while awaited or not all(each.is_gone for each in volunteers):
        time.sleep(POLL_S)
        seconds = time.time() - began_at
        loads.append(os.getloadavg()[0])
        if bucket is not None:
            bucket.advance(seconds)
        if watch.has_ended():
            watch.wait_for_success()
            ended_at = min(ended_at, time.time())
            awaited.clear()
        elif finish is None and seconds >= timetable.cooldown_at_s:
            finish = machines.start("founder", "finish", "finish", "founder", "--cooldown", timetable.cooldown_tokens)
        elif finish is not None and finish.has_ended():
            finish.wait_for_success()
        while awaited and awaited[0].start_s <= seconds:
            volunteers.append(Volunteer(machines, awaited.pop(0), f"visit-{len(volunteers)}"))
        for each in volunteers:
            if not each.is_gone:
                each.advance(ended_at)
    return {
        "began_at": round(began_at),
        "load": round(median(loads), 1),
        "is_published": bucket is not None,
        "server_megabytes": round(sum(map(machines.sent_bytes, ("founder", "standby"))) / 1e6, 1),
        "visits": [each.record for each in volunteers],
    }


def train(root: Path, timetable: Timetable, *, publishes: bool = False) -> None:
    job = TinyJob(root)
    job.write()
    names = [*SERVERS, *(each.machine for each in timetable.visits), BUCKET_MACHINE]
    with (
        closing(Machines(root, names)) as machines,
        failing_bucket(root, machines) if publishes else nullcontext() as bucket,
    ):
        watch = open_run(machines, job, bucket.flags if bucket else ())
        (root / RECORD).write_text(json.dumps(follow(machines, timetable, watch, bucket)))
        watch.wait_for_success()
        machines.start("founder", "last-status", "status", "founder").wait_for_success()
        machines.start("founder", "export", "export", "founder", "--to", EXPORT).wait_for_success()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--publish", action="store_true", help="use a bucket; needs SeaweedFS and nginx")
    options = parser.parse_args()
    root = options.folder.absolute()
    if (root / "logs").exists():
        parser.error(f"{root} already holds a run; name a new folder")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the machines' commands are ended too
    train(root, OPEN_RUN, publishes=options.publish)
    report(root, options.results)


if __name__ == "__main__":
    main()
