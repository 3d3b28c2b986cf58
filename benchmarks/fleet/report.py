"""Print the fleet benchmark's table from its stored results, and draw the README's plot.

    python -m benchmarks.fleet.report --plot docs/images/fleet.svg

A speed-up is the time in which one learner reaches a fleet's loss, over the fleet's time. It is interpolated between
runs of one learner with shorter budgets, at the learning rate that was best for the whole budget.
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path
from typing import Any

import numpy as np

RESULTS = Path(__file__).with_name("results.jsonl")

Result = dict[str, Any]


def baseline(results: list[Result]) -> list[Result]:
    """Return one learner's runs at its best rate, from the whole budget to the shortest."""
    alone = [each for each in results if each["learners"] == 1 and each["step"] == 1]
    best = min((each for each in alone if each["budget"] == 1), key=lambda each: each["loss"])
    return sorted((each for each in alone if each["rate"] == best["rate"]), key=lambda each: -each["budget"])


def speed_up(result: Result, alone: list[Result]) -> float:
    """A loss beyond those of the runs `alone` counts as the nearest of them."""
    losses = [each["loss"] for each in alone]
    log_seconds = np.interp(result["loss"], losses, np.log([each["seconds"] for each in alone]))
    return float(np.exp(log_seconds) / result["seconds"])


def label_of(result: Result) -> str:
    if result["learners"] > 1:
        remarks = {"no relay": not result["relay"], "unscaled control": not result["scaled"]}
        return ", ".join([f"{result['learners']} learners", *(text for text, holds in remarks.items() if holds)])
    changes = [f"{name} x{result[name]:g}" for name in ("rate", "budget", "step") if result[name] != 1]
    return ", ".join(["1 learner", *changes])


def table(results: list[Result]) -> list[str]:
    lines = ["| Job | Arm | Seconds | Loss | Over one learner's | Speed-up | Join, s | Copies sent |"]
    lines.append("|---|---|--:|--:|--:|--:|--:|--:|")
    for job in dict.fromkeys(each["job"] for each in results):
        rows = [each for each in results if each["job"] == job]
        alone = baseline(rows)
        for row in sorted(rows, key=lambda each: (each["learners"], -each["relay"], each["step"], -each["budget"])):
            cells = [job, label_of(row), f"{row['seconds']:,.0f}", f"{row['loss']:.3f}"]
            cells.append(f"{row['loss'] / alone[0]['loss'] - 1:+.1%}")
            is_fleet = row["learners"] > 1
            fleet = [f"{speed_up(row, alone):.1f}", f"{row['join_seconds'] or 0:.0f}", str(row["founder_copies"] or "")]
            lines.append(f"| {' | '.join(cells + (fleet if is_fleet else [''] * 3))} |")
    return lines


def plot(results: list[Result], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6.4, 3.4), layout="constrained")
    axes = figure.subplots()
    alone = baseline(results)
    times = [each["seconds"] for each in alone]
    axes.plot(times, [each["loss"] for each in alone], marker=".", color="grey", label="1 learner, by budget")
    for label in sorted({label_of(each) for each in results if each["learners"] > 1}):
        runs = [each for each in results if label_of(each) == label]
        axes.plot([each["seconds"] for each in runs], [each["loss"] for each in runs], "o", label=label)
    axes.set(xlabel="Seconds by the clock, on emulated devices and home links", ylabel="Final loss on unseen rows")
    axes.set_xlim(left=0)
    axes.legend(frameon=False)
    figure.savefig(path, metadata={"Date": None})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--plot", type=Path, help="draw the short job")
    options = parser.parse_args()
    results = [json.loads(line) for line in options.results.read_text().splitlines()]
    print("\n".join(table(results)))
    if options.plot:
        plot([each for each in results if each["job"] == "short"], options.plot)


if __name__ == "__main__":
    main()
