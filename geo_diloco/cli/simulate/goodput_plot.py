"""Plot the results of `simulate goodput`. Needs matplotlib, from the `plot` extra."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from geo_diloco.cli.simulate.goodput_report import short
from geo_diloco.errors import ConfigError
from geo_diloco.sim.goodput.model import GoodputOutcome, System

SUFFIXES = (".png", ".svg", ".pdf")
SIZE_INCHES = (7.0, 4.5)
DPI = 150


def check_plot(path: Path) -> None:
    """Raise ConfigError if matplotlib is missing or the plot cannot be written to `path`."""
    if find_spec("matplotlib") is None:
        raise ConfigError(
            f"--plot {path}: matplotlib is not installed; install it with: pip install 'geo-diloco[plot]'"
        )
    if path.suffix.lower() not in SUFFIXES:
        raise ConfigError(f"--plot {path}: wanted a name that ends in {', '.join(SUFFIXES)}")
    file = Path(os.path.realpath(path))  # a symlink may dangle or loop
    if not file.parent.is_dir():
        raise ConfigError(f"--plot {path}: no folder {file.parent}; make it first")
    try:
        existed = file.exists()
        no_wait = getattr(os, "O_NONBLOCK", 0)  # for a pipe without a reader
        os.close(os.open(file, os.O_WRONLY | os.O_CREAT | no_wait, 0o666))
        if not existed:
            file.unlink()
    except OSError as exc:
        raise ConfigError(f"--plot {path}: {exc.strerror}; choose another file") from exc


def plot_goodput(
    outcomes: Sequence[GoodputOutcome], path: Path, *, published: Mapping[System, float] | None = None
) -> None:
    """Plot goodput against chips, with a line for each system and crosses for published values."""
    figure, axes = labelled_axes("chips", "goodput (%)")
    for name in dict.fromkeys(each.system.name for each in outcomes):
        row = [each for each in outcomes if each.system.name == name]
        chips = [each.system.chips for each in row]
        (line,) = axes.plot(chips, [100 * each.goodput for each in row], marker="o", markersize=3, label=name)
        crosses = [(published or {}).get(each.system) for each in row]
        if any(cross is not None for cross in crosses):
            axes.plot(chips, crosses, linestyle="none", marker="x", color=line.get_color())
    axes.set_xscale("log", base=2)
    ticks = sorted({each.system.chips for each in outcomes})
    axes.set_xticks(ticks, [short(tick) for tick in ticks])
    axes.set_ylim(0, 100)
    axes.legend(fontsize="small", title="x: published" if published else None)
    save(figure, path)


def labelled_axes(x_label: str, y_label: str) -> tuple[Any, Any]:
    from matplotlib.figure import Figure

    figure = Figure(figsize=SIZE_INCHES, dpi=DPI, layout="constrained")  # no pyplot: no window, no global state
    axes = figure.add_subplot()
    axes.set_xlabel(x_label)
    axes.set_ylabel(y_label)
    axes.grid(alpha=0.3)
    return figure, axes


def save(figure: Any, path: Path) -> None:
    """Save a figure. Raise ConfigError if the file cannot be written."""
    try:
        figure.savefig(path)
    except OSError as exc:
        raise ConfigError(f"--plot {path}: {exc.strerror or exc}; choose another file") from exc
