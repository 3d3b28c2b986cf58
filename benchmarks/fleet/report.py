"""Print the fleet benchmark's table from its stored results.

    python -m benchmarks.fleet.report

A row has the mean of an arm's seeds. It is compared with the mean of one machine with default flags.
"""

from __future__ import annotations

import argparse
import json
from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.fleet.jobs import JOBS
from geo_diloco.version import __version__

RESULTS = Path(__file__).with_name("results.jsonl")
_REMARKS = {
    "version": (__version__, "version {}"),
    "rate": (1, "rate x{:g}"),
    "outage": (0, "link down for {:g} s"),
    "sleep": (0, "asleep for {:g} s"),
    "slow": (1, "one {:g} times as slow"),
    "late": (0, "one joins at the half"),
}
"""Each setting's usual value, and how to name another."""

Result = dict[str, Any]


def label_of(result: Result) -> str:
    remarks = (text.format(result[name]) for name, (usual, text) in _REMARKS.items() if result[name] != usual)
    return ", ".join([str(result["learners"]), *remarks])


def mean_of(runs: list[Result], name: str) -> float:
    return fmean(each[name] for each in runs)


def row_of(runs: list[Result], alone: list[Result]) -> list[str]:
    job = runs[0]["job"]
    quality = f"{mean_of(runs, 'loss'):.3f}"
    difference = f"{mean_of(runs, 'loss') / mean_of(alone, 'loss') - 1:+.1%}"
    if JOBS[job].has_labels:
        quality = f"{mean_of(runs, 'exact'):.1%}"
        difference = f"{100 * (mean_of(runs, 'exact') - mean_of(alone, 'exact')):+.1f}"
    speed_ups = sorted(mean_of(alone, "seconds") / each["seconds"] for each in runs)
    speed_up = " to ".join(dict.fromkeys(f"{each:.1f}" for each in (speed_ups[0], speed_ups[-1])))
    cells = [job, label_of(runs[0]), str(len(runs)), quality, "" if runs is alone else difference]
    cells += [f"{mean_of(runs, 'token_factor'):.2f}", f"{mean_of(runs, 'seconds'):,.0f}"]
    return [*cells, speed_up if runs[0]["learners"] > 1 else ""]


def table(results: list[Result]) -> list[str]:
    arms: dict[tuple[str, str], list[Result]] = defaultdict(list)
    for each in sorted(results, key=lambda each: (list(JOBS).index(each["job"]), each["learners"], label_of(each))):
        arms[each["job"], label_of(each)].append(each)
    rows = [row_of(runs, arms[job, "1"]) for (job, _), runs in arms.items()]
    heading = "| Job | Machines | Seeds | Exact, or loss | Against one machine | Tokens | Seconds | Speed-up |"
    return [heading, "|---|---|--:|--:|--:|--:|--:|--:|", *(f"| {' | '.join(row)} |" for row in rows)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS)
    results = [json.loads(line) for line in parser.parse_args().results.read_text().splitlines()]
    print("\n".join(table(results)))


if __name__ == "__main__":
    main()
