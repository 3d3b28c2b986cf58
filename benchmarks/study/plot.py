"""Draw the README's plot of loss against time, from the stored results of `benchmarks.study.worth`.

    python -m benchmarks.study.plot

Each point is a finished run, whose learning rate has decayed to its own end. A point from the middle of a longer run
would have a higher loss, and would flatter the runs that end sooner.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from benchmarks.study.worth import RESULTS, Arm, Outcome, outcomes

IMAGE = Path(__file__).parents[2] / "docs/images/loss-over-time.svg"
SEEDS = 3
BEST_RATE = 0.6
"""The baselines take their best measured rate, while geo_diloco has its defaults."""
LINES = {
    "One machine": (Arm(rate=BEST_RATE), "#59636e", "-"),
    "8 machines on home links": (Arm(machines=8, links="home"), "#b85c00", "-"),
    "8 machines in distant datacentres": (Arm(machines=8), "#0a5cc2", "-"),
    "8 machines in one cluster (data-parallel)": (Arm(machines=8, parallel=1, rate=BEST_RATE), "#1a7338", "--"),
}


def runs_of(line: Arm, found: dict[Arm, Outcome]) -> list[Outcome]:
    """Return the arm's outcomes at each budget, from the shortest to the longest."""
    runs = [each for arm, each in found.items() if replace(arm, budget=line.budget) == line]
    return sorted((each for each in runs if len(each.losses) == SEEDS), key=lambda each: each.seconds)


def draw(found: dict[Arm, Outcome]) -> Figure:
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.subplots()
    for label, (line, colour, style) in LINES.items():
        runs = runs_of(line, found)
        minutes = [each.seconds / 60 for each in runs]
        axes.plot(minutes, [each.loss for each in runs], style, marker="o", markersize=4, color=colour, label=label)
        longest = runs[-1]
        if longest.worth and not line.parallel:
            alone = longest.worth * minutes[-1]
            axes.hlines(longest.loss, minutes[-1], alone, colors=colour, linestyles=":")
            axes.text(minutes[-1] + 3, longest.loss + 0.008, f"{longest.worth:.1f} times as fast", color=colour)
    axes.set_xlabel("Length of the run, in simulated minutes")
    axes.set_ylabel("Final loss on unseen text")
    axes.set_xlim(left=0)
    axes.grid(color="#e1e5ea")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    return figure


def main() -> None:
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": IMAGE.name}):
        draw(outcomes(RESULTS)).savefig(IMAGE, metadata={"Date": None, "Creator": None})


if __name__ == "__main__":
    main()
