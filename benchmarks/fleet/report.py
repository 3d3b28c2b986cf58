"""Print the fleet benchmark's table from its stored results.

    python -m benchmarks.fleet.report

A row has the mean of an arm's seeds. It is compared with the mean of one machine with default flags.
It names its version unless that is the newest in the results.
"""

from __future__ import annotations

import argparse
import json
from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.fleet.jobs import JOBS

RESULTS = Path(__file__).with_name("results.jsonl")
_REMARKS = {
    "rate": (1, "rate x{:g}"),
    "outage": (0, "link down for {:g} s"),
    "sleep": (0, "asleep for {:g} s"),
    "slow": (1, "one {:g} times as slow"),
    "late": (0, "one joins at the half"),
    "unpaced": (0, "on an overloaded host"),
}
"""Each setting's usual value, and how to name another."""

Result = dict[str, Any]


def newest_version(results: list[Result]) -> str:
    return max((each["version"] for each in results), key=lambda version: [*map(int, version.split("."))])


def label_of(result: Result, version: str) -> str:
    settings = {"version": (version, "version {}")} | _REMARKS
    remarks = (
        text.format(result[name]) for name, (usual, text) in settings.items() if result.get(name, usual) != usual
    )
    return ", ".join([str(result["learners"]), *remarks])


def mean_of(runs: list[Result], name: str) -> float:
    return fmean(each[name] for each in runs)


def row_of(label: str, runs: list[Result], alone: list[Result]) -> list[str]:
    job = runs[0]["job"]
    quality = f"{mean_of(runs, 'loss'):.3f}"
    difference = f"{mean_of(runs, 'loss') / mean_of(alone, 'loss') - 1:+.1%}"
    if JOBS[job].has_labels:
        quality = f"{mean_of(runs, 'exact'):.1%}"
        difference = f"{100 * (mean_of(runs, 'exact') - mean_of(alone, 'exact')):+.1f}"
    speed_ups = sorted(mean_of(alone, "seconds") / each["seconds"] for each in runs)
    speed_up = " to ".join(dict.fromkeys(f"{each:.1f}" for each in (speed_ups[0], speed_ups[-1])))
    cells = [job, label, str(len(runs)), quality, "" if runs is alone else difference]
    cells += [f"{mean_of(runs, 'token_factor'):.2f}", f"{mean_of(runs, 'seconds'):,.0f}"]
    if runs[0].get("unpaced"):
        return [*cells[:-1], "", ""]
    return [*cells, speed_up if runs[0]["learners"] > 1 else ""]


def table(results: list[Result]) -> list[str]:
    arms: dict[tuple[str, str], list[Result]] = defaultdict(list)
    version = newest_version(results)

    def place_of(result: Result) -> tuple[int, int, str]:
        return list(JOBS).index(result["job"]), result["learners"], label_of(result, version)

    for each in sorted(results, key=place_of):
        arms[each["job"], label_of(each, version)].append(each)
    rows = [row_of(label, runs, arms[job, "1"]) for (job, label), runs in arms.items()]
    heading = "| Job | Machines | Seeds | Exact, or loss | Against one machine | Tokens | Seconds | Speed-up |"
    return [heading, "|---|---|--:|--:|--:|--:|--:|--:|", *(f"| {' | '.join(row)} |" for row in rows)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS)
    results = [json.loads(line) for line in parser.parse_args().results.read_text().splitlines()]
    print("\n".join(table(results)))


if __name__ == "__main__":
    main()
