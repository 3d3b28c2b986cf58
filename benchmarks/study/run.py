"""Run the missing cells of one part of the study.

    python -m benchmarks.study.run outer --minutes 9 --jobs 2   # repeat until nothing is missing
    python -m benchmarks.study.run --list                       # the parts, their cost and their progress

Each finished (cell, seed) becomes a line of `results/PART.jsonl`, and is never run again, even by another part. A run
starts only if it is expected to fit into the remaining minutes. If a run fails, the others continue and the exit status
is 1.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.study.plan import PARTS, SEQUENCES, TOKENS_PER_SECOND, Cell, Part
from benchmarks.study.settings import joined, written_out
from benchmarks.study.tasks import Rows, Task, locked_results, parse_options, read_rows, run_main, run_tasks
from geo_diloco.cli.options import answer
from geo_diloco.version import __version__

if TYPE_CHECKING:
    from geo_diloco.sim.train.results import ArmResult

NUM_POINTS = 5
"""Points of a loss curve, besides the last."""
Job = tuple[Cell, int]


def key_of(cell: Cell, seed: int) -> str:
    """Return the key of a result, which spells out every setting that affects it."""
    return json.dumps([written_out(cell.whole_arm), cell.tokens, cell.learners, seed])


NEEDED = ("key", "version", "heldout")
"""The fields of a result that the tables use."""


def read_results(folder: Path) -> Rows:
    """Return the finished runs of all parts by key."""
    return read_rows(sorted(folder.glob("*.jsonl")), NEEDED)


def jobs_of(part: Part) -> list[Job]:
    """List the runs seed by seed."""
    return [(cell, seed) for seed in part.seeds for cell in part.cells]


def missing(name: str, folder: Path) -> list[Job]:
    """List the runs that have no result."""
    there = read_results(folder)
    return [job for job in jobs_of(PARTS[name]) if key_of(*job) not in there]


def run_one(cell: Cell, seed: int) -> dict[str, Any]:
    """Train one cell with one seed, and return its result."""
    from geo_diloco.sim.train.arms import arms_from, base_manifest
    from geo_diloco.sim.train.comparison import run_arm
    from geo_diloco.sim.train.fleet import TrainingFleet, TrainingMachine

    began = time.process_time()
    machine = TrainingMachine(step_ms=160, up_mbit=100, down_mbit=100, delay_ms=20)
    fleet = TrainingFleet(machines=(machine,) * cell.learners)
    base = base_manifest(num_learners=cell.learners, tokens=cell.tokens, lockstep=False)
    (arm,) = arms_from([joined(cell.whole_arm, f"sequences={SEQUENCES}")], base, num_learners=cell.learners)
    result = checked_json(run_arm(arm, fleet, seed, num_points=NUM_POINTS))
    return {
        "key": key_of(cell, seed),
        "version": __version__,
        "date": f"{datetime.now(UTC):%Y-%m-%d}",
        "cpu_s": round(time.process_time() - began, 1),
        **{name: value for name, value in result.items() if name not in ("arm", "kind", "seed", "wall_s")},
    }


def checked_json(result: ArmResult) -> dict[str, Any]:
    """Return the result as JSON. Raise ValueError if tokens were lost or counted twice."""
    if not result.tokens_balance:
        raise ValueError("its tokens don't balance, which is a fault of the simulator")
    return result.to_json()


def run(part: str, folder: Path, *, num_jobs: int, minutes: float) -> bool:
    """Run as much of a part as fits into `minutes`, and return whether no run failed."""
    with locked_results(folder / f"{part}.jsonl") as lines:
        tasks = [
            Task(
                label=f"{part} {cell.whole_arm} with {cell.learners} learners, seed {seed}",
                tokens=cell.tokens,
                tokens_per_second=TOKENS_PER_SECOND,
                call=run_one,
                args=(cell, seed),
            )
            for cell, seed in missing(part, folder)
        ]
        num_failed = run_tasks(tasks, lines, num_jobs=num_jobs, minutes=minutes)
    left = len(missing(part, folder))
    answer(f"{part}: {f'{left} runs are missing, start it again' if left else 'nothing is missing'}")
    if num_failed:
        print(f"{part}: {num_failed} of them FAILED", file=sys.stderr)
    return num_failed == 0


def list_parts(folder: Path) -> None:
    rows = read_results(folder)
    for name, part in PARTS.items():
        jobs = jobs_of(part)
        minutes = sum(cell.tokens for cell, _ in jobs) / TOKENS_PER_SECOND / 60
        there = sum(key_of(*job) in rows for job in jobs)
        answer(f"{name:9} {there:2} of {len(jobs):2} runs, {minutes:3.0f} minutes of one core  {part.question}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", nargs="?", choices=list(PARTS))
    given = parse_options(parser)
    if given.list or given.part is None:
        if not given.results.is_dir():
            parser.error(f"--results {given.results}: no such folder")
        list_parts(given.results)
        return
    if not run(given.part, given.results, num_jobs=given.jobs, minutes=given.minutes):
        sys.exit(1)


if __name__ == "__main__":
    run_main(main)
