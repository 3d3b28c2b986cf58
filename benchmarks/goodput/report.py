"""Format the comparisons with the paper as tables, JSON and plots."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.goodput.calibration import Fit
from benchmarks.goodput.paper import Cell, ScavengeCell, differences, mean_difference
from benchmarks.goodput.scavenging import FITTED_SCAVENGING as SHIPPED
from geo_diloco import __version__
from geo_diloco.cli.simulate.goodput_plot import labelled_axes, save
from geo_diloco.cli.simulate.goodput_report import failure_model_json, outcome_json, short, times_text
from geo_diloco.cli.tables import drawn
from geo_diloco.sim.goodput.model import RESHAPE_S, RETURN_S, FailureModel
from geo_diloco.sim.goodput.published import SOURCE


def paper_text(cells: Sequence[Cell], failures: FailureModel) -> str:
    """Format simulated and published goodput side by side, followed by uptime and the spread over seeds."""
    return "\n".join(
        [
            f"goodput in percent: ours / published ({SOURCE}) / difference",
            _by_chips(cells, lambda cell: f"{cell.goodput:.1f} / {cell.published} / {cell.difference:+.1f}"),
            "",
            f"uptime in percent: at least {failures.quorum} of the learners train",
            _by_chips(cells, lambda cell: f"{100 * cell.outcome.uptime:.2f}"),
            "",
            f"decoupled, predicted: mean difference {mean_difference(list(cells)):.2f} points, "
            f"largest {max(differences(list(cells), decoupled=True)):.2f}",
            f"baselines, which the constants were fitted on: {mean_difference(list(cells), decoupled=False):.2f}, "
            f"{max(differences(list(cells), decoupled=False)):.2f}",
            f"largest spread over {len(failures.seeds)} seeds of {failures.days:g} days: "
            f"{100 * max(cell.outcome.spread for cell in cells):.2f} points",
            times_text(failures),
        ]
    )


def _by_chips(cells: Sequence[Cell], format_cell: Any) -> str:
    chips = list(dict.fromkeys(cell.outcome.system.chips for cell in cells))
    names = list(dict.fromkeys(cell.outcome.system.name for cell in cells))
    rows = [[name, *(format_cell(cell) for cell in cells if cell.outcome.system.name == name)] for name in names]
    return drawn(["system", *(short(number) for number in chips)], rows)


def paper_json(cells: Sequence[Cell], failures: FailureModel) -> dict[str, Any]:
    return {
        "cells": [
            outcome_json(cell.outcome) | {"published": cell.published, "difference": round(cell.difference, 3)}
            for cell in cells
        ],
        "mean_abs_diff_decoupled": round(mean_difference(list(cells)), 3),
        "max_abs_diff_decoupled": round(max(differences(list(cells), decoupled=True)), 3),
        "mean_abs_diff_baselines": round(mean_difference(list(cells), decoupled=False), 3),
        "source": SOURCE,
        **failure_model_json(failures),
    }


def calibration_text(times: Fit, scavenging: Fit) -> str:
    rows = [
        ["reshape time, down and up (s)", f"{times.first:g}", f"{RESHAPE_S:g}"],
        ["return time (s)", f"{times.second:g}", f"{RETURN_S:g}"],
        ["scavenging: share of the tokens", f"{scavenging.first:g}", f"{SHIPPED.tokens_share:g}"],
        ["scavenging: wait for one group (steps)", f"{scavenging.second:g}", f"{SHIPPED.wait_steps:g}"],
    ]
    return "\n".join(
        [
            drawn(["constant", "fitted", "shipped"], rows),
            f"goodput of the two baselines: root mean square difference {times.rms:.2f} points; ours minus published "
            + ", ".join(f"{each:+.1f}" for each in times.residuals),
            f"scavenging, data-parallel: {scavenging.rms:.3f}; "
            + ", ".join(f"{each:+.3f}" for each in scavenging.residuals),
            f"fitted on data-parallel and elastic data-parallel of {SOURCE} only",
        ]
    )


def calibration_json(times: Fit, scavenging: Fit) -> dict[str, Any]:
    return {
        "reshape_s": times.first,
        "return_s": times.second,
        "residuals": [round(each, 3) for each in times.residuals],
        "rms": round(times.rms, 3),
        "scavenging": {
            "tokens_share": scavenging.first,
            "wait_steps": scavenging.second,
            "residuals": [round(each, 4) for each in scavenging.residuals],
        },
        "version": __version__,
    }


def scavenge_text(cells: Sequence[ScavengeCell]) -> str:
    extras = list(dict.fromkeys(cell.extra for cell in cells))
    rows = []
    for method in dict.fromkeys(cell.method for cell in cells):
        row = [cell for cell in cells if cell.method == method]
        rows.append([method, *(f"{cell.time:.2f} / {cell.published:.2f} / {cell.difference:+.2f}" for cell in row)])
    return "\n".join(
        [
            f"time to the token budget: ours / published ({SOURCE}) / difference",
            drawn(["method", *(f"+{extra:.0%}" for extra in extras)], rows),
            "fitted on the data-parallel row; the decoupled row is predicted",
        ]
    )


def scavenge_json(cells: Sequence[ScavengeCell]) -> dict[str, Any]:
    return {
        "cells": [
            {
                "system": cell.method,
                "extra": cell.extra,
                "time": round(cell.time, 4),
                "published": cell.published,
                "difference": round(cell.difference, 4),
            }
            for cell in cells
        ],
        "max_abs_diff_decoupled": round(max(abs(c.difference) for c in cells if c.method == "decoupled"), 4),
        "source": SOURCE,
        "version": __version__,
    }


def plot_scavenging(cells: Sequence[ScavengeCell], path: Path) -> None:
    """Plot training time against extra compute, with bars for our values and crosses for published ones."""
    figure, axes = labelled_axes("opportunistic compute", "time to the token budget")
    methods = list(dict.fromkeys(cell.method for cell in cells))
    width = 0.8 / len(methods)
    for i, method in enumerate(methods):
        row = [cell for cell in cells if cell.method == method]
        at = [place + (i - (len(methods) - 1) / 2) * width for place in range(len(row))]
        axes.bar(at, [cell.time for cell in row], width=width, label=method)
        axes.plot(at, [cell.published for cell in row], linestyle="none", marker="x", color="black")
        axes.set_xticks(range(len(row)), [f"+{cell.extra:.0%}" for cell in row])
    axes.legend(title="x: published")
    save(figure, path)
