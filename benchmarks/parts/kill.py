"""`benchmarks.parts kill`: compare the gaps between commits before and after a learner is killed.

Commit times come from the founder's tape, which uses the same monotonic clock as this process. The killed learner is
restarted from its folder, so the result includes its return.
"""

from __future__ import annotations

import signal
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from geo_diloco.bench.harness.runs import long_demo, start_founder, tape_events
from geo_diloco.demo.processes import Child, Children
from geo_diloco.errors import GeoDilocoError
from geo_diloco.protocol.events import Merged, Received, Resumed, Sealed
from geo_diloco.protocol.messages import Progress
from geo_diloco.runtime.driver import now_ms
from geo_diloco.tape import read_tape

RESTART_AFTER_S = 2.0
START_LIMIT_S = 120.0
COMMITS_BEFORE_MIN = 40
"""Commits needed before the kill for a meaningful 95th percentile."""


def measure_kill(
    *, num_runs: int, num_learners: int, before_s: float, after_s: float, say: Callable[[str], None]
) -> dict[str, Any]:
    """Measure how much killing a learner delays commits, and return `rows`, one per run, and `ratio_median`.

    A run's ratio is its longest gap between commits after the kill, divided by the 95th percentile of the gaps before.
    """
    rows = []
    for number in range(num_runs):
        with tempfile.TemporaryDirectory(prefix="geo-diloco-bench-") as folder:
            row = _one_run(Path(folder), num_learners=num_learners, before_s=before_s, after_s=after_s)
        rows.append(row)
        say(
            f"run {number + 1}/{num_runs}: p95 before {row['p95_before_ms']:.0f} ms, longest after "
            f"{row['longest_after_ms']:.0f} ms, ratio {row['ratio']:.2f}, rejoined at step {row['resumed_step']:.0f}"
        )
    return {"runs": num_runs, "ratio_median": statistics.median(row["ratio"] for row in rows), "rows": rows}


def _one_run(folder: Path, *, num_learners: int, before_s: float, after_s: float) -> dict[str, float]:
    with Children(folder) as children:
        founder, info = start_founder(children, folder, long_demo())
        invite = info["invite"]
        learners = [_join(children, folder, invite, number) for number in range(num_learners)]
        tape = folder / "founder" / "tape.jsonl"
        wait_until = partial(children.wait_until, limit_s=START_LIMIT_S, poll_s=1.0)
        wait_until(lambda: len(_first_progress_ms(tape)) == num_learners, lambda: "not all learners are training")
        began_ms = max(_first_progress_ms(tape).values())
        time.sleep(before_s)
        wait_until(lambda: len(commit_times_ms(tape)) >= COMMITS_BEFORE_MIN, lambda: "too few commits")
        killed_ms = now_ms()
        children.kill(learners[0])
        time.sleep(RESTART_AFTER_S)
        learners[0] = _join(children, folder, invite, 0)
        time.sleep(max(0.0, after_s - RESTART_AFTER_S))
        children.check()
        children.end([*learners, founder], signal.SIGTERM, limit_s=15.0)
    commits_ms = commit_times_ms(tape)
    before = _gaps([at for at in commits_ms if began_ms <= at <= killed_ms])
    last_before = max((at for at in commits_ms if at <= killed_ms), default=killed_ms)
    after = _gaps([last_before, *(at for at in commits_ms if killed_ms < at <= killed_ms + 1000 * after_s)])
    if not after:
        raise GeoDilocoError(f"no commit in the {after_s:g} s after the kill")
    p95 = statistics.quantiles(before, n=20)[-1]
    return {
        "p95_before_ms": p95,
        "longest_after_ms": max(after),
        "ratio": max(after) / p95,
        "commits_before": float(len(before)),
        "commits_after": float(len(after)),
        "resumed_step": _resumed_step(folder / "learner-0"),
    }


def _join(children: Children, folder: Path, invite: str, number: int) -> Child:
    flags = ("--run-dir", str(folder / f"learner-{number}"), "--threads", "1", "--device", "cpu")
    return children.start(f"learner-{number}", "join", invite, *flags, ends_by_itself=True)


def commit_times_ms(tape: Path) -> list[int]:
    """Return the time at which each commit on a syncer's tape was sealed."""

    times, merged = [], 0
    for boot in read_tape(tape):
        for record in boot.events:
            if isinstance(record.event, Merged):
                merged += 1
            elif isinstance(record.event, Sealed) and merged:
                merged -= 1
                times.append(int(record.at))
    return times


def _first_progress_ms(tape: Path) -> dict[str, int]:
    """Return when each learner first reported a step."""
    times: dict[str, int] = {}
    for at, event in tape_events(Received, tape):
        if isinstance(event.message, Progress):
            times.setdefault(event.sender, at)
    return times


def _gaps(times_ms: list[int]) -> list[float]:
    return [float(later - earlier) for earlier, later in pairwise(times_ms)]


def _resumed_step(learner: Path) -> float:
    """Return the inner step at which the killed learner resumed, or 0 if it started afresh."""

    steps = [event.step for _, event in tape_events(Resumed, *sorted(learner.rglob("tape.jsonl")))]
    return float(steps[-1]) if steps else 0.0
