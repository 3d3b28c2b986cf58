"""Pair simulated figures with the paper's."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean

from benchmarks.goodput.scavenging import Scavenging, data_parallel_time, decoupled_time
from geo_diloco.sim.goodput.model import FailureModel, GoodputOutcome
from geo_diloco.sim.goodput.published import (
    EXTRA,
    SCAVENGED_DATA_PARALLEL,
    SCAVENGED_DECOUPLED,
    rows,
)
from geo_diloco.sim.goodput.systems import simulate


@dataclass(frozen=True, kw_only=True)
class Cell:
    """A simulated outcome and the matching entry of the paper's goodput table."""

    outcome: GoodputOutcome
    published: int
    """The paper's goodput in percent."""

    @property
    def goodput(self) -> float:
        """The simulated goodput in percent."""
        return 100 * self.outcome.goodput

    @property
    def difference(self) -> float:
        """Simulated minus published goodput, in percentage points."""
        return self.goodput - self.published


def goodput_cells(failures: FailureModel) -> list[Cell]:
    """Simulate each cell of the paper's goodput table, in row order.

    The published values assume that each chip fails once a year on average.
    """
    return [
        Cell(outcome=simulate(system, failures), published=figure)
        for systems, figures in rows()
        for system, figure in zip(systems, figures, strict=True)
    ]


def differences(cells: list[Cell], *, decoupled: bool) -> list[float]:
    """Return the absolute differences from the paper, for the Decoupled rows or for the baselines."""
    return [abs(cell.difference) for cell in cells if (cell.outcome.system.kind == "decoupled") == decoupled]


def mean_difference(cells: list[Cell], *, decoupled: bool = True) -> float:
    return fmean(differences(cells, decoupled=decoupled))


@dataclass(frozen=True, kw_only=True)
class ScavengeCell:
    method: str
    extra: float
    time: float
    published: float

    @property
    def difference(self) -> float:
        return self.time - self.published


def scavenge_cells(scavenging: Scavenging) -> list[ScavengeCell]:
    return [
        ScavengeCell(method=method, extra=extra, time=time_to(extra, scavenging), published=figure)
        for method, time_to, figures in (
            ("data-parallel", data_parallel_time, SCAVENGED_DATA_PARALLEL),
            ("decoupled", decoupled_time, SCAVENGED_DECOUPLED),
        )
        for extra, figure in zip(EXTRA, figures, strict=True)
    ]
