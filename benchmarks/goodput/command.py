"""Parse the flags of each comparison with the paper, and print it. The flags are those of `simulate goodput`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from benchmarks.goodput import report
from benchmarks.goodput.calibration import fit_scavenging, fit_times
from benchmarks.goodput.paper import goodput_cells, scavenge_cells
from benchmarks.goodput.scavenging import FITTED_SCAVENGING
from geo_diloco.cli.options import answer, say
from geo_diloco.cli.simulate.goodput import DownscaleS, ReturnS, StepSpread, UpscaleS, check_cost, failure_model
from geo_diloco.cli.simulate.goodput_plot import check_plot, plot_goodput
from geo_diloco.sim.goodput.published import DECOUPLED, rows

MTBI_DAYS = 365.0
"""The paper's mean time between the interruptions of one chip."""

SliceChips = Annotated[int, typer.Option(help="Chips that fail and come back together.")]
Days = Annotated[float, typer.Option(help="Days that are simulated for each seed.")]
Seeds = Annotated[int, typer.Option(help="Run this many seeds, from --seed on.")]
Seed = Annotated[int, typer.Option(help="The first seed.")]
Plot = Annotated[Path | None, typer.Option(help="Save a plot to this file (.png, .svg, .pdf).")]
AsJson = Annotated[bool, typer.Option("--json", help="Print one JSON object.")]

app = typer.Typer(
    add_completion=False, rich_markup_mode=None, no_args_is_help=True, help="Compare the goodput model with the paper."
)


@app.command()
def paper(
    slice_chips: SliceChips = 256,
    downscale_s: DownscaleS = None,
    upscale_s: UpscaleS = None,
    return_s: ReturnS = None,
    lost_s: Annotated[float, typer.Option(help="Seconds of work done again after a failure.")] = 0.0,
    step_spread: StepSpread = 0.0,
    quorum: Annotated[int, typer.Option(min=1, max=min(DECOUPLED), help="Learners needed to close a round (K).")] = 1,
    grace: Annotated[bool, typer.Option(help="Wait for more than K learners if that stalls none.")] = True,
    days: Days = 30.0,
    seeds: Seeds = 5,
    seed: Seed = 0,
    plot: Plot = None,
    as_json: AsJson = False,
) -> None:
    """Compare with the paper's goodput table."""
    if plot is not None:
        check_plot(plot)
    failures = failure_model(
        seeds=(seeds, seed),
        times={"downscale_s": downscale_s, "upscale_s": upscale_s, "return_s": return_s, "lost_s": lost_s},
        days=days,
        mtbi_days=MTBI_DAYS,
        slice_chips=slice_chips,
        step_spread=step_spread,
        quorum=quorum,
        grace=grace,
    )
    check_cost([system for row, _ in rows() for system in row], failures)
    cells = goodput_cells(failures)
    answer(json.dumps(report.paper_json(cells, failures)) if as_json else report.paper_text(cells, failures))
    if plot is not None:
        published = {cell.outcome.system: float(cell.published) for cell in cells}
        plot_goodput([cell.outcome for cell in cells], plot, published=published)


@app.command()
def calibrate(
    slice_chips: SliceChips = 256,
    step_spread: StepSpread = 0.0,
    days: Days = 30.0,
    seeds: Seeds = 5,
    seed: Seed = 0,
    as_json: AsJson = False,
) -> None:
    """Fit the constants to the paper."""
    failures = failure_model(
        seeds=(seeds, seed),
        times={},
        days=days,
        mtbi_days=MTBI_DAYS,
        slice_chips=slice_chips,
        step_spread=step_spread,
        quorum=1,
        grace=True,
    )
    fits = fit_times(failures, lambda line: say(line, err=True)), fit_scavenging()
    answer(json.dumps(report.calibration_json(*fits)) if as_json else report.calibration_text(*fits))


@app.command()
def scavenge(plot: Plot = None, as_json: AsJson = False) -> None:
    """Estimate the gain of temporary compute."""
    if plot is not None:
        check_plot(plot)
    cells = scavenge_cells(FITTED_SCAVENGING)
    answer(json.dumps(report.scavenge_json(cells)) if as_json else report.scavenge_text(cells))
    if plot is not None:
        report.plot_scavenging(cells, plot)
